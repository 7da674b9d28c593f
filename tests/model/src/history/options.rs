//! The options of a history's policies: calendars, callers' limits, blocks and concurrency.

use quorate_core::{AlgorithmDef, Calendar, Micros, Mode, Period, Portion, caps};

use super::plans::random_anchor;
use super::{History, KEYS, LATEST_WITH_OPERATIONS, Tally, pace, plain};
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
        let random = &mut self.random;
        let period = match random.up_to(4) {
            0 => Period::Week { starts_on: 1 + random.up_to(6) as u8 },
            1 => Period::Month { starts_on: random.pick(&[1, 15, 28, 29, 30, 31]) },
            2 if self.has_plans && random.one_in(2) => Period::Quarter,
            2 => Period::Year,
            _ => Period::Day,
        };
        let is_calendar = self.kinds[policy] == Kind::FixedWindow && random.one_in(2);
        let calendar = is_calendar.then(|| Calendar::new(period, random.pick(&ZONES)).unwrap());
        let anchor = (self.has_plans && random.one_in(2)).then(|| random_anchor(random));
        let calendar = calendar.map(|calendar| anchor.into_iter().fold(calendar, Calendar::anchored));
        let (is_variant, def) = (random.one_in(2), &mut self.policies[policy]);
        def.caller_limit = random.one_in(if self.has_plans { 2 } else { 3 });
        let block_for = random.up_to(2 * pace(&def.algorithm) as u64) as i64;
        def.block_for = random.one_in(3).then_some(Micros(block_for.clamp(caps::SPAN_MIN_US, caps::SPAN_MAX_US)));
        self.refine(policy, calendar, is_variant);
    }

    /// Gives the policy the `calendar` if it is a fixed window, and otherwise its algorithm's variant if `is_variant`: a
    /// first-use window, or a concurrency limit.
    pub(super) fn refine(&mut self, policy: usize, calendar: Option<Calendar>, is_variant: bool) {
        let algorithm = &mut self.policies[policy].algorithm;
        *algorithm = match (plain(algorithm), calendar) {
            (AlgorithmDef::FixedWindow { limit, .. }, Some(calendar)) => AlgorithmDef::calendar_window(limit, calendar),
            (AlgorithmDef::SlidingLog { limit, window }, _) if is_variant => {
                AlgorithmDef::Concurrency { limit, ttl: window }
            }
            (AlgorithmDef::FixedWindow { limit, window }, None) if is_variant && self.has_plans => {
                AlgorithmDef::FirstUseWindow { limit, window }
            }
            (other, _) => other,
        };
    }

    /// Removes the options that the policy's algorithm or its other options exclude.
    fn fit_options(&mut self, policy: usize) {
        let (kind, def) = (self.kinds[policy], &mut self.policies[policy]);
        def.escrow.take_if(|_| kind == Kind::LeakyBucket);
        // The semantics do not say what a forfeited fraction means for windows that differ by key.
        let has_fraction =
            self.keys[policy].iter().any(|key| key.has_forfeited_fraction()) && def.algorithm.is_first_use();
        if has_fraction || (def.escrow.is_some() && (def.algorithm.is_concurrency() || def.algorithm.is_first_use())) {
            def.algorithm = plain(&def.algorithm);
        }
        let is_log = matches!(def.algorithm, AlgorithmDef::SlidingLog { .. });
        def.caller_window = def.algorithm.is_first_use() || (self.has_floors && is_log && def.escrow.is_none());
        let is_fraction = self.has_plans && kind == Kind::FixedWindow && matches!(def.escrow, Some(Portion::Ppm(_)));
        let is_exclusive = kind == Kind::LeakyBucket || def.algorithm.is_concurrency() || def.escrow.is_some();
        def.caller_limit &= (is_fraction || !is_exclusive) && kind != Kind::TokenBucket;
        def.block_for.take_if(|_| is_exclusive);
        for limit in std::mem::take(&mut def.plans) {
            def.plans.push(limit);
            if def.validate().is_err() {
                def.plans.pop();
            }
        }
        assert_eq!(def.validate(), Ok(()), "{def:?}");
    }

    /// Puts the changed `policy` in force in the shard and in the model, and compares its keys.
    pub(super) fn install(&mut self, policy: usize) {
        self.fit_options(policy);
        let rule = Rule::from(&self.policies[policy].algorithm);
        for key in 0..=KEYS {
            self.keys[policy][key].pass(self.now.into());
            self.remove_override_unless_valid(policy, key);
            let before = self.keys[policy][key].rule();
            self.keys[policy][key].change_policy(&self.policies[policy]);
            self.note_policy_change(policy, key, before);
        }
        let options: Vec<_> = self.policies[policy].options().collect();
        self.trace.push(format!("{} install p{policy} {rule:?} {options:?}", self.now));
        self.subject.install(&self.policies, self.t());
        (0..=KEYS).for_each(|key| self.compare_key(policy, key));
    }

    /// Draws the limit that a check brings, if the policy allows one.
    pub(super) fn callers_limit(&mut self, policy: usize) -> Option<u64> {
        if !self.policies[policy].caller_limit || self.random.one_in(4) {
            return None;
        }
        let own = self.policies[policy].algorithm.size();
        let max = if self.kinds[policy] == Kind::SlidingLog { caps::SLIDING_LOG_LIMIT } else { caps::UNITS };
        Some(self.random.pick(&[0, 1, own / 2, own + 1, own * 2, own * 10, max]).min(max))
    }

    /// Blocks the keys in the model that deny a check of `limits`. Returns whether there are any.
    pub(super) fn start_blocks(&mut self, limits: &[LimitSpec], tally: &mut Tally) -> bool {
        let before = tally.blocks;
        for &(policy, key, cost, callers) in limits {
            let key = &mut self.keys[policy][key];
            if let Some(block_for) = self.policies[policy].block_for
                && key.mode(self.policies[policy].mode) == Mode::Enforce
            {
                tally.blocks += u64::from(key.block_if_denied(cost.get(), callers, block_for.0.into()));
            }
        }
        tally.blocks > before
    }
}
