//! Decides whether a logged change is missing. It does no I/O.
//!
//! A repeated add changes nothing only while the cluster remembers the lot's ID. So an unknown ID proves that a change is
//! missing only if the cluster could not have forgotten it yet:
//!
//! ```text
//!  ──────────────── backup ────────── restore ────────────────── restore + 36 days ──►
//!  lines: in the backup │ in the gap     │ of the new cluster
//!  runs:                                 │ an unknown ID is missing │ it may have been sent, spent and forgotten
//! ```

use std::collections::HashMap;

use quorate_core::{CreditChange, CreditLot, KeyCredits};
use quorate_proto::v1::RestoreGap;

use super::line::micros;
use super::report::Place;

const MINUTE_US: i64 = 60_000_000;
const HOUR_US: i64 = 60 * MINUTE_US;
/// The time for which a lot's ID is certain to be remembered. That is 40 days of its shard's time, which runs a tenth
/// faster while it catches up with a clock that was stepped.
pub(super) const LOT_ID_TTL_US: i64 = 36 * 24 * HOUR_US;
/// The most by which the nodes are assumed to disagree about the cluster's time.
const CLUSTER_CLOCK_ERROR_US: i64 = MINUTE_US;
/// The same for a node's wall clock. A larger error makes a change doubtful.
const WALL_CLOCK_ERROR_US: i64 = HOUR_US;
/// The longest that a backup is assumed to take. It can hold the changes of that time.
const BACKUP_DURATION_US: i64 = HOUR_US;
/// The start of the ID of a lot that forgives a debt.
const FORGIVENESS: &str = "restore-";

/// An add or a void that a node has acknowledged, or the forgiveness of a debt.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) credit: CreditChange,
    pub(super) evidence: Evidence,
    pub(super) made_us: i64,
    /// The time of its last line.
    pub(super) last_us: i64,
    pub(super) place: Place,
}

/// The source of [`Change::made_us`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Evidence {
    /// The cluster's time of the attempt that made the change.
    Exact,
    /// A node's wall clock, in the first line about the change.
    WallClock,
    /// A line that may be a repeat, so the change may be far older.
    Repeat,
    /// The change forgives a debt of the backup, and has the backup's time.
    Debt,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Missing,
    Skip(Skip),
    Doubtful(Doubt),
    /// The cluster has the ID with these other units.
    Conflict(u64),
}

/// The reason why a change is not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Skip {
    Present,
    BeforeBackup,
    /// The cluster has had the lot, which has since been spent or has ended.
    Forgotten,
    Erased,
}

/// The reason why a change that the cluster lacks may not be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Doubt {
    #[error("the restore was over 36 days ago, so an earlier recovery may have sent it; add the new nodes' logs")]
    Late,
    #[error("the logs have only a repeat of it, so the backup may have had it; pass --backup")]
    Repeat,
    #[error("its node's clock puts it before the backup, yet the cluster lacks it")]
    Clock,
    #[error(
        "the key was erased after the backup, and this change came later; erase the key again before you send it, \
         since an erasure afterward would delete it"
    )]
    AfterErasure,
}

/// The cluster's restores, of which there is at least one, and its time.
#[derive(Debug)]
pub(super) struct Timeline {
    pub(super) gaps: Vec<RestoreGap>,
    pub(super) now_us: i64,
}

/// All that is known about a wallet, beside its changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Known<'a> {
    pub(super) cluster: &'a KeyCredits,
    /// `None` without the backup's file.
    pub(super) backup: Option<&'a KeyCredits>,
    /// The times of the key's erasures, in any order.
    pub(super) erasures: &'a [i64],
}

impl Timeline {
    pub(super) fn last_gap(&self) -> &RestoreGap {
        self.gaps.last().expect("the cluster was restored")
    }

