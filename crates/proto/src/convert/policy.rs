//! Conversions for policies and their sets. Decoding checks that each field fits its type, and
//! [`PolicyDef::validate`] that the values are in range.

use quorate_core::{
    AlgorithmDef, Cost, Micros, Mode, OnFull, OnUnavailable, PolicyDef, PolicyDefs, PolicyId, PolicyVersion, Rate, caps,
};

use super::options::{options_from_wire, plain_algorithm, with_options};
use super::{Malformed, common};
use crate::v1::{self, policy::Algorithm as Wire};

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
    let (on_unavailable, share_ppm) = match policy.on_unavailable {
        OnUnavailable::FailClosed => (v1::OnUnavailable::FailClosed, None),
        OnUnavailable::FailOpen => (v1::OnUnavailable::FailOpen, None),
        OnUnavailable::Local { share_ppm } => (v1::OnUnavailable::Local, share_ppm),
    };
    let mode = match policy.mode {
        Mode::Enforce => v1::Mode::Enforce,
        Mode::Shadow => v1::Mode::Shadow,
        Mode::Disabled => v1::Mode::Disabled,
    };
    let on_full = match policy.on_full {
        OnFull::Refuse => v1::OnFull::Refuse,
        OnFull::Evict => v1::OnFull::Evict,
    };
    let basic = v1::Policy {
        id: policy.id.0,
        name: policy.name.clone(),
        algorithm: algorithm_to_wire(&policy.algorithm),
        mode: mode.into(),
        max_cost: policy.max_cost.map(Cost::get),
        on_unavailable: on_unavailable.into(),
        share_ppm,
        on_full: on_full.into(),
        description: policy.description.clone(),
        time_zone: None,
        plans: Vec::new(),
    };
    with_options(basic, policy)
}

/// Converts a policy from protobuf.
///
/// # Errors
/// Fails if a required field is missing, an enum value is unknown, `max_cost` is too large, or the algorithm cannot have
/// the calendar or the permits that come with it.
pub fn def_from_wire(policy: &v1::Policy) -> Result<PolicyDef, Malformed> {
    let mut def = PolicyDef::new(&policy.name, algorithm_from_wire(plain_algorithm(policy))?);
    def.mode = match v1::Mode::try_from(policy.mode) {
        Ok(v1::Mode::Enforce) => Mode::Enforce,
        Ok(v1::Mode::Shadow) => Mode::Shadow,
        Ok(v1::Mode::Disabled) => Mode::Disabled,
        Err(_) => return Err(unknown("mode", policy.mode)),
    };
    def.on_unavailable = match v1::OnUnavailable::try_from(policy.on_unavailable) {
        Ok(v1::OnUnavailable::FailClosed) => OnUnavailable::FailClosed,
        Ok(v1::OnUnavailable::FailOpen) => OnUnavailable::FailOpen,
        Ok(v1::OnUnavailable::Local) => OnUnavailable::Local { share_ppm: policy.share_ppm },
        Err(_) => return Err(unknown("on_unavailable", policy.on_unavailable)),
    };
    def.on_full = match v1::OnFull::try_from(policy.on_full) {
        Ok(v1::OnFull::Refuse) => OnFull::Refuse,
        Ok(v1::OnFull::Evict) => OnFull::Evict,
        Err(_) => return Err(unknown("on_full", policy.on_full)),
    };
    let max_cost = policy.max_cost.map(|units| common::cost("max_cost", 0, units)).transpose();
    def.max_cost = max_cost.map_err(|problem| Malformed { at: None, ..problem })?;
    def.description.clone_from(&policy.description);
    options_from_wire(policy, def.with_id(PolicyId(policy.id)))
}

