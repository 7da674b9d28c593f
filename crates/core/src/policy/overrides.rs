//! Overrides, which give one key of one policy other numbers.

use super::validate::name_problem;
use super::{Anchor, FieldProblem, PolicyDef};
use crate::caps;
use crate::units::{Micros, Rate, Stamp};

/// Other numbers for one key of one policy. The numbers that it does not set follow the policy.
///
/// ```
/// use quorate_core::{AlgorithmDef, Micros, Override};
/// let mut value = Override::new("acme");
/// value.limit = Some(1_000);
/// let window = Micros(60_000_000);
/// let algorithm = AlgorithmDef::FixedWindow { limit: 100, window };
/// assert_eq!(algorithm.overridden(&value), AlgorithmDef::FixedWindow { limit: 1_000, window });
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Override {
    /// The key's text, for listings. The shard finds the key by its fingerprint.
    pub key: String,
    /// The limit of a window or of a concurrency policy.
    pub limit: Option<u64>,
    /// The length of a window. Under a calendar policy it replaces the calendar.
    pub window: Option<Micros>,
    /// The start of one window of a calendar policy.
    pub anchor: Option<Anchor>,
    /// The capacity of a token bucket.
    pub capacity: Option<u64>,
    /// The refill rate of a token bucket.
    pub refill: Option<Rate>,
    /// The queue length of a leaky bucket.
    pub queue: Option<u64>,
    /// The rate of a leaky bucket.
    pub rate: Option<Rate>,
    /// Whether the policy counts as disabled for the key. Excludes all numbers but the anchor.
    pub unlimited: bool,
    /// The time at which the override is gone, or `None` if it stays until it is removed.
    pub until: Option<Stamp>,
    /// Free text for operators.
    pub reason: String,
    /// The plan that the override belongs to. Under another plan or none, it [only lowers](Self::in_force) the key's numbers.
    ///
    /// With `None`, that is the key's present plan, which the shard fills in when the key leaves it. The name is empty
    /// if the key had no plan.
    pub plan: Option<String>,
}

impl Override {
    /// Creates an override of `key` that sets nothing yet.
    pub fn new(key: impl Into<String>) -> Override {
        Override { key: key.into(), ..Override::default() }
    }

    /// Returns whether the override sets no number and is not unlimited.
    pub fn is_empty(&self) -> bool {
        self.settings().is_empty()
    }