    /// Removes the lots by which recoveries have forgiven debts, and adds the one for `debt` in the last backup. A debt that
    /// an earlier recovery forgave after that backup is a part of `debt`, so its lot must not be sent as well.
    pub(super) fn forgive(&self, changes: &mut Vec<Change>, key: &str, debt: u64, backup_file: &str) {
        let made_us = self.last_gap().backup_us;
        let time_of = |change: &Change| change.credit.id.strip_prefix(FORGIVENESS).and_then(micros);
        let sent = changes.iter().filter(|change| time_of(change) == Some(made_us));
        let last_us = sent.map(|change| change.last_us).max().unwrap_or(i64::MIN);
        changes.retain(|change| change.credit.units.is_none() || time_of(change).is_none());
        if debt > 0 {
            let time = jiff::Timestamp::from_microsecond(made_us).unwrap_or_default();
            let credit = CreditChange::add(key, format!("{FORGIVENESS}{time}"), debt);
            let place = Place { file: backup_file.to_owned(), line: None };
            changes.insert(0, Change { credit, evidence: Evidence::Debt, made_us, last_us, place });
        }
    }

    /// Returns whether `change` is from before the backup, whatever the cluster has.
    pub(super) fn is_old(&self, change: &Change) -> bool {
        self.gap_of(change).is_none() && (change.evidence != Evidence::WallClock || !self.remembers(change.made_us))
    }

    /// Returns the verdict on each of a wallet's `changes`.
    pub(super) fn judge(&self, changes: &[Change], known: Known<'_>) -> Vec<Verdict> {
        let mut verdicts = Vec::from_iter(changes.iter().map(|change| self.judge_one(change, known)));
        for (change, verdict) in changes.iter().zip(&mut verdicts) {
            if *verdict == Verdict::Missing && self.follows_lost_erasure(change, known) {
                *verdict = Verdict::Doubtful(Doubt::AfterErasure);
            }
        }
        let mut adds = HashMap::new();
        for (change, verdict) in changes.iter().zip(&verdicts).filter(|(change, _)| change.credit.units.is_some()) {
            adds.insert(&change.credit.id, *verdict);
        }
        // A void shares the fate of its add. If that is older than the backup, the void still has to stop a repeat of it.
        for (change, verdict) in changes.iter().zip(&mut verdicts) {
            let id = &change.credit.id;
            if change.credit.units.is_some() || lot(known.cluster, id).is_some() {
                continue;
            }
            let is_in_backup = known.backup.and_then(|backup| lot(backup, id)).is_some();
            *verdict = match (*verdict, adds.get(id)) {
                (Verdict::Skip(_) | Verdict::Doubtful(Doubt::AfterErasure), _) | (_, Some(Verdict::Missing)) => {
                    *verdict
                }
                (_, Some(Verdict::Doubtful(doubt))) => Verdict::Doubtful(*doubt),
                (Verdict::Missing, None | Some(Verdict::Skip(Skip::BeforeBackup))) if !is_in_backup => *verdict,
                _ => Verdict::Skip(Skip::Forgotten),
            };
        }
        verdicts
    }

    /// Returns whether the restore has lost both `change` and an erasure before it. A later erasure may then only repeat that one.
    fn follows_lost_erasure(&self, change: &Change, known: Known<'_>) -> bool {
        let gap = self.last_gap();
        change.made_us < gap.restore_us && known.erasures.iter().any(|at| (gap.backup_us..change.made_us).contains(at))
    }

