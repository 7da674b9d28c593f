//! The invariant checkers, one per file, and the types that they share.
//!
//! The checkers see the clients' calls ([`History`](crate::workload::history::History)) and what the [`observer`]
//! recorded about the nodes, but not the nodes' internals. The online checkers run during the simulation:
//! [`one_cluster`], [`one_leader`], [`log_matching`], [`corruption`], [`durable`], [`members`], [`versions`], and parts
//! of [`bounded`], [`digests`] and [`it_comes_back`]. [`final_checks`] runs the others at the end. [`replay`],
//! [`periods`], [`traffic`], [`cluster_view`], [`records`], [`whole`], [`losses`] and [`capacity`] are helpers, not
//! checkers.

pub mod all_or_nothing;
pub mod alone;
pub mod bounded;
pub mod capacity;
pub mod cluster_view;
pub mod corrected;
pub mod corruption;
pub mod digests;
pub mod durable;
pub mod escrow;
pub mod final_checks;
pub mod floods;
pub mod forfeits;
pub mod it_comes_back;
pub mod leases;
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
pub mod time_forward;
pub mod traffic;
pub mod true_waits;
pub mod versions;
pub mod whole;

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::{
    Command, CommandGroup, Fingerprint, Item, LogEntry, Operation, PolicyId, PolicySet, RingSecret, ShardId,
    TableSecret,
};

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
    pub policies: Arc<PolicySet>,
}

impl KeySpace {
    /// Returns the ID of the policy named `policy` and the fingerprint of `key` under it, using the final policy set.
    pub fn fingerprint(&self, policy: &str, key: &str) -> Option<(PolicyId, Fingerprint)> {
        self.fingerprint_in(&self.policies, policy, key)
    }

    /// Returns the ID of the policy named `policy` in `set`, and the fingerprint of `key` under it.
    pub fn fingerprint_in(&self, set: &PolicySet, policy: &str, key: &str) -> Option<(PolicyId, Fingerprint)> {
        let id = set.policies.iter().find(|known| known.name == policy)?.id;
        Some((id, Fingerprint::new(&self.ring, &self.table, id, key.as_bytes())))
    }

    /// Returns the shard that owns `key`.
    pub fn shard_of(&self, key: Fingerprint) -> Option<ShardId> {
        let contains_key = |range: &quorate_core::HashRange| (range.start..=range.end_inclusive).contains(&key.ring);
        self.shards.iter().find(|(_, range)| contains_key(range)).map(|(shard, _)| *shard)
    }
}

/// A decoded entry of a shard's log.
pub struct Entry {
    /// The entry's Raft term.
    pub term: u64,
    /// The leader's proposal, or `None` for a blank or membership entry, or a proposal that has no effect.
    pub proposal: Option<LogEntry>,
    /// The simulated time at which the entry was first observed as applied.
    pub observed_at: i64,
}

impl Entry {
    /// Returns the entry's command groups in order.
    pub fn steps(&self) -> Vec<Step<'_>> {
        match &self.proposal {
            Some(LogEntry::Batch(_, batch)) => batch
                .groups
                .iter()
                .map(|group| Step { stamp: batch.stamp.0, group, operations: &[], early: false })
                .collect(),
            Some(LogEntry::Escrowed { steps, .. } | LogEntry::Steps { steps }) => {
                steps.iter().map(Step::from).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the entry's commands and operations, as [`Step::items`] does, at the index of their place.
    pub fn items(&self) -> Vec<(Command, Option<&Operation>)> {
        self.steps().iter().flat_map(Step::items).map(|(_, command, operation)| (command, operation)).collect()
    }

    /// Returns the entry's timestamps in order.
    pub fn stamps(&self) -> impl Iterator<Item = i64> {
        let (own, steps) = match &self.proposal {
            Some(LogEntry::Batch(_, batch)) => (Some(batch.stamp), &[][..]),
            Some(
                LogEntry::Policies { stamp, .. }
                | LogEntry::OpenEscrow { stamp }
                | LogEntry::OpenEscrowFor { stamp, .. }
                | LogEntry::Forfeit { stamp },
            ) => (Some(*stamp), &[][..]),
            Some(LogEntry::Escrowed { steps, .. } | LogEntry::Steps { steps }) => (None, &steps[..]),
            _ => (None, &[][..]),
        };
        own.into_iter().chain(steps.iter().map(|step| step.stamp)).map(|stamp| stamp.0)
    }
}

/// A command group of an entry, with its operations.
pub struct Step<'a> {
    /// The time that the leader gave the group.
    pub stamp: i64,
    /// The commands.
    pub group: &'a CommandGroup,
    /// The operations, with their places in the frame.
    pub operations: &'a [(u32, Operation)],
    /// Whether the leader answered the group before it was committed.
    pub early: bool,
}

impl<'a> From<&'a quorate_core::Step> for Step<'a> {
    fn from(step: &'a quorate_core::Step) -> Step<'a> {
        Step { stamp: step.stamp.0, group: &step.group, operations: &step.operations, early: step.early }
    }
}

impl<'a> Step<'a> {
    /// Returns the commands and operations in the order of their places. An operation comes with its [`stand_in`].
    pub fn items(&self) -> Vec<(u32, Command, Option<&'a Operation>)> {
        let mut items: Vec<_> =
            self.group.commands.iter().map(|(place, command)| (*place, command.clone(), None)).collect();
        for (place, operation) in self.operations {
            let at = items.partition_point(|(other, ..)| other < place);
            items.insert(at, (*place, stand_in(operation), Some(operation)));
        }
        items
    }
}

/// Returns the command that is closest to `operation`, or a tick. Most checkers need to know no more.
pub fn stand_in(operation: &Operation) -> Command {
    let operation = match Item::Operation(operation).unwrapped() {
        Item::Command(command) => return command.clone(),
        Item::Operation(operation) => operation,
    };
    match operation {
        Operation::Check { check, ttl: None, .. } => Command::Check(check.clone()),
        Operation::Check { check, ttl: Some(ttl), .. } | Operation::Lease { check, ttl } => {
            Command::Reserve { check: check.clone(), ttl: *ttl }
        }
        Operation::Reset { policy, key } => Command::Reset { policy: *policy, key: *key },
        _ => Command::Tick,
    }
}

/// Returns the keys that `command` checks, corrects or resets.
pub fn named_keys(command: &Command) -> Vec<(PolicyId, Fingerprint)> {
    match command {
        Command::Check(check) | Command::Reserve { check, .. } => {
            check.limits.iter().map(|limit| (limit.policy, limit.key)).collect()
        }
        Command::Refund { charges, .. } | Command::Settle { charges, .. } => {
            charges.iter().map(|charge| (charge.policy, charge.key)).collect()
        }
        Command::Reset { policy, key } => vec![(*policy, *key)],
        _ => Vec::new(),
    }
}

/// Returns the operation inside an idempotent one, `None` if that wraps a command, and any other operation itself.
pub fn unwrapped(operation: &Operation) -> Option<&Operation> {
    match Item::Operation(operation).unwrapped() {
        Item::Command(_) => None,
        Item::Operation(operation) => Some(operation),
    }
}

/// The complete applied log of each shard, by index.
pub type Logs = BTreeMap<ShardId, BTreeMap<u64, Entry>>;

/// The result of a checker. The error describes the violation.
pub type CheckResult = Result<(), String>;
