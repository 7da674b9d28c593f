//! The one list of commands that a shard executes.

use std::sync::Arc;

use smallvec::SmallVec;

use super::Retention;
use super::idempotency::{IdempotencyKey, Idempotent, RecordOptions};
use super::plans::{Assign, AssignKind, Erase, Named};
use super::{Bounds, Charge, Check, CheckKind, Credit, LimitOptions, Resize, Rollback, any_check};
use crate::ids::{PolicyId, Position, SessionId};
use crate::key::Fingerprint;
use crate::policy::Override;
use crate::policy::PolicyChange;
use crate::units::{Cost, Micros, Stamp};
use crate::version::ShardVersion;

/// A command to a shard. A shard accepts it from its [`min_version`](Self::min_version) on.
///
/// ```
/// use quorate_core::{Fingerprint, PolicyId, ShardCommand, ShardVersion};
/// let adjust = ShardCommand::Adjust { policy: PolicyId(1), key: Fingerprint::default(), units: -5, window: None };
/// assert!(adjust.may_restore_allowance());
/// assert_eq!((ShardCommand::Tick.min_version(), adjust.min_version()), (ShardVersion::FIRST, ShardVersion::V3));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ShardCommand {
    /// Advances logical time, so that keys are swept and sessions expire.
    Tick,
    /// Evaluates a check and charges it if granted.
    Check(Check),
    /// Undoes a granted check.
    Refund {
        /// The log position from the check's receipt.
        receipt: Position,
        /// The stamp from the check's receipt.
        at: Stamp,
        /// The charges to undo.
        charges: SmallVec<[Charge; 1]>,
    },
    /// Corrects a reservation to the cost that was actually used.
    Settle {
        /// The log position from the reservation's receipt.
        receipt: Position,
        /// The stamp from the reservation's receipt.
        at: Stamp,
        /// The time to live that the reservation was made with.
        ttl: Micros,
        /// The reservation's charges.
        charges: SmallVec<[Charge; 1]>,
        /// The actual cost of each charge, in the same order.
        actual: SmallVec<[Cost; 1]>,
    },
    /// Discards a key's state, restoring its full allowance. From version 9 on, it is refused if the key has a running total.
    Reset {
        /// The policy whose state is discarded.
        policy: PolicyId,
        /// The key to reset.
        key: Fingerprint,
    },
    /// Changes the policies, unless the result is no newer than the installed set. It removes all options, so a change
    /// that involves any needs [`ShardEntry::Policies`](crate::ShardEntry::Policies).
    ChangePolicies(PolicyChange),
    /// Opens a session with the next ID, regardless of the Raft term. Only old logs have it.
    OpenNextSession,
    /// Closes a session when its client shuts down cleanly.
    CloseSession(SessionId),
    /// Sets the shard's capacity bounds.
    Bounds(Bounds),
    /// Opens a session with an ID from a range that belongs to the current Raft term.
    OpenSession,
    /// A reservation, a lease, or a check with options. [`from_check`](Self::from_check) creates it.
    #[non_exhaustive]
    GeneralCheck {
        /// The check to evaluate.
        check: Check,
        /// The way in which a grant is charged.
        kind: CheckKind,
        /// The options of each of the check's limits, or nothing.
        options: Vec<LimitOptions>,
    },
    /// Records usage after the fact, or gives it back. Answers with a granted decision that holds the key's status
    /// afterwards.
    Adjust {
        /// The policy to adjust.
        policy: PolicyId,
        /// The key to adjust.
        key: Fingerprint,
        /// The units to record, or to give back if negative: at most 10^12 either way.
        units: i64,
        /// The caller's window, in case the adjustment starts one.
        window: Option<Micros>,
    },
    /// Moves the permits of a granted check to the current time. Answers with the number that still counted.
    Renew {
        /// The log position from the receipt of the check that took the permits.
        receipt: Position,
        /// The check's charges. Those of other algorithms are ignored.
        charges: Vec<Charge>,
    },
    /// Like [`Reset`](Self::Reset), but answers with the number of keys that had usage or a block: 0 or 1.
    ResetAndCount {
        /// The policy whose state is discarded.
        policy: PolicyId,
        /// The key to reset.
        key: Fingerprint,
    },
    /// Sets or replaces a key's override. Answers like [`Adjust`](Self::Adjust), with the units topped up as the cost, and
    /// without a limit if the key is unlimited.
    SetOverride {
        /// The policy to override.
        policy: PolicyId,
        /// The fingerprint of the override's key.
        key: Fingerprint,
        /// The override. One that has already ended only removes the key's current override.
        value: Arc<Override>,
        /// Whether a token bucket whose capacity grows gets the difference at once. A repeat finds no difference.
        top_up: bool,
    },
    /// Removes a key's override. Answers with the number removed: 0 or 1.
    RemoveOverride {
        /// The overridden policy.
        policy: PolicyId,
        /// The overridden key.
        key: Fingerprint,
    },
    /// Executes a command at most once per [`IdempotencyKey`]. A repeat gets the
    /// first answer and its receipt.
    Idempotent(Box<Idempotent>),
    /// Assigns a key to a plan, or ends its assignment. Its state changes under all policies at once, as with an
    /// override. Answers with the number of assignments that changed: 0 or 1.
    Assign(Box<Assign>),
    /// A command with the text of its keys, which policies that record usage store.
    Named(Box<Named>),
    /// Sets the bounds of the memory budgets, unless a cut would leave one almost full. From then on, [`Bounds`](Self::Bounds)
    /// sets only those of the sessions. Answers with 1 if it took effect, and otherwise with 0.
    #[non_exhaustive]
    Resize(Resize),
    /// Like [`ResetAndCount`](Self::ResetAndCount), but if it clears a recorded total, it answers with a decision whose
    /// only limit has that total as [`used`](crate::LimitAnswer::used).
    #[non_exhaustive]
    Clear {
        /// The policy whose state is discarded.
        policy: PolicyId,
        /// The key to reset.
        key: Fingerprint,
        /// Whether a running total may be cleared.
        force: bool,
    },
    /// Blocks a key under an enforced policy, unless it is blocked for longer already. Answers like
    /// [`Adjust`](Self::Adjust), with the rest of the key's block, if any, as the limit's `retry_after`.
    #[non_exhaustive]
    Block {
        /// The policy under which the key is blocked.
        policy: PolicyId,
        /// The key to block.
        key: Fingerprint,
        /// The length of the block: at most 366 days.
        duration: Micros,
    },
    /// Lifts a key's block, and changes nothing else. Answers with the number lifted: 0 or 1.
    #[non_exhaustive]
    Unblock {
        /// The policy under which the key is blocked.
        policy: PolicyId,
        /// The blocked key.
        key: Fingerprint,
    },
    /// Adds or voids a lot of credits. [`Answer::credited`](crate::Answer::credited) reads its answer.
    Credit(Box<Credit>),
    /// Removes all that the shard holds under a key's text. Answers with 1 if there was anything, and otherwise with 0.
    Erase(Box<Erase>),
    /// Like [`Refund`](Self::Refund), for a request that was not admitted. A token bucket also gets back the units that it has
    /// refilled since the charge, as far as it would have had room for them.
    #[non_exhaustive]
    Rollback(Box<Rollback>),
}

