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

/// A window of several units, which starts at its first use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Multiple {
    pub(super) window: Window,
    pub(super) count: u32,
}

impl Multiple {
    /// The policy of all such windows.
    pub(super) const POLICY: &str = "envoy/custom";

    pub(super) fn length(self) -> Duration {
        self.window.length() * self.count
    }
}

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

    /// Returns the length of the window. A calendar month counts as 30 days.
    pub(super) fn length(self) -> Duration {
        let fixed = if self == Window::CalendarMonth { Window::Month } else { self };
        fixed.rest(Stamp(0))
    }

    /// Converts a limit of `size` per `count` of these windows to the same rate per single window: the
    /// shortest that is at least as long, or else a year. It rounds down, but not to zero.
    pub(super) fn multiplied(self, count: u32, size: u32) -> (Window, u32) {
        const FIXED: [Window; 6] =
            [Window::Second, Window::Minute, Window::Hour, Window::Day, Window::Week, Window::Month];
        if count <= 1 {
            return (self, size);
        }
        let length = |window: Window| window.length().as_micros();
        let wanted = length(self) * u128::from(count);
        let window = FIXED.into_iter().find(|window| length(*window) >= wanted).unwrap_or(Window::Year);
        let scaled = u32::try_from(u128::from(size) * length(window) / wanted).unwrap_or(u32::MAX);
        (window, scaled.max(size.min(1)))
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
    fn multiplied_window_keeps_the_rate() {
        for (window, count, size, expected) in [
            (Window::CalendarMonth, 1, 5, (Window::CalendarMonth, 5)),
            (Window::Second, 0, 5, (Window::Second, 5)),
            (Window::Second, 60, 5, (Window::Minute, 5)),
            (Window::Minute, 10, 5, (Window::Hour, 30)),
            (Window::Minute, 7, 5, (Window::Hour, 42)),
            (Window::Second, 2, u32::MAX, (Window::Minute, u32::MAX)),
            (Window::Year, u32::MAX, 5, (Window::Year, 1)),
            (Window::Day, 2, 0, (Window::Week, 0)),
        ] {
            assert_eq!(window.multiplied(count, size), expected, "{size} per {count} of {window:?}");
        }
    }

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
