//! The fixed windows that Envoy's units stand for. Each is one policy, with caller-supplied limits, so a counter
//! does not depend on the rule that matched it.

use std::sync::LazyLock;
use std::time::Duration;

use quorate_core::{PolicyDef, Stamp};

use super::proto::Unit;

/// The policy file with the policies that the rate limit service counts in.
pub const POLICIES: &str = include_str!("policies.toml");

static DEFS: LazyLock<Vec<PolicyDef>> = LazyLock::new(|| {
    quorate_core::policy::file::parse_file(POLICIES, "policies.toml").expect("the built-in policies are valid").defs
});

/// A fixed window. The variants are in the order of [`POLICIES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Window {
    Second,
    Minute,
    Hour,
    Day,
    Week,
    Month,
    Year,
    CalendarMonth,
}

impl Window {
    /// Returns the window of `unit`, or `None` if the unit is unknown.
    pub(super) fn of(unit: Unit, has_calendar_months: bool) -> Option<Window> {
        Some(match unit {
            Unit::Unknown => return None,
            Unit::Second => Window::Second,
            Unit::Minute => Window::Minute,
            Unit::Hour => Window::Hour,
            Unit::Day => Window::Day,
            Unit::Week => Window::Week,
            Unit::Month if has_calendar_months => Window::CalendarMonth,
            Unit::Month => Window::Month,
            Unit::Year => Window::Year,
        })
    }

    pub(super) fn unit(self) -> Unit {
        match self {
            Window::Second => Unit::Second,
            Window::Minute => Unit::Minute,
            Window::Hour => Unit::Hour,
            Window::Day => Unit::Day,
            Window::Week => Unit::Week,
            Window::Month | Window::CalendarMonth => Unit::Month,
            Window::Year => Unit::Year,
        }
    }

    /// Returns the policies of all windows.
    pub(super) fn policies() -> &'static [PolicyDef] {
        &DEFS
    }

    pub(super) fn policy(self) -> &'static str {
        &DEFS[self as usize].name
    }

    /// Returns the time from `now` to the end of the window that contains it.
    pub(super) fn rest(self, now: Stamp) -> Duration {
        let end = DEFS[self as usize].algorithm.next_reset(now).unwrap_or(now);
        Duration::from_micros(end.0.abs_diff(now.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unit_has_the_policy_of_its_length() {
        let units = [Unit::Second, Unit::Minute, Unit::Hour, Unit::Day, Unit::Week, Unit::Month, Unit::Year];
        let seconds = [1, 60, 3600, 86_400, 7 * 86_400, 30 * 86_400, 365 * 86_400];
        for (unit, seconds) in units.into_iter().zip(seconds) {
            let window = Window::of(unit, false).unwrap();
            assert_eq!(window.policy(), format!("envoy/{}", unit.as_str_name().to_lowercase()));
            assert_eq!((window.unit(), window.rest(Stamp(0)).as_secs()), (unit, seconds));
        }
        assert_eq!(Window::of(Unit::Month, true).unwrap().rest(Stamp(0)).as_secs(), 31 * 86_400);
    }
}
