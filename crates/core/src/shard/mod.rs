//! The complete state of one shard, and the application of commands to it.
//!
//! [`Shard::apply_log_entry`] takes log entries in order and cannot fail: every replica reaches the same state for any
//! entry, and an invalid command is answered with a [`Refusal`](crate::Refusal). Time comes from the entry's stamp,
//! never from a clock, and never goes backward.
//!
//! - `apply` runs the commands of an entry, `escrow` orders the entries with early grants, and `forfeit` replaces lost
//!   ones.
//! - `keys` owns the table and the accounts of its memory. `installed` has the policies.
//! - `check` evaluates and charges checks, with their `options`, and `blocking` locks keys out.
//! - `undo` handles refunds, settlements and resets, unless the charge is `void`. A leader completes rollbacks from its
//!   `recent_charges`.
//! - `key_commands` adjusts and overrides keys, and `billing` has their plans, usage records and credits.
//! - `session` and `idempotency` answer repeats, and `budgets` has the bounds of the memory.
//! - `inspect` describes the state, `snapshot` saves and restores it, `split` divides it, and `verify` recounts its totals.

#[cfg(test)]
mod amendment_tests;
mod apply;
pub(crate) mod billing;
mod blocking;
pub(crate) mod budgets;
mod check;
pub(crate) mod escrow;
pub(crate) mod forfeit;
pub(crate) mod history;
pub(crate) mod idempotency;
pub(crate) mod inspect;
mod installed;
mod key_commands;
pub(crate) mod keys;
pub(crate) mod long_step;
pub(crate) mod lookahead;
mod options;
pub(crate) mod recent_charges;
mod session;
pub(crate) mod snapshot;
mod split;
#[cfg(test)]
mod tests;
mod undo;
mod verify;
mod void;

use std::sync;

use self::escrow::Escrow;
use self::history::PolicyHistory;
use self::idempotency::Records;
use self::installed::InstalledPolicies;
use self::keys::Keys;
use self::session::Sessions;
use self::split::Lineage;
use crate::answer::Decision;
use crate::caps;
use crate::codec::fields::put_bounds;
use crate::codec::options::put_all_options;
use crate::codec::policy::put_defs;
use crate::command::{Bounds, CheckCommand, FrameId};
use crate::digest::{Digest, Hash, Part, Sum};
use crate::ids::{PolicyVersion, ShardId};
use crate::lag::TimeLag;
use crate::policy::PolicyDefs;
use crate::ring::HashRange;
use crate::units::Stamp;
use crate::version::ShardVersion;

/// The complete state of one shard.
///
/// ```
/// use quorate_core::*;
/// let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
/// let policy = PolicyDef::new("per-user", AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) });
/// let policies = PolicyDefs::new(PolicyVersion(1), [policy.with_id(PolicyId(1))]);
/// let install = ShardCommand::ChangePolicies(PolicyChange::new(shard.policy_defs(), &policies));
/// let limit = Limit { policy: PolicyId(1), key: Fingerprint { table: 7, ring: 7 }, cost: Cost::ONE };
/// let check = ShardCommand::Check(Check { limits: [limit].into_iter().collect(), ..Check::default() });
/// let commands = CommandList::of([install, check.clone(), check]);
/// let entry = ShardEntry::batch(shard.version(), Stamp(5_000_000), [commands]);
///
/// let applied = shard.apply_log_entry(Term(1), Index(1), &entry, true).unwrap();
/// let allowed = |at: usize| matches!(&applied.groups[0][at].answer, Answer::Decision(decision) if decision.allowed);
/// assert!(allowed(1) && !allowed(2));
/// assert_eq!(shard.keys(), 1);
/// ```
#[derive(Debug)]
pub struct Shard {
    shard: ShardId,
    arc: HashRange,
    lineage: Lineage,
    keys: Keys,
    sessions: Sessions,
    records: Records,
    escrow: Escrow,
    lag: TimeLag,
    /// A scratch buffer for encoding a frame's answers. Not replicated state.
    run: Vec<u8>,
    /// The cached hash of the bounds and policies, which rarely change and can be megabytes in size.
    config_hash: sync::OnceLock<Hash>,
    /// The result of a split, until it is taken. Not replicated state.
    child: Option<Box<Shard>>,
}

