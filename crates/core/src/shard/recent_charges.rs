//! The leader's memory of what it has proposed in the last second, from which it completes rollbacks.
//!
//! ```text
//!  stamp:   5            5            6            8           9
//!  log:     charge 1     charge 2     charge 3     settle 4    rollback of the first: taken = 3 + 4
//! ```
//!
//! A token bucket can return a whole charge only if it knows how many units were taken from it since. The leader writes
//! that number into the rollback, so replicas need no history, and keys need no memory.
//!
//! Invariant: the number is never too low, because that would mint units. So it counts what commands ask for, whether
//! or not they are granted, and [what time alone takes](super::keys::Keys::expired_since). It leaves out charges with the
//! grant's own stamp: a bucket refills nothing between them, so they may as well have come first.

use std::collections::{HashMap, VecDeque};

use foldhash::fast::FixedState;

use super::Shard;
use crate::caps::{RECENT_CHARGES, ROLLBACK_WINDOW};
use crate::command::{Rollback, ShardCommand};
use crate::entry::{ShardEntry, ShardStep};
use crate::ids::Term;
use crate::units::{Micros, Stamp};

/// The recent charges of one shard. One value serves one term.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct RecentCharges {
    /// In log order.
    debits: VecDeque<Debit>,
    /// No debit that counts for a grant from this stamp on is missing. `None` before the first entry.
    complete_from: Option<Stamp>,
}

/// The units that one command may take from one key.
#[derive(Clone, Copy, Debug)]
struct Debit {
    /// The debit counts for grants before this time: the command's stamp, or [just after](just_after) it.
    at: Stamp,
    /// The key's table hash, or its ring hash if the command changes it under all policies.
    hash: u64,
    /// [`Rollback::UNKNOWN`] if the command may change the key's numbers.
    units: u64,
}

/// The running totals of one key's debits, in ascending order of time.
#[derive(Default)]
struct Totals(Vec<(Stamp, u128)>);

impl RecentCharges {
    /// Records the next entry of the log. The leader must pass every entry that it proposes.
    pub fn record(&mut self, entry: &ShardEntry) {
        if let ShardEntry::Policies { stamp, .. } | ShardEntry::Forfeit { stamp } | ShardEntry::Split { stamp, .. } =
            entry
        {
            return self.forget_before(just_after(*stamp));
        }
        let Some(first) = entry.steps().first() else { return };
        self.complete_from.get_or_insert(first.stamp);
        self.expire(first.stamp);
        for ShardStep { stamp, group, .. } in entry.steps() {
            for (_, command) in &group.commands {
                match command {
                    ShardCommand::ChangePolicies(_) => self.forget_before(just_after(*stamp)),
                    _ => for_each_debit(command, *stamp, |debit| self.push(debit)),
                }
            }
        }
    }

    /// Tells each rollback in `entry` what was taken from its keys since its grant. `entry` must be the next one to be
    /// [recorded](Self::record), and `shard` the applied state of the leader of `term`.
    pub fn complete_rollbacks(&self, entry: &mut ShardEntry, term: Term, shard: &Shard) {
        let ShardEntry::Steps(list) = entry else { return };
        let Some(complete_from) = self.complete_from.or(list.steps.first().map(|step| step.stamp)) else { return };
        let is_known =
            |at: Stamp, now: Stamp| (complete_from..=now).contains(&at) && now <= at.saturating_add(ROLLBACK_WINDOW);

        // All rollbacks of the entry share one pass over the debits since the oldest of their grants.
        let mut totals: HashMap<u64, Totals, FixedState> = HashMap::default();
        let mut oldest = Stamp(i64::MAX);
        for step in &list.steps {
            let grants = step.group.commands.iter().filter_map(|(_, command)| command.rollback()).map(Rollback::grant);
            for (_, at, charges) in grants.filter(|(_, at, _)| is_known(*at, step.stamp)) {
                oldest = oldest.min(at);
                let hashes = charges.iter().flat_map(|charge| [charge.key.table, charge.key.ring]);
                totals.extend(hashes.map(|hash| (hash, Totals::default())));
            }
        }
        if totals.is_empty() {
            return;
        }
        let since_oldest = self.debits.iter().rev().take_while(|debit| debit.at >= oldest).count();
        for debit in self.debits.range(self.debits.len() - since_oldest..) {
            add(&mut totals, *debit);
        }

        for ShardStep { stamp: now, group, .. } in &mut list.steps {
            for (_, command) in &mut group.commands {
                if let ShardCommand::ChangePolicies(_) = command {
                    return;
                }
                if crate::planted!(RollbackMissesOwnBatch) {
                    let Some(_) = command.rollback() else { continue };
                }
                for_each_debit(command, *now, |debit| add(&mut totals, debit));
                let Some(rollback) = command.rollback_mut() else { continue };
                let (_, at, charges) = rollback.grant();
                if is_known(at, *now) {
                    let taken = charges.iter().map(|charge| {
                        let proposed = totals[&charge.key.table].after(at) + totals[&charge.key.ring].after(at);
                        let expired = u128::from(shard.keys.expired_since(charge, at, *now));
                        u64::try_from(proposed + expired).unwrap_or(Rollback::UNKNOWN)
                    });
                    rollback.taken = taken.collect();
                    rollback.term = term;
                }
            }
        }
    }

