//! The cluster's backups and restores, as its audit log records them.
//!
//! A restore leaves a *gap*: the time from the backup to the restored cluster's start, whose changes are missing. Every
//! node is restored by itself and must reach the same state, so it can only record the beginning. The control group's
//! first leader adds the end.

use std::ops::Range;

use quorate_proto::v1::AuditEntry;

use super::{ControlState, Feature};

/// The action that records a verified and stored backup.
pub(crate) const BACKUP_STORED: &str = "backup.stored";
const GAP_START: &str = "restore.point";
const GAP_END: &str = "cluster.restore";

fn entry(action: &str, at_us: i64, target: String, detail: String) -> AuditEntry {
    AuditEntry {
        at_us,
        principal: "restore".to_owned(),
        action: action.to_owned(),
        target,
        detail,
        ..AuditEntry::default()
    }
}

impl ControlState {
    /// Returns the time at which the last backup was confirmed. Those from before a restore are of another cluster.
    pub(crate) fn last_backup_us(&self) -> Option<i64> {
        let last = self.audit.iter().rfind(|entry| [BACKUP_STORED, GAP_START].contains(&&*entry.action))?;
        (last.action == BACKUP_STORED).then_some(last.at_us)
    }

    /// Records that this state, which still has the old cluster's ID, comes from a backup that began at `saved_at_us`.
    pub(crate) fn begin_gap(&mut self, saved_at_us: i64) {
        if Feature::AUDIT.ensure_allowed(self.cluster_version).is_ok() {
            let detail = format!("the backup of cluster {} ends here", self.cluster());
            self.audit.append(vec![entry(GAP_START, saved_at_us, self.name.clone(), detail)], self.cluster_version);
        }
    }

    /// Returns the entry that ends the last gap at `now_us`, unless it has ended.
    pub(crate) fn end_of_gap(&self, now_us: i64) -> Option<AuditEntry> {
        let gap = self.gaps().pop().filter(|gap| gap.end == i64::MAX)?;
        let since = quorate_tls::format_time(gap.start / 1_000_000);
        let detail =
            format!("restored from a backup of {since}; later usage, assignments and other changes are missing");
        Some(entry(GAP_END, now_us.max(gap.start), self.name.clone(), detail))
    }

    /// Returns the gaps in microseconds since the Unix epoch, oldest first.
    pub(crate) fn gaps(&self) -> Vec<Range<i64>> {
        let mut gaps: Vec<Range<i64>> = Vec::new();
        for entry in self.audit.iter() {
            match (&*entry.action, gaps.last_mut().filter(|gap| gap.end == i64::MAX)) {
                (GAP_START, None) => gaps.push(entry.at_us..i64::MAX),
                (GAP_END, Some(open)) => open.end = entry.at_us,
                _ => {}
            }
        }
        gaps
    }
}

#[cfg(test)]
mod tests {
    use crate::control::ControlCommand;
    use crate::control::state::tests::sample_state;

    #[test]
    fn restored_cluster_has_no_backup() {
        let mut state = sample_state();
        state.apply(ControlCommand::AppendAudit(vec![super::entry(
            super::BACKUP_STORED,
            5,
            String::new(),
            String::new(),
        )]));
        assert_eq!(state.last_backup_us(), Some(5));
        state.begin_gap(10);
        assert_eq!(state.last_backup_us(), None);
    }

    #[test]
    fn gap_lasts_from_the_first_backup_until_a_restored_cluster_runs() {
        let mut state = sample_state();
        state.begin_gap(10);
        state.begin_gap(15);
        state.apply(ControlCommand::AppendAudit(vec![state.end_of_gap(20).unwrap()]));
        assert_eq!(state.end_of_gap(25), None);
        state.begin_gap(30);
        assert_eq!(state.gaps(), [10..20, 30..i64::MAX]);
    }
}
