//! Checker `totals add up`: a key's totals agree with what its callers were told. It reads no log and no model, only the
//! [customers' ledgers](crate::workload::billing). After every step:
//!
//! - The totals add up to the grants, adjustments and overruns, less what corrections gave back and resets cleared.
//! - A correction or a node's rollback has lowered the total that has its charge, unless that is final or was reset.
//! - A reset clears a total only if it is forced.
//! - Rows do not overlap, a final one never changes, and a closing one changes only by a correction.
//! - The plan and the override are the last ones acknowledged, so no delayed attempt has undone them.
//! - A scheduled change takes effect at its instant, and outlasts a change that changes nothing.
//! - An erasure leaves no total and no plan, and corrections of earlier charges do nothing.

mod rows;
mod terms;

use std::collections::BTreeMap;

use quorate_proto::v1::WindowUsage;

use self::terms::Terms;
use super::CheckResult;
use crate::common::coverage::{Coverage, Fault};
use crate::workload::billing::{Account, Step, Told};

/// Checks every step of every account.
pub fn check(accounts: &[Account], coverage: &Coverage) -> CheckResult {
    for account in accounts {
        let new = |first_step| Audit {
            first_step,
            is_prepaid: account.is_prepaid(),
            coverage: coverage.clone(),
            ..Audit::default()
        };
        let mut audit = new(0);
        for (number, step) in account.steps.iter().enumerate() {
            if step.erasure().is_some() {
                audit = new(number);
            }
            let Account { key, policy, .. } = account;
            let found = audit.check_step(policy, number, step);
            found.map_err(|problem| format!("{key} under {policy}, step {number}: {problem}: {step:?}"))?;
        }
    }
    Ok(())
}

/// The time of a charge, whose total is the first that ends after it.
#[derive(Clone, Copy)]
struct ChargedAt {
    earliest: i64,
    is_exact: bool,
}

/// The state of one account after the steps so far, since its erasure if it had one.
#[derive(Default)]
struct Audit {
    first_step: usize,
    is_prepaid: bool,
    /// Every window that was read, oldest first, apart from those that are empty and over.
    rows: Vec<WindowUsage>,
    /// The bounds of the sum. They differ only after an unknown outcome.
    least: i64,
    most: i64,
    has_unknown: bool,
    was_adjusted_down: bool,
    /// The grants that no reset or adjustment can have taken from their totals, by their steps.
    grants: BTreeMap<usize, ChargedAt>,
    terms: Terms,
    coverage: Coverage,
}

impl ChargedAt {
    /// Returns the row that certainly has the charge, if its window is over.
    fn holder(self, rows: &[WindowUsage]) -> Option<&WindowUsage> {
        let first = rows.iter().find(|row| row.end_us >= self.earliest)?;
        (self.is_exact && first.end_us > self.earliest && (first.closing || first.ended)).then_some(first)
    }

    fn may_be_final(self, rows: &[WindowUsage]) -> bool {
        rows.iter().any(|row| row.ended && row.end_us >= self.earliest)
    }
}

/// Returns the units that the window of `row` has lost in `later`.
fn loss(row: &WindowUsage, later: &[WindowUsage]) -> i64 {
    let same = later.iter().find(|it| (it.start_us, it.end_us) == (row.start_us, row.end_us));
    row.used as i64 - same.map_or(0, |it| it.used as i64)
}

impl Audit {
    fn check_step(&mut self, policy: &str, number: usize, step: &Step) -> CheckResult {
        rows::check_final(&self.rows, &step.rows)?;
        let rows = step.rows.clone();
        let running = rows::check_times(policy, &rows)?;
        if !step.told.iter().any(|told| matches!(told, Told::Subscribed(..) | Told::Synced(..))) {
            let over = &rows[..rows.len() - 1];
            let is_new = |row: &&WindowUsage| self.rows.last().is_none_or(|running| running.start_us < row.end_us);
            over.iter().filter(is_new).try_for_each(|row| self.terms.check_ended(row))?;
        }
        self.terms.check(&step.told, running, &self.coverage)?;
        self.has_unknown |= step.told.iter().any(|told| matches!(told, Told::Unknown(_)));
        self.track_grants(number, &step.told);
        let mut given_back = 0;
        for told in &step.told {
            let (least, most) = self.effect(told, number, step, &rows)?;
            self.least += least;
            self.most += most;
            if let Told::Corrected { units: units @ ..0, is_applied: true, .. } = told {
                given_back = -units;
            }
        }
        let sum = rows.iter().map(|row| row.used as i64).sum();
        if !(self.least..=self.most).contains(&sum) {
            return Err(format!("the totals add up to {sum}, but the answers to {}..={}", self.least, self.most));
        }
        self.coverage.count(if self.least == self.most { Fault::SumExact } else { Fault::SumBounded });
        for row in self.rows.iter().filter(|row| row.closing) {
            match loss(row, &rows) {
                0 => {}
                lost @ 1.. if lost <= given_back || self.has_unknown => {
                    self.coverage.count(Fault::ClosingTotalCorrected)
                }
                lost => return Err(format!("{row:?} has lost {lost} units")),
            }
        }
        if !self.has_unknown {
            (self.least, self.most) = (sum, sum);
        }
        self.rows = rows;
        Ok(())
    }

