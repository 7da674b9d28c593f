//! Validation of a policy's values, and a warning about policy changes that discard usage.

use super::def::{PLANS, Row};
use super::portion::PORTION_PPM;
use super::{AlgorithmDef, FieldProblem, OnUnavailable, Override, PlanLimit, PolicyDef, PolicyProblems};
use super::{Portion, SettingValue, compatibility};
use crate::caps;
use crate::units::{Cost, Micros, Rate};

impl PolicyDef {
    /// Checks that every field is within the bounds in `docs/semantics.md`, which rule out overflow, and that the
    /// options suit the algorithm.
    ///
    /// ```
    /// use quorate_core::{AlgorithmDef, Micros, PolicyDef, Portion};
    /// let mut policy = PolicyDef::new("p", AlgorithmDef::SlidingLog { limit: 5, window: Micros(1_000) });
    /// policy.escrow = Some(Portion::Units(2));
    /// assert!(policy.validate().is_ok());
    /// policy.lease = Some(Portion::Units(2));
    /// assert_eq!(policy.validate().unwrap_err().0[0].field, "lease");
    /// ```
    ///
    /// # Errors
    /// Returns all violations.
    pub fn validate(&self) -> Result<(), PolicyProblems> {
        self.validate_up_to(caps::UNITS)
    }

    /// Like [`validate`](Self::validate), but allows limits, capacities, queues and rates up to `units` (at most
    /// [`caps::EXACT_UNITS`]) instead of 10^12. Used for traces, which may exceed what a cluster accepts.
    ///
    /// # Errors
    /// Returns all violations.
    pub fn validate_up_to(&self, units: u64) -> Result<(), PolicyProblems> {
        let mut problems = Validator::new(units);
        problems.name(&self.name);
        problems.algorithm(&self.algorithm);
        if self.max_cost == Some(Cost::ZERO) {
            problems.add("max_cost", format!("max_cost is 0; it must be 1 to {}", caps::UNITS));
        }
        if let OnUnavailable::Local { share_ppm: Some(share) } = self.on_unavailable
            && !(1..=1_000_000).contains(&share)
        {
            problems.add("share", format!("share is {share} parts per million; it must be 1 to 1000000"));
        }
        if self.description.len() > caps::DESCRIPTION_BYTES {
            let (value, max) = (self.description.len(), caps::DESCRIPTION_BYTES);
            problems.add("description", format!("description has {value} bytes; the maximum is {max}"));
        }
        problems.options(self);
        problems.found.extend(compatibility::problems(self));
        problems.plans(self);
        PolicyProblems::check(problems.found)
    }

    /// Checks that an override suits the policy, and that the resulting numbers are within the bounds of a policy's.
    ///
    /// # Errors
    /// Returns all violations.
    pub fn validate_override(&self, value: &Override) -> Result<(), PolicyProblems> {
        self.validate_override_up_to(value, caps::UNITS)?;
        // A shard accepts such an override, because its log may have one.
        let cuts_total = |window| self.algorithm.calendar().is_some() || Some(window) < self.algorithm.window();
        if self.record_usage && value.until.is_none() && value.window.is_some_and(cuts_total) {
            let message = "a lasting window would end the key's billing period early, and removing it would start \
                           another; give the override an end, or limit the rate with a second policy";
            return PolicyProblems::check(vec![FieldProblem { field: "window", message: message.to_owned() }]);
        }
        if self.record_usage && value.until.is_some() && value.anchor.is_some() {
            let message = "an anchor that ends would give the key another allowance in its billing period; give the anchor \
                           to the key's plan, or raise the limit until the reset";
            return PolicyProblems::check(vec![FieldProblem { field: "anchor", message: message.to_owned() }]);
        }
        Ok(())
    }

    pub(crate) fn validate_override_up_to(&self, value: &Override, units: u64) -> Result<(), PolicyProblems> {
        let mut found = self.number_problems(value, units, value.is_empty());
        if let Some(plan) = value.plan.as_deref().filter(|plan| !plan.is_empty() && self.plan(plan).is_none()) {
            let plan: String = plan.chars().take(caps::POLICY_NAME_BYTES).collect();
            let message = format!("no plan {plan:?} names the policy; give one that does, or leave the plan out");
            found.push(FieldProblem { field: "plan", message });
        }
        PolicyProblems::check(found)
    }

