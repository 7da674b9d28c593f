//! The table of everything that a policy can use beyond its basic fields, and how each option travels.

use quorate_core::{PolicyDef, caps};

use super::Malformed;
use super::options::{OptionValue, plain_algorithm, remove_option, wire_options};
use crate::v1;
use crate::v1::policy::Algorithm;

/// The capabilities of this build, as the value of [`HEADER`](crate::capabilities::HEADER).
///
/// - `stand-ins`: if the caller cannot read a policy, it keeps using the others and leaves that one to the leader.
/// - Each of the others: the caller reads this option of a policy, and sends it back when it changes the policy.
pub const CURRENT: &str = "stand-ins,escrow,lease,untracked,calendar,block_for,caller_limit,concurrency,record_usage,plans,anchor,quarter,\
     caller_escrow,first_use,caller_window,final_after,log_window,credits,keep_usage";

/// An algorithm, field or enum value of a policy that a caller reads only if it has a capability.
#[derive(Debug)]
#[non_exhaustive]
pub struct Feature {
    /// The feature's name in error messages.
    pub name: &'static str,
    /// The capability of callers that understand the feature, or `None` if it is newer than this build.
    pub capability: Option<&'static str>,
    /// The lowest cluster version at which a policy may use the feature.
    pub cluster_version: u32,
    /// Whether the policy means something else without the feature, so that it must be marked as a placeholder.
    pub(crate) needs_placeholder: bool,
    used_by: fn(&v1::Policy) -> bool,
    pub(crate) remove: fn(&mut v1::Policy),
    /// The conversions of an option that is one field. For any other feature, they do nothing.
    pub(crate) to_wire: fn(&PolicyDef, &mut v1::AlgorithmWithOptions),
    pub(crate) from_wire: fn(&v1::AlgorithmWithOptions, &mut PolicyDef) -> Result<(), Malformed>,
}

/// Expands to the [`Feature::option`] of a field of [`PolicyDef`], which travels as `$wire`.
macro_rules! field {
    ($field:ident as $wire:ident, since $version:literal) => {
        Feature {
            to_wire: |policy, wire| wire.$wire = policy.$field.to_wire(),
            from_wire: |wire, policy| {
                OptionValue::from_wire(concat!("with_options.", stringify!($wire)), wire.$wire)
                    .map(|it| policy.$field = it)
            },
            ..Feature::option(
                stringify!($field),
                $version,
                |policy| wire_options(policy).is_some_and(|it| it.$wire != v1::AlgorithmWithOptions::default().$wire),
                |policy| remove_option(policy, |options| options.$wire = Default::default()),
            )
        }
    };
}

/// The features that a caller may lack. The `unknown` rows let a client survive a policy that is newer than itself.
pub const FEATURES: &[Feature] = &[
    Feature {
        name: "escrow together with caller_limit",
        ..Feature::option(
            "caller_escrow",
            4,
            |policy| wire_options(policy).is_some_and(|options| options.caller_limit && options.escrow.is_some()),
            |policy| remove_option(policy, |options| options.escrow = None),
        )
    },
    Feature {
        name: "caller_window in a sliding_log",
        ..Feature::option(
            "log_window",
            5,
            |policy| {
                wire_options(policy).is_some_and(|options| options.caller_window)
                    && matches!(plain_algorithm(policy), Some(Algorithm::SlidingLog(_)))
            },
            |policy| remove_option(policy, |options| options.caller_window = false),
        )
    },
    field!(escrow as escrow, since 3),
    field!(lease as lease, since 3),
    Feature {
        to_wire: |policy, wire| wire.untracked = !policy.track_keys,
        from_wire: |wire, policy| {
            policy.track_keys = !wire.untracked;
            Ok(())
        },
        ..Feature::option(
            "untracked",
            3,
            |policy| wire_options(policy).is_some_and(|options| options.untracked),
            |policy| remove_option(policy, |options| options.untracked = false),
        )
    },
    field!(credits as credits, since 6),
    field!(keep_usage as keep_usage_us, since 6),
    field!(final_after as final_after_us, since 5),
    field!(record_usage as record_usage, since 4),
    // Like overrides, plans concern only the leader.
    Feature::option(
        "plans",
        4,
        |policy| !policy.plans.is_empty(),
        |policy| {
            policy.plans.clear();
            remove_option(policy, |_| ());
        },
    ),
    // Windows that are aligned to the epoch would start again in the middle of a calendar's.
    Feature::new("calendar", "calendar", 3, |policy| calendar(policy).is_some(), allow_nothing_per_window),
    Feature::new(
        "anchor",
        "anchor",
        4,
        |policy| calendar(policy).is_some_and(|calendar| calendar.anchor.is_some()),
        allow_nothing_per_window,
    ),
    Feature::new(
        "quarter",
        "quarter",
        4,
        |policy| calendar(policy).is_some_and(|calendar| calendar.period() == v1::calendar::Period::Quarter),
        allow_nothing_per_window,
    ),
    Feature::new(
        "align = \"first_use\"",
        "first_use",
        4,
        |policy| wire_options(policy).is_some_and(|options| options.first_use),
        allow_nothing_per_window,
    ),
    field!(caller_window as caller_window, since 4),
    Feature { needs_placeholder: true, remove: allow_nothing_per_window, ..field!(block_for as block_for_us, since 3) },
    // A caller that cannot supply a limit is held to the policy's.
    Feature { needs_placeholder: true, ..field!(caller_limit as caller_limit, since 3) },
    // A plain sliding log is a concurrency limit whose permits are never released.
    Feature::new(
        "concurrency",
        "concurrency",
        3,
        |policy| wire_options(policy).is_some_and(|options| options.concurrency),
        |policy| remove_option(policy, |options| options.concurrency = false),
    ),
    Feature::unknown("an unknown algorithm", has_unknown_algorithm, allow_nothing),
    Feature::unknown("an unknown calendar", has_unknown_calendar, allow_nothing),
    Feature::unknown(
        "an unknown mode",
        |policy| v1::Mode::try_from(policy.mode).is_err(),
        |policy| policy.set_mode(v1::Mode::Enforce),
    ),
    Feature::unknown(
        "an unknown on_unavailable",
        |policy| v1::OnUnavailable::try_from(policy.on_unavailable).is_err(),
        |policy| policy.set_on_unavailable(v1::OnUnavailable::FailClosed),
    ),
    Feature::unknown(
        "an unknown on_full",
        |policy| v1::OnFull::try_from(policy.on_full).is_err(),
        |policy| policy.set_on_full(v1::OnFull::Refuse),
    ),
];

