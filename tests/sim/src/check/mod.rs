//! The invariant checkers, one per file, and the types that they share.
//!
//! The checkers see the clients' calls ([`History`](crate::workload::history::History)) and what the [`observer`]
//! recorded about the nodes, but not the nodes' internals. The online checkers run during the simulation:
//! [`one_cluster`], [`one_leader`], [`log_matching`], [`corruption`], [`durable`], [`members`], [`versions`], [`stays_up`],
//! [`leader_lease`], and parts of [`bounded`], [`digests`] and [`it_comes_back`]. [`final_checks`] runs the others at the end. [`replay`],
//! [`lineage`], [`periods`], [`traffic`], [`cluster_view`], [`records`], [`whole`], [`losses`] and [`capacity`] are helpers, not
//! checkers.

pub mod all_or_nothing;
pub mod alone;
pub mod bounded;
pub mod capacity;
pub mod cluster_view;
pub mod corrected;
pub mod corruption;
pub mod credits;
pub mod digests;
pub mod durable;
pub mod escrow;
pub mod final_checks;
pub mod floods;
pub mod forfeits;
pub mod it_comes_back;
pub mod leader_lease;
pub mod leases;
pub mod lineage;
pub mod log_matching;
pub mod losses;
pub mod members;
pub mod never_forgotten;
pub mod never_over;
pub mod never_twice;
pub mod observations;
pub mod observer;
pub mod once;
pub mod one_cluster;
pub mod one_leader;
pub mod one_policy;
pub mod operations;
pub mod periods;
pub mod permits;
pub mod receipts;
pub mod records;
pub mod remembered;
pub mod replay;
pub mod served;
pub mod stays_up;
pub mod time_forward;
pub mod totals;
pub mod traffic;
pub mod true_waits;
pub mod usage;
pub mod versions;
pub mod whole;

use std::collections::BTreeMap;

use quorate_core::{
    CheckKind, Fingerprint, LimitOptions, PolicyDefs, PolicyId, Receipt, RingSecret, ShardCommand, ShardEntry, ShardId,
    ShardStep, ShardVersion, TableSecret,
};

use self::lineage::Lineage;

/// The cluster parameters that map a key to its fingerprint and shard.
#[derive(Clone)]
pub struct KeySpace {
    /// The secret that hashes keys onto the ring.
    pub ring: RingSecret,
    /// The secret that hashes keys into a shard's table.
    pub table: TableSecret,
    /// Each shard with its range of the ring.
    pub shards: Vec<(ShardId, quorate_core::HashRange)>,
    /// The policies at the end of the run. All but the transient policy keep their IDs for the whole run.
    pub policies: PolicyDefs,
    /// The splits behind each shard. [`final_checks`] fills it in.
    pub lineages: BTreeMap<ShardId, Lineage>,
}

impl KeySpace {
    /// Returns the ID of the policy named `policy` and the fingerprint of `key` under it, using the final policy set.
    pub fn fingerprint(&self, policy: &str, key: &str) -> Option<(PolicyId, Fingerprint)> {
        self.fingerprint_in(&self.policies, policy, key)
    }

    /// Returns the ID of the policy named `policy` in `set`, and the fingerprint of `key` under it.
    pub fn fingerprint_in(&self, set: &PolicyDefs, policy: &str, key: &str) -> Option<(PolicyId, Fingerprint)> {
        let id = set.named(policy)?.id;
        Some((id, Fingerprint::new(&self.ring, &self.table, id, key.as_bytes())))
    }

    /// Returns the shard that owns `key` at the end of the run.
    pub fn shard_of(&self, key: Fingerprint) -> Option<ShardId> {
        self.shards.iter().find(|(_, range)| range.contains(key.ring)).map(|(shard, _)| *shard)
    }

    /// Returns whether the shard of `receipt` owned `key` when it made that decision.
    pub fn was_owned(&self, receipt: &Receipt, key: Fingerprint) -> bool {
        let index = receipt.index.0 + u64::from(!receipt.is_logged());
        self.lineages.get(&receipt.shard).is_none_or(|lineage| lineage.owns(index, key.ring))
    }
}

