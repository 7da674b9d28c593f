//! Validation of a policy's values, and warnings about policy changes that discard usage.

use std::fmt;
use std::ops::RangeInclusive;

use super::{Algorithm, OnUnavailable, Policy, PolicyOptions, PolicySpec, Portion};
use crate::caps;
use crate::units::{Cost, Micros, Rate};

/// The range of an option that is given as a percentage, in parts per million.
pub(super) const PORTION_PPM: RangeInclusive<u32> = 10_000..=1_000_000;

/// A validation error in one field of a policy.
///
/// ```
/// use quorate_core::{Algorithm, Policy, Micros};
/// let policy = Policy::new("p", Algorithm::FixedWindow { limit: 5, window: Micros(1) });
/// let problems = policy.validate().unwrap_err();
/// assert_eq!(problems.0[0].to_string(), "window is 0.001ms; it must be 1ms to 366d");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldProblem {
    /// The name of the field, as written in a policy file.
    pub field: &'static str,
    /// The problem and the allowed values.
    pub message: String,
}

/// All validation errors of a policy. The list is never empty.
///
/// ```
/// use quorate_core::{Algorithm, Policy, Micros};
/// let policy = Policy::new("a b", Algorithm::FixedWindow { limit: 5, window: Micros(1) });
/// assert_eq!(policy.validate().unwrap_err().0.len(), 2);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyProblems(pub Vec<FieldProblem>);

impl fmt::Display for FieldProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl fmt::Display for PolicyProblems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.0.iter().enumerate() {
            write!(f, "{}{problem}", if i == 0 { "" } else { "; " })?;
        }
        Ok(())
    }
}

impl std::error::Error for PolicyProblems {}

impl Policy {
    /// Checks that every field is within the bounds in `docs/semantics.md`, which rule out overflow. Returns all
    /// violations.
    ///
    /// ```
    /// use quorate_core::{Algorithm, Policy, Rate, Micros};
    /// let slow = Rate { units: 1, period: Micros(366 * 86_400_000_000) };
    /// assert!(Policy::new("p", Algorithm::TokenBucket { capacity: 100_000, refill: slow }).validate().is_ok());
    /// assert!(Policy::new("p", Algorithm::TokenBucket { capacity: 200_000, refill: slow }).validate().is_err());
    /// ```
    pub fn validate(&self) -> Result<(), PolicyProblems> {
        self.validate_up_to(caps::UNITS)
    }

    /// Returns a warning for the operator if replacing `old` with this policy discards recorded usage.
    ///
    /// ```
    /// use quorate_core::{Algorithm, Policy, Micros};
    /// let old = Policy::new("p", Algorithm::FixedWindow { limit: 5, window: Micros(1_000_000) });
    /// let new = Policy::new("p", Algorithm::SlidingLog { limit: 5, window: Micros(1_000_000) });
    /// assert!(new.change_warning(&old).is_some());
    /// assert_eq!(new.change_warning(&new), None);
    /// let short = Policy::new("p", Algorithm::SlidingLog { limit: 5, window: Micros(1_000) });
    /// assert!(short.change_warning(&new).is_some() && new.change_warning(&short).is_none());
    /// ```
    pub fn change_warning(&self, old: &Policy) -> Option<String> {
        let (name, from, to) = (&self.name, old.algorithm.name(), self.algorithm.name());
        if from != to {
            return Some(algorithm_warning(name, from, to));
        }
        match (old.algorithm, self.algorithm) {
            (Algorithm::SlidingLog { window: long, .. }, Algorithm::SlidingLog { window, .. }) if window < long => {
                Some(format!(
                    "policy {name:?} shortens its window from {long} to {window}: older charges are discarded, even if the window is lengthened again"
                ))
            }
            _ => None,
        }
    }

    /// Like [`Policy::validate`], but allows limits, capacities, queues and rates up to `units` (at most
    /// [`caps::EXACT_UNITS`]) instead of 10^12. Used for traces, which may exceed what a cluster accepts.
    pub fn validate_up_to(&self, units: u64) -> Result<(), PolicyProblems> {
        let mut problems = Validator { units: units.min(caps::EXACT_UNITS), found: Vec::new() };
        problems.name(&self.name);
        match self.algorithm {
            Algorithm::FixedWindow { limit, window } | Algorithm::SlidingCounter { limit, window } => {
                problems.count("limit", limit, problems.units);
                problems.span("window", window);
            }
            Algorithm::SlidingLog { limit, window } => {
                problems.count("limit", limit, caps::SLIDING_LOG_LIMIT);
                problems.span("window", window);
            }
            Algorithm::TokenBucket { capacity, refill } => {
                problems.count("capacity", capacity, problems.units);
                problems.rate("refill", refill);
                problems.drain_time("capacity", capacity, refill, "fill the bucket");
            }
            Algorithm::LeakyBucket { queue, rate } => {
                problems.count("queue", queue, problems.units);
                problems.rate("rate", rate);
                problems.drain_time("queue", queue.saturating_add(1), rate, "drain the queue");
            }
        }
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
        if problems.found.is_empty() { Ok(()) } else { Err(PolicyProblems(problems.found)) }
    }
}

fn algorithm_warning(name: &str, from: &str, to: &str) -> String {
    format!("policy {name:?} changes from {from} to {to}: all of its keys are reset, and earlier charges are discarded")
}

