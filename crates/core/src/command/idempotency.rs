//! Commands that take effect at most once, however often and through whichever node they are sent.
//!
//! A session protects the retries of one client. An [`IdempotencyKey`] needs no session: the shard stores the answer
//! under the key's ID, and gives it to every repeat.

use std::sync::Arc;

use super::ShardCommand;
use crate::answer::Receipt;
use crate::caps;
use crate::digest::{Hash, Part};
use crate::units::{Micros, Stamp};
use crate::version::ShardVersion;

/// The identity and content of a request that may be repeated.
///
/// The shard compares only `id` and `digest`. A repeat gets the first answer with its receipt, and another digest is
/// refused. A refusal is never stored, so the same request can be tried again.
///
/// ```
/// use quorate_core::{Check, IdempotencyKey, Retention, ShardCommand};
/// let key = IdempotencyKey::new([1; 16], [2; 16], Retention::Key);
/// assert!(ShardCommand::Check(Check::default()).once(key).is_some());
/// assert!(ShardCommand::Tick.once(key).is_none());
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IdempotencyKey {
    /// A keyed hash of the principal and the caller's key, or of a handle. IDs must be uniformly distributed.
    pub id: [u8; 16],
    /// A hash of the request's content.
    pub digest: [u8; 16],
    /// The time for which the shard keeps the answer.
    pub retention: Retention,
}

/// The time for which a shard keeps an answer, and the memory that holds it. Keys and handles have separate budgets, so
/// that neither can crowd out the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retention {
    /// A caller's key, kept for [`caps::IDEMPOTENCY_TTL`](crate::caps::IDEMPOTENCY_TTL) after its first answer. Then it
    /// counts as new.
    Key,
    /// A caller's key, kept until this time and refused from then on. The parts of a request for several shards share
    /// one such time, so that no part is executed again while another is replayed.
    KeyUntil(Stamp),
    /// A handle, kept until this time and refused from then on, so that it never works twice.
    Handle(Stamp),
    /// A request ID, kept for this long after its first answer. Then it counts as new. Needs
    /// version 5.
    #[non_exhaustive]
    KeyFor(Micros),
}

impl Retention {
    /// Returns the retention of a request ID. `ttl` is clamped to [`caps::REQUEST_TTL`].
    pub fn key_for(ttl: Micros) -> Retention {
        Retention::KeyFor(ttl.clamp(*caps::REQUEST_TTL.start(), *caps::REQUEST_TTL.end()))
    }

    /// Returns the time for which the first answer is kept, unless the record has a fixed end.
    pub fn ttl(self) -> Option<Micros> {
        match self {
            Retention::Key => Some(caps::IDEMPOTENCY_TTL),
            Retention::KeyFor(ttl) => Some(ttl),
            Retention::KeyUntil(_) | Retention::Handle(_) => None,
        }
    }
}

/// The quota that a record counts against, within its owner's share.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecordClass {
    /// No quota.
    #[default]
    Grant = 0,
    /// The denial, the claims and the refunded parts of a call that was not granted.
    Denial = 1,
    /// The answer to the release of a permit.
    Release = 2,
}

impl RecordClass {
    pub(crate) const ALL: [RecordClass; 3] = [RecordClass::Grant, RecordClass::Denial, RecordClass::Release];
}

/// The effect of a command on the attempts of its request ID, each of which has a random number. Needs
/// version 7.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AttemptStep {
    /// The attempt holds the grant, new or replayed. The command is refused if the attempt has been given up.
    Hold(u64),
    /// The same, but the command is also refused if the ID is superseded.
    HoldOrMoveOn(u64),
    /// In place of a claim: the attempt neither holds nor charges from now on.
    GiveUp(u64),
    /// In place of a claim: the ID's successor replaces the answer that was stored at this time.
    Supersede(Stamp),
}

/// The owner of an idempotency record, and its link to a *follow-up*: the record of the one command that corrects a
/// grant, or that decides a claimed request. Needs version 4.
///
/// The shard reserves a follow-up's memory together with the grant, and names it by the grant's receipt. So the
/// correction cannot fail for lack of memory, and happens once whatever ID its sender derives for it.
///
/// ```
/// use quorate_core::{IdempotencyKey, Micros, RecordOptions, Retention, ShardCommand};
/// let mut options = RecordOptions::new("token:billing");
/// options.reserve = Some(Micros(60_000_000));
/// let key = IdempotencyKey::new([1; 16], [2; 16], Retention::Key);
/// let claim = ShardCommand::claim(key).with_record_options(options.clone());
/// assert!(matches!(claim, ShardCommand::Idempotent(claim) if claim.options() == Some(&options)));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordOptions {
    pub(crate) owner: Arc<str>,
    /// If set, the shard stores no record under the key's ID. A record that is already there still counts.
    pub transient: bool,
    /// If set, a claim, or a grant that charges something, reserves its follow-up for this long. Without memory for
    /// that, the command is refused before it is executed. From shard version 6 on, the follow-up lasts at least as long as
    /// the stored answer.
    pub reserve: Option<Micros>,
    /// The ID of the follow-up that this command fills. If the shard has none, the key's own ID applies.
    pub(crate) follow_up: Option<[u8; 16]>,
    /// The ring hash that a shard must own to use the record. The default is that of the command's first key. A split
    /// copies all records to both sides, and this keeps one of the copies from being used until it is dropped.
    pub home: Option<u64>,
    /// The number of splits that the sender knew of when it divided its request among the shards. The record keeps it,
    /// so that a repeat can divide the request in the same way.
    pub layout: u32,
    /// If set, a denial is not stored. The sender must know that no other copy of the command can arrive.
    #[doc(hidden)]
    pub skips_denial: bool,
    /// If set, another shard may yet deny the call, so the command is refused while denials have used their quota.
    #[doc(hidden)]
    pub provisional: bool,
    /// The class of the record. A repeated claim moves the existing record and its follow-up to this class.
    #[doc(hidden)]
    pub class: RecordClass,
    /// If set, a refund that leaves charges in recorded totals answers with a decision that has one limit for each.
    #[doc(hidden)]
    pub is_rollback: bool,
    /// Applies only to a request ID. A check or a claim without it pins the charge.
    #[doc(hidden)]
    pub attempt: Option<AttemptStep>,
}

