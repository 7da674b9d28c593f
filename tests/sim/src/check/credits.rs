//! Checker `credits add up`: a key's credits agree with what its callers were told. Like [`totals`](super::totals), which
//! holds the same totals to the grants and corrections, it reads only the [ledgers](crate::workload::billing). After every step:
//!
//! - The acknowledged adds equal the balance, plus the `from_credits` of all totals, plus what was lost. That includes the
//!   final totals that the key has dropped.
//! - The lots are those that were acknowledged. A repeat changes nothing, and neither does an add after its void.
//! - Only a lot that was voided or has an expiry loses units, and one that has ended has none left.
//! - A partial void takes exactly its largest number, unless the lot has nothing left.
//! - The totals owe exactly the key's debt, and lots pay the oldest first, whether or not it is final.
//! - A sync or a refused erasure moves no unit.
//! - An erasure needs `force` if the key has totals. It reports what the key had and leaves nothing, and the IDs stay used.
//! - Without an allowance, all use comes from credits. Only an adjustment or an overrun raises a debt.
//!
//! The totals and the lots are two reads. A call with an unknown outcome may fall between them, so it bounds the sum.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{CreditChange, Expiry};
use quorate_proto::v1::{CreditLot, EraseResponse, KeyCredits, WindowUsage};

use super::CheckResult;
use crate::common::coverage::{Coverage, Fault};
use crate::workload::billing::policies::TOPPED_UP;
use crate::workload::billing::{Account, Step, Told};

/// Checks every step of every account that has credits.
pub fn check(accounts: &[Account], coverage: &Coverage) -> CheckResult {
    for Account { key, policy, steps } in accounts {
        let mut audit = Audit { coverage: coverage.clone(), ..Audit::default() };
        for (number, step) in steps.iter().enumerate() {
            let Some(credits) = &step.credits else { continue };
            if let Err(problem) = audit.check_step(policy, step, credits) {
                let before = steps[..number].last();
                return Err(format!("{key} under {policy}, step {number}: {problem}: {step:?}, after {before:?}"));
            }
        }
        let lots = steps.last().and_then(|step| step.credits.as_ref()).into_iter().flat_map(|it| &it.lots);
        for lot in lots.filter(|lot| lot.lost > lot.void_units()) {
            coverage.count(if lot.voided_at_us.is_some() { Fault::CreditsVoided } else { Fault::CreditsExpired });
        }
    }
    Ok(())
}

/// A lot as its changes were acknowledged.
#[derive(Debug)]
struct Lot {
    /// 0 if the ID was voided first.
    units: u64,
    expiry: Expiry,
    is_voided: bool,
    /// The largest partial void.
    void_units: Option<u64>,
}

/// The state of one account after the steps so far.
#[derive(Default)]
struct Audit {
    lots: BTreeMap<String, Lot>,
    /// The IDs of the erased lots.
    erased: BTreeSet<String>,
    /// The last balance and lots that were read.
    credits: KeyCredits,
    /// The last totals that were read, preceded by those that the key has dropped.
    rows: Vec<WindowUsage>,
    /// The time of the latest grant.
    granted_at: i64,
    /// The units that calls with unknown outcomes may move at any time.
    unknown: i64,
    coverage: Coverage,
}

impl Lot {
    /// Returns whether the lot may be `listed` like this once its shard has reached `now`.
    fn allows(&self, listed: &CreditLot, now: i64) -> bool {
        let has_expiry = match self.expiry {
            Expiry::At { instant, .. } => listed.expires_us == Some(instant.0),
            other => listed.expires_us.is_some() == (other == Expiry::PeriodEnd),
        };
        let has_ended = self.is_voided || listed.expires_us.is_some_and(|at| at <= now);
        let may_have_ended = self.is_voided || listed.expires_us.is_some();
        let due = self.void_units.unwrap_or(0);
        has_expiry
            && listed.units == self.units
            && listed.left + listed.lost <= self.units
            && (self.is_voided || listed.voided_at_us.is_none())
            && (!has_ended || listed.left == 0)
            && listed.void_units == self.void_units
            && (may_have_ended || listed.lost <= due)
            && (listed.left == 0 || listed.lost == due)
    }
}

