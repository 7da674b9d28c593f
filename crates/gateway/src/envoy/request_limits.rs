//! Turns a request into hits: one for each descriptor that a limit applies to.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_client::identity::bound_key;
use quorate_core::Floor;
use quorate_core::caps::UNITS;

use super::config::{Config, Level, Limit, Rule};
use super::error::CallError;
use super::proto::{Code, DescriptorStatus, RateLimitDescriptor, RateLimitOverride, RateLimitRequest, Unit};
use super::reservations::{Reserved, Settlement};
use super::stats::{self, RuleStats, Stats};
use super::window::Window;
use super::{Settings, caps, key};

/// The work that a request asks for.
pub(super) struct RequestLimits {
    /// One status per descriptor. Those of the hits are filled in last.
    pub(super) statuses: Vec<DescriptorStatus>,
    pub(super) hits: Vec<Hit>,
    /// The descriptors that settle the reservations of an earlier request. They match no rule.
    pub(super) settlements: Vec<Settlement>,
    /// The reservations that the hits have got, if the request is admitted.
    pub(super) reserved: Vec<Reserved>,
    /// Whether a descriptor without a limit counts as a quota that is not over, as it does under `QUOTA_MODE`.
    pub(super) has_free_quota: bool,
}

/// A descriptor's effect on its counter.
pub(super) struct Hit {
    /// The descriptor's position in the request.
    pub(super) position: usize,
    pub(super) limit: Limit,
    pub(super) key: String,
    /// Whether the key is a plain value, under `key_from`.
    is_plain: bool,
    /// The index of an earlier hit that charges the request to the same plain key. This one only shares its outcome.
    pub(super) same_as: Option<usize>,
    pub(super) cost: u64,
    pub(super) floor: Floor,
    /// The time to live, if the cost is reserved. The action is then `Charge`.
    pub(super) reserve: Option<Duration>,
    pub(super) action: Action,
    /// Whether the cost is the descriptor's own, under credits, and the rule does not say if that is a price.
    pub(super) may_be_past_use: bool,
    /// `None` if the descriptor has its own limit.
    pub(super) rule: Option<Arc<Rule>>,
    pub(super) is_quota: bool,
    pub(super) stats: Arc<RuleStats>,
    /// `None` if no limit was evaluated: the policy is disabled or failed open, or the key is unlimited.
    pub(super) outcome: Option<Outcome>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Counts the request's cost, unless the request is denied.
    Charge,
    /// Counts the descriptor's own cost in any case, even past the limit.
    Report,
    /// Counts nothing, and asks whether the counter is past the limit.
    Ask,
    /// Subtracts the cost.
    GiveBack,
    /// Counts nothing, and asks whether the cost would fit.
    Predict,
}

/// The state of a hit's counter.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcome {
    pub(super) is_over: bool,
    /// Whether the policy is in shadow mode.
    pub(super) is_shadow: bool,
    /// Whether the fallback decided instead of the cluster.
    pub(super) is_fallback: bool,
    /// Whether the cost was charged, so that `remaining` is without it.
    pub(super) is_charged: bool,
    /// Whether the decision has a balance of credits.
    pub(super) has_credits: bool,
    pub(super) limit: u64,
    pub(super) remaining: u64,
    pub(super) reset_after: Duration,
    /// The wait until a hit that is over would fit, or `None` if waiting alone cannot help.
    pub(super) retry_after: Option<Duration>,
}

impl Hit {
    /// Returns whether the hit's rule or policy is in shadow mode.
    pub(super) fn is_shadow(&self) -> bool {
        self.rule.as_ref().is_some_and(|rule| rule.is_shadow) || self.outcome.is_some_and(|outcome| outcome.is_shadow)
    }

    /// Returns whether the hit's status is `OVER_LIMIT`.
    pub(super) fn is_refused(&self) -> bool {
        self.outcome.is_some_and(|outcome| outcome.is_over) && !self.is_shadow()
    }

    pub(super) fn is_past_use(&self) -> bool {
        self.rule.as_ref().is_some_and(|rule| rule.is_past_use == Some(true))
    }

    /// Makes a hit in shadow mode change nothing, because a customer has paid for its credits.
    fn spare_credits(&mut self) {
        if self.action == Action::GiveBack {
            self.cost = 0;
        }
        if self.action != Action::Ask {
            (self.action, self.reserve) = (Action::Predict, None);
        }
    }

