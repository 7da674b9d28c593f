//! The meaning of a cost. `docs/gateway/envoy.md` shows [`action`] as a table.
//!
//! A cost is a *price*, which a request pays to be admitted, or a *report* of what a request has already used. A call does
//! not say which, so a rule declares that with `past_use`. Only a rule with a unit may leave that out, because nothing is billed
//! under it. Its stated costs then count as in envoyproxy/ratelimit, and the default cost is a price.

use quorate_core::caps::UNITS;

use super::proto::{RateLimitDescriptor, RateLimitRequest};

/// The place in which Envoy has put a cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// The descriptor has its own `hits_addend`.
    Own,
    /// The request has one, as from the filter state.
    Request,
    /// Neither has, so the cost is 1.
    Default,
}

/// A descriptor's cost, as Envoy has sent it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cost {
    pub(super) source: Source,
    pub(super) units: u64,
    pub(super) is_negative: bool,
}

impl Cost {
    pub(super) fn of(request: &RateLimitRequest, descriptor: &RateLimitDescriptor) -> Cost {
        let (source, units) = match (descriptor.hits_addend, request.hits_addend) {
            (Some(units), _) => (Source::Own, units.min(UNITS)),
            (None, 0) => (Source::Default, 1),
            (None, units) => (Source::Request, units.into()),
        };
        Cost { source, units, is_negative: descriptor.is_negative_hits }
    }
}

/// The properties of a descriptor's limit that give its cost a meaning.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    /// The rule's `past_use`, or else the gateway's setting. Under a unit, only a setting of `true` counts.
    pub(super) past_use: Option<bool>,
    pub(super) reserves: bool,
    pub(super) names_policy: bool,
    /// It is also set while the gateway does not know the policy yet, so that no credits are spent by mistake.
    pub(super) has_credits: bool,
    /// Whether a denial can start a block. It is also set while the gateway does not know the policy yet.
    pub(super) may_block: bool,
    /// Whether the rule or the whole gateway is in shadow mode.
    pub(super) is_shadow: bool,
}

/// The effect of a cost on its counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Counts the cost if it fits, and the request is admitted.
    Charge,
    /// Counts the cost in any case, even past the limit.
    Report,
    /// Counts the cost if it fits and the request is not denied, if need be after an outage.
    ReportWithinLimit,
    /// Counts nothing, and asks whether the key has run out.
    Ask,
    /// Subtracts the cost.
    GiveBack,
    /// Asks whether the cost would fit, and counts it if the allowance alone covers it.
    Meter,
    /// Asks whether the cost would fit, and counts it in any case.
    Tally,
    /// Counts nothing, and asks whether the cost would fit.
    Predict,
}

/// Returns what `cost` does under `terms`.
pub(super) fn action(cost: Cost, terms: Terms) -> Action {
    let action = enforced_action(cost, terms);
    if !terms.is_shadow {
        return action;
    }
    match action {
        // A customer has paid for its credits. Negative hits would return those first, and a settlement could take them.
        Action::GiveBack if terms.has_credits => Action::Predict,
        Action::Charge if terms.reserves && (terms.has_credits || terms.may_block) => Action::Predict,
        Action::Charge | Action::Report if terms.has_credits => Action::Meter,
        // A denied check would start a block, and a denied peek does not.
        Action::Charge if terms.may_block => Action::Meter,
        Action::Report if terms.may_block => Action::Tally,
        _ => action,
    }
}

fn enforced_action(cost: Cost, terms: Terms) -> Action {
    debug_assert!(terms.past_use.is_some() || terms.reserves || !terms.names_policy, "such a rule does not load");
    match (cost.source, terms.past_use) {
        _ if cost.is_negative => Action::GiveBack,
        _ if cost.units == 0 => Action::Ask,
        _ if terms.reserves => Action::Charge,
        // Envoy also reports a request that it has refused, at the default cost. That must add no debt.
        (Source::Default, Some(true)) if terms.names_policy => Action::Charge,
        (_, Some(true)) | (Source::Own | Source::Request, None) => Action::Report,
        (_, Some(false)) | (Source::Default, None) => Action::Charge,
    }
}