    /// Returns the numbers that are set, and `unlimited` if it is, each with its name in a policy file.
    pub fn settings(&self) -> Vec<(&'static str, String)> {
        let all = [
            ("limit", self.limit.map(|limit| limit.to_string())),
            ("window", self.window.map(|window| window.to_string())),
            ("anchor", self.anchor.map(|anchor| anchor.to_string())),
            ("capacity", self.capacity.map(|capacity| capacity.to_string())),
            ("refill", self.refill.map(|refill| refill.to_string())),
            ("queue", self.queue.map(|queue| queue.to_string())),
            ("rate", self.rate.map(|rate| rate.to_string())),
            ("unlimited", self.unlimited.then(|| "true".to_owned())),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }

    /// Returns whether the override sets a number other than the anchor. It then limits a key whose plan is unlimited.
    pub fn has_limits(&self) -> bool {
        self.limit.or(self.capacity).or(self.queue).is_some()
            || self.window.is_some()
            || self.refill.or(self.rate).is_some()
    }

    /// Returns whether the override only changes the allowance of the period that is due to `end`. A ban does not.
    pub(crate) fn lasts_for_period(&self, end: Option<Stamp>) -> bool {
        end.is_some() && self.until == end && !self.sets_pace() && self.limit != Some(0)
    }

    /// Ties an override that names no plan to the plan that its key leaves, unless neither of the two names `policy`. An
    /// empty name is no plan.
    pub(crate) fn leave_plan(&mut self, policy: &PolicyDef, [from, to]: [&str; 2]) {
        if crate::planted!(OverrideOutlastsPlan) {
            return;
        }
        if from != to && policy.plan(from).or(policy.plan(to)).is_some() {
            self.plan.get_or_insert_with(|| from.to_owned());
        }
    }

    /// Returns the part of the override that applies to a key that has `plan` or none. Unless the override belongs to that
    /// plan, those are its anchor, and the numbers that are lower than both plans'.
    ///
    /// ```
    /// use quorate_core::{AlgorithmDef, Micros, Override, PolicyDef};
    /// let policy = PolicyDef::new("api", AlgorithmDef::FixedWindow { limit: 100, window: Micros(1_000_000) });
    /// let mut value = Override::new("acme");
    /// (value.limit, value.plan) = (Some(500), Some("starter".into()));
    /// assert_eq!([Some("starter"), None].map(|plan| value.in_force(&policy, plan).limit), [Some(500), None]);
    /// ```
    #[must_use]
    pub fn in_force(&self, policy: &PolicyDef, plan: Option<&str>) -> Override {
        let whole = Override { plan: None, ..self.clone() };
        if crate::planted!(SuspendedOverrideNeverResumes) && self.plan.is_some() && self.plan.as_deref() == plan {
            return whole.lowering(policy, plan.and_then(|plan| policy.plan(plan)));
        }
        match self.plan.as_deref() {
            Some(own) if Some(own) != plan => {
                let lowering = |plan: &str| whole.lowering(policy, policy.plan(plan));
                lowering(own).shared_with(&lowering(plan.unwrap_or_default()))
            }
            _ => whole,
        }
    }

    /// Returns the override without the numbers that give more than `policy` does under a plan with `numbers`, or as much.
    fn lowering(&self, policy: &PolicyDef, numbers: Option<&Override>) -> Override {
        let mut lower = Override { unlimited: false, ..self.clone() };
        if numbers.is_some_and(|numbers| numbers.unlimited) {
            return lower;
        }
        let base = numbers.map_or_else(|| policy.algorithm.clone(), |numbers| policy.algorithm.overridden(numbers));
        let (_, units) = base.units();
        if let Some((window, usual)) = self.window.zip(base.window()) {
            // A limit means nothing without its window.
            let limit = self.limit.unwrap_or(units);
            let is_slower = Rate { units: limit, period: window }.is_slower_than(Rate { units, period: usual });
            if self.limit != Some(0) && !(limit <= units && is_slower) {
                (lower.limit, lower.window) = (None, None);
            }
            return lower;
        }
        for own in [&mut lower.limit, &mut lower.capacity, &mut lower.queue] {
            if crate::planted!(PlanChangeSuspendsLowerLimit) {
                *own = None;
            }
            own.take_if(|own| *own >= units.max(1));
        }
        for own in [&mut lower.refill, &mut lower.rate] {
            own.take_if(|own| base.rate().is_some_and(|usual| !own.is_slower_than(usual)));
        }
        lower
    }

    /// Returns the override without the numbers that `other` lacks.
    fn shared_with(self, other: &Override) -> Override {
        Override {
            limit: other.limit.and(self.limit),
            window: other.window.and(self.window),
            capacity: other.capacity.and(self.capacity),
            refill: other.refill.and(self.refill),
            queue: other.queue.and(self.queue),
            rate: other.rate.and(self.rate),
            ..self
        }
    }

    /// Returns the problems with the fields that do not depend on the policy.
    pub(super) fn text_problems(&self) -> Vec<FieldProblem> {
        let mut found = Vec::new();
        for (field, text, max) in [("key", &self.key, caps::KEY_BYTES), ("reason", &self.reason, caps::REASON_BYTES)] {
            if text.len() > max {
                let message = format!("{field} has {} bytes; the maximum is {max}", text.len());
                found.push(FieldProblem { field, message });
            }
        }
        if let Some(message) = self.plan.as_deref().filter(|plan| !plan.is_empty()).and_then(name_problem) {
            found.push(FieldProblem { field: "plan", message: format!("the plan's {message}") });
        }
        if self.until.is_some_and(|until| !(0..=caps::LONGEST_US).contains(&until.0)) {
            let message = "until is out of range; it must be 1970 or later, and within 146,000 years".to_owned();
            found.push(FieldProblem { field: "until", message });
        }
        found
    }

    /// Returns whether each value is in range on its own, so that no algorithm can overflow with it.
    pub(crate) fn is_within_bounds(&self) -> bool {
        let is_span = |span: Micros| (caps::SPAN_MIN_US..=caps::SPAN_MAX_US).contains(&span.0);
        let is_rate = |rate: Rate| (1..=caps::EXACT_UNITS).contains(&rate.units) && is_span(rate.period);
        self.text_problems().is_empty()
            && [self.limit, self.capacity, self.queue].into_iter().flatten().all(|units| units <= caps::EXACT_UNITS)
            && [self.refill, self.rate].into_iter().flatten().all(is_rate)
            && self.window.is_none_or(is_span)
    }

    /// Returns whether the override sets a window or a rate, which then does not change with the policy's.
    pub(crate) fn sets_pace(&self) -> bool {
        self.window.is_some() || self.anchor.is_some() || self.refill.is_some() || self.rate.is_some()
    }
}
