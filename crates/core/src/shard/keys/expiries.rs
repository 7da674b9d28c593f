//! The changes that time alone makes to a token bucket: a hold expires, an override ends, or a plan's change is due.
//!
//! A [rollback](crate::shard::recent_charges) must count them, but they are in no entry, and a state keeps no trace of them.
//! So whenever a bucket is stored, those of the next [`ROLLBACK_WINDOW`] are noted. A bucket without any takes no memory.

use std::collections::HashMap;

use foldhash::fast::FixedState;
use smallvec::SmallVec;

use super::Keys;
use super::resolved::ResolvedLimit;
use crate::caps::{BUCKET_EXPIRIES, ROLLBACK_WINDOW};
use crate::command::{Charge, Rollback};
use crate::limit::State;
use crate::policy::AlgorithmDef;
use crate::table::Key;
use crate::units::Stamp;

/// Times, each with the units that a bucket loses then. A change of its numbers has [`Rollback::UNKNOWN`].
type Schedule = SmallVec<[(Stamp, u64); 1]>;

/// The noted expiries of a shard's token buckets.
#[derive(Clone, Debug, Default)]
pub(super) struct Expiries {
    by_key: HashMap<Key, Schedule, FixedState>,
    /// The total length of the schedules.
    len: usize,
    /// For lack of memory, expiries up to this time may be missing.
    incomplete_until: Stamp,
    prune_at: Stamp,
}

impl Expiries {
    /// Replaces the expiries of `key` after `now` by `upcoming`.
    fn replace(&mut self, key: Key, now: Stamp, upcoming: Schedule) {
        if self.prune_at <= now {
            self.prune(now);
        }
        let mut schedule = self.by_key.remove(&key).unwrap_or_default();
        self.len -= schedule.len();
        schedule.retain(|(at, _)| *at <= now);
        if self.len + schedule.len() + upcoming.len() <= BUCKET_EXPIRIES {
            schedule.extend(upcoming);
        } else {
            self.incomplete_until = now.saturating_add(ROLLBACK_WINDOW);
        }
        if !schedule.is_empty() {
            self.len += schedule.len();
            schedule.shrink_to_fit();
            self.by_key.insert(key, schedule);
        }
    }

    fn prune(&mut self, now: Stamp) {
        self.by_key.retain(|_, schedule| {
            schedule.retain(|(at, _)| at.saturating_add(ROLLBACK_WINDOW) > now);
            !schedule.is_empty()
        });
        self.by_key.shrink_to_fit();
        self.len = self.by_key.values().map(Schedule::len).sum();
        self.prune_at = now.saturating_add(ROLLBACK_WINDOW);
    }
}

impl Keys {
    /// Notes the upcoming expiries of a limit that is being stored with `state`.
    #[inline]
    pub(super) fn note_expiries(&mut self, resolved: &ResolvedLimit, state: &State) {
        if let AlgorithmDef::TokenBucket { .. } = self.installed.policy(resolved.policy_index).algorithm {
            self.note_bucket(resolved, state);
        }
    }

    #[inline(never)]
    fn note_bucket(&mut self, resolved: &ResolvedLimit, state: &State) {
        let upcoming = self.schedule(resolved, state, self.stamp, self.stamp.saturating_add(ROLLBACK_WINDOW));
        if !upcoming.is_empty() || self.expiries.len > 0 {
            self.expiries.replace(resolved.key, self.stamp, upcoming);
        }
    }

    /// Returns an upper bound on the units that expiries take from the key of `charge` after its stamp `at`, up to `now`.
    pub(in crate::shard) fn expired_since(&self, charge: &Charge, at: Stamp, now: Stamp) -> u64 {
        debug_assert!(now <= at.saturating_add(ROLLBACK_WINDOW), "older expiries are not kept");
        let Some(resolved) = self.charged_limit(charge) else { return Rollback::UNKNOWN };
        if at < self.expiries.incomplete_until {
            return Rollback::UNKNOWN;
        }
        let total = |schedule: &Schedule| {
            let since = schedule.iter().filter(|(expiry, _)| at < *expiry && *expiry <= now);
            since.map(|(_, units)| *units).fold(0, u64::saturating_add)
        };
        if at < self.stamp {
            return self.expiries.by_key.get(&resolved.key).map_or(0, total);
        }
        // An early grant may not be applied yet, but then the state has lost none of the expiries that follow it.
        total(&self.schedule(&resolved, &self.stored_state(&resolved, self.stamp), at, now))
    }

    /// Returns the expiries of a limit with `state` that are later than `after`, and no later than `until`.
    #[inline]
    fn schedule(&self, resolved: &ResolvedLimit, state: &State, after: Stamp, until: Stamp) -> Schedule {
        let mut schedule = Schedule::new();
        if let State::HeldBucket(bucket) = state.usage() {
            let due = bucket.holds.iter().take_while(|hold| hold.expires <= until);
            schedule.extend(due.filter(|hold| after < hold.expires).map(|hold| (hold.expires, hold.cost.get())));
        }
        let plan_change = self.member(resolved).and_then(|member| Some(member.scheduled()?.at));
        for change in [state.override_end(), plan_change].into_iter().flatten() {
            if after < change && change <= until {
                schedule.push((change, Rollback::UNKNOWN));
            }
        }
        schedule
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Fingerprint;

    #[test]
    fn expiries_are_bounded_and_then_forgotten() {
        let mut expiries = Expiries::default();
        for table in 0..=BUCKET_EXPIRIES as u64 {
            assert_eq!(expiries.incomplete_until, Stamp(0));
            let key = Key { fingerprint: Fingerprint { table, ring: 0 }, ..Key::default() };
            expiries.replace(key, Stamp(1), [(Stamp(5), 1)].into());
        }
        assert_eq!((expiries.len, expiries.incomplete_until), (BUCKET_EXPIRIES, Stamp(1_000_001)));
        expiries.replace(Key::default(), Stamp(1_000_005), Schedule::new());
        assert_eq!((expiries.len, expiries.by_key.capacity()), (0, 0));
    }
}