impl Feature {
    /// Describes a feature. `remove` must leave a policy that does not use it and allows no more than the original.
    pub const fn new(
        name: &'static str,
        capability: &'static str,
        cluster_version: u32,
        used_by: fn(&v1::Policy) -> bool,
        remove: fn(&mut v1::Policy),
    ) -> Feature {
        Feature { name, capability: Some(capability), cluster_version, ..Feature::unknown(name, used_by, remove) }
    }

    /// Describes a feature that leaves the limit as it is. A caller that lacks the capability
    /// `name` gets the same policy without it.
    const fn option(
        name: &'static str,
        cluster_version: u32,
        used_by: fn(&v1::Policy) -> bool,
        remove: fn(&mut v1::Policy),
    ) -> Feature {
        Feature { needs_placeholder: false, ..Feature::new(name, name, cluster_version, used_by, remove) }
    }

    const fn unknown(name: &'static str, used_by: fn(&v1::Policy) -> bool, remove: fn(&mut v1::Policy)) -> Feature {
        Feature {
            name,
            capability: None,
            cluster_version: u32::MAX,
            needs_placeholder: true,
            used_by,
            remove,
            to_wire: |_, _| (),
            from_wire: |_, _| Ok(()),
        }
    }

    /// Returns whether `policy` uses this feature.
    pub fn is_used_by(&self, policy: &v1::Policy) -> bool {
        (self.used_by)(policy)
    }
}

/// Prost skips unknown fields, so an unknown algorithm, or an unknown form of a bucket's rate, decodes as none.
fn has_unknown_algorithm(policy: &v1::Policy) -> bool {
    match plain_algorithm(policy) {
        None | Some(Algorithm::WithOptions(_)) => true,
        Some(Algorithm::TokenBucket(bucket)) => bucket.refill.is_none(),
        Some(Algorithm::LeakyBucket(bucket)) => bucket.rate.is_none(),
        Some(Algorithm::FixedWindow(_) | Algorithm::SlidingLog(_) | Algorithm::SlidingCounter(_)) => false,
    }
}

fn calendar(policy: &v1::Policy) -> Option<v1::Calendar> {
    wire_options(policy)?.calendar
}

fn has_unknown_calendar(policy: &v1::Policy) -> bool {
    calendar(policy).is_some_and(|calendar| v1::calendar::Period::try_from(calendar.period).is_err())
}

/// Sets a limit of 0. The window is the longest one, because rate limit headers pair it with the leader's real limit.
fn allow_nothing(policy: &mut v1::Policy) {
    set_empty_window(policy, caps::SPAN_MAX_US);
}

/// Sets a limit of 0, but keeps the window that rate limit headers show. A bucket's is the time that it takes to fill.
fn allow_nothing_per_window(policy: &mut v1::Policy) {
    let window_us = match plain_algorithm(policy) {
        Some(Algorithm::FixedWindow(window) | Algorithm::SlidingLog(window) | Algorithm::SlidingCounter(window)) => {
            window.window_us
        }
        Some(Algorithm::TokenBucket(v1::TokenBucket { capacity, refill: Some(refill) })) => {
            let work = u128::from(capacity) * u128::from(refill.period_us.unsigned_abs());
            i64::try_from(work.div_ceil(u128::from(refill.units.max(1)))).unwrap_or(i64::MAX)
        }
        _ => caps::SPAN_MAX_US,
    };
    set_empty_window(policy, window_us.clamp(caps::SPAN_MIN_US, caps::SPAN_MAX_US));
}

fn set_empty_window(policy: &mut v1::Policy, window_us: i64) {
    policy.algorithm = Some(Algorithm::FixedWindow(v1::Window { limit: 0, window_us }));
    policy.time_zone = None;
    policy.plans.clear();
}