/// A shard's resource usage.
///
/// ```
/// use quorate_core::{HashRange, Shard, ShardId, Usage};
/// assert_eq!(Shard::new(ShardId(1), HashRange::WHOLE).usage(), Usage::default());
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The number of keys in the table, including fully recovered keys that have not been swept yet.
    pub keys: u64,
    /// The number of reset records. They count against the bound on keys.
    pub resets: u64,
    /// The bytes used by sliding logs, reservations, permits, overrides, blocks, assignments and usage records.
    pub log_bytes: u64,
    /// The number of open sessions.
    pub sessions: u64,
    /// The bytes used by sessions and their stored answers.
    pub session_bytes: u64,
    /// The total number of keys of enforced policies evicted from the full table. Such keys may have exceeded their
    /// limits.
    pub evicted: u64,
}

impl Shard {
    /// Creates an empty shard: no policies, no keys, time 0, and the first version.
    pub fn new(shard: ShardId, arc: HashRange) -> Shard {
        Shard {
            shard,
            arc,
            lineage: Lineage::default(),
            keys: Keys::new(),
            sessions: Sessions::new(shard),
            records: Records::default(),
            escrow: Escrow::default(),
            lag: TimeLag::default(),
            run: Vec::new(),
            config_hash: sync::OnceLock::new(),
            child: None,
        }
    }

    /// Returns a read-only copy of the state. Memory is shared, and this shard copies whatever it changes afterward.
    pub(crate) fn fork(&self) -> Shard {
        Shard {
            keys: self.keys.fork(),
            sessions: self.sessions.fork(),
            records: self.records.fork(),
            escrow: self.escrow.clone(),
            run: Vec::new(),
            config_hash: self.config_hash.clone(),
            lineage: self.lineage.clone(),
            child: None,
            ..*self
        }
    }

    /// Returns the shard's ID.
    pub fn id(&self) -> ShardId {
        self.shard
    }

    /// Returns the range of ring hashes that the shard owns.
    pub fn arc(&self) -> HashRange {
        self.arc
    }

    /// Returns the shard's version.
    #[inline]
    pub fn version(&self) -> ShardVersion {
        self.keys.version
    }

    fn set_version(&mut self, version: ShardVersion) {
        self.keys.version = version;
        self.keys.installed.set_version(version);
    }

    /// Returns the shard's logical time: the latest stamp applied.
    #[inline]
    pub fn stamp(&self) -> Stamp {
        self.keys.stamp
    }

    /// Returns the lag that a leader has last logged.
    pub fn time_lag(&self) -> TimeLag {
        self.lag
    }

    /// Returns the time at which a command with `stamp` would be applied.
    fn time_at(&self, stamp: Stamp) -> Stamp {
        Stamp(stamp.0.min(caps::LONGEST_US)).max(self.stamp())
    }

    /// Makes the sweep advance only with the number of commands, not with logical time. This speeds up the replay of a
    /// trace that covers a long time, and changes no answer while the shard is within its bounds. A replica must never
    /// call it, because its digest would differ from the others'.
    pub fn sweep_by_commands_only(&mut self) {
        self.keys.sweeps_by_time = false;
    }

    /// Returns the installed policies.
    pub fn policy_defs(&self) -> &PolicyDefs {
        self.keys.installed.policies()
    }

    #[inline]
    fn policy_version(&self) -> PolicyVersion {
        self.policy_defs().version()
    }

    /// Returns the shard's capacity bounds.
    pub fn bounds(&self) -> &Bounds {
        &self.keys.bounds
    }

    /// Returns the number of keys in the table.
    pub fn keys(&self) -> u64 {
        self.keys.table().len()
    }

    /// Returns the shard's resource usage.
    pub fn usage(&self) -> Usage {
        Usage {
            keys: self.keys.table().len(),
            resets: self.keys.resets().len(),
            log_bytes: self.keys.table().log_bytes() + self.keys.assignments.bytes(),
            sessions: self.sessions.len(),
            session_bytes: self.sessions.bytes(),
            evicted: self.keys.evicted,
        }
    }