    /// Returns the problems of the numbers of an override or a plan. With `lacks_numbers`, that is one of them.
    pub(super) fn number_problems(&self, value: &Override, units: u64, lacks_numbers: bool) -> Vec<FieldProblem> {
        let own: &[&str] = match self.algorithm {
            AlgorithmDef::CalendarWindow { .. } => &["limit", "window", "anchor"],
            AlgorithmDef::Concurrency { .. } => &["limit"],
            AlgorithmDef::TokenBucket { .. } => &["capacity", "refill"],
            AlgorithmDef::LeakyBucket { .. } => &["queue", "rate"],
            _ => &["limit", "window"],
        };
        let (algorithm, allowed) = (self.algorithm.name(), own.join(", "));
        let mut found = value.text_problems();
        let mut add = |field, message| found.push(FieldProblem { field, message });
        if lacks_numbers {
            add("key", format!("the override sets nothing; give {allowed} or unlimited"));
        }
        for (field, _) in value.settings().into_iter().filter(|(field, _)| *field != "unlimited") {
            if field == "anchor" && (value.window.is_some() || !own.contains(&field)) {
                add(field, "anchor needs a policy with a calendar, and no window in its place; remove it".to_owned());
            } else if value.unlimited && field != "anchor" {
                add(field, format!("an unlimited key has no {field}; remove one of the two"));
            } else if !own.contains(&field) {
                add(field, format!("a {algorithm} policy has no {field} to override; give {allowed} or unlimited"));
            }
        }
        let mut problems = Validator::new(units);
        problems.algorithm(&self.algorithm.overridden(value));
        [found, problems.found].concat()
    }

    /// Returns a warning for the operator if replacing `old` with this policy discards recorded usage or permits.
    ///
    /// ```
    /// use quorate_core::{AlgorithmDef, Micros, PolicyDef};
    /// let log = |window| PolicyDef::new("p", AlgorithmDef::SlidingLog { limit: 5, window: Micros(window) });
    /// assert!(log(1_000).change_warning(&log(2_000)).is_some());
    /// assert_eq!(log(2_000).change_warning(&log(1_000)), None);
    /// ```
    pub fn change_warning(&self, old: &PolicyDef) -> Option<String> {
        let (name, from, to) = (&self.name, old.algorithm.name(), self.algorithm.name());
        let kept = |policy: &PolicyDef| policy.keep_usage.unwrap_or(caps::ENDED_WINDOW_TTL);
        let mut losses = Vec::new();
        if old.credits && !self.credits {
            losses.push("loses its credits: all lots are voided, and all debts are canceled");
        }
        if old.record_usage && kept(self) < kept(old) {
            losses.push("shortens keep_usage: older totals are discarded");
        }
        Some(match (&old.algorithm, &self.algorithm) {
            (old, new) if from != to => format!(
                "policy {name:?} changes from {from} to {to}: all of its keys are reset, and earlier charges are \
                 discarded{}",
                if old.is_concurrency() || new.is_concurrency() { "; so are its overrides" } else { "" }
            ),
            _ if old.record_usage && !self.record_usage => {
                format!("policy {name:?} stops recording usage: the totals of its ended windows are discarded")
            }
            _ if !losses.is_empty() => format!("policy {name:?} {}", losses.join("; it also ")),
            (AlgorithmDef::SlidingLog { window: long, .. }, AlgorithmDef::SlidingLog { window, .. })
                if window < long =>
            {
                format!(
                    "policy {name:?} shortens its window from {long} to {window}: older charges are discarded, even if \
                     the window is lengthened again"
                )
            }
            (AlgorithmDef::Concurrency { ttl: before, .. }, AlgorithmDef::Concurrency { ttl, .. }) if before != ttl => {
                format!(
                    "policy {name:?} changes its ttl from {before} to {ttl}: releasing a permit that was taken before \
                     does nothing, so it counts until it expires"
                )
            }
            _ => return None,
        })
    }
}

/// Returns the problem with the name of a policy or plan, if it has one.
pub(super) fn name_problem(name: &str) -> Option<String> {
    let mut problems = Validator::new(0);
    problems.name(name);
    problems.found.pop().map(|problem| problem.message)
}

/// Collects the validation errors of one policy.
struct Validator {
    units: u64,
    found: Vec<FieldProblem>,
}

impl Validator {
    fn new(units: u64) -> Self {
        Validator { units: units.min(caps::EXACT_UNITS), found: Vec::new() }
    }

    fn algorithm(&mut self, algorithm: &AlgorithmDef) {
        let (field, units) = algorithm.units();
        let keeps_entries = matches!(algorithm, AlgorithmDef::SlidingLog { .. } | AlgorithmDef::Concurrency { .. });
        self.count(field, units, if keeps_entries { caps::SLIDING_LOG_LIMIT } else { self.units });
        match *algorithm {
            AlgorithmDef::TokenBucket { capacity, refill } => {
                self.rate("refill", refill);
                self.drain_time(field, capacity, refill, "fill the bucket");
            }
            AlgorithmDef::LeakyBucket { rate, .. } => {
                self.rate("rate", rate);
                self.drain_time(field, algorithm.size(), rate, "drain the queue");
            }
            AlgorithmDef::Concurrency { ttl, .. } => self.span("ttl", ttl),
            _ => self.span("window", algorithm.window().unwrap_or_default()),
        }
    }

