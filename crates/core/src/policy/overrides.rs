//! Overrides, which give one key of one policy other numbers.

use super::{Anchor, FieldProblem};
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

    /// Returns the problems with the fields that do not depend on the policy.
    pub(super) fn text_problems(&self) -> Vec<FieldProblem> {
        let mut found = Vec::new();
        for (field, text, max) in [("key", &self.key, caps::KEY_BYTES), ("reason", &self.reason, caps::REASON_BYTES)] {
            if text.len() > max {
                let message = format!("{field} has {} bytes; the maximum is {max}", text.len());
                found.push(FieldProblem { field, message });
            }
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