    /// Returns the digest of the shard's state, which is maintained incrementally.
    pub fn digest(&self) -> Digest {
        let mut sum = Sum(self.contents_digest().0);
        if self.version() > ShardVersion::FIRST {
            sum.add(Hash::of(Part::Version).word(self.version().get().into()).end());
        }
        if self.policy_defs().has_options() {
            let mut bytes = Vec::new();
            put_all_options(&mut bytes, self.policy_defs());
            sum.add(Hash::of(Part::Options).bytes(&bytes).end());
        }
        self.keys.installed.histories().iter().flat_map(PolicyHistory::extra_hashes).for_each(|hash| sum.add(hash));
        if self.escrow != Escrow::default() {
            sum.add(self.escrow.hash(Hash::of(Part::Escrow)).end());
        }
        if !self.lineage.ancestors.is_empty() {
            sum.add(self.lineage.hash(Hash::of(Part::Lineage), &self.keys.sweep).end());
        }
        sum.add(self.keys.assignments.digest());
        if self.keys.sweep.members != Default::default() {
            sum.add(self.keys.sweep.members.hash(Hash::of(Part::Assignment)).end());
        }
        if let Some(resized) = self.keys.resized {
            sum.add(resized.hash());
        }
        if self.lag != TimeLag::default() {
            sum.add(Hash::of(Part::Lag).word(self.lag.stamp.0 as u64).word(self.lag.behind.0 as u64).end());
        }
        sum.add(self.records.sum().0);
        Digest(sum.0)
    }

    /// Returns the digest of the keys and of the other state that the first version has. Snapshots store this one,
    /// without the keys of later versions.
    fn contents_digest(&self) -> Digest {
        let mut sum = Sum::default();
        for part in [self.keys.table().sum(), self.keys.resets().sum(), self.sessions.sum()] {
            sum.add(part.0);
        }
        sum.add(self.head_hash(&self.keys.installed));
        Digest(sum.0)
    }

    /// Returns the hash of the contents other than keys, reset records and sessions. `installed` gives the key counts.
    fn head_hash(&self, installed: &InstalledPolicies) -> u128 {
        let config = self.config_hash.get_or_init(|| {
            let mut bytes = Vec::new();
            put_bounds(&mut bytes, &self.keys.bounds);
            put_defs(&mut bytes, self.policy_defs());
            Hash::of(Part::Head).bytes(&bytes)
        });
        let hash = config.word(self.stamp().0 as u64);
        let hash = hash.word(self.shard.0.into()).word(self.arc.start).word(self.arc.end_inclusive);
        let hash = hash.word(self.sessions.next()).word(self.keys.evicted);
        self.keys.sweep.hash(installed.hash(hash)).end()
    }

    /// Returns a denial of a check or peek if the current state alone proves it, so that it need not go through the
    /// log.
    ///
    /// Time only restores allowance and charges only consume it, so a denial at `stamp` stays valid under two
    /// conditions that the caller must ensure: `stamp` is no earlier than any proposed stamp, and no command that
    /// returns allowance (a refund, a settlement, a reset or a policy set) is in flight.
    ///
    /// A check in a session's `frame` is denied only if the session has never seen that frame. `pending` is the number
    /// of limits that in-flight commands may still charge; if those could evict a key from a full table, this returns
    /// `None`. It also does if the denial would start a block.
    ///
    /// A key stores no caller's limit or floor, so a check in flight with other ones can only add usage. Returns `None` for a
    /// reservation, a lease and a check with a caller's window.
    pub fn deny_from_state(
        &self,
        stamp: Stamp,
        frame: Option<FrameId>,
        command: CheckCommand<'_>,
        pending: u64,
    ) -> Option<Decision> {
        if !command.can_be_early() || command.min_version() > self.version() {
            return None;
        }
        let check = command.check();
        let stamp = self.time_at(stamp);
        if self.keys.may_evict(pending) || frame.is_some_and(|frame| !self.sessions.can_skip_log(frame, stamp)) {
            return None;
        }
        let mut resolved = self.resolve(check, stamp).ok()?;
        if command.has_options() {
            self.add_options(&mut resolved, command).ok()?;
        }
        let decision = self.keys.peek(&resolved, stamp, check.max_delay);
        let starts_block = |answer| self.block_started_by(&resolved, answer, stamp).is_some();
        if crate::planted!(BlockNotLogged) && !decision.allowed {
            return Some(decision);
        }
        let is_final = !decision.allowed && (check.peek || !decision.limits.iter().any(starts_block));
        is_final.then_some(decision)
    }

    /// Returns a lower bound on the next logical time at which a key, session, or reset or idempotency record expires,
    /// or `None` if nothing will.
    ///
    /// From then on, the leader of an idle shard should propose a [`Tick`](crate::ShardCommand::Tick) periodically.
    /// A tick every 100 ms frees all expired state within a minute.
    pub fn expires_at(&self) -> Option<Stamp> {
        let sessions = self.sessions.expires_at();
        let records = if self.records.is_sweeping() { Some(self.stamp()) } else { self.records.expires_at() };
        sessions.into_iter().chain(records).chain(self.keys.sweep.due()).min()
    }
}
