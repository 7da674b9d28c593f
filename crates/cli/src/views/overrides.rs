//! The output of the `quorate override` commands.

use quorate_client::admin::{KeyOverride, OverrideChange};
use quorate_core::Override;
use quorate_core::text::escape;
use serde::Serialize;

use crate::human::{count, to_the_second};
use crate::key_spelling;
use crate::output::{View, columns};
use crate::views::or_dash;

/// The numbers of an override or a plan. They are named as in a [`PolicyView`](super::policy::PolicyView), and absent if
/// they follow the policy.
#[derive(Clone, Debug, Serialize)]
pub(super) struct NumbersView {
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    window_us: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    capacity: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    queue: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rate_units: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rate_period_us: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    anchor: Option<String>,
    unlimited: bool,
    /// The numbers as text, for the table.
    #[serde(skip)]
    text: String,
}

/// One override.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct OverrideView {
    policy: String,
    key: String,
    #[serde(flatten)]
    numbers: NumbersView,
    #[serde(skip_serializing_if = "Option::is_none")]
    until_us: Option<i64>,
    reason: String,
    /// The plan that it belongs to, or empty for none. If absent, the key's present plan.
    #[serde(skip_serializing_if = "Option::is_none")]
    plan: Option<String>,
}

impl From<&Override> for NumbersView {
    fn from(value: &Override) -> NumbersView {
        let numbers = [
            value.limit.map(|limit| format!("limit {}", count(limit))),
            value.window.map(|window| format!("window {window}")),
            value.capacity.map(|capacity| format!("capacity {}", count(capacity))),
            value.refill.map(|refill| format!("refill {refill}")),
            value.queue.map(|queue| format!("queue {}", count(queue))),
            value.rate.map(|rate| format!("rate {rate}")),
            value.anchor.map(|anchor| format!("anchor {anchor}")),
            value.unlimited.then(|| "unlimited".to_owned()),
        ];
        let rate = value.refill.or(value.rate);
        NumbersView {
            limit: value.limit,
            window_us: value.window.map(|window| window.0),
            capacity: value.capacity,
            queue: value.queue,
            rate_units: rate.map(|rate| rate.units),
            rate_period_us: rate.map(|rate| rate.period.0),
            anchor: value.anchor.map(|anchor| anchor.to_string()),
            unlimited: value.unlimited,
            text: numbers.into_iter().flatten().collect::<Vec<_>>().join(", "),
        }
    }
}

impl NumbersView {
    pub(super) fn summary(&self) -> &str {
        if self.text.is_empty() { "the policy's numbers" } else { &self.text }
    }

    /// Describes the numbers that are left of an override under another plan.
    pub(super) fn as_rest_of_override(&self) -> String {
        match &*self.text {
            "" => "suspended, because the key's plan has changed".to_owned(),
            text => format!("only this applies, because the key's plan has changed: {text}"),
        }
    }
}

impl OverrideView {
    pub(crate) fn new(policy: &str, value: &Override) -> OverrideView {
        let (until_us, reason) = (value.until.map(|until| until.0), value.reason.clone());
        let (key, plan) = (value.key.clone(), value.plan.clone());
        OverrideView { policy: policy.to_owned(), key, numbers: value.into(), until_us, reason, plan }
    }

    /// Returns the numbers as text, with the plan that they belong to if that may not be the key's.
    fn numbers_text(&self) -> String {
        match self.plan.as_deref() {
            None => self.numbers.text.clone(),
            Some("") => format!("{}, set without a plan", self.numbers.text),
            Some(plan) => format!("{}, for plan {}", self.numbers.text, escape::line(plan)),
        }
    }

    /// Returns the time from `now_us` until the override ends, if it does.
    pub(super) fn time_left_us(&self, now_us: i64) -> Option<u64> {
        u64::try_from(self.until_us?.saturating_sub(now_us)).ok()
    }

    /// Describes the numbers, the end and the reason on one line.
    pub(crate) fn summary(&self) -> String {
        let until = self.until_us.map_or("it is removed".to_owned(), to_the_second);
        let reason = if self.reason.is_empty() { String::new() } else { format!(" ({})", escape::line(&self.reason)) };
        format!("{} until {until}{reason}", self.numbers_text())
    }
}