impl PolicySpec {
    /// Returns warnings for the operator about the effects of replacing `old` with this policy that may surprise them.
    /// They include that of [`Policy::change_warning`].
    ///
    /// ```
    /// use quorate_core::{Algorithm, Micros, Policy, PolicySpec, Rate};
    /// let refill = Rate { units: 1, period: Micros(1_000_000) };
    /// let bucket = |capacity| PolicySpec::from(Policy::new("p", Algorithm::TokenBucket { capacity, refill }));
    /// assert!(bucket(1_000).change_warnings(&bucket(100))[0].contains("fill up at the refill rate"));
    /// assert!(bucket(100).change_warnings(&bucket(1_000)).is_empty());
    /// ```
    pub fn change_warnings(&self, old: &PolicySpec) -> Vec<String> {
        let (name, from, to) = (&self.name, old.algorithm_name(), self.algorithm_name());
        if from != to {
            return vec![format!("{}; so are its overrides", algorithm_warning(name, from, to))];
        }
        let warning = match (old.algorithm, self.algorithm) {
            (Algorithm::TokenBucket { capacity: small, .. }, Algorithm::TokenBucket { capacity, refill })
                if small < capacity =>
            {
                Some(format!(
                    "policy {name:?} raises its capacity from {small} to {capacity}, which adds no tokens: buckets \
                     that are not full keep their level, and fill up at the refill rate ({refill})"
                ))
            }
            (Algorithm::SlidingLog { window: before, .. }, Algorithm::SlidingLog { window, .. })
                if self.options.concurrency && before != window =>
            {
                Some(format!(
                    "policy {name:?} changes its ttl from {before} to {window}: releasing a permit that was taken \
                     before does nothing, so it counts until it expires"
                ))
            }
            _ => self.change_warning(old),
        };
        warning.into_iter().collect()
    }

    /// Like [`Policy::validate`], and also checks that the options are in range and suit the algorithm.
    ///
    /// ```
    /// use quorate_core::{Algorithm, Micros, Policy, PolicySpec, Portion};
    /// let mut spec = PolicySpec::from(Policy::new("p", Algorithm::SlidingLog { limit: 5, window: Micros(1_000) }));
    /// spec.options.escrow = Some(Portion::Units(2));
    /// assert!(spec.validate().is_ok());
    /// spec.options.lease = Some(Portion::Units(2));
    /// assert_eq!(spec.validate().unwrap_err().0[0].field, "lease");
    /// ```
    pub fn validate(&self) -> Result<(), PolicyProblems> {
        self.validate_up_to(caps::UNITS)
    }

    /// Like [`Policy::validate_up_to`], and also checks the options.
    pub fn validate_up_to(&self, units: u64) -> Result<(), PolicyProblems> {
        let mut found = self.policy.validate_up_to(units).err().map_or_else(Vec::new, |problems| problems.0);
        for problem in found.iter_mut().filter(|problem| self.options.concurrency && problem.field == "window") {
            *problem = FieldProblem { field: "ttl", message: problem.message.replacen("window", "ttl", 1) };
        }
        found.extend(self.options.problems(&self.algorithm));
        if found.is_empty() { Ok(()) } else { Err(PolicyProblems(found)) }
    }
}

impl PolicyOptions {
    /// Returns whether every option is in range and allowed for `algorithm`.
    pub fn is_valid_for(&self, algorithm: &Algorithm) -> bool {
        self.problems(algorithm).is_empty()
    }

    fn problems(&self, algorithm: &Algorithm) -> Vec<FieldProblem> {
        const WINDOWS: [&str; 3] = ["fixed_window", "sliding_counter", "sliding_log"];
        const WINDOWS_AND_BUCKET: [&str; 4] = ["token_bucket", "fixed_window", "sliding_counter", "sliding_log"];
        let mut problems = Validator { units: caps::UNITS, found: Vec::new() };
        if self.concurrency && !matches!(algorithm, Algorithm::SlidingLog { .. }) {
            problems.add("algorithm", format!("concurrency is based on a sliding_log, not a {}", algorithm.name()));
        }
        let name = self.algorithm_name(algorithm);
        for (field, _) in self.settings() {
            let allowed: &[&str] = match field {
                "escrow" | "block_for" => &WINDOWS_AND_BUCKET,
                "lease" => &WINDOWS_AND_BUCKET[..3],
                "caller_limit" => &WINDOWS,
                "calendar" => &WINDOWS[..1],
                _ => continue,
            };
            if let Some((last, others)) = allowed.split_last().filter(|_| !allowed.contains(&name)) {
                let others = if others.is_empty() { String::new() } else { format!("{} or ", others.join(", ")) };
                let noun = if self.concurrency { " limit" } else { "" };
                let remedy = format!("remove it, or use a {others}{last}");
                problems.add(field, format!("{field} does not work with a {name}{noun}; {remedy}"));
                continue;
            }
            match (field, self.fields().find(|(name, _)| *name == field)) {
                (_, Some((_, Portion::Units(units)))) => problems.count(field, units, caps::UNITS),
                (_, Some((_, portion @ Portion::Ppm(ppm)))) if !PORTION_PPM.contains(&ppm) => {
                    problems.add(field, format!("{field} is {portion}; a percentage must be 1% to 100%"));
                }
                ("caller_limit" | "block_for", _) => {
                    for (other, _) in self.fields() {
                        problems.add(field, format!("{field} does not work together with {other}; remove one of them"));
                    }
                }
                _ => {}
            }
        }
        if let Some(span) = self.block_for {
            problems.span("block_for", span);
        }
        problems.found
    }
}

/// Collects the validation errors of one policy.
struct Validator {
    units: u64,
    found: Vec<FieldProblem>,
}

impl Validator {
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
