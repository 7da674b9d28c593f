//! The events of a history with escrow: forfeits, and changes of a policy's escrow and mode.
//!
//! The model charges every key at the forfeit itself. The shard does so lazily, and keeps one default state for the
//! keys that it does not store.

use quorate_core::{Mode, Portion, caps};

use super::{History, KEYS, Tally, max_burst};

impl History {
    /// Gives the policies an escrow, and adds forfeits to the history's events.
    pub fn with_escrow(mut self) -> Self {
        self.subject.upgrade();
        self.has_escrow = true;
        for policy in 0..self.policies.len() {
            self.options[policy].escrow = self.random_escrow(policy);
            self.install(policy);
        }
        self
    }

    fn random_escrow(&mut self, policy: usize) -> Option<Portion> {
        let limit = max_burst(&self.policies[policy].algorithm);
        let escrow = match self.random.up_to(9) {
            0 => None,
            1 | 2 => Some(Portion::Units(1)),
            3 | 4 => Some(Portion::Units(1 + self.random.up_to(limit / 2))),
            5 => Some(Portion::Units((limit + 1 + self.random.up_to(2)).min(caps::UNITS))),
            _ => Some(Portion::Ppm(self.random.pick(&[10_000, 25_000, 200_000, 500_000, 1_000_000]))),
        };
        self.trace.push(format!("{} escrow of p{policy} {escrow:?}", self.now));
        escrow
    }

    /// Runs a forfeit or, less often, changes one policy's escrow and mode.
    pub(super) fn escrow_event(&mut self, tally: &mut Tally) {
        if !self.random.one_in(6) {
            return self.forfeit(tally);
        }
        let policy = self.random.up_to(self.policies.len() as u64 - 1) as usize;
        self.options[policy].escrow = self.random_escrow(policy);
        if self.policies.len() > 1 {
            self.policies[policy].mode =
                self.random.pick(&[Mode::Enforce, Mode::Enforce, Mode::Shadow, Mode::Disabled]);
            self.trace.push(format!("{} mode of p{policy} {:?}", self.now, self.policies[policy].mode));
        }
        self.install(policy);
    }

    fn forfeit(&mut self, tally: &mut Tally) {
        self.trace.push(format!("{} forfeit", self.now));
        tally.forfeits += 1;
        self.subject.forfeit(self.t());
        for at in 0..self.policies.len() {
            let policy = &self.policies[at];
            let escrow = match self.options[at].escrow.filter(|_| policy.mode != Mode::Disabled) {
                Some(Portion::Units(units)) => units,
                Some(Portion::Ppm(ppm)) => (max_burst(&policy.algorithm) * u64::from(ppm)).div_ceil(1_000_000),
                _ => 0,
            };
            for key in 0..=KEYS {
                self.keys[at][key].forfeit(escrow);
                self.compare_key(at, key);
            }
        }
    }
}