impl RecordOptions {
    /// Creates the options of a record that counts against the share of the principal `owner`. The name is cut to
    /// [`caps::PRINCIPAL_BYTES`].
    pub fn new(owner: &str) -> Self {
        let owner = owner[..owner.floor_char_boundary(caps::PRINCIPAL_BYTES)].into();
        RecordOptions {
            owner,
            transient: false,
            reserve: None,
            follow_up: None,
            home: None,
            layout: 0,
            skips_denial: false,
            provisional: false,
            class: RecordClass::Grant,
            is_rollback: false,
            attempt: None,
        }
    }

    /// Returns the principal that owns the record.
    pub fn owner(&self) -> &str {
        &self.owner
    }

    /// Returns an upper bound on the encoded size of the owner and the attempt.
    pub(super) fn max_extra_bytes(&self) -> usize {
        self.owner.len() + if self.attempt.is_some() { 9 } else { 0 }
    }

    /// Makes the command the follow-up of the grant or claim with this `receipt`.
    pub fn follow(&mut self, receipt: &Receipt) {
        self.follow_up = Some(follow_up_id(receipt));
    }
}

/// Returns the ID of the follow-up of the grant or claim with this `receipt`.
pub(crate) fn follow_up_id(Receipt { shard, term, index, place, stamp }: &Receipt) -> [u8; 16] {
    let words = [shard.0.into(), term.0, index.0, (*place).into(), stamp.0 as u64];
    words.into_iter().fold(Hash::of(Part::FollowUp), Hash::word).end().to_le_bytes()
}

/// The body of [`ShardCommand::Idempotent`]. [`ShardCommand::once`] and [`ShardCommand::claim`] create it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Idempotent {
    key: IdempotencyKey,
    command: Option<ShardCommand>,
    pub(super) options: Option<RecordOptions>,
}

impl IdempotencyKey {
    /// Creates a key.
    pub fn new(id: [u8; 16], digest: [u8; 16], retention: Retention) -> Self {
        IdempotencyKey { id, digest, retention }
    }

    /// Creates the key of the [follow-up](RecordOptions) of the grant with this `receipt`, which is refused from `until` on.
    /// If the grant has reserved none, the record needs memory in its owner's share.
    pub fn of_follow_up(receipt: &Receipt, digest: [u8; 16], until: Stamp) -> Self {
        IdempotencyKey::new(follow_up_id(receipt), digest, Retention::Handle(until))
    }
}

impl Idempotent {
    /// Returns whether the command has a request ID.
    pub(crate) fn is_request(&self) -> bool {
        matches!(self.key.retention, Retention::KeyFor(_))
    }

    /// Returns the ring hash that a shard must own to execute the command.
    pub(crate) fn anchor(&self) -> Option<u64> {
        let home = self.options().and_then(|options| options.home);
        home.or_else(|| self.command()?.keys().next().map(|(_, key)| key.ring))
    }

    pub(super) fn min_version(&self) -> ShardVersion {
        let own = match &self.options {
            Some(options) if options.attempt.is_some() => ShardVersion::V7,
            _ if self.is_request() => ShardVersion::V5,
            Some(options) if options.skips_denial || options.provisional || options.class != RecordClass::Grant => {
                ShardVersion::V5
            }
            Some(options) if options.is_rollback => ShardVersion::V5,
            Some(_) => ShardVersion::V4,
            None => ShardVersion::V3,
        };
        self.command().map_or(own, |command| command.min_version().max(own))
    }

    pub(super) fn new(key: IdempotencyKey, command: Option<ShardCommand>) -> Self {
        Idempotent { key, command, options: None }
    }

    /// Returns the options of the record, if it has any.
    pub fn options(&self) -> Option<&RecordOptions> {
        self.options.as_ref()
    }

    /// Returns the key.
    pub fn key(&self) -> IdempotencyKey {
        self.key
    }

    /// Returns the wrapped command, or `None` for a claim.
    pub fn command(&self) -> Option<&ShardCommand> {
        self.command.as_ref()
    }

    pub(super) fn command_mut(&mut self) -> Option<&mut ShardCommand> {
        self.command.as_mut()
    }
}
