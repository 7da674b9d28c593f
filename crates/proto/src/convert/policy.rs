//! Conversions for the part of a policy that release 0.1.0 knows.

#![allow(deprecated, reason = "the protocol has the stored form of a policy")]

use quorate_core::{
    Algorithm, Cost, Micros, Mode, OnFull, OnUnavailable, Policy, PolicyId, PolicySet, PolicyVersion, Rate, caps,
};

use super::{Malformed, common};
use crate::v1::{self, policy::Algorithm as Wire};

#[doc(hidden)]
#[deprecated(note = "use `def_to_wire`")]
pub fn policy_to_wire(policy: &Policy) -> v1::Policy {
    let window = |limit: u64, window: Micros| v1::Window { limit, window_us: window.0 };
    let rate = |rate: Rate| Some(v1::Rate { units: rate.units, period_us: rate.period.0 });
    let algorithm = match policy.algorithm {
        Algorithm::FixedWindow { limit, window: duration } => Wire::FixedWindow(window(limit, duration)),
        Algorithm::SlidingLog { limit, window: duration } => Wire::SlidingLog(window(limit, duration)),
        Algorithm::SlidingCounter { limit, window: duration } => Wire::SlidingCounter(window(limit, duration)),
        Algorithm::TokenBucket { capacity, refill } => {
            Wire::TokenBucket(v1::TokenBucket { capacity, refill: rate(refill) })
        }
        Algorithm::LeakyBucket { queue, rate: pace } => Wire::LeakyBucket(v1::LeakyBucket { queue, rate: rate(pace) }),
    };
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
    v1::Policy {
        id: policy.id.0,
        name: policy.name.clone(),
        algorithm: Some(algorithm),
        mode: mode.into(),
        max_cost: policy.max_cost.map(Cost::get),
        on_unavailable: on_unavailable.into(),
        share_ppm,
        on_full: on_full.into(),
        description: policy.description.clone(),
        time_zone: None,
        plans: Vec::new(),
    }
}

#[doc(hidden)]
#[deprecated(note = "use `def_from_wire`")]
pub fn policy_from_wire(policy: &v1::Policy) -> Result<Policy, Malformed> {
    let algorithm = match &policy.algorithm {
        None => {
            return Err(Malformed::new("algorithm", "missing; set one field of the `algorithm` oneof"));
        }
        Some(Wire::WithOptions(_)) => {
            let problem = "a `Policy` cannot hold options; call `spec_from_wire` or `catalog_from_wire` instead";
            return Err(Malformed::new("with_options", problem));
        }
        Some(Wire::FixedWindow(w)) => Algorithm::FixedWindow { limit: w.limit, window: Micros(w.window_us) },
        Some(Wire::SlidingLog(w)) => Algorithm::SlidingLog { limit: w.limit, window: Micros(w.window_us) },
        Some(Wire::SlidingCounter(w)) => Algorithm::SlidingCounter { limit: w.limit, window: Micros(w.window_us) },
        Some(Wire::TokenBucket(b)) => {
            Algorithm::TokenBucket { capacity: b.capacity, refill: rate("token_bucket.refill", b.refill.as_ref())? }
        }
        Some(Wire::LeakyBucket(b)) => {
            Algorithm::LeakyBucket { queue: b.queue, rate: rate("leaky_bucket.rate", b.rate.as_ref())? }
        }
    };
    let mode = match v1::Mode::try_from(policy.mode) {
        Ok(v1::Mode::Enforce) => Mode::Enforce,
        Ok(v1::Mode::Shadow) => Mode::Shadow,
        Ok(v1::Mode::Disabled) => Mode::Disabled,
        Err(_) => return Err(unknown("mode", policy.mode)),
    };
    let on_unavailable = match v1::OnUnavailable::try_from(policy.on_unavailable) {
        Ok(v1::OnUnavailable::FailClosed) => OnUnavailable::FailClosed,
        Ok(v1::OnUnavailable::FailOpen) => OnUnavailable::FailOpen,
        Ok(v1::OnUnavailable::Local) => OnUnavailable::Local { share_ppm: policy.share_ppm },
        Err(_) => return Err(unknown("on_unavailable", policy.on_unavailable)),
    };
    let on_full = match v1::OnFull::try_from(policy.on_full) {
        Ok(v1::OnFull::Refuse) => OnFull::Refuse,
        Ok(v1::OnFull::Evict) => OnFull::Evict,
        Err(_) => return Err(unknown("on_full", policy.on_full)),
    };
    let max_cost = policy.max_cost.map(|units| common::cost("max_cost", 0, units)).transpose();
    Ok(Policy {
        id: PolicyId(policy.id),
        name: policy.name.clone(),
        algorithm,
        mode,
        max_cost: max_cost.map_err(|problem| Malformed { at: None, ..problem })?,
        on_unavailable,
        on_full,
        description: policy.description.clone(),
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

#[doc(hidden)]
#[deprecated(note = "use `defs_to_wire`")]
pub fn policy_set_to_wire(set: &PolicySet) -> v1::PolicySet {
    v1::PolicySet { version: set.version.0, policies: set.policies.iter().map(policy_to_wire).collect() }
}

#[doc(hidden)]
#[deprecated(note = "use `defs_from_wire`")]
pub fn policy_set_from_wire(set: &v1::PolicySet) -> Result<PolicySet, Malformed> {
    if set.policies.len() > caps::POLICIES {
        let (count, max) = (set.policies.len(), caps::POLICIES);
        return Err(Malformed::new("policies", format!("{count} policies; expected at most {max}")));
    }
    let mut policies = Vec::with_capacity(set.policies.len());
    for (at, policy) in set.policies.iter().enumerate() {
        policies.push(policy_from_wire(policy).map_err(|problem| Malformed { at: Some(at), ..problem })?);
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
    Ok(PolicySet { version: PolicyVersion(set.version), policies })
}