impl Audit {
    fn check_step(&mut self, policy: &str, step: &Step, credits: &KeyCredits) -> CheckResult {
        if let Some(report) = step.erasure() {
            self.check_report(policy, report)?;
            let erased = std::mem::take(&mut self.lots).into_keys().collect();
            *self = Audit { erased, coverage: self.coverage.clone(), ..Audit::default() };
        }
        step.told.iter().try_for_each(|told| self.follow(told, credits.balance))?;
        let rows = step.rows.clone();
        self.check_lots(credits)?;
        self.check_sum(policy, &rows, credits)?;
        self.check_debts(&rows, credits)?;
        if step.told.iter().any(|told| matches!(told, Told::Idle)) {
            self.check_idle(step, &rows, credits)?;
        }
        let unasked = step.told.iter().map(|told| match *told {
            Told::Adjusted(units) | Told::Corrected { units, .. } => units.max(0),
            _ => 0,
        });
        let most = unasked.sum::<i64>() + self.unknown;
        let new_debt = self.credits.balance.min(0) - credits.balance.min(0);
        if new_debt > most {
            return Err(format!("the debt has grown by {new_debt}, but adjustments and overruns explain only {most}"));
        }
        self.coverage.add(Fault::CreditsOwed, (new_debt > 0).into());
        self.count_final_totals(&rows, step.rows.len());
        self.credits.clone_from(credits);
        self.rows = rows;
        Ok(())
    }

    /// Counts the events of the final totals among `rows`, of which the key still has the last `listed`.
    fn count_final_totals(&self, rows: &[WindowUsage], listed: usize) {
        for (age, row) in rows.iter().rev().enumerate().filter(|(_, row)| row.ended && row.from_credits() > 0) {
            match self.rows.iter().find(|known| known.ended && known.end_us == row.end_us) {
                Some(_) if age >= listed => self.coverage.count(Fault::CreditsInDroppedTotal),
                Some(known) => self.coverage.add(Fault::CreditsPaidForFinalTotal, (row.owed < known.owed).into()),
                None => {
                    self.coverage.count(Fault::CreditsInFinalTotal);
                    self.coverage.add(Fault::CreditsOwedByFinalTotal, (row.owed() > 0).into());
                }
            }
        }
    }

    /// Checks that the idle `step` has moved no unit. Only an expiry may have turned those that were left into lost ones.
    fn check_idle(&self, step: &Step, rows: &[WindowUsage], credits: &KeyCredits) -> CheckResult {
        let places = |rows: &[WindowUsage], credits: &KeyCredits| {
            let unspent =
                Vec::from_iter(credits.lots.iter().map(|lot| (lot.id.clone(), lot.left + lot.lost, lot.expires_us)));
            (unspent, credits.balance.min(0), rows.iter().map(WindowUsage::from_credits).sum::<u64>())
        };
        if places(rows, credits) != places(&self.rows, &self.credits) {
            return Err("credits have moved, although the key was not used".to_owned());
        }
        let is_synced = step.told.iter().any(|told| matches!(told, Told::Synced(..)));
        self.coverage.add(Fault::CreditsKeptAcrossSync, (is_synced && credits.balance != 0).into());
        Ok(())
    }

    /// Checks that an erasure reports what the key had at the last read, apart from what time has taken since.
    fn check_report(&self, policy: &str, report: &EraseResponse) -> CheckResult {
        // An attempt reports nothing if an earlier one, whose answer was lost, has erased the key.
        if report.policies.is_empty() {
            return Ok(());
        }
        let mut balances = vec![self.credits.balance];
        for lot in self.credits.lots.iter().filter(|lot| lot.expires_us.is_some()) {
            balances.push(balances[balances.len() - 1] - lot.left as i64);
        }
        let totals = Vec::from_iter(self.rows.iter().rev().map(|row| row.used).filter(|used| *used > 0));
        let is_right = report.policies.iter().find(|it| it.policy == policy).is_some_and(|it| {
            it.lots == self.lots.len() as u64
                && balances.contains(&it.balance)
                && it.totals as usize == totals.len()
                && it.used == totals.iter().sum::<u64>()
        });
        if !is_right {
            return Err("the erasure does not report what the key had".to_owned());
        }
        self.coverage.add(Fault::CreditsErased, (self.credits.balance != 0).into());
        Ok(())
    }

