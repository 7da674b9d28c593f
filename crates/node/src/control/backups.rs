//! The cluster's backups and restores, as its audit log records them.
//!
//! A restore leaves a *gap*: the time from the backup to the restored cluster's start, whose changes are missing. Every
//! node is restored by itself and must reach the same state, so it can only record the beginning. The control group's
//! first leader adds the end.

use std::ops::Range;

use quorate_core::Micros;
use quorate_proto::convert::def_from_wire;
use quorate_proto::v1::{AuditEntry, WindowUsage};

use super::{ControlState, Feature};

/// The action that records a verified and stored backup.
pub(crate) const BACKUP_STORED: &str = "backup.stored";
const GAP_START: &str = "restore.point";
const GAP_END: &str = "cluster.restore";
/// The longest `final_after` that a policy can have.
const LONGEST_FINAL_AFTER: Micros = Micros(24 * 3_600 * 1_000_000);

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

    /// Returns whether a restore may have lost charges.
    pub(crate) fn has_gaps(&self) -> bool {
        self.gaps().into_iter().next().is_some()
    }

    /// Marks the totals of `policy` that a gap may have changed: those that were running or closing at some time in it.
    pub(crate) fn mark_incomplete(&self, policy: &str, usage: &mut [WindowUsage]) {
        for gap in self.gaps() {
            let final_after = self.final_after_at(policy, gap.start).unwrap_or(LONGEST_FINAL_AFTER);
            for window in &mut *usage {
                window.incomplete |=
                    window.start_us < gap.end && gap.start < window.end_us.saturating_add(final_after.0);
            }
        }
    }

    /// Returns the `final_after` that `policy` had at `at_us`, or `None` if the history does not tell.
    fn final_after_at(&self, policy: &str, at_us: i64) -> Option<Micros> {
        let version = self.history.iter().rfind(|record| record.at.0 <= at_us)?.version;
        if version == self.policy_defs().version() {
            return Some(self.policy_defs().named(policy)?.closing_time());
        }
        let mut rewind = self.revisions.rewind(self.policy_defs());
        while rewind.version() > version {
            rewind.undo()?;
        }
        let earlier = rewind.into_set().policies.into_iter().find(|earlier| earlier.name == policy)?;
        Some(def_from_wire(&earlier).ok()?.closing_time())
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
    use quorate_core::{AlgorithmDef, PolicyDef, Stamp};

    use super::{Micros, WindowUsage};
    use crate::control::state::tests::sample_state;
    use crate::control::{COMMANDS_VERSION, ControlCommand, ControlState, PutPolicies};

    #[test]
    fn total_that_was_closing_in_a_gap_is_incomplete_whatever_final_after_becomes() {
        let put = |state: &mut ControlState, at, final_after: Option<i64>| {
            let mut policy =
                PolicyDef::new("billed", AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) });
            (policy.record_usage, policy.final_after) = (true, final_after.map(Micros));
            state.apply(ControlCommand::PutPolicies(PutPolicies { at: Stamp(at), ..PutPolicies::new(&[policy]) }));
        };
        let marks = |state: &ControlState| {
            let windows = [(0, 7_000), (0, 7_001), (19_999, 30_000), (20_000, 30_000)];
            let mut usage = windows.map(|(start_us, end_us)| WindowUsage { start_us, end_us, ..Default::default() });
            state.mark_incomplete("billed", &mut usage);
            usage.map(|window| window.incomplete)
        };
        let mut state = sample_state();
        state.cluster_version = COMMANDS_VERSION;
        put(&mut state, 1, Some(3_000));
        state.begin_gap(10_000);
        state.apply(ControlCommand::AppendAudit(Vec::from_iter(state.end_of_gap(20_000))));
        for later in [Some(3_000), None, Some(9_000)] {
            put(&mut state, 40_000, later);
            assert_eq!(marks(&state), [false, true, true, false], "{later:?}");
        }
        state.history.clear();
        assert_eq!(marks(&state), [true, true, true, false]);
    }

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
