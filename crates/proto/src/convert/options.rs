//! Conversions for policies and their sets. Decoding checks that each field fits its type, and
//! [`PolicyDef::validate`] that the values are in range.
//!
//! Options travel inside the `algorithm` oneof, as [`v1::AlgorithmWithOptions`]. A policy without options never uses
//! that form, so it has the bytes of release 0.1.0.

#![allow(deprecated, reason = "the protocol has the stored form of a policy")]

use quorate_core::{Micros, PlanLimit, PolicyCatalog, PolicyDef, PolicyDefs, PolicyOptions, PolicySpec, Portion};

use super::Malformed;
use super::calendar::{calendar_from_wire, calendar_to_wire, time_zone_to_wire};
use super::overrides::{numbers_from_wire, numbers_to_wire};
use super::policy::{policy_from_wire, policy_set_from_wire, policy_to_wire};
use crate::v1;
use crate::v1::algorithm_with_options::Algorithm as Inner;
use crate::v1::policy::Algorithm as Outer;
use crate::v1::portion::Amount;

/// Converts a policy to protobuf.
///
/// ```
/// use quorate_core::{AlgorithmDef, Micros, PolicyDef, Portion};
/// use quorate_proto::convert::{def_from_wire, def_to_wire};
/// let mut policy = PolicyDef::new("api", AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000) });
/// policy.escrow = Some(Portion::Units(2));
/// assert_eq!(def_from_wire(&def_to_wire(&policy)), Ok(policy));
/// ```
pub fn def_to_wire(policy: &PolicyDef) -> v1::Policy {
    spec_to_wire(&policy.into())
}

/// Converts a policy from protobuf.
///
/// # Errors
/// Fails if a required field is missing, an enum value is unknown, `max_cost` is too large, or the algorithm cannot have
/// the calendar or the permits that come with it.
pub fn def_from_wire(policy: &v1::Policy) -> Result<PolicyDef, Malformed> {
    let spec = spec_from_wire(policy)?;
    let policy = PolicyDef::from(spec.clone());
    if PolicySpec::from(&policy) != spec {
        return Err(Malformed::new(
            "with_options",
            spec.validate().err().map(|found| found.to_string()).unwrap_or_default(),
        ));
    }
    Ok(policy)
}

/// Converts a policy set to protobuf.
pub fn defs_to_wire(policies: &PolicyDefs) -> v1::PolicySet {
    catalog_to_wire(policies.stored())
}

/// Converts a policy set from protobuf. If a policy is malformed, the error's `at` is that policy's index.
///
/// # Errors
/// Fails if a policy is malformed or has ID 0, if an ID or a name is duplicated, or if there are more than
/// [`caps::POLICIES`](quorate_core::caps::POLICIES) policies.
pub fn defs_from_wire(set: &v1::PolicySet) -> Result<PolicyDefs, Malformed> {
    catalog_from_wire(set).map(PolicyDefs::from)
}

#[doc(hidden)]
#[deprecated(note = "use `def_to_wire`")]
pub fn spec_to_wire(spec: &PolicySpec) -> v1::Policy {
    with_options(policy_to_wire(&spec.policy), &spec.options)
}

#[doc(hidden)]
#[deprecated(note = "use `def_from_wire`")]
pub fn spec_from_wire(policy: &v1::Policy) -> Result<PolicySpec, Malformed> {
    Ok(PolicySpec::new(policy_from_wire(&without_options(policy))?, options_from_wire(policy)?))
}

#[doc(hidden)]
#[deprecated(note = "use `defs_to_wire`")]
pub fn catalog_to_wire(catalog: &PolicyCatalog) -> v1::PolicySet {
    let policies =
        catalog.policies.iter().map(|policy| with_options(policy_to_wire(policy), catalog.options(policy.id)));
    v1::PolicySet { version: catalog.version.0, policies: policies.collect() }
}

#[doc(hidden)]
#[deprecated(note = "use `defs_from_wire`")]
pub fn catalog_from_wire(set: &v1::PolicySet) -> Result<PolicyCatalog, Malformed> {
    let plain = v1::PolicySet { version: set.version, policies: set.policies.iter().map(without_options).collect() };
    let plain = policy_set_from_wire(&plain)?;
    let options = set.policies.iter().enumerate().map(|(at, policy)| {
        let options = options_from_wire(policy).map_err(|problem| Malformed { at: Some(at), ..problem })?;
        Ok((quorate_core::PolicyId(policy.id), options))
    });
    Ok(PolicyCatalog::new(plain, options.collect::<Result<Vec<_>, Malformed>>()?))
}

/// Returns the options of `policy`, if it has the form that carries them.
pub(crate) fn wire_options(policy: &v1::Policy) -> Option<&v1::AlgorithmWithOptions> {
    match &policy.algorithm {
        Some(Outer::WithOptions(options)) => Some(options),
        _ => None,
    }
}

/// Returns the algorithm of `policy` without its options.
pub(crate) fn plain_algorithm(policy: &v1::Policy) -> Option<Outer> {
    let Some(options) = wire_options(policy) else { return policy.algorithm };
    Some(match options.algorithm? {
        Inner::FixedWindow(window) => Outer::FixedWindow(window),
        Inner::SlidingLog(window) => Outer::SlidingLog(window),
        Inner::SlidingCounter(window) => Outer::SlidingCounter(window),
        Inner::TokenBucket(bucket) => Outer::TokenBucket(bucket),
        Inner::LeakyBucket(bucket) => Outer::LeakyBucket(bucket),
    })
}