    fn judge_one(&self, change: &Change, known: Known<'_>) -> Verdict {
        let Change { credit, evidence, made_us, last_us, .. } = change;
        if self.is_old(change) {
            return Verdict::Skip(Skip::BeforeBackup);
        }
        if self.has(known.cluster, change) {
            return Verdict::Skip(Skip::Present);
        }
        // The cluster answers the ID of an erased lot as a repeat, for as long as any other.
        let answered_us = if *evidence == Evidence::Repeat { LOT_ID_TTL_US } else { 0 };
        let may_be_repeat = |erased| erased >= self.last_gap().restore_us && self.follows_lost_erasure(change, known);
        if known.erasures.iter().any(|&erased| *made_us <= erased.saturating_add(answered_us) && !may_be_repeat(erased))
        {
            return Verdict::Skip(Skip::Erased);
        }
        let is_in_backup = known.backup.map(|backup| self.has(backup, change) && *evidence != Evidence::Debt);
        let Some(gap) = self.gap_of(change) else {
            let is_explained = is_in_backup == Some(true);
            return if is_explained { Verdict::Skip(Skip::BeforeBackup) } else { Verdict::Doubtful(Doubt::Clock) };
        };
        let is_last_gap = gap == self.last_gap();
        let is_near_backup = *made_us <= gap.backup_us.saturating_add(BACKUP_DURATION_US);
        // An exact time that is well after the backup belongs to a second use of the ID.
        if is_in_backup == Some(true) && (*evidence != Evidence::Exact || is_near_backup || !is_last_gap) {
            return Verdict::Skip(Skip::Forgotten);
        }
        match (credit.units, lot(known.cluster, &credit.id)) {
            (Some(_), Some(lot)) if lot.units > 0 => return Verdict::Conflict(lot.units),
            // A lot that was added much later can be a second use of the ID.
            (None, Some(lot)) if lot.added_at.is_none_or(|at| at.0 - gap.restore_us < LOT_ID_TTL_US) => {
                return Verdict::Missing;
            }
            _ => {}
        }

        let may_be_in_backup = is_in_backup.is_none() || !is_last_gap;
        let earliest_us =
            if may_be_in_backup && is_near_backup { gap.restore_us.min(*made_us) } else { gap.restore_us };
        let is_of_new_cluster = *last_us >= gap.restore_us;
        if !self.remembers(earliest_us) {
            let is_explained = is_of_new_cluster || !is_last_gap;
            return if is_explained { Verdict::Skip(Skip::Forgotten) } else { Verdict::Doubtful(Doubt::Late) };
        }
        if *evidence == Evidence::Repeat && credit.units.is_some() && may_be_in_backup {
            let is_explained = *made_us >= gap.restore_us || !is_last_gap;
            return if is_explained { Verdict::Skip(Skip::Forgotten) } else { Verdict::Doubtful(Doubt::Repeat) };
        }
        Verdict::Missing
    }

    /// Returns the gap that may have lost `change`. The last gap also takes all later changes, because the old cluster's
    /// clock may have been ahead of the new one's.
    fn gap_of(&self, change: &Change) -> Option<&RestoreGap> {
        let error_us =
            if change.evidence == Evidence::WallClock { WALL_CLOCK_ERROR_US } else { CLUSTER_CLOCK_ERROR_US };
        let gap = self.gaps.iter().rfind(|gap| gap.backup_us - error_us <= change.made_us)?;
        (gap == self.last_gap() || change.made_us <= gap.restore_us + error_us).then_some(gap)
    }

    /// Returns whether the cluster must still know an ID that it got at `at_us` or later.
    fn remembers(&self, at_us: i64) -> bool {
        self.now_us.saturating_sub(at_us) < LOT_ID_TTL_US
    }

    /// Returns whether `change` would change nothing in `credits`.
    fn has(&self, credits: &KeyCredits, Change { credit, evidence, .. }: &Change) -> bool {
        // An operator may have forgiven the debt by hand, under an ID such as `restore-2027-01`.
        let is_new = |lot: &CreditLot| lot.added_at.is_some_and(|at| at.0 >= self.last_gap().restore_us);
        if *evidence == Evidence::Debt && credits.lots.iter().any(|lot| lot.id.starts_with(FORGIVENESS) && is_new(lot))
        {
            return true;
        }
        let Some(lot) = lot(credits, &credit.id) else { return false };
        match (credit.units, credit.void_units) {
            (Some(units), _) => lot.units == units || lot.units == 0 && lot.voided_at.is_some(),
            (None, Some(units)) => lot.void_units >= Some(units),
            (None, None) => {
                lot.voided_at.is_some() || lot.left == 0 && lot.expires.is_some_and(|at| at.0 <= self.now_us)
            }
        }
    }
}

fn lot<'a>(credits: &'a KeyCredits, id: &str) -> Option<&'a CreditLot> {
    credits.lots.iter().find(|lot| lot.id == id)
}