impl ShardCommand {
    /// Returns a [`Block`](Self::Block).
    pub fn block(policy: PolicyId, key: Fingerprint, duration: Micros) -> ShardCommand {
        Self::Block { policy, key, duration }
    }

    /// Returns an [`Unblock`](Self::Unblock).
    pub fn unblock(policy: PolicyId, key: Fingerprint) -> ShardCommand {
        Self::Unblock { policy, key }
    }

    /// Returns a [`Clear`](Self::Clear) without `force`.
    pub fn clear(policy: PolicyId, key: Fingerprint) -> ShardCommand {
        Self::Clear { policy, key, force: false }
    }

    /// Returns a [`Clear`](Self::Clear) that also clears a running total in a shard of `version`.
    pub fn forced_clear(policy: PolicyId, key: Fingerprint, version: ShardVersion) -> ShardCommand {
        Self::Clear { policy, key, force: version.rules().guarded_resets }
    }

    /// Returns a command that binds the ID of `key` to its digest, executes nothing, and answers
    /// [`Answer::Done`](crate::Answer::Done). A later command with the same ID and digest is executed and replaces it.
    pub fn claim(key: IdempotencyKey) -> ShardCommand {
        Self::Idempotent(Box::new(Idempotent::new(key, None)))
    }

    /// Returns a command that executes this one at most once, or `None` unless this is a check, reservation, refund,
    /// settlement, adjustment or renewal. With the retention of a request ID, it may also change a plan, an override or credits,
    /// lift a block, or erase a key.
    pub fn once(self, key: IdempotencyKey) -> Option<ShardCommand> {
        let is_allowed = match self {
            any_check!() => self.expect_check().can_be_wrapped(),
            Self::Refund { .. } | Self::Rollback(_) | Self::Settle { .. } => true,
            Self::Adjust { .. } | Self::Renew { .. } | Self::Named(_) => true,
            Self::Assign(_)
            | Self::SetOverride { .. }
            | Self::RemoveOverride { .. }
            | Self::Credit(_)
            | Self::Erase(_)
            | Self::Unblock { .. } => {
                matches!(key.retention, Retention::KeyFor(_))
            }
            _ => false,
        };
        is_allowed.then(|| Self::Idempotent(Box::new(Idempotent::new(key, Some(self)))))
    }

