//! Checker `bounded`: logs, key tables and queues stay within their limits.
//!
//! - The entries that a snapshot covers are purged once two more snapshots have followed it. One is not always enough:
//!   a leader defers the purge of entries that it is about to send, and forgets that purge if it loses leadership.
//!   If a follower is silent, openraft releases those entries only after up to four appends have timed out.
//! - A new snapshot is taken before the log grows much larger than that snapshot would be. A hung disk can store
//!   none, and its log grows by no more than the writer's queue.
//! - A shard never grows past its bounds, however many keys the clients use. While it has free capacity, it neither
//!   rejects nor evicts a key. The foreign keys of a split take capacity until the sweep drops them.
//! - A resize cuts no bound below its use. Only operators use the reserve beyond the bounds, and denials keep to their
//!   quota. Only the keys with credits that a shard already has may grow without free capacity.
//! - No batch is longer than the shard's queue, because a batch consists of the commands that were waiting at one
//!   moment. Early grants and the leader's ticks do not count, because they do not wait in it.

use std::collections::BTreeMap;

use quorate_client::ErrorKind;
use quorate_core::{ShardCommand, ShardId};
use quorate_node::internals::caps::{APPEND_TIMEOUT, LOG_QUEUE_BYTES, MEMORY_BYTES_PER_KEY, SESSION_MIN_BYTES};
use quorate_proto::v1::ReplicaStatus;

use super::whole::Whole;
use super::{CheckResult, Entry, Logs};
use crate::workload::flood::TABLE_KEYS;
use crate::workload::history::{Op, Outcome};

/// The number of polls, about ten seconds, within which an overdue purge or snapshot must happen.
const DEADLINE_POLLS: u64 = 200;
/// The number of polls for which a silent follower can defer a purge, and two seconds for its request and its write.
const DEFERRAL_POLLS: u64 = (4 * APPEND_TIMEOUT.as_secs() + 2) * DEADLINE_POLLS / 10;
/// The minimum number of polls between two snapshots that count separately. The node may not have checked its log
/// between snapshots that are closer together.
const SNAPSHOT_GAP_POLLS: u64 = 60;

/// Checks that one replica purges its log after snapshots. Covers one boot of its node.
#[derive(Debug, Default)]
pub struct PurgeCheck {
    polls: u64,
    /// The last index of each snapshot, and the poll in which the snapshot was first observed.
    snapshots: Vec<(u64, u64)>,
    /// Whether the violation has been reported. It is reported only once.
    reported: bool,
}

impl PurgeCheck {
    /// Records one poll: the last index of the newest snapshot, and the last purged index, and whether the replica leads a
    /// follower that lags.
    pub fn poll(&mut self, snapshot: u64, purged: u64, has_lagging: bool) -> CheckResult {
        self.polls += 1;
        let (newest, since) = self.snapshots.last().copied().unwrap_or_default();
        if newest < snapshot && (since == 0 || since + SNAPSHOT_GAP_POLLS < self.polls) {
            self.snapshots.push((snapshot, self.polls));
        }
        let followed = self.snapshots.windows(3).filter(|three| three[2].1 + DEADLINE_POLLS < self.polls);
        // The second snapshot makes the node request the purge.
        let followed = followed.filter(|three| !has_lagging || three[1].1 + DEFERRAL_POLLS < self.polls);
        match followed.map(|three| three[0].0).next_back() {
            Some(index) if purged < index && !std::mem::replace(&mut self.reported, true) => Err(format!(
                "entries are purged only up to {purged}, although the snapshot at {index} was followed by two more long ago"
            )),
            _ => Ok(()),
        }
    }
}