    fn track_grants(&mut self, number: usize, answers: &[Told]) {
        let earliest = self.rows.last().map_or(0, |running| running.start_us + 1);
        for told in answers {
            let at = match *told {
                Told::Granted(_, Some(earliest)) => ChargedAt { earliest, is_exact: true },
                Told::Granted(_, None) | Told::KeptByNode(_) => ChargedAt { earliest, is_exact: false },
                _ => continue,
            };
            self.grants.insert(number, at);
        }
        self.was_adjusted_down |= answers.iter().any(|told| matches!(told, Told::Adjusted(..0)));
        if answers.iter().any(|told| self.may_clear(told)) {
            // Only a correction reaches a closing total.
            let corrects = answers.iter().any(|told| matches!(told, Told::Corrected { .. }) && self.may_clear(told));
            self.grants.retain(|_, at| !corrects && at.holder(&self.rows).is_some());
        }
    }

    /// Returns whether a call may have taken the units of other charges out of a total, which stops at 0.
    fn may_clear(&self, told: &Told) -> bool {
        match told {
            Told::Unknown(units) => *units.start() < 0,
            Told::Corrected { grant, units: ..0, is_applied: true } => {
                self.was_adjusted_down && !self.grants.contains_key(grant)
            }
            _ => matches!(told, Told::Cleared { units: 1.., .. } | Told::Adjusted(..0)),
        }
    }

    /// Checks one answer of a step that has led to `rows`. Returns the least and the most that it adds to the sum.
    fn effect(&self, told: &Told, number: usize, step: &Step, rows: &[WindowUsage]) -> Result<(i64, i64), String> {
        let units = match *told {
            Told::Corrected { grant, units, is_applied } if grant < self.first_step => {
                if is_applied {
                    return Err(format!("the charge of step {grant} was corrected after the key's erasure"));
                }
                self.coverage.add(Fault::CreditsCorrectedAfterErasure, (units != 0).into());
                0
            }
            Told::Granted(units, _) | Told::Adjusted(units @ 0..) | Told::Corrected { units: units @ 0.., .. } => units,
            Told::KeptByNode(units) => {
                self.check_too_late(number, rows)?;
                self.coverage.count(Fault::NodeRollbackLate);
                units
            }
            Told::KeptByClient(units) => {
                self.coverage.count(Fault::ClientRollbackLate);
                units
            }
            Told::Corrected { grant, is_applied: false, .. } => {
                self.check_too_late(grant, rows)?;
                self.coverage.count(Fault::CorrectionLate);
                self.coverage.add(Fault::CreditsCorrectedAfterFinal, self.is_prepaid.into());
                0
            }
            Told::Corrected { units, .. } if self.may_clear(told) => return Ok((units, 0)),
            Told::Corrected { grant, units, .. } => {
                let holder = self.grants.get(&grant).and_then(|at| at.holder(&self.rows));
                if let Some(row) = holder.filter(|row| loss(row, rows) != -units) {
                    return Err(format!("the correction has missed {row:?}, which has its charge"));
                }
                units
            }
            // The amount that was applied is known only if nothing else has changed the running total.
            Told::Adjusted(units) => match (self.rows.last(), rows.last()) {
                (Some(old), Some(new))
                    if step.told.len() == 1 && (old.start_us, old.end_us) == (new.start_us, new.end_us) =>
                {
                    units.max(-(old.used as i64))
                }
                _ => return Ok((units, 0)),
            },
            Told::Expired => return Err("a handle has expired early, so its estimate stays charged".to_owned()),
            Told::Cleared { units: 1.., is_guarded: true } => {
                return Err("a reset without force has cleared a total".to_owned());
            }
            Told::Cleared { units, .. } => {
                self.coverage.add(Fault::TotalCleared, (units > 0).into());
                -units
            }
            Told::Unknown(ref units) => return Ok((*units.start(), *units.end())),
            Told::Listed(ended, ref listing) => {
                rows::check_listing(ended, listing, &self.rows, step, rows)?;
                0
            }
            Told::Subscribed(..) | Told::Overridden(_) | Told::Credited(..) | Told::Balances(_) => 0,
            Told::Synced(..) | Told::SyncedStale { .. } | Told::Erased { .. } | Told::Idle => 0,
        };
        Ok((units, units))
    }

    /// Checks that the charge of step `grant` may have been beyond correction.
    fn check_too_late(&self, grant: usize, rows: &[WindowUsage]) -> CheckResult {
        if self.grants.get(&grant).is_some_and(|at| !at.may_be_final(rows)) {
            return Err(format!("the charge of step {grant} stays, although its total is neither final nor reset"));
        }
        Ok(())
    }
}