    fn options(&mut self, policy: &PolicyDef) {
        for (row, value) in policy.written(Row::is_option) {
            let field = row.name;
            if let Some(problem) = compatibility::algorithm_problem(field, &policy.algorithm) {
                self.found.push(problem);
                continue;
            }
            match value {
                SettingValue::Count(units) | SettingValue::Portion(Portion::Units(units)) => {
                    self.count(field, units, caps::UNITS);
                }
                SettingValue::Portion(Portion::Ppm(ppm)) if !PORTION_PPM.contains(&ppm) => {
                    self.add(field, format!("{field} is {value}; a percentage must be 1% to 100%"));
                }
                // The table of combinations has the longer range of `keep_usage`.
                SettingValue::Duration(span) if field != "keep_usage" => self.span(field, span),
                _ => {}
            }
        }
    }

    fn plans(&mut self, policy: &PolicyDef) {
        if policy.plans.len() > caps::PLANS_PER_POLICY {
            let (count, max) = (policy.plans.len(), caps::PLANS_PER_POLICY);
            return self.add(PLANS, format!("{count} plans name the policy; the maximum is {max}"));
        }
        if !policy.plans.is_sorted_by(|one, next| one.plan < next.plan) {
            self.add(PLANS, "the plans must be distinct and in the order of their names".to_owned());
        }
        for PlanLimit { plan, numbers } in &policy.plans {
            let mut own = Validator::new(self.units);
            own.name(plan);
            if !numbers.key.is_empty()
                || !numbers.reason.is_empty()
                || numbers.until.is_some()
                || numbers.plan.is_some()
            {
                own.add(PLANS, "its numbers can have no key, end, reason or plan".to_owned());
            }
            own.found.extend(policy.number_problems(numbers, self.units, false));
            let plan: String = plan.chars().take(caps::POLICY_NAME_BYTES).collect();
            own.found.into_iter().for_each(|problem| self.add(PLANS, format!("plan {plan:?}: {}", problem.message)));
        }
    }

    fn add(&mut self, field: &'static str, message: String) {
        self.found.push(FieldProblem { field, message });
    }

    fn name(&mut self, name: &str) {
        let allowed = |one: char| one.is_ascii_alphanumeric() || caps::POLICY_NAME_PUNCTUATION.contains(one);
        if name.is_empty() || name.len() > caps::POLICY_NAME_BYTES || !name.chars().all(allowed) {
            let shown: String = name.chars().take(caps::POLICY_NAME_BYTES).collect();
            let max = caps::POLICY_NAME_BYTES;
            self.add("name", format!("name is {shown:?}; it must be 1 to {max} letters, digits, or any of - _ . /"));
        }
    }

    fn count(&mut self, field: &'static str, value: u64, max: u64) {
        if value > max {
            self.add(field, format!("{field} is {value}; it must be 0 to {max}"));
        }
    }

    fn span(&mut self, field: &'static str, value: Micros) {
        if !(caps::SPAN_MIN_US..=caps::SPAN_MAX_US).contains(&value.0) {
            self.add(field, format!("{field} is {value}; it must be 1ms to 366d"));
        }
    }

    fn rate(&mut self, field: &'static str, value: Rate) {
        if value.units == 0 || value.units > self.units {
            self.add(field, format!("{field} is {} units per period; it must be 1 to {}", value.units, self.units));
        }
        if !(caps::SPAN_MIN_US..=caps::SPAN_MAX_US).contains(&value.period.0) {
            self.add(field, format!("{field} has a period of {}; it must be 1ms to 366d", value.period));
        }
    }

    /// Checks that filling or draining the whole bucket takes at most 2^62 microseconds. Skipped if a parameter is
    /// already invalid.
    fn drain_time(&mut self, field: &'static str, units: u64, rate: Rate, to: &str) {
        if !self.found.iter().any(|problem| problem.field != "name") {
            let (work, speed) = (i128::from(units) * i128::from(rate.period.0), i128::from(rate.units));
            if work > i128::from(caps::LONGEST_US) * speed {
                let message = format!(
                    "{field} is too large for {rate}: it would take longer than 2^62 microseconds (146,000 years) to \
                     {to}; lower it or raise the rate, or use a fixed_window, whose longest window is 366d"
                );
                self.add(field, message);
            }
        }
    }
}