/// The number of bytes by which a log may outgrow the shard's state. Simulated nodes take a snapshot after about 100
/// KiB.
const LOG_SLACK_BYTES: u64 = 192 << 10;
/// The bytes counted per entry on top of its size, for its in-memory index. This also bounds logs of small entries.
const ENTRY_OVERHEAD_BYTES: u64 = 1 << 10;
/// Upper bounds on the snapshot bytes per key and per session.
const KEY_BYTES: u64 = 64;
const SESSION_BYTES: u64 = 1 << 10;
/// The snapshot bytes per percent in use of the smallest budgets for idempotency keys and handles, and of the budget
/// for logs in a flood. No run uses a whole percent of the default budgets. From version 5 on, replicas report bytes.
const RECORD_BYTES_PER_PERCENT: u64 = 2 * SESSION_MIN_BYTES / 100;
const LOG_BYTES_PER_PERCENT: u64 = TABLE_KEYS * MEMORY_BYTES_PER_KEY / 4 / 100;
/// An upper bound on the unapplied entries of a replica that is keeping up.
const MAX_UNAPPLIED: u64 = 32;

/// Checks that one replica takes a snapshot when its log has grown large. Covers one boot of its node.
#[derive(Debug, Default)]
pub struct GrowthCheck {
    /// The last index of the newest snapshot, and the smallest log size observed since that snapshot.
    since: Option<(u64, u64)>,
    /// The number of polls for which the log has been too large.
    long: u64,
    /// The size of the log when its disk began to hang.
    hung_at_bytes: Option<u64>,
}

impl GrowthCheck {
    /// Records one poll while the disk hangs. The deadline for a snapshot resumes afterwards.
    pub fn poll_hung(&mut self, replica: &ReplicaStatus) -> CheckResult {
        let before = *self.hung_at_bytes.get_or_insert(replica.log_bytes);
        if replica.log_bytes > before + LOG_QUEUE_BYTES as u64 {
            return Err(format!("grew from {before} to {} bytes in memory while its disk hung", replica.log_bytes));
        }
        Ok(())
    }

    /// Records one poll: the replica's status and the number of entries in its log. No injected full or slow disk lasts
    /// as long as this check waits for a snapshot.
    pub fn poll(&mut self, replica: &ReplicaStatus, entries: u64) -> CheckResult {
        let (snapshot, size) = (replica.snapshot_index, replica.log_bytes + ENTRY_OVERHEAD_BYTES * entries);
        let least = self.since.filter(|(before, _)| *before == snapshot).map_or(size, |(_, least)| least.min(size));
        self.since = Some((snapshot, least));
        let logs_and_records: u64 = match &replica.budgets[..] {
            [_keys, in_bytes @ ..] => in_bytes.iter().map(|budget| budget.held).sum(),
            [] => {
                RECORD_BYTES_PER_PERCENT * u64::from(replica.idempotency_percent)
                    + LOG_BYTES_PER_PERCENT * u64::from(replica.sliding_logs_percent)
            }
        };
        let state_bytes = KEY_BYTES * replica.keys + SESSION_BYTES * replica.sessions + logs_and_records;
        let is_too_large = size - least > LOG_SLACK_BYTES + state_bytes;
        // A snapshot can cover only committed entries, so the deadline does not run while many entries are unapplied.
        if is_too_large && replica.last_index > replica.applied_index + MAX_UNAPPLIED {
            return Ok(());
        }
        self.long = if is_too_large { self.long + 1 } else { 0 };
        if self.long != DEADLINE_POLLS {
            return Ok(());
        }
        Err(format!(
            "grew by {} bytes (counting {ENTRY_OVERHEAD_BYTES} extra per entry) since the snapshot at {snapshot}, but no new snapshot of its {} keys was taken",
            size - least,
            replica.keys
        ))
    }
}

/// Checks that every shard stayed within its bounds, and that callers got `TableFull` only if some table was full.
pub fn check(ops: &[Op], wholes: &BTreeMap<ShardId, Whole>) -> CheckResult {
    wholes.values().try_for_each(|whole| whole.within.clone())?;
    let is_refused = |op: &&Op| matches!(op.outcome, Outcome::Failed { kind: ErrorKind::TableFull, .. });
    match ops.iter().find(is_refused).filter(|_| wholes.values().all(|whole| whole.refused() == 0)) {
        Some(op) => Err(format!("no table was ever full, but {:?} returned {:?}", op.call, op.outcome)),
        None => Ok(()),
    }
}