/// Removes the option that `clear` resets. If none is left, the policy gets the plain form.
pub(crate) fn remove_option(policy: &mut v1::Policy, clear: fn(&mut v1::AlgorithmWithOptions)) {
    let Some(Outer::WithOptions(options)) = &mut policy.algorithm else { return };
    clear(options);
    if *options == (v1::AlgorithmWithOptions { algorithm: options.algorithm, ..Default::default() }) {
        policy.algorithm = plain_algorithm(policy);
    }
}

fn without_options(policy: &v1::Policy) -> v1::Policy {
    v1::Policy { algorithm: plain_algorithm(policy), ..policy.clone() }
}

fn with_options(policy: v1::Policy, options: &PolicyOptions) -> v1::Policy {
    let wire = v1::AlgorithmWithOptions {
        algorithm: None,
        escrow: portion_to_wire(options.escrow),
        lease: portion_to_wire(options.lease),
        calendar: options.calendar.as_ref().map(calendar_to_wire),
        caller_limit: options.caller_limit,
        block_for_us: options.block_for.map_or(0, |span| span.0),
        concurrency: options.concurrency,
        untracked: options.untracked,
        record_usage: options.record_usage,
        final_after_us: options.final_after.map_or(0, |span| span.0),
        credits: options.credits,
        keep_usage_us: options.keep_usage.map_or(0, |span| span.0),
        first_use: options.first_use,
        caller_window: options.caller_window,
    };
    // A node of release 0.1.0 would drop the plans of a plain policy.
    if wire == v1::AlgorithmWithOptions::default() && options.plans.is_empty() {
        return policy;
    }
    let algorithm = policy.algorithm.and_then(|algorithm| match algorithm {
        Outer::FixedWindow(window) => Some(Inner::FixedWindow(window)),
        Outer::SlidingLog(window) => Some(Inner::SlidingLog(window)),
        Outer::SlidingCounter(window) => Some(Inner::SlidingCounter(window)),
        Outer::TokenBucket(bucket) => Some(Inner::TokenBucket(bucket)),
        Outer::LeakyBucket(bucket) => Some(Inner::LeakyBucket(bucket)),
        Outer::WithOptions(options) => options.algorithm,
    });
    let algorithm = Some(Outer::WithOptions(v1::AlgorithmWithOptions { algorithm, ..wire }));
    let plan =
        |limit: &PlanLimit| v1::PlanLimit { plan: limit.plan.clone(), numbers: Some(numbers_to_wire(&limit.numbers)) };
    let plans = options.plans.iter().map(plan).collect();
    v1::Policy { algorithm, time_zone: options.calendar.as_ref().map(time_zone_to_wire), plans, ..policy }
}

fn options_from_wire(policy: &v1::Policy) -> Result<PolicyOptions, Malformed> {
    let mut options = PolicyOptions::default();
    if let Some(wire) = wire_options(policy) {
        options.escrow = portion_from_wire("with_options.escrow", wire.escrow)?;
        options.lease = portion_from_wire("with_options.lease", wire.lease)?;
        options.caller_limit = wire.caller_limit;
        options.block_for = (wire.block_for_us != 0).then_some(Micros(wire.block_for_us));
        options.concurrency = wire.concurrency;
        options.untracked = wire.untracked;
        options.record_usage = wire.record_usage;
        options.final_after = (wire.final_after_us != 0).then_some(Micros(wire.final_after_us));
        options.credits = wire.credits;
        options.keep_usage = (wire.keep_usage_us != 0).then_some(Micros(wire.keep_usage_us));
        options.first_use = wire.first_use;
        options.caller_window = wire.caller_window;
    }
    options.calendar = calendar_from_wire(policy)?;
    for limit in &policy.plans {
        options.plans.push(PlanLimit::new(&limit.plan, numbers_from_wire(limit.numbers.unwrap_or_default())?));
    }
    options.plans.sort_by(|one, other| one.plan.cmp(&other.plan));
    Ok(options)
}

fn portion_to_wire(portion: Option<Portion>) -> Option<v1::Portion> {
    let amount = match portion.filter(|portion| !portion.is_zero())? {
        Portion::Units(units) => Some(Amount::Units(units)),
        Portion::Ppm(ppm) => Some(Amount::Ppm(ppm)),
        // The receiver rejects a portion without an amount.
        _ => None,
    };
    Some(v1::Portion { amount })
}

fn portion_from_wire(field: &'static str, portion: Option<v1::Portion>) -> Result<Option<Portion>, Malformed> {
    let Some(portion) = portion else { return Ok(None) };
    let portion = match portion.amount {
        Some(Amount::Units(units)) => Portion::Units(units),
        Some(Amount::Ppm(ppm)) => Portion::Ppm(ppm),
        None => return Err(Malformed::new(field, "has no amount; set units or ppm")),
    };
    Ok((!portion.is_zero()).then_some(portion))
}
