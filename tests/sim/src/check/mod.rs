//! The invariant checkers, one per file, and the types that they share.
//!
//! The checkers see the clients' calls ([`History`](crate::workload::history::History)) and what the [`observer`]
//! recorded about the nodes, but not the nodes' internals. The online checkers run during the simulation:
//! [`one_leader`], [`log_matching`], [`corruption`], [`durable`], [`members`], and parts of [`bounded`] and
//! [`digests`]. [`final_checks`] runs the others at the end. [`replay`] and [`whole`] are not checkers; they prepare
//! the logs for the checkers.

pub mod all_or_nothing;
pub mod alone;
pub mod bounded;
pub mod corrected;
pub mod corruption;
pub mod digests;
pub mod durable;
pub mod it_comes_back;
pub mod log_matching;
pub mod members;
pub mod never_forgotten;
pub mod never_over;
pub mod never_twice;
pub mod one_leader;
pub mod one_policy;
pub mod receipts;
pub mod remembered;
pub mod replay;
pub mod time_forward;
pub mod true_waits;
pub mod whole;

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_client::{DecidedBy, ErrorKind};
use quorate_core::{Batch, Fingerprint, GroupId, PolicyId, PolicySet, RingSecret, ShardId, TableSecret};
use quorate_node::log::EntryKind;

use self::whole::Whole;
use crate::coverage::{Coverage, Fault};
use crate::history::{Op, Outcome};
use crate::observer::Observations;
use crate::trace::Trace;

/// The names under which the invariant checkers report violations.
pub const CHECKER_NAMES: [&str; 19] = [
    "alone",
    "durable",
    "never over",
    "never forgotten",
    "log matching",
    "one leader a term",
    "never twice",
    "corrected",
    "all or nothing",
    "true waits",
    "remembered",
    "one policy at a time",
    "time forward",
    "receipts",
    "bounded",
    "corruption",
    "digests",
    "it comes back",
    "nodes come and go",
];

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
        let here = |arc: &quorate_core::HashRange| (arc.start..=arc.end_inclusive).contains(&key.ring);
        self.shards.iter().find(|(_, arc)| here(arc)).map(|(shard, _)| *shard)
    }
}

/// A decoded entry of a shard's log.
pub struct Entry {
    /// The entry's Raft term.
    pub term: u64,
    /// The entry's commands, or `None` for a blank or membership entry.
    pub batch: Option<Batch>,
    /// The simulated time at which the entry was first observed as applied.
    pub observed_at: i64,
}

/// The complete applied log of each shard, by index.
pub type Logs = BTreeMap<ShardId, BTreeMap<u64, Entry>>;

/// The result of a checker. The error describes the violation.
pub type CheckResult = Result<(), String>;

/// Runs all end-of-run checkers and records their violations in `trace`. Also counts the rare events that only the logs
/// and the history reveal. `queue` is the capacity of a shard's command queue.
pub fn run(
    trace: &Trace,
    coverage: &Coverage,
    ops: &[Op],
    seen: &Observations,
    key_space: Option<KeySpace>,
    queue: usize,
) {
    let Some(key_space) = key_space else {
        return trace.violation("it comes back", "no running node has the control state");
    };
    let logs = match decode_logs(seen) {
        Ok(logs) => logs,
        Err(problem) => return trace.violation("never forgotten", problem),
    };
    let (replays, wholes) = (replay::all(&logs), whole::all(&logs, &key_space));
    coverage.add(Fault::CheckRetried, replays.values().map(|replay| replay.retried).sum());
    coverage.add(Fault::CorrectionRetried, replays.values().map(|replay| replay.corrections_retried).sum());
    coverage.add(Fault::PolicyAmended, replays.values().map(|replay| replay.amended).sum());
    let unlogged = ops.iter().filter(|op| match &op.outcome {
        Outcome::Decided(verdict) => !verdict.remembered && !verdict.receipt.is_logged(),
        _ => false,
    });
    coverage.add(Fault::DenialUnlogged, unlogged.count() as u64);
    let is_by = |who: DecidedBy| move |op: &&Op| matches!(op.outcome, Outcome::Fallback(by, _) if by == who);
    coverage.add(Fault::FailedOpen, ops.iter().filter(is_by(DecidedBy::FailOpen)).count() as u64);
    coverage.add(Fault::LocalShareUsed, ops.iter().filter(is_by(DecidedBy::Local)).count() as u64);
    coverage.add(Fault::TableFull, wholes.values().map(Whole::refused).sum());
    coverage.add(Fault::KeyEvicted, wholes.values().map(|whole| whole.evicted).sum());
    let is_overloaded = |op: &&Op| matches!(op.outcome, Outcome::Failed { kind: ErrorKind::Overloaded, .. });
    coverage.add(Fault::QueueFull, ops.iter().filter(is_overloaded).count() as u64);
    let report = |checker: &str, found: CheckResult| {
        if let Err(what) = found {
            trace.violation(checker, what);
        }
    };
    report("never forgotten", never_forgotten::check(ops, &logs, &replays));
    report("never forgotten", never_forgotten::check_backups(ops, seen));
    report("alone", alone::check(ops));
    match never_over::check(ops, &replays, &wholes, &key_space) {
        Ok(results) => {
            report("never twice", never_twice::check(ops, &replays, &results.charged, &key_space));
            report("corrected", corrected::counts(ops, &results.changed_limits));
            report("true waits", results.wrong_wait.map_or(Ok(()), Err));
        }
        Err(what) => trace.violation("never over", what),
    }
    report("one policy at a time", one_policy::check(ops, &replays, seen));
    report("all or nothing", all_or_nothing::check(ops, &replays, &key_space));
    report("corrected", corrected::check(ops, &replays));
    report("remembered", remembered::check(ops).map(|count| coverage.add(Fault::DenialCached, count)));
    report("bounded", bounded::check(ops, &wholes));
    report("bounded", bounded::queues(&logs, queue));
    report("digests", digests::check(seen, &wholes));
    report("time forward", time_forward::check(ops, &logs, coverage));
    report("receipts", receipts::check(ops));
    report("receipts", receipts::unlogged(ops, &logs, &key_space));
    report("it comes back", it_comes_back::served(ops));
}

/// Decodes the observed shard logs, and checks that they start at the beginning and have no gaps.
fn decode_logs(seen: &Observations) -> Result<Logs, String> {
    let mut logs = Logs::new();
    for (group, entries) in &seen.logs {
        let Some(shard) = GroupId::shard(*group) else { continue };
        let log = logs.entry(shard).or_default();
        let first = *entries.keys().next().unwrap_or(&0);
        if first > 1 {
            return Err(format!(
                "the first entries of {shard} were never observed; the observed log starts at index {first}"
            ));
        }
        for (next, (index, applied)) in (first..).zip(entries) {
            if *index != next {
                return Err(format!(
                    "entry {next} of {shard} was never observed as applied, but the later entry {index} was"
                ));
            }
            let is_batch = applied.kind == EntryKind::Proposal as u8;
            let batch = is_batch.then(|| Batch::decode(&applied.payload)).transpose();
            let batch = batch.map_err(|error| format!("entry {index} of {shard} cannot be decoded: {error}"))?;
            log.insert(*index, Entry { term: applied.term, batch, observed_at: applied.observed_at });
        }
    }
    Ok(logs)
}