fn algorithm_to_wire(algorithm: &AlgorithmDef) -> Option<Wire> {
    let window = |limit: u64, window: Micros| v1::Window { limit, window_us: window.0 };
    let rate = |rate: Rate| Some(v1::Rate { units: rate.units, period_us: rate.period.0 });
    Some(match algorithm.basic() {
        AlgorithmDef::FixedWindow { limit, window: duration } => Wire::FixedWindow(window(limit, duration)),
        AlgorithmDef::SlidingLog { limit, window: duration } => Wire::SlidingLog(window(limit, duration)),
        AlgorithmDef::SlidingCounter { limit, window: duration } => Wire::SlidingCounter(window(limit, duration)),
        AlgorithmDef::TokenBucket { capacity, refill } => {
            Wire::TokenBucket(v1::TokenBucket { capacity, refill: rate(refill) })
        }
        AlgorithmDef::LeakyBucket { queue, rate: pace } => {
            Wire::LeakyBucket(v1::LeakyBucket { queue, rate: rate(pace) })
        }
        // The receiver rejects a policy without an algorithm.
        _ => return None,
    })
}

fn algorithm_from_wire(algorithm: Option<Wire>) -> Result<AlgorithmDef, Malformed> {
    Ok(match algorithm {
        None | Some(Wire::WithOptions(_)) => {
            return Err(Malformed::new("algorithm", "missing; set one field of the `algorithm` oneof"));
        }
        Some(Wire::FixedWindow(w)) => AlgorithmDef::FixedWindow { limit: w.limit, window: Micros(w.window_us) },
        Some(Wire::SlidingLog(w)) => AlgorithmDef::SlidingLog { limit: w.limit, window: Micros(w.window_us) },
        Some(Wire::SlidingCounter(w)) => AlgorithmDef::SlidingCounter { limit: w.limit, window: Micros(w.window_us) },
        Some(Wire::TokenBucket(b)) => {
            AlgorithmDef::TokenBucket { capacity: b.capacity, refill: rate("token_bucket.refill", b.refill.as_ref())? }
        }
        Some(Wire::LeakyBucket(b)) => {
            AlgorithmDef::LeakyBucket { queue: b.queue, rate: rate("leaky_bucket.rate", b.rate.as_ref())? }
        }
    })
}

fn rate(field: &'static str, rate: Option<&v1::Rate>) -> Result<Rate, Malformed> {
    match rate {
        Some(rate) => Ok(Rate { units: rate.units, period: Micros(rate.period_us) }),
        None => Err(Malformed::new(field, "missing; set units and period_us")),
    }
}

fn unknown(field: &'static str, value: i32) -> Malformed {
    Malformed::new(field, format!("unknown enum value {value}; use a value from protocol version 1, or upgrade"))
}

/// Converts a policy set to protobuf.
pub fn defs_to_wire(policies: &PolicyDefs) -> v1::PolicySet {
    v1::PolicySet { version: policies.version().0, policies: policies.iter().map(def_to_wire).collect() }
}

/// Converts a policy set from protobuf. If a policy is malformed, the error's `at` is that policy's index.
///
/// # Errors
/// Fails if a policy is malformed or has ID 0, if an ID or a name is duplicated, or if there are more than
/// [`caps::POLICIES`] policies.
pub fn defs_from_wire(set: &v1::PolicySet) -> Result<PolicyDefs, Malformed> {
    if set.policies.len() > caps::POLICIES {
        let (count, max) = (set.policies.len(), caps::POLICIES);
        return Err(Malformed::new("policies", format!("{count} policies; expected at most {max}")));
    }
    let mut policies = Vec::with_capacity(set.policies.len());
    for (at, policy) in set.policies.iter().enumerate() {
        policies.push(def_from_wire(policy).map_err(|problem| Malformed { at: Some(at), ..problem })?);
    }
    policies.sort_by_key(|policy| policy.id);
    let mut names: Vec<&str> = policies.iter().map(|policy| policy.name.as_str()).collect();
    names.sort_unstable();
    let has_duplicate_name = names.windows(2).any(|pair| pair[0] == pair[1]);
    if has_duplicate_name || policies.windows(2).any(|pair| pair[0].id == pair[1].id) {
        return Err(Malformed::new("policies", "duplicate ID or name; both must be unique"));
    }
    if policies.first().is_some_and(|policy| policy.id == PolicyId(0)) {
        return Err(Malformed::new("policies", "a policy has ID 0; the IDs of installed policies start at 1"));
    }
    Ok(PolicyDefs::new(PolicyVersion(set.version), policies))
}