    /// Turns a report under credits into a charge, unless its rule has `past_use`. Otherwise a denied request would be paid
    /// for.
    fn charge_only_if_admitted(&mut self) {
        self.may_be_past_use =
            self.rule.as_ref().is_some_and(|rule| rule.is_past_use.is_none() && rule.reserve.is_none());
        if self.action == Action::Report && !self.is_past_use() {
            self.action = Action::Charge;
        }
    }

    pub(super) fn names_policy(&self) -> bool {
        matches!(self.limit, Limit::Policy(..))
    }

    pub(super) fn counter(&self) -> (&str, &str) {
        (self.limit.policy(), &self.key)
    }
}

impl RequestLimits {
    /// Matches the descriptors of `request`. Nothing is charged yet.
    pub(super) fn new(
        request: &RateLimitRequest,
        config: Option<&Config>,
        settings: &Settings,
        stats: &Stats,
        has_credits: impl Fn(&str) -> bool,
    ) -> Result<RequestLimits, CallError> {
        validate(request)?;
        let count = request.descriptors.len();
        let statuses = vec![DescriptorStatus { code: Code::Ok.into(), ..Default::default() }; count];
        let mut requested = RequestLimits {
            statuses,
            hits: Vec::with_capacity(count),
            settlements: Vec::new(),
            reserved: Vec::new(),
            has_free_quota: false,
        };
        let Some(domain) = config.ok_or(CallError::NoConfig)?.domain(&request.domain) else {
            stats.domain_not_found.add(count as u64);
            return Ok(requested);
        };
        let planner = Planner { request, settings, stats };
        let (mut replaced, mut unlimited) = (HashSet::new(), 0);
        for (position, descriptor) in request.descriptors.iter().enumerate() {
            if let Some(settlement) = Settlement::of(descriptor, position)? {
                requested.settlements.push(settlement);
                continue;
            }
            match planner.resolve(domain, position, descriptor, &mut replaced)? {
                Resolved::Limited(hit) => requested.hits.push(hit),
                Resolved::Unlimited => {
                    requested.statuses[position].limit_remaining = u32::MAX;
                    unlimited += 1;
                }
                Resolved::Unmatched => {}
            }
        }
        requested.hits.retain(|hit| !hit.rule.as_ref().is_some_and(|rule| replaced.contains(&*rule.name)));
        let has_credits = |hit: &Hit| hit.names_policy() && has_credits(hit.limit.policy());
        for hit in &mut requested.hits {
            if (settings.shadow_mode || hit.is_shadow()) && has_credits(hit) {
                hit.spare_credits();
            }
        }
        requested.link_plain_keys();
        for hit in &mut requested.hits {
            if matches!(hit.action, Action::Report | Action::Ask) && has_credits(hit) {
                hit.charge_only_if_admitted();
            }
        }
        requested.has_free_quota =
            settings.quota_mode && requested.hits.len() + requested.settlements.len() + unlimited < count;
        Ok(requested)
    }

    /// Sets [`Hit::same_as`], so that a request which meets several rules is billed once, with their largest floor and
    /// estimate.
    fn link_plain_keys(&mut self) {
        if self.hits.iter().filter(|hit| hit.is_plain).count() < 2 {
            return;
        }
        let mut firsts = HashMap::new();
        for (at, Hit { limit, key, action, is_plain, same_as, .. }) in self.hits.iter_mut().enumerate() {
            if *is_plain && *action == Action::Charge {
                let first = *firsts.entry((limit.policy(), key.as_str())).or_insert(at);
                *same_as = (first < at).then_some(first);
            }
        }
        for at in 0..self.hits.len() {
            let Hit { same_as: Some(first), floor, reserve, cost, .. } = self.hits[at] else { continue };
            let first = &mut self.hits[first];
            (first.floor, first.reserve, first.cost) =
                (first.floor.max(floor), first.reserve.max(reserve), first.cost.max(cost));
        }
    }

    /// Returns whether the request makes or settles a reservation.
    pub(super) fn has_handles(&self) -> bool {
        !self.settlements.is_empty() || self.hits.iter().any(|hit| hit.reserve.is_some())
    }

    /// Returns whether every descriptor in quota mode is over its limit, and there is one.
    pub(super) fn is_out_of_quota(&self) -> bool {
        let mut quotas = self.hits.iter().filter(|hit| hit.is_quota).peekable();
        !self.has_free_quota && quotas.peek().is_some() && quotas.all(Hit::is_refused)
    }

