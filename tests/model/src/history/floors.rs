//! The floors, fixed parts and requested blocks of a history.

use quorate_core::{Answer, Floor, Micros, ShardCommand, ShardVersion, caps};

use super::{History, KEYS, Tally, pace};
use crate::numbers::Time;
use crate::random::Kind;
use crate::subject::{Extras, LimitSpec, fingerprint};

impl History {
    /// Gives checks floors and fixed parts, and sliding logs the caller's window. Adds blocks to the history's events. Call
    /// it after [`with_operations`](Self::with_operations).
    pub fn with_floors(mut self) -> Self {
        self.upgrade(ShardVersion::V5);
        self.has_floors = true;
        (0..self.policies.len()).for_each(|policy| self.install(policy));
        self
    }

    /// Adds the lifting of blocks to the history's events.
    pub fn with_unblocks(mut self) -> Self {
        self.upgrade(ShardVersion::V6);
        self.has_unblocks = true;
        self
    }

    /// Draws the options of a limit. A leaky bucket has no floor, and can be reserved only as a fixed part.
    pub(super) fn extras(&mut self, &(policy, key, _, callers): &LimitSpec, reserve: bool) -> Extras {
        if !self.has_floors {
            return Extras::default();
        }
        let is_leaky = self.kinds[policy] == Kind::LeakyBucket;
        let limit: u64 = self.keys[policy][key].with_limit(callers).limit().try_into().unwrap();
        let floor = match self.random.up_to(5) {
            _ if is_leaky => Floor::NONE,
            0 => Floor::from(self.random.pick(&[1, limit / 3, limit / 2, limit]).min(caps::UNITS)),
            1 => Floor::from_parts(0, self.random.pick(&[1, 125_000, 300_000, 999_999, 1_000_000])),
            2 => Floor::from_parts(limit.min(caps::UNITS) / 4, self.random.up_to(500_000) as u32),
            _ => Floor::NONE,
        };
        Extras { floor, is_fixed: reserve && (is_leaky || self.random.one_in(3)) }
    }

    pub(super) fn unblock(&mut self, tally: &mut Tally) {
        let policy = self.random.up_to(self.policies.len() as u64 - 1) as usize;
        for key in 0..KEYS {
            let was_blocked = self.keys[policy][key].unblock();
            tally.unblocks += u64::from(was_blocked);
            let unblock = ShardCommand::unblock(self.policies[policy].id, fingerprint(policy, key));
            assert_eq!(self.operate(unblock), Answer::Undone(was_blocked.into()));
            self.compare_key(policy, key);
        }
    }

    pub(super) fn block(&mut self, tally: &mut Tally) {
        let policy = self.random.up_to(self.policies.len() as u64 - 1) as usize;
        let key = self.random.up_to(KEYS as u64 - 1) as usize;
        for _ in 0..=self.random.up_to(1) {
            let longest = pace(&self.policies[policy].algorithm).saturating_mul(2).min(caps::SPAN_MAX_US);
            let duration = self.random.up_to(longest as u64) as i64;
            let rest = self.keys[policy][key].block(duration.into(), self.policies[policy].mode);
            tally.shorter_blocks += u64::from(rest > Some(duration.into()));
            let answer =
                self.operate(ShardCommand::block(self.policies[policy].id, fingerprint(policy, key), Micros(duration)));
            let Answer::Decision(decision) = answer else { panic!("a valid block was answered with {answer:?}") };
            assert_eq!(decision.limits[0].retry_after.map(|rest| Time::from(rest.0)), rest, "the block differs");
            self.compare_key(policy, key);
        }
    }
}
