//! Checker `credits add up`: a key's credits agree with what its callers were told. Like [`totals`](super::totals), which
//! holds the same totals to the grants and corrections, it reads only the [ledgers](crate::workload::billing). After every step:
//!
//! - The acknowledged adds equal the balance, plus the `from_credits` of all totals, plus what was lost.
//! - The lots are those that were acknowledged. A repeat changes nothing, and neither does an add after its void.
//! - Only a lot that was voided or has an expiry loses units, and one that has ended has none left.
//! - A partial void takes exactly its largest number, unless the lot has nothing left.
//! - The totals owe exactly the key's debt.
//! - Without an allowance, all use comes from credits. Only an adjustment or an overrun raises a debt.
//!
//! The totals and the lots are two reads. A call with an unknown outcome may fall between them, so it bounds the sum.

use std::collections::BTreeMap;

use quorate_core::{CreditChange, Expiry};
use quorate_proto::v1::{CreditLot, KeyCredits, WindowUsage};

use super::CheckResult;
use crate::common::coverage::{Coverage, Fault};
use crate::workload::billing::policies::WALLET;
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
    /// The last balance that was read.
    balance: i64,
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
        step.told.iter().try_for_each(|told| self.follow(told, credits.balance))?;
        self.check_lots(credits)?;
        self.check_sum(policy, &step.rows, credits)?;
        let unasked = step.told.iter().map(|told| match *told {
            Told::Adjusted(units) | Told::Corrected { units, .. } => units.max(0),
            _ => 0,
        });
        let most = unasked.sum::<i64>() + self.unknown;
        let new_debt = self.balance.min(0) - credits.balance.min(0);
        if new_debt > most {
            return Err(format!("the debt has grown by {new_debt}, but adjustments and overruns explain only {most}"));
        }
        self.coverage.add(Fault::CreditsOwed, (new_debt > 0).into());
        self.balance = credits.balance;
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
            Told::Balances(listed) => {
                // Lots may expire between the two reads.
                let possible = balance - self.unknown..=self.balance + self.unknown;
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

    /// Checks the sum. No total becomes final within a run, so `rows` has all of them.
    fn check_sum(&self, policy: &str, rows: &[WindowUsage], credits: &KeyCredits) -> CheckResult {
        let mut spent = 0;
        for row in rows {
            let least = if policy == WALLET { row.used } else { 0 };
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
        let owed: i64 = rows.iter().map(|row| row.owed() as i64).sum();
        if (owed + credits.balance.min(0)).abs() > self.unknown {
            return Err(format!("the totals owe {owed}, but the balance is {}", credits.balance));
        }
        self.coverage.add(Fault::CreditsSumExact, (self.unknown == 0).into());
        Ok(())
    }
}
