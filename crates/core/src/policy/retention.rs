//! The defaults of `final_after` and `keep_usage`.
//!
//! A policy gets them before it is stored. Shards replay old log entries, in which a missing field means a total that is
//! final at once, and one of three that are kept.

use super::{FieldProblem, PolicyDef, PolicyProblems};
use crate::caps;
use crate::units::Micros;

impl PolicyDef {
    /// [Validates](Self::validate) the policy, and returns it with the default `final_after` and `keep_usage`, if it records usage and lacks them.
    ///
    /// ```
    /// use quorate_core::{AlgorithmDef, Micros, PolicyDef};
    /// let mut policy = PolicyDef::new("api", AlgorithmDef::FixedWindow { limit: 5, window: Micros(86_400_000_000) });
    /// policy.record_usage = true;
    /// assert_eq!(policy.with_retention().unwrap().final_after, Some(Micros(3_600_000_000)));
    /// ```
    ///
    /// # Errors
    /// Fails if the policy is invalid, if its window is so short that a key cannot keep enough totals
    /// for a default, or if a plan changes the windows by which usage is recorded.
    pub fn with_retention(self) -> Result<PolicyDef, PolicyProblems> {
        self.validate()?;
        let window = self.algorithm.window().unwrap_or_default();
        let completed = self.clone().with_any_retention();
        let fields = [
            ("final_after", self.final_after, completed.final_after, caps::CLOSING_WINDOWS, "open to corrections"),
            ("keep_usage", self.keep_usage, completed.keep_usage, caps::KEPT_WINDOWS, "for an export"),
        ];
        let mut problems = Vec::new();
        for (field, given, default, count, purpose) in fields {
            let most = Micros(window.0.saturating_mul(count as i64));
            if let (None, Some(default)) = (given, default.filter(|default| *default > most)) {
                let message = format!(
                    "a key keeps {count} totals {purpose}, so a window of {window} is too short for the default {field} \
                     of {default}; set {field}, which can cover \"{most}\", or use a longer window"
                );
                problems.push(FieldProblem { field, message });
            }
        }
        let has_calendar = self.algorithm.calendar().is_some();
        let is_other = |own: Micros| self.record_usage && (has_calendar || own != window);
        for limit in self.plans.iter().filter(|limit| limit.numbers.window.is_some_and(is_other)) {
            let message = format!(
                "the window of plan {:?} differs from the one by which usage is recorded, so a key that changes plans could \
                 get a period's allowance twice; put that window in a second policy",
                limit.plan
            );
            problems.push(FieldProblem { field: if has_calendar { "calendar" } else { "window" }, message });
        }
        PolicyProblems::check(problems).map(|()| completed)
    }

    /// Like [`with_retention`](Self::with_retention), whatever the windows. It is for a policy that is stored already.
    #[must_use]
    pub fn with_any_retention(mut self) -> PolicyDef {
        if self.record_usage {
            let kept = *self.keep_usage.get_or_insert(caps::ENDED_WINDOW_TTL);
            // A total must be final before it is dropped.
            let closing = if kept > caps::RESERVATION { caps::RESERVATION } else { Micros(kept.0 / 2) };
            self.final_after.get_or_insert(closing.max(Micros(caps::SPAN_MIN_US)));
        }
        self
    }
}