/// Returns a warning, without a prefix, if an override for `key` probably matches nothing.
pub(crate) fn literal_key_warning(key: &str) -> Option<String> {
    let problem = key_spelling::problem(key)?;
    Some(format!(
        "the override's key \"{}\" {problem}; it applies only to a key with exactly this text",
        escape::line(key)
    ))
}

/// The output of `override set`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct OverrideSetView {
    #[serde(flatten)]
    current: OverrideView,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<OverrideView>,
    /// The tokens that were added because the capacity grew.
    given_back: u64,
}

impl From<&OverrideChange> for OverrideSetView {
    fn from(change: &OverrideChange) -> Self {
        let view = |value| OverrideView::new(&change.policy, value);
        let (current, previous) = (view(&change.current), change.previous.as_ref().map(view));
        OverrideSetView { current, previous, given_back: change.given_back }
    }
}

impl OverrideSetView {
    /// Returns a warning if the override ends before the one that it replaced would have.
    pub(crate) fn replacement_warning(&self) -> Option<String> {
        let (previous, end) = (self.previous.as_ref()?, self.current.until_us?);
        previous.until_us.is_none_or(|previous_end| previous_end > end).then(|| {
            format!(
                "quorate: warning: from {} the key follows the policy; set the replaced override ({}) again if it \
                 should return",
                to_the_second(end),
                previous.numbers.text
            )
        })
    }
}

impl View for OverrideSetView {
    fn table(&self) -> String {
        let (policy, key) = (escape::line(&self.current.policy), escape::line(&self.current.key));
        let mut text = format!("{policy} {key}: {}\n", self.current.summary());
        if let Some(previous) = &self.previous {
            text += &format!("replaced: {}\n", previous.summary());
        }
        if self.given_back > 0 {
            text += &format!("the bucket got the difference of {} at once\n", count(self.given_back));
        }
        text
    }
}

/// The output of `override ls`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct OverrideListView {
    overrides: Vec<OverrideView>,
}

impl OverrideListView {
    pub(crate) fn new(all: &[KeyOverride]) -> OverrideListView {
        OverrideListView { overrides: all.iter().map(|one| OverrideView::new(&one.policy, &one.value)).collect() }
    }
}

impl View for OverrideListView {
    fn table(&self) -> String {
        if self.overrides.is_empty() {
            return String::new();
        }
        let row = |one: &OverrideView| {
            let until = or_dash(one.until_us.map(to_the_second));
            [one.policy.clone(), one.key.clone(), one.numbers_text(), until, one.reason.clone()]
        };
        columns(["POLICY", "KEY", "NUMBERS", "UNTIL", "REASON"], &[], self.overrides.iter().map(row).collect())
    }
}

/// The output of `override rm`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct OverrideRemovedView {
    pub(crate) policy: String,
    pub(crate) key: String,
    pub(crate) removed: bool,
}

impl View for OverrideRemovedView {
    fn table(&self) -> String {
        format!("{} {} has no override now\n", escape::line(&self.policy), escape::line(&self.key))
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::Stamp;

    use super::*;

    #[test]
    fn keys_that_look_like_patterns_or_have_stray_spaces_are_warned_of() {
        for (key, problem) in [
            ("*@example.org", "not a wildcard"),
            ("acme ", "whitespace"),
            ("\tacme", "whitespace"),
            ("10.0.0.0/8", "network"),
        ] {
            assert!(literal_key_warning(key).is_some_and(|warning| warning.contains(problem)), "{key:?}");
        }
        for key in ["ann@example.org", "Acme Inc", "10.0.0.1", "2001:db8::/64", "{acme}/7"] {
            assert_eq!(literal_key_warning(key), None);
        }
    }

    #[test]
    fn replacing_a_longer_override_is_warned_of() {
        let view = |until: Option<i64>| {
            let mut value = Override::new("acme");
            (value.limit, value.until) = (Some(5), until.map(Stamp));
            OverrideView::new("api", &value)
        };
        for (previous, current, warns) in [
            (None, Some(1), true),
            (Some(2), Some(1), true),
            (Some(1), Some(1), false),
            (Some(1), Some(2), false),
            (Some(1), None, false),
            (None, None, false),
        ] {
            let set = OverrideSetView { current: view(current), previous: Some(view(previous)), given_back: 0 };
            assert_eq!(set.replacement_warning().is_some(), warns, "{previous:?} {current:?}");
        }
    }
}
