//! The audited actions, and the queue of entries that wait to be committed to the control group.
//!
//! Actions on keys happen in the data path, which must not wait for the control group. Their entries are queued. While
//! the queue is full of one kind, further entries of that kind are only counted, and one entry per principal and action
//! then reports the count. A reserve of the same size takes the first few entries of other principals.

use std::sync::Mutex;

use quorate_core::text::escape;
use quorate_proto::v1::AuditEntry;
use tokio::sync::Notify;

use crate::caps;
use crate::control::audit::{KINDS, kind, truncate, without_quotes};
use crate::control::backups::BACKUP_STORED;
use crate::mutex::locked;

/// A kind of change that is audited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    PolicyApply,
    PolicyRemove,
    OverrideSet,
    OverrideRemove,
    PlanAssign,
    PlanUnassign,
    PlanUnschedule,
    PlanSync,
    CreditsAdd,
    CreditsVoid,
    KeyReset,
    KeyGiveBack,
    KeyBlock,
    KeyUnblock,
    KeyErase,
    TokenCreate,
    TokenRevoke,
    CertRevoke,
    NodeJoin,
    NodeRemove,
    NodeReplace,
    NodeKeep,
    NodeDrain,
    NodeLost,
    NodeReturn,
    ShardMove,
    ShardSplit,
    LeaderTransfer,
    ClusterInit,
    ClusterUpgrade,
    ClusterAdvanceTime,
    BackupSave,
    BackupStored,
}

/// Returns the audit log's detail of a block.
pub(crate) fn block_detail(duration_us: u64) -> String {
    format!("for {}", quorate_core::Micros(i64::try_from(duration_us).unwrap_or(i64::MAX)))
}

impl Action {
    /// Returns the name in the audit log.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Action::PolicyApply => "policy.apply",
            Action::PolicyRemove => "policy.remove",
            Action::OverrideSet => "override.set",
            Action::OverrideRemove => "override.remove",
            Action::PlanAssign => "plan.assign",
            Action::PlanUnassign => "plan.unassign",
            Action::PlanUnschedule => "plan.unschedule",
            Action::PlanSync => "plan.sync",
            Action::CreditsAdd => "credits.add",
            Action::CreditsVoid => "credits.void",
            Action::KeyReset => "key.reset",
            Action::KeyBlock => "key.block",
            Action::KeyUnblock => "key.unblock",
            Action::KeyErase => "key.erase",
            Action::KeyGiveBack => "key.give_back",
            Action::TokenCreate => "token.create",
            Action::TokenRevoke => "token.revoke",
            Action::CertRevoke => "cert.revoke",
            Action::NodeJoin => "node.join",
            Action::NodeRemove => "node.remove",
            Action::NodeReplace => "node.replace",
            Action::NodeKeep => "node.keep",
            Action::NodeDrain => "node.drain",
            Action::NodeLost => "node.lost",
            Action::NodeReturn => "node.return",
            Action::ShardMove => "shard.move",
            Action::ShardSplit => "shard.split",
            Action::LeaderTransfer => "leader.transfer",
            Action::ClusterInit => "cluster.init",
            Action::ClusterUpgrade => "cluster.upgrade",
            Action::ClusterAdvanceTime => "cluster.advance_time",
            Action::BackupSave => "backup.save",
            Action::BackupStored => BACKUP_STORED,
        }
    }
}

/// Returns the detail of the entry for a negative adjustment of `units`.
pub(crate) fn give_back_detail(units: i64) -> String {
    match units.unsigned_abs() {
        1 => "1 unit".to_owned(),
        units => format!("{units} units"),
    }
}

/// Returns whether the operator has asked for keys in the log, from which no erasure can remove them.
pub(crate) fn logs_keys() -> bool {
    tracing::enabled!(target: "key_text", tracing::Level::DEBUG)
}

/// Writes an audit entry to the node's log. Its key, and the caller's text about it, need [`logs_keys`].
pub(crate) fn log_entry(entry: &AuditEntry) {
    let AuditEntry { principal, address, action, target, mut key, mut detail, .. } = truncate(entry.clone());
    if !key.is_empty() && !logs_keys() {
        key.clear();
        detail = without_quotes(&detail).to_owned();
    }
    // Strings are quoted, so that users' text cannot pose as another field.
    let text = |text: &str| (!text.is_empty()).then(|| escape::line(text).into_owned());
    tracing::info!(
        action,
        principal = text(&principal),
        from = text(&address),
        on = text(&target),
        key = text(&key),
        detail = text(&detail),
        "audit"
    );
}

/// The entries that this node has not committed yet.
#[derive(Debug, Default)]
pub(super) struct AuditQueue {
    waiting: Mutex<Waiting>,
    arrived: Notify,
}

#[derive(Debug, Default)]
struct Waiting {
    entries: Vec<AuditEntry>,
    /// The number of `entries` of each kind.
    lengths: [usize; KINDS],
    /// For the actions that found the queue full: the first one of each principal and kind, and their number.
    counts: Vec<(AuditEntry, u64)>,
}