    #[inline]
    fn push(&mut self, debit: Debit) {
        if self.debits.len() == RECENT_CHARGES {
            self.drop_oldest(RECENT_CHARGES / 16);
        }
        self.debits.push_back(debit);
    }

    /// Drops the debits that no rollback from `now` on can need, once they are worth the search.
    fn expire(&mut self, now: Stamp) {
        let age = |debit: &Debit| now.0.saturating_sub(debit.at.0);
        if self.debits.front().is_some_and(|oldest| age(oldest) > 2 * ROLLBACK_WINDOW.0) {
            self.drop_oldest(self.debits.partition_point(|debit| age(debit) > ROLLBACK_WINDOW.0));
            self.debits.shrink_to((4 * self.debits.len()).next_power_of_two());
        }
    }

    #[cold]
    fn drop_oldest(&mut self, count: usize) {
        let last = self.debits.drain(..count).next_back();
        if let Some(last) = last {
            self.forget_before(just_after(last.at));
        }
    }

    fn forget_before(&mut self, stamp: Stamp) {
        self.complete_from = self.complete_from.max(Some(stamp));
    }
}

impl Totals {
    /// Returns the units of the debits that count for a grant at `stamp`.
    fn after(&self, stamp: Stamp) -> u128 {
        let sum_of_first = |count: usize| self.0[..count].last().map_or(0, |(_, sum)| *sum);
        if crate::planted!(RollbackCountsOwnCharge) {
            return sum_of_first(self.0.len()) - sum_of_first(self.0.partition_point(|(at, _)| *at < stamp));
        }
        sum_of_first(self.0.len()) - sum_of_first(self.0.partition_point(|(at, _)| *at <= stamp))
    }
}

/// Adds `debit` to the totals of its key, if that is among `totals`.
fn add(totals: &mut HashMap<u64, Totals, FixedState>, debit: Debit) {
    if let Some(Totals(sums)) = totals.get_mut(&debit.hash) {
        let (latest, sum) = sums.last().copied().unwrap_or_default();
        sums.push((latest.max(debit.at), sum + u128::from(debit.units)));
    }
}

/// Returns the time of a change that counts even for the grants with its own `stamp`.
fn just_after(stamp: Stamp) -> Stamp {
    stamp.saturating_add(Micros(1))
}

/// Passes to `sink` all that `command` may take from token buckets, if it has the stamp `at`.
#[inline]
fn for_each_debit(command: &ShardCommand, at: Stamp, mut sink: impl FnMut(Debit)) {
    match command {
        ShardCommand::Check(check) if !check.peek => {
            for limit in &check.limits {
                sink(Debit { at, hash: limit.key.table, units: limit.cost.get() });
            }
        }
        _ => for_each_other_debit(command.unwrapped(), at, &mut sink),
    }
}

fn for_each_other_debit(command: &ShardCommand, at: Stamp, sink: &mut dyn FnMut(Debit)) {
    let new_numbers = |hash| Debit { at: just_after(at), hash, units: Rollback::UNKNOWN };
    match command {
        _ if let Some(command) = command.as_check()
            && !command.check().peek =>
        {
            for (index, limit) in command.check().limits.iter().enumerate() {
                let at = match command.kind().ttl() {
                    None => at,
                    Some(_) if command.options(index).is_fixed => at,
                    // A hold is charged when it expires, which may be before the leader has applied it.
                    Some(ttl) if ttl <= ROLLBACK_WINDOW => just_after(at),
                    Some(_) => continue,
                };
                sink(Debit { at, hash: limit.key.table, units: limit.cost.get() });
            }
        }
        ShardCommand::Settle { charges, actual, .. } => {
            for (charge, actual) in charges.iter().zip(actual) {
                sink(Debit { at, hash: charge.key.table, units: actual.get() });
            }
        }
        ShardCommand::Adjust { key, units: units @ 1.., .. } => {
            sink(Debit { at, hash: key.table, units: units.unsigned_abs() })
        }
        ShardCommand::SetOverride { key, .. } | ShardCommand::RemoveOverride { key, .. } => {
            sink(new_numbers(key.table))
        }
        ShardCommand::Assign(_) | ShardCommand::Erase(_) => {
            command.keys().for_each(|(_, key)| sink(new_numbers(key.ring)))
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::CommandList;
    use crate::version::ShardVersion;

    #[test]
    fn memory_is_bounded_and_returned() {
        let mut recent = RecentCharges::default();
        for at in 0..=RECENT_CHARGES as i64 {
            recent.push(Debit { at: Stamp(at), hash: 1, units: 1 });
        }
        assert_eq!(recent.debits.capacity(), RECENT_CHARGES);
        assert_eq!(recent.complete_from, Some(recent.debits[0].at));
        recent.record(&ShardEntry::batch(
            ShardVersion::NEWEST,
            Stamp(3_000_000),
            [CommandList::of([ShardCommand::Tick])],
        ));
        assert_eq!((recent.debits.len(), recent.debits.capacity()), (0, 1));
    }
}