    /// Adds one answer of a step that has led to `balance`.
    fn follow(&mut self, told: &Told, balance: i64) -> CheckResult {
        match told {
            Told::Credited(change, answer) => {
                let may_change = self.acknowledge(change);
                if !may_change && (answer.changed || answer.units > 0) {
                    return Err(format!("{change:?} must change nothing, but was answered with {answer:?}"));
                }
            }
            Told::Granted(_, Some(at)) => self.granted_at = self.granted_at.max(*at),
            Told::Unknown(units) => self.unknown += units.end() - units.start(),
            Told::Subscribed(..) => self.coverage.add(Fault::CreditsKeptAcrossPlans, (balance > 0).into()),
            Told::Erased { has_force, report } => {
                if *has_force != report.is_some() {
                    return Err("the erasure must be refused exactly if it lacks force".to_owned());
                }
                self.coverage.add(Fault::CreditsErasureRefused, report.is_none().into());
            }
            Told::Balances(listed) => {
                // Lots may expire between the two reads.
                let possible = balance - self.unknown..=self.credits.balance + self.unknown;
                if !matches!(listed[..], [one] if possible.contains(&one)) {
                    return Err(format!("the listing must have one balance in {possible:?}, but has {listed:?}"));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Records `change`. Returns whether it may have had an effect.
    fn acknowledge(&mut self, change: &CreditChange) -> bool {
        if self.erased.contains(&change.id) {
            self.coverage.count(Fault::CreditsErasedIdRepeated);
            return false;
        }
        let Some(lot) = self.lots.get_mut(&change.id) else {
            let is_voided = change.units.is_none() && change.void_units.is_none();
            let lot = Lot {
                units: change.units.unwrap_or(0),
                expiry: change.expiry,
                is_voided,
                void_units: change.void_units,
            };
            self.lots.insert(change.id.clone(), lot);
            self.coverage.add(Fault::CreditsAdded, change.units.is_some().into());
            return true;
        };
        if change.void_units.is_some() {
            let is_larger = change.void_units > lot.void_units;
            lot.void_units = lot.void_units.max(change.void_units);
            self.coverage.add(Fault::CreditsVoidedInPart, is_larger.into());
            return is_larger;
        }
        let Some(units) = change.units else { return !std::mem::replace(&mut lot.is_voided, true) };
        if lot.units == 0 && !lot.is_voided {
            (lot.units, lot.expiry) = (units, change.expiry);
            return true;
        }
        self.coverage.count(if lot.units == 0 { Fault::CreditsVoidedBeforeAdd } else { Fault::CreditsAddedAgain });
        false
    }

    fn check_lots(&self, credits: &KeyCredits) -> CheckResult {
        for (id, lot) in &self.lots {
            let listed = credits.lots.iter().find(|listed| listed.id == *id);
            if !listed.is_some_and(|listed| lot.allows(listed, self.granted_at)) {
                return Err(format!("{id} was acknowledged as {lot:?}, but is {listed:?} after {}", self.granted_at));
            }
        }
        if credits.lots.len() != self.lots.len() {
            return Err(format!("the only acknowledged lots are {:?}", self.lots));
        }
        let left: i64 = credits.lots.iter().map(|lot| lot.left as i64).sum();
        if left != credits.balance.max(0) {
            return Err(format!("the lots have {left} units left, but the balance is {}", credits.balance));
        }
        Ok(())
    }

    /// Checks the sum. `rows` has all totals, also those that the key has dropped.
    fn check_sum(&self, policy: &str, rows: &[WindowUsage], credits: &KeyCredits) -> CheckResult {
        let mut spent = 0;
        for row in rows {
            let least = if policy == TOPPED_UP { 0 } else { row.used };
            match row.from_credits {
                Some(units) if (least..=row.used).contains(&units) => spent += units as i64,
                _ => return Err(format!("{row:?} must have {least}..={} units from credits", row.used)),
            }
        }
        let added: i64 = self.lots.values().map(|lot| lot.units as i64).sum();
        let lost: i64 = credits.lots.iter().map(|lot| lot.lost as i64).sum();
        if (credits.balance + spent + lost - added).abs() > self.unknown {
            return Err(format!(
                "{added} units were added, but the balance is {}, {spent} were spent, {lost} lost, and {} are unknown",
                credits.balance, self.unknown
            ));
        }
        self.coverage.add(Fault::CreditsSumExact, (self.unknown == 0).into());
        Ok(())
    }

    /// Checks what `rows` owe, of which the key still has the last `listed`. Lots pay the oldest debt first, so the debt
    /// consists of the latest units from credits.
    fn check_debts(&self, rows: &[WindowUsage], credits: &KeyCredits) -> CheckResult {
        let mut debt = credits.balance.min(0).unsigned_abs();
        let mut difference = 0;
        for row in rows.iter().rev() {
            let owed = debt.min(row.from_credits());
            debt -= owed;
            difference += owed.abs_diff(row.owed());
        }
        if (difference + debt) as i64 > self.unknown {
            return Err(format!("the totals do not owe the debt of the balance {}, latest first", credits.balance));
        }
        Ok(())
    }
}
