//! The latest denials of recently denied keys, for `quorate explain` and the denial log. Keys are known only by
//! their table hash.
//!
//! The table is a set-associative cache: a new key replaces the key of its set that was denied longest ago.

use quorate_core::{Micros, PolicyId, Stamp};
use quorate_proto::v1;

use super::Sighting;
use super::denial_log::Run;
use crate::caps;

/// The number of keys per set.
const WAYS: usize = 4;
const SETS: usize = caps::RECENT_DENIAL_KEYS / WAYS;

/// The sets, or nothing before the first denial.
#[derive(Default)]
pub(super) struct RecentDenials(Vec<Vec<Key>>);

#[derive(Clone)]
struct Key {
    hash: u64,
    policy: PolicyId,
    count: u64,
    /// A ring buffer. Denial number n, from 0, is at n modulo its length.
    latest: [Denial; caps::RECENT_DENIALS_PER_KEY],
    run: Run,
}

#[derive(Clone, Copy, Default)]
struct Denial {
    stamp: Stamp,
    cost: u64,
    limit: u64,
    remaining: u64,
    retry_after: Option<Micros>,
    shadow: bool,
}

impl Key {
    fn newest_first(&self) -> impl Iterator<Item = &Denial> {
        let length = self.latest.len();
        (0..self.count).rev().take(length).map(move |number| &self.latest[(number % length as u64) as usize])
    }
}

impl RecentDenials {
    /// Adds a denial, and returns the run of its key.
    pub(super) fn add(&mut self, &Sighting { hash, answer, stamp, .. }: &Sighting<'_>) -> &mut Run {
        if self.0.is_empty() {
            self.0.resize(SETS, Vec::new());
        }
        let set = &mut self.0[hash as usize % SETS];
        let at = set.iter().position(|key| key.hash == hash).unwrap_or_else(|| {
            let last_denied = |at: &usize| set[*at].newest_first().next().map(|denial| denial.stamp);
            if let Some(oldest) = (0..set.len()).min_by_key(last_denied).filter(|_| set.len() == WAYS) {
                set.swap_remove(oldest);
            }
            set.reserve_exact(1);
            set.push(Key { hash, policy: answer.policy, count: 0, latest: Default::default(), run: Run::default() });
            set.len() - 1
        });
        let key = &mut set[at];
        key.latest[(key.count % caps::RECENT_DENIALS_PER_KEY as u64) as usize] = Denial {
            stamp,
            cost: answer.cost.get(),
            limit: answer.limit,
            remaining: answer.remaining,
            retry_after: answer.retry_after,
            shadow: answer.shadow,
        };
        key.count += 1;
        &mut key.run
    }

    /// Ends the run of a key that was granted, unless its last denial is later: frames are answered out of order.
    #[inline]
    pub(super) fn end_run(&mut self, &Sighting { hash, stamp, .. }: &Sighting<'_>) {
        let Some(set) = self.0.get_mut(hash as usize % SETS) else { return };
        if let Some(key) = set.iter_mut().find(|key| key.hash == hash)
            && key.newest_first().next().is_none_or(|denial| denial.stamp <= stamp)
        {
            key.run.end();
        }
    }

    pub(super) fn get(&self, hash: u64) -> Option<v1::KeyDenials> {
        let key = self.0.get(hash as usize % SETS)?.iter().find(|key| key.hash == hash)?;
        let recent = key.newest_first().map(|denial| v1::Denial {
            stamp_us: denial.stamp.0,
            cost: denial.cost,
            limit: denial.limit,
            remaining: denial.remaining,
            retry_after_us: denial.retry_after.map(|wait| wait.0.max(0) as u64),
            shadow: denial.shadow,
        });
        Some(v1::KeyDenials { policy: key.policy.0, recent: recent.collect(), count: key.count })
    }

    pub(super) fn remove(&mut self, hash: u64) {
        if let Some(set) = self.0.get_mut(hash as usize % SETS) {
            set.retain(|key| key.hash != hash);
        }
    }

    /// Drops the keys of the policies that `keep` rejects.
    pub(super) fn retain(&mut self, keep: impl Fn(PolicyId) -> bool) {
        self.0.iter_mut().for_each(|set| set.retain(|key| keep(key.policy)));
    }
}