/// Checks that no log entry has more waiting commands than the queue's capacity.
pub fn queues(logs: &Logs, capacity: usize) -> CheckResult {
    for (shard, log) in logs {
        let queued = |entry: &Entry| -> usize {
            let commands = entry.steps().iter().filter(|step| !step.early).flat_map(|step| &step.group.commands);
            commands.filter(|(_, command)| *command != ShardCommand::Tick).count()
        };
        let mut sizes = log.iter().map(|(index, entry)| (index, queued(entry)));
        if let Some((index, waited)) = sizes.find(|(_, waited)| *waited > capacity) {
            return Err(format!(
                "entry {index} of {shard} has {waited} commands, but the queue's capacity is {capacity}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_growth_without_snapshot_is_a_violation() {
        let mut log = GrowthCheck::default();
        let mut poll = |snapshot_index, log_bytes, keys| {
            log.poll(&ReplicaStatus { snapshot_index, log_bytes, keys, ..ReplicaStatus::default() }, 0)
        };
        assert_eq!(poll(0, 0, 0), Ok(()));
        assert!((0..1_000).all(|_| poll(0, 1_000_000, 20_000).is_ok()), "a log may be as large as the state");
        assert!((1..DEADLINE_POLLS).all(|_| poll(0, 1_000_000, 100).is_ok()));
        assert_eq!(poll(7, 1_000_000, 100), Ok(()), "a new snapshot restarts the deadline");
        assert!((1..DEADLINE_POLLS).all(|_| poll(7, 2_000_000, 100).is_ok()));
        assert!(poll(7, 2_000_000, 100).is_err());
        assert_eq!(poll(7, 2_000_000, 100), Ok(()), "the violation is reported only once");
    }

    #[test]
    fn log_of_hung_disk_may_fill_only_the_queue() {
        let mut log = GrowthCheck::default();
        let mut poll = |log_bytes| log.poll_hung(&ReplicaStatus { log_bytes, ..ReplicaStatus::default() });
        assert_eq!((poll(5), poll(5 + LOG_QUEUE_BYTES as u64)), (Ok(()), Ok(())));
        assert!(poll(6 + LOG_QUEUE_BYTES as u64).is_err());
    }

    #[test]
    fn many_small_entries_count_as_log_growth() {
        let (mut log, replica) =
            (GrowthCheck::default(), ReplicaStatus { log_bytes: 40_000, ..ReplicaStatus::default() });
        assert_eq!(log.poll(&replica, 0), Ok(()));
        assert!((1..DEADLINE_POLLS).all(|_| log.poll(&replica, 1_000).is_ok()));
        assert!(log.poll(&replica, 1_000).is_err());
    }

    #[test]
    fn snapshot_deadline_starts_once_log_is_applied() {
        let mut log = GrowthCheck::default();
        let mut poll = |last_index, applied_index| {
            log.poll(&ReplicaStatus { last_index, applied_index, ..ReplicaStatus::default() }, last_index)
        };
        assert_eq!(poll(0, 0), Ok(()));
        assert!((0..2 * DEADLINE_POLLS).all(|_| poll(1_000, 0).is_ok()));
        assert!((1..DEADLINE_POLLS).all(|_| poll(1_000, 1_000).is_ok()));
        assert!(poll(1_000, 1_000).is_err());
    }

    #[test]
    fn overdue_purge_is_a_violation() {
        let mut log = PurgeCheck::default();
        let long = |log: &mut PurgeCheck, snapshot| (0..1_000).all(|_| log.poll(snapshot, 0, false).is_ok());
        assert!(long(&mut log, 10) && long(&mut log, 20), "no purge is required after only two snapshots");
        assert!((0..=DEADLINE_POLLS).all(|_| log.poll(30, 0, false).is_ok()));
        assert!(log.poll(30, 10, false).is_ok());
        assert!(log.poll(30, 9, false).is_err());
    }

    #[test]
    fn lagging_follower_defers_a_purge_for_a_bounded_time() {
        let overdue_at = |has_lagging| {
            let mut log = PurgeCheck::default();
            (0..).find(|poll: &u64| log.poll(1 + (poll / 100).min(2), 0, has_lagging).is_err())
        };
        assert_eq!([false, true].map(overdue_at), [Some(401), Some(541)]);
    }
}