    /// Returns an [idempotent](Self::Idempotent) command with these `options`, and any other unchanged.
    #[must_use]
    pub fn with_record_options(mut self, options: RecordOptions) -> ShardCommand {
        if let Self::Idempotent(command) = &mut self {
            command.options = Some(options);
        }
        self
    }

    /// Returns the check, reservation or adjustment with the text of those of its keys for which `text` has one. An
    /// idempotent command must be built around the result. Any other command, and a peek, is returned unchanged.
    #[must_use]
    pub fn named<'a>(self, text: impl Fn(PolicyId, Fingerprint) -> Option<&'a [u8]>) -> ShardCommand {
        if !self.takes_names() {
            return self;
        }
        let names: Vec<_> = self.keys().map(|(policy, key)| text(policy, key).map(Arc::from)).collect();
        if names.iter().all(Option::is_none) { self } else { Self::Named(Box::new(Named { command: self, names })) }
    }

    pub(crate) fn takes_names(&self) -> bool {
        match self.as_check() {
            Some(command) => command.can_be_wrapped() && !command.check().peek,
            None => matches!(self, Self::Adjust { .. }),
        }
    }

    /// Returns the command that an idempotent or named one wraps, and the refund of a rollback. Returns a claim, and any
    /// other command, unchanged.
    pub fn unwrapped(&self) -> &ShardCommand {
        match self {
            Self::Idempotent(command) => command.command().map_or(self, Self::unwrapped),
            Self::Named(named) => &named.command,
            Self::Rollback(rollback) => &rollback.refund,
            _ => self,
        }
    }

    /// Returns the lowest shard version that accepts the command.
    #[inline]
    pub fn min_version(&self) -> ShardVersion {
        match self {
            any_check!() => self.expect_check().min_version(),
            Self::Tick | Self::Refund { .. } | Self::Settle { .. } => ShardVersion::FIRST,
            Self::Reset { .. } | Self::ChangePolicies(_) | Self::Bounds(_) => ShardVersion::FIRST,
            Self::OpenNextSession | Self::OpenSession | Self::CloseSession(_) => ShardVersion::FIRST,
            Self::Adjust { window: Some(_), .. } => ShardVersion::V4,
            Self::SetOverride { value, .. } if value.plan.is_some() => ShardVersion::V9,
            Self::Clear { force: true, .. } => ShardVersion::V9,
            Self::SetOverride { value, .. } if value.anchor.is_some() => ShardVersion::V4,
            Self::Assign(assign) if assign.kind != AssignKind::Event => ShardVersion::V6,
            Self::Erase(_) => ShardVersion::V6,
            Self::Rollback(_) => ShardVersion::V7,
            Self::Assign(assign) if !assign.patterns.is_empty() => ShardVersion::V6,
            Self::Assign(assign) if assign.change.has_options() => ShardVersion::V5,
            Self::Clear { .. } => ShardVersion::V5,
            Self::Block { .. } => ShardVersion::V5,
            Self::Credit(credit) if credit.change.void_units.is_some() => ShardVersion::V7,
            Self::Credit(_) | Self::Unblock { .. } => ShardVersion::V6,
            Self::Assign(_) | Self::Named(_) => ShardVersion::V4,
            Self::Adjust { .. } | Self::Renew { .. } => ShardVersion::V3,
            Self::ResetAndCount { .. } | Self::SetOverride { .. } | Self::RemoveOverride { .. } => ShardVersion::V3,
            Self::Resize(_) => ShardVersion::V5,
            Self::Idempotent(command) => command.min_version(),
        }
    }

    /// Returns the check that the command evaluates, if any.
    pub fn check(&self) -> Option<&Check> {
        Some(self.unwrapped().as_check()?.check())
    }

    /// Returns the policies and keys that the command names. An assignment's key has the policy ID 0.
    pub fn keys(&self) -> impl Iterator<Item = (PolicyId, Fingerprint)> + '_ {
        let (single, charges) = match self.unwrapped() {
            Self::Refund { charges, .. } | Self::Settle { charges, .. } => (None, &charges[..]),
            Self::Renew { charges, .. } => (None, &charges[..]),
            Self::Reset { policy, key }
            | Self::ResetAndCount { policy, key }
            | Self::Clear { policy, key, .. }
            | Self::Adjust { policy, key, .. }
            | Self::Block { policy, key, .. }
            | Self::Unblock { policy, key }
            | Self::SetOverride { policy, key, .. }
            | Self::RemoveOverride { policy, key } => (Some((*policy, *key)), &[][..]),
            Self::Assign(assign) => (Some((Assign::POLICY, assign.fingerprint())), &[][..]),
            Self::Erase(erase) => (Some((Assign::POLICY, erase.removal.fingerprint())), &[][..]),
            Self::Credit(credit) => (Some((credit.policy, credit.key)), &[][..]),
            _ => (None, &[][..]),
        };
        let limits = self.check().map_or(&[][..], |check| &check.limits).iter().map(|limit| (limit.policy, limit.key));
        single.into_iter().chain(limits).chain(charges.iter().map(|charge| (charge.policy, charge.key)))
    }

    /// Returns whether the command may turn a denial into a grant.
    pub fn may_restore_allowance(&self) -> bool {
        match self.unwrapped() {
            any_check!() => false,
            Self::Tick | Self::Renew { .. } | Self::Block { .. } | Self::Idempotent(_) | Self::Named(_) => false,
            Self::OpenNextSession | Self::OpenSession | Self::CloseSession(_) => false,
            Self::Assign(_) | Self::Resize(_) | Self::Clear { .. } | Self::Credit(_) | Self::Unblock { .. } => true,
            Self::Erase(_) | Self::Rollback(_) => true,
            Self::Adjust { units, .. } => *units < 0,
            Self::Refund { .. } | Self::Settle { .. } | Self::Reset { .. } | Self::ResetAndCount { .. } => true,
            Self::SetOverride { .. } | Self::RemoveOverride { .. } | Self::ChangePolicies(_) | Self::Bounds(_) => true,
        }
    }

    /// Returns an upper bound on the size in a log entry of a client's command.
    #[inline]
    pub fn max_encoded_bytes(&self) -> usize {
        match self {
            Self::Check(check) => 32 + 32 * check.limits.len(),
            Self::GeneralCheck { check, kind: CheckKind::Reserve(_), options } if options.is_empty() => {
                32 + 32 * check.limits.len()
            }
            Self::Refund { charges, .. } => 48 + 56 * charges.len(),
            Self::Settle { charges, .. } => 64 + 64 * charges.len(),
            _ if self.min_version() == ShardVersion::FIRST => 48,
            _ => self.max_operation_bytes(),
        }
    }

    fn max_operation_bytes(&self) -> usize {
        let wrapper = match self {
            Self::Idempotent(command) => 80 + command.options().map_or(0, |options| 48 + options.max_extra_bytes()),
            _ => 0,
        };
        let inner = if let Self::Idempotent(command) = self { command.command() } else { Some(self) };
        let names = match inner {
            Some(Self::Named(named)) => {
                16 + named.names.iter().map(|name| 4 + name.as_deref().map_or(0, <[u8]>::len)).sum::<usize>()
            }
            _ => 0,
        };
        let more = match self.unwrapped() {
            Self::Settle { actual, .. } => 10 * actual.len(),
            Self::Refund { charges, .. } if self.rollback().is_some() => 16 + 10 * charges.len(),
            command @ any_check!() => command.expect_check().max_options_bytes(),
            Self::Credit(credit) => 32 + credit.change.key.len() + credit.change.id.len(),
            Self::Assign(assign) => 96 + assign.text_bytes(),
            Self::Erase(erase) => 96 + erase.removal.text_bytes(),
            Self::SetOverride { value, .. } => {
                128 + value.key.len() + value.reason.len() + value.plan.as_ref().map_or(0, |plan| 4 + plan.len())
            }
            _ => 0,
        };
        wrapper + names + 56 + 56 * self.keys().count() + more
    }
}