impl AuditQueue {
    /// Queues and logs `entry`, or counts it if the queue is full.
    pub(super) fn push(&self, entry: AuditEntry) {
        let mut waiting = locked(&self.waiting);
        if !waiting.has_space_for(&entry) {
            return waiting.count(entry);
        }
        waiting.lengths[kind(&entry)] += 1;
        waiting.entries.push(truncate(entry.clone()));
        drop(waiting);
        log_entry(&entry);
        self.arrived.notify_one();
    }

    /// Waits until there are entries, and takes them all.
    pub(super) async fn take(&self) -> Vec<AuditEntry> {
        loop {
            let Waiting { mut entries, counts, .. } = std::mem::take(&mut *locked(&self.waiting));
            for (first, count) in counts {
                let summary = AuditEntry { detail: format!("{count} more, too frequent to list"), ..first };
                log_entry(&summary);
                entries.push(summary);
            }
            if !entries.is_empty() {
                return entries;
            }
            self.arrived.notified().await;
        }
    }
}

impl Waiting {
    fn has_space_for(&self, entry: &AuditEntry) -> bool {
        let length = self.lengths[kind(entry)];
        let similar = self.entries.iter().filter(|it| it.action == entry.action && it.principal == entry.principal);
        length < caps::AUDIT_QUEUE_ENTRIES
            || (length < 2 * caps::AUDIT_QUEUE_ENTRIES && similar.count() < caps::AUDIT_QUEUE_RESERVE_ENTRIES)
    }

    fn count(&mut self, mut entry: AuditEntry) {
        let position = |counts: &[(AuditEntry, u64)], entry: &AuditEntry| {
            counts.iter().position(|(first, _)| first.action == entry.action && first.principal == entry.principal)
        };
        if self.counts.len() >= caps::AUDIT_QUEUE_COUNTS && position(&self.counts, &entry).is_none() {
            (entry.principal, entry.address) = ("others".to_owned(), String::new());
        }
        match position(&self.counts, &entry) {
            Some(at) => self.counts[at].1 += 1,
            None => self.counts.push((AuditEntry { target: String::new(), key: String::new(), ..entry }, 1)),
        }
    }
}

/// Returns the detail of the entry for a reset that has `cleared` a recorded total.
pub(crate) fn reset_detail(cleared: Option<u64>) -> String {
    cleared.map_or_else(String::new, |units| format!("cleared {units} recorded units"))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn line_names_the_key_only_if_the_filter_asks_for_it() {
        // With only one subscriber, tracing would cache that another test's thread has no interest in a statement.
        let _second = tracing::Dispatch::new(tracing_subscriber::registry());
        let line = |filter: &str| {
            let [action, key, detail] = ["override.set", "ann", "limit = 5, reason: for ann"].map(str::to_owned);
            let file = tempfile::NamedTempFile::new().unwrap();
            let lines = tracing_subscriber::fmt().with_ansi(false).with_env_filter(filter);
            tracing::subscriber::with_default(lines.with_writer(file.reopen().unwrap()).finish(), || {
                log_entry(&AuditEntry { action, key, detail, ..AuditEntry::default() });
            });
            std::fs::read_to_string(file.path()).unwrap().split_once(" audit ").unwrap().1.trim().to_owned()
        };
        assert_eq!(line("info"), r#"action="override.set" detail="limit = 5""#);
        assert_eq!(
            line("info,key_text=debug"),
            r#"action="override.set" key="ann" detail="limit = 5, reason: for ann""#
        );
    }

    #[test]
    fn flood_is_bounded_and_fully_counted() {
        let queue = AuditQueue::default();
        let reset = |number: usize| AuditEntry {
            action: "key.reset".into(),
            principal: format!("token:{}", number % 100),
            key: "k".into(),
            ..AuditEntry::default()
        };
        (0..5_000).map(reset).for_each(|entry| queue.push(entry));
        let entries = queue.take().now_or_never().unwrap();
        let (listed, counted) = entries.split_at(2 * caps::AUDIT_QUEUE_ENTRIES);
        let count = |entry: &AuditEntry| entry.detail.split(' ').next().unwrap().parse::<usize>().unwrap();
        assert_eq!(counted.len(), caps::AUDIT_QUEUE_COUNTS + 1);
        assert_eq!(listed.len() + counted.iter().map(count).sum::<usize>(), 5_000);
        assert!(queue.take().now_or_never().is_none());
    }

    #[test]
    fn clients_that_give_units_back_leave_room_for_operators() {
        let entry =
            |action: Action| AuditEntry { action: action.as_str().into(), key: "k".into(), ..Default::default() };
        let queue = AuditQueue::default();
        (0..2 * caps::AUDIT_QUEUE_ENTRIES).for_each(|_| queue.push(entry(Action::KeyGiveBack)));
        let mut others = [Action::KeyReset, Action::OverrideSet, Action::NodeJoin].map(entry).to_vec();
        others.push(AuditEntry { principal: "token:other-team".into(), ..entry(Action::KeyGiveBack) });
        others.iter().for_each(|other| queue.push(other.clone()));
        assert_eq!(queue.take().now_or_never().unwrap()[caps::AUDIT_QUEUE_ENTRIES..][..4], others);
    }
}
