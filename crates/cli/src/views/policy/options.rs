//! The view of a policy's calendar, concurrency and other options.

use quorate_core::{Micros, PolicyDef, SettingValue};
use serde::{Serialize, Serializer};

/// A policy's options other than `escrow` and `lease`, named as in a policy file. One that is not set is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct OptionsView {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) calendar: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) timezone: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) starts_on: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    anchor: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    align: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ttl_us: Option<i64>,
    #[serde(skip)]
    pub(crate) caller_limit: Option<bool>,
    #[serde(skip)]
    pub(crate) block_for_us: Option<i64>,
    #[serde(skip)]
    pub(crate) track_keys: Option<bool>,
    /// The last three, and every later option.
    #[serde(flatten, serialize_with = "as_fields")]
    others: Vec<(&'static str, SettingValue)>,
}

/// Writes each option under its name. A duration is in microseconds, and its name ends in `_us`.
fn as_fields<S: Serializer>(options: &[(&'static str, SettingValue)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(options.iter().map(|(name, value)| match *value {
        SettingValue::Duration(duration) => (format!("{name}_us"), duration.0.into()),
        SettingValue::Count(count) => (name.to_string(), count.into()),
        SettingValue::Flag(flag) => (name.to_string(), flag.into()),
        _ => (name.to_string(), serde_json::Value::from(value.to_string())),
    }))
}

impl From<&PolicyDef> for OptionsView {
    fn from(policy: &PolicyDef) -> Self {
        let (algorithm, calendar) = (&policy.algorithm, policy.algorithm.calendar());
        let starts_on = policy.settings().find(|(name, _)| *name == "starts_on").and_then(|(_, day)| day);
        OptionsView {
            calendar: calendar.map(|calendar| calendar.period().name()),
            timezone: calendar.map(|calendar| calendar.timezone().to_owned()),
            starts_on: starts_on.map(|day| day.to_string()),
            anchor: calendar.and_then(|calendar| calendar.anchor()).map(|anchor| anchor.to_string()),
            align: algorithm.is_first_use().then_some("first_use"),
            ttl_us: algorithm.window().filter(|_| algorithm.is_concurrency()).map(|ttl| ttl.0),
            caller_limit: policy.caller_limit.then_some(true),
            block_for_us: policy.block_for.map(|span| span.0),
            track_keys: (!policy.track_keys).then_some(false),
            others: policy.options().filter(|(name, _)| !["escrow", "lease"].contains(name)).collect(),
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
            None => self.anchor.as_ref().map(|anchor| format!(" from {anchor}")).unwrap_or_default(),
            Some("1" | "monday") => String::new(),
            Some(day) if day.starts_with(|c: char| c.is_ascii_digit()) => format!(" from day {day}"),
            Some(weekday) => format!(" from {weekday}"),
        };
        Some(format!("per {}{start} ({})", self.calendar?, self.timezone.as_ref()?))
    }
}
