//! The options of a history's policies: calendars, callers' limits, blocks and concurrency.

use quorate_core::{Algorithm, Calendar, Micros, Mode, Period, Policy, caps};

use super::{History, KEYS, LATEST_WITH_OPERATIONS, Tally, max_burst, pace};
use crate::calendar::ZONES;
use crate::random::Kind;
use crate::rule::Rule;
use crate::subject::LimitSpec;

impl History {
    /// Gives the policies calendars, callers' limits, blocks and concurrency at random, and adds overrides, adjustments
    /// and renewals to the history's events. Call it before [`with_escrow`](Self::with_escrow).
    pub fn with_operations(mut self) -> Self {
        self.allow_options();
        self.has_operations = true;
        self.now = self.now.min(LATEST_WITH_OPERATIONS);
        for policy in 0..self.policies.len() {
            self.draw_options(policy);
            self.install(policy);
        }
        self
    }

    /// Draws the options other than the escrow. [`install`](Self::install) removes those that the policy cannot have.
    pub(super) fn draw_options(&mut self, policy: usize) {
        let (random, options) = (&mut self.random, &mut self.options[policy]);
        let period = match random.up_to(4) {
            0 => Period::Week { starts_on: 1 + random.up_to(6) as u8 },
            1 => Period::Month { starts_on: random.pick(&[1, 15, 28, 29, 30, 31]) },
            2 => Period::Year,
            _ => Period::Day,
        };
        let is_calendar = self.kinds[policy] == Kind::FixedWindow && random.one_in(2);
        options.calendar = is_calendar.then(|| Calendar::new(period, random.pick(&ZONES)).unwrap());
        options.concurrency = random.one_in(2);
        options.caller_limit = random.one_in(3);
        let block_for = random.up_to(2 * pace(&self.policies[policy].algorithm) as u64) as i64;
        options.block_for = random.one_in(3).then_some(Micros(block_for.clamp(caps::SPAN_MIN_US, caps::SPAN_MAX_US)));
    }

    /// Removes the options that the policy's algorithm or its other options exclude.
    fn fit_options(&mut self, policy: usize) {
        let (kind, options) = (self.kinds[policy], &mut self.options[policy]);
        options.calendar.take_if(|_| kind != Kind::FixedWindow);
        options.escrow.take_if(|_| kind == Kind::LeakyBucket);
        options.concurrency &= kind == Kind::SlidingLog && options.escrow.is_none();
        let is_exclusive = kind == Kind::LeakyBucket || options.concurrency || options.escrow.is_some();
        options.caller_limit &= !is_exclusive && kind != Kind::TokenBucket;
        options.block_for.take_if(|_| is_exclusive);
        if let (Algorithm::FixedWindow { window, .. }, Some(calendar)) =
            (&mut self.policies[policy].algorithm, &options.calendar)
        {
            *window = calendar.period().nominal_window();
        }
        assert!(options.is_valid_for(&self.policies[policy].algorithm), "{options:?}");
    }

    /// Puts the changed `policy` in force in the shard and in the model, and compares its keys.
    pub(super) fn install(&mut self, policy: usize) {
        self.fit_options(policy);
        let algorithm = self.policies[policy].algorithm;
        let rule = Rule::of(&algorithm, &self.options[policy]);
        for key in 0..=KEYS {
            self.keys[policy][key].pass(self.now.into());
            // The semantics do not cover an override that a policy change takes out of bounds.
            let effective = self.keys[policy][key].overridden().map(|value| value.apply_to(&algorithm));
            if effective.is_some_and(|effective| Policy::new("p", effective).validate().is_err()) {
                self.remove_override(policy, key);
            }
            self.keys[policy][key].change_policy(rule);
        }
        self.trace.push(format!("{} install p{policy} {rule:?} {:?}", self.now, self.options[policy].settings()));
        self.subject.install(&self.policies, &self.options, self.t());
        (0..=KEYS).for_each(|key| self.compare_key(policy, key));
    }

    /// Draws the limit that a check brings, if the policy allows one.
    pub(super) fn callers_limit(&mut self, policy: usize) -> Option<u64> {
        if !self.options[policy].caller_limit || self.random.one_in(4) {
            return None;
        }
        let own = max_burst(&self.policies[policy].algorithm);
        let max = if self.kinds[policy] == Kind::SlidingLog { caps::SLIDING_LOG_LIMIT } else { caps::UNITS };
        Some(self.random.pick(&[0, 1, own / 2, own + 1, own * 2, own * 10, max]).min(max))
    }

    /// Blocks the keys in the model that deny a check of `limits`. Returns whether there are any.
    pub(super) fn start_blocks(&mut self, limits: &[LimitSpec], tally: &mut Tally) -> bool {
        let before = tally.blocks;
        for &(policy, key, cost, callers) in limits {
            let key = &mut self.keys[policy][key];
            if let Some(block_for) = self.options[policy].block_for
                && key.mode(self.policies[policy].mode) == Mode::Enforce
            {
                tally.blocks += u64::from(key.block_if_denied(cost.get(), callers, block_for.0.into()));
            }
        }
        tally.blocks > before
    }
}
