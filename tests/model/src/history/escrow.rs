//! The events of a history with escrow: forfeits, and changes of a policy's escrow and mode.
//!
//! The model charges every key at the forfeit itself. The shard does so lazily, and keeps one default state for the
//! keys that it does not store.

use quorate_core::{Mode, PolicyId, Portion, ShardVersion, caps};

use super::{History, KEYS, Tally};
use crate::escrow::Escrow;

impl History {
    /// Gives the policies an escrow, and adds forfeits to the history's events.
    pub fn with_escrow(mut self) -> Self {
        self.allow_options();
        self.has_escrow = true;
        for policy in 0..self.policies.len() {
            self.policies[policy].escrow = self.random_escrow(policy);
            self.install(policy);
        }
        self
    }

    fn random_escrow(&mut self, policy: usize) -> Option<Portion> {
        let limit = self.policies[policy].algorithm.size();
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
        self.policies[policy].escrow = self.random_escrow(policy);
        if self.policies.len() > 1 {
            self.policies[policy].mode =
                self.random.pick(&[Mode::Enforce, Mode::Enforce, Mode::Shadow, Mode::Disabled]);
            self.trace.push(format!("{} mode of p{policy} {:?}", self.now, self.policies[policy].mode));
        }
        self.install(policy);
    }

    /// Opens the escrow, of random policies if the version allows that, and forfeits it. Sometimes upgrades or restarts
    /// the shard in between.
    fn forfeit(&mut self, tally: &mut Tally) {
        let (is_per_key, spares_slow_keys) = (self.version.rules().shares, self.version.rules().spared_slow_keys);
        let named: Option<Vec<PolicyId>> = (is_per_key && !self.random.one_in(4))
            .then(|| self.policies.iter().map(|policy| policy.id).filter(|_| !self.random.one_in(4)).collect());
        self.trace.push(format!("{} open and forfeit {named:?}", self.now));
        self.subject.open_escrow(self.t(), named.clone());
        if !is_per_key && self.random.one_in(30) {
            tally.forfeits_across_upgrade += 1;
            self.upgrade(ShardVersion::V4);
        }
        if self.random.one_in(8) {
            self.subject.restart();
        }
        tally.forfeits += 1;
        self.subject.forfeit(self.t());
        for at in 0..self.policies.len() {
            let (id, mode) = (self.policies[at].id, self.policies[at].mode);
            let size = self.policies[at].escrow.filter(|_| mode != Mode::Disabled);
            let escrow = size.map(|size| Escrow {
                size,
                is_per_key,
                has_caller_limits: self.policies[at].caller_limit,
                spares_slow_keys,
            });
            let is_open = named.as_ref().is_none_or(|named| named.contains(&id));
            tally.spared += u64::from(escrow.is_some() && !is_open);
            tally.forfeited_fractions += u64::from(is_open && escrow.is_some_and(|escrow| escrow.has_caller_limits));
            for key in 0..=KEYS {
                escrow.filter(|_| is_open).into_iter().for_each(|escrow| self.keys[at][key].forfeit(escrow));
                self.compare_key(at, key);
            }
            if let Some(escrow) = escrow.filter(|_| is_per_key && self.policies[at].algorithm.size() > 0) {
                let may_open = self.keys[at][KEYS].allows_opening(escrow);
                assert_eq!(self.subject.may_open_escrow(self.t(), id), may_open, "the next opening of p{at}");
            }
        }
    }
}