/// A decoded entry of a shard's log.
#[derive(Clone)]
pub struct Entry {
    /// The entry's Raft term.
    pub term: u64,
    /// The leader's proposal, or `None` for a blank or membership entry, or a proposal that has no effect.
    pub proposal: Option<ShardEntry>,
    /// The simulated time at which the entry was first observed as applied.
    pub observed_at: i64,
}

impl Entry {
    /// Returns the entry's steps in order.
    pub fn steps(&self) -> &[ShardStep] {
        self.proposal.as_ref().map_or(&[], ShardEntry::steps)
    }

    /// Returns the entry's commands, each at the index of its place.
    pub fn commands(&self) -> Vec<&ShardCommand> {
        self.steps().iter().flat_map(|step| &step.group.commands).map(|(_, command)| command).collect()
    }

    /// Returns the entry's timestamps in order.
    pub fn stamps(&self) -> impl Iterator<Item = i64> {
        let own = match self.proposal {
            Some(
                ShardEntry::Policies { stamp, .. }
                | ShardEntry::OpenEscrow { stamp }
                | ShardEntry::OpenEscrowFor { stamp, .. }
                | ShardEntry::Split { stamp, .. }
                | ShardEntry::Forfeit { stamp },
            ) => Some(stamp),
            Some(ShardEntry::Lag(lag)) => Some(lag.stamp),
            _ => None,
        };
        own.into_iter().chain(self.steps().iter().map(|step| step.stamp)).map(|stamp| stamp.0)
    }
}

/// Returns `command` without its idempotency key if that is an *operation*: a command that the first shard version lacks.
pub fn operation(command: &ShardCommand) -> Option<&ShardCommand> {
    Some(command.unwrapped()).filter(|command| command.min_version() > ShardVersion::FIRST)
}

/// Returns the command of the first shard version that is closest to `command`, or a tick. Most checkers need to know no
/// more.
pub fn stand_in(command: &ShardCommand) -> ShardCommand {
    if let Some(command) = command.unwrapped().as_check() {
        let kind = command.kind().ttl().map_or(CheckKind::Check, CheckKind::Reserve);
        return ShardCommand::from_check(command.check().clone(), kind, &[]);
    }
    match command.unwrapped() {
        ShardCommand::ResetAndCount { policy, key } | ShardCommand::Clear { policy, key, .. } => {
            ShardCommand::Reset { policy: *policy, key: *key }
        }
        basic if basic.min_version() == ShardVersion::FIRST => basic.clone(),
        _ => ShardCommand::Tick,
    }
}

/// Returns the options of each limit of `command`, if it is a check.
pub fn options_of(command: &ShardCommand) -> Vec<LimitOptions> {
    let Some(command) = command.unwrapped().as_check() else { return Vec::new() };
    (0..command.check().limits.len()).map(|at| command.options(at)).collect()
}

/// Returns the keys that `command` checks, corrects or resets.
pub fn named_keys(command: &ShardCommand) -> Vec<(PolicyId, Fingerprint)> {
    match stand_in(command) {
        ShardCommand::Check(check) | ShardCommand::GeneralCheck { check, kind: CheckKind::Reserve(_), .. } => {
            check.limits.iter().map(|limit| (limit.policy, limit.key)).collect()
        }
        ShardCommand::Refund { charges, .. } | ShardCommand::Settle { charges, .. } => {
            charges.iter().map(|charge| (charge.policy, charge.key)).collect()
        }
        ShardCommand::Reset { policy, key } => vec![(policy, key)],
        _ => Vec::new(),
    }
}

/// The complete applied log of each shard, by index.
pub type Logs = BTreeMap<ShardId, BTreeMap<u64, Entry>>;

/// The result of a checker. The error describes the violation.
pub type CheckResult = Result<(), String>;