    /// Returns whether the request is over its limits. `SHADOW_MODE` may still admit it.
    pub(super) fn is_over(&self) -> bool {
        self.hits.iter().any(|hit| !hit.is_quota && hit.is_refused()) || self.is_out_of_quota()
    }
}

fn validate(request: &RateLimitRequest) -> Result<(), CallError> {
    match request.descriptors.len() {
        _ if request.domain.is_empty() => Err(CallError::NoDomain),
        0 => Err(CallError::NoDescriptors),
        count if count > caps::DESCRIPTORS => Err(CallError::TooManyDescriptors(count)),
        _ => match request.descriptors.iter().position(|descriptor| descriptor.entries.len() > caps::ENTRIES) {
            Some(position) => Err(CallError::TooManyEntries(position)),
            None => Ok(()),
        },
    }
}

enum Resolved {
    Unmatched,
    Unlimited,
    Limited(Hit),
}

struct Planner<'a> {
    request: &'a RateLimitRequest,
    settings: &'a Settings,
    stats: &'a Stats,
}

impl Planner<'_> {
    /// Finds the limit of a descriptor, and adds the names that its rule replaces to `replaced`.
    fn resolve<'a>(
        &self,
        domain: &'a Level,
        position: usize,
        descriptor: &'a RateLimitDescriptor,
        replaced: &mut HashSet<&'a str>,
    ) -> Result<Resolved, CallError> {
        let name = &*self.request.domain;
        let (limit, key, is_plain, rule, stats) = if let Some(own) = &descriptor.limit {
            let entries = descriptor.entries.iter().map(|entry| (&*entry.key, &*entry.value));
            let stats = self.stats.of_values(stats::metric_name(name, entries.clone()));
            let stats = stats.unwrap_or_else(|| self.stats.of_rule(&stats::metric_name(name, [("override", "")])));
            let limit = self.own_limit(own).ok_or(CallError::NoUnit(position))?;
            (limit, key::counter(self.settings, name, entries), false, None, stats)
        } else {
            let Some(found) = domain.find(&descriptor.entries) else { return Ok(Resolved::Unmatched) };
            let rule = found.rule;
            replaced.extend(rule.replaces.iter().map(String::as_str));
            let Some(limit) = rule.limit.clone() else { return Ok(Resolved::Unlimited) };
            let stats =
                found.metric_entries().and_then(|entries| self.stats.of_values(stats::metric_name(name, entries)));
            let stats = stats.unwrap_or_else(|| rule.stats.clone());
            let plain = found.plain_value();
            let key = match plain {
                Some(value) => bound_key(value.to_owned()),
                None => key::counter(self.settings, name, found.counted_entries()),
            };
            (limit, key, plain.is_some(), Some(rule.clone()), stats)
        };
        let reserve = rule.as_ref().and_then(|rule| rule.reserve);
        let action = match descriptor.hits_addend {
            _ if descriptor.is_negative_hits => Action::GiveBack,
            None => Action::Charge,
            Some(0) => Action::Ask,
            // The descriptor brings its own estimate.
            Some(_) if reserve.is_some() => Action::Charge,
            Some(_) => Action::Report,
        };
        let reserve = reserve.filter(|_| action == Action::Charge);
        let usual_cost = reserve.map_or(self.request.hits_addend.max(1).into(), |reserve| reserve.cost);
        let cost = descriptor.hits_addend.unwrap_or(usual_cost).min(UNITS);
        let is_quota = self.settings.quota_mode || rule.as_ref().is_some_and(|rule| rule.is_quota);
        Ok(Resolved::Limited(Hit {
            position,
            limit,
            key,
            is_plain,
            same_as: None,
            cost,
            floor: rule.as_ref().map_or(Floor::NONE, |rule| rule.floor),
            reserve: reserve.map(|reserve| reserve.ttl),
            action,
            may_be_past_use: false,
            rule,
            is_quota,
            stats,
            outcome: None,
        }))
    }

    fn own_limit(&self, own: &RateLimitOverride) -> Option<Limit> {
        let window = Window::of(Unit::try_from(own.unit).ok()?, self.settings.use_calendar_month_rate_limit)?;
        let (window, size) = window.multiplied(own.unit_multiplier.unwrap_or(1), own.requests_per_unit);
        Some(Limit::Window(window, size))
    }
}
