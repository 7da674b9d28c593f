//! The view of a policy's calendar, concurrency and other options.

use quorate_core::{Algorithm, Micros, PolicySpec};
use serde::Serialize;

/// A policy's options other than `escrow` and `lease`, named as in a policy file. One that is not set is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[allow(missing_docs)]
#[non_exhaustive]
pub struct OptionsView {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub calendar: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timezone: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub starts_on: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_us: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller_limit: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block_for_us: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub track_keys: Option<bool>,
}

impl From<&PolicySpec> for OptionsView {
    fn from(spec: &PolicySpec) -> Self {
        let (options, calendar) = (&spec.options, spec.options.calendar.as_ref());
        OptionsView {
            calendar: calendar.map(|calendar| calendar.period().name()),
            timezone: calendar.map(|calendar| calendar.timezone().to_owned()),
            starts_on: options.settings().into_iter().find(|(name, _)| *name == "starts_on").map(|(_, day)| day),
            ttl_us: match spec.algorithm {
                Algorithm::SlidingLog { window, .. } if options.concurrency => Some(window.0),
                _ => None,
            },
            caller_limit: options.caller_limit.then_some(true),
            block_for_us: options.block_for.map(|span| span.0),
            track_keys: options.untracked.then_some(false),
        }
    }
}

impl OptionsView {
    /// Returns the words that follow the limit of a policy without a `window`, such as `per month (UTC)`.
    pub(super) fn period_text(&self) -> Option<String> {
        if let Some(ttl) = self.ttl_us {
            return Some(format!("at once, ttl {}", Micros(ttl)));
        }
        let start = match self.starts_on.as_deref() {
            None | Some("1" | "monday") => String::new(),
            Some(day) if day.starts_with(|c: char| c.is_ascii_digit()) => format!(" from day {day}"),
            Some(weekday) => format!(" from {weekday}"),
        };
        Some(format!("per {}{start} ({})", self.calendar?, self.timezone.as_ref()?))
    }

    /// Returns the remaining options, each after a comma.
    pub(super) fn suffix(&self) -> String {
        let parts = [
            self.caller_limit.map(|_| ", or the caller's limit".to_owned()),
            self.block_for_us.map(|us| format!(", block for {}", Micros(us))),
            self.track_keys.map(|_| ", keys not tracked".to_owned()),
        ];
        parts.into_iter().flatten().collect()
    }
}
