//! Turns a request into hits: one for each descriptor that a limit applies to.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::identity::bound_key;
use quorate_client::identity::envoy::is_secret_name;
use quorate_core::{AlgorithmDef, Floor, Mode, PolicyDef};

use super::config::{Config, Level, Limit, Rule};
use super::cost::{self, Action, Cost, Source, Terms};
use super::error::CallError;
use super::proto::{Code, DescriptorStatus, RateLimitDescriptor, RateLimitOverride, RateLimitRequest, Unit};
use super::reservations::{Reserved, Settlement};
use super::stats::{self, RuleStats, Stats};
use super::window::{Multiple, Window};
use super::{Settings, caps, key};

/// The work that a request asks for.
pub(super) struct RequestLimits {
    /// One status per descriptor. Those of the hits are filled in last.
    pub(super) statuses: Vec<DescriptorStatus>,
    pub(super) hits: Vec<Hit>,
    /// The hits whose policies the cluster lacks, if others can decide the request. They take no part in that.
    pub(super) missing: Vec<Hit>,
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
    /// The index of another hit that charges the request to the same plain key. This one only shares its outcome.
    pub(super) same_as: Option<usize>,
    pub(super) cost: u64,
    pub(super) source: Source,
    pub(super) floor: Floor,
    /// The time to live, if the cost is reserved. The action is then `Charge`.
    pub(super) reserve: Option<Duration>,
    pub(super) action: Action,
    pub(super) terms: Terms,
    /// Whether the client knows the cluster's policies, and this one is not among them.
    lacks_policy: bool,
    /// `None` if the descriptor has its own limit.
    pub(super) rule: Option<Arc<Rule>>,
    pub(super) is_quota: bool,
    pub(super) stats: Arc<RuleStats>,
    /// `None` if no limit was evaluated: the policy is disabled or failed open, or the key is unlimited.
    pub(super) outcome: Option<Outcome>,
    /// Whether the policy has failed open, or its local fallback has decided.
    pub(super) is_degraded: bool,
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
    /// The key's balance, if its policy has credits.
    pub(super) credits: Option<i64>,
    /// The units that count, even past the limit.
    pub(super) used: u64,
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
        self.terms.past_use == Some(true)
    }

    /// Returns whether the cost must be recorded through an outage.
    pub(super) fn is_durable(&self) -> bool {
        self.names_policy() && matches!(self.action, Action::Report | Action::ReportWithinLimit)
    }

    /// Returns whether the cost is one for the whole request, which a plain key pays once under any number of rules.
    fn is_paid_once(&self) -> bool {
        self.is_plain && (self.source != Source::Own || self.terms.reserves)
    }

    pub(super) fn names_policy(&self) -> bool {
        self.terms.names_policy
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
        client: &Client,
    ) -> Result<RequestLimits, CallError> {
        validate(request)?;
        let count = request.descriptors.len();
        let statuses = vec![DescriptorStatus { code: Code::Ok.into(), ..Default::default() }; count];
        let mut requested = RequestLimits {
            statuses,
            hits: Vec::with_capacity(count),
            missing: Vec::new(),
            settlements: Vec::new(),
            reserved: Vec::new(),
            has_free_quota: false,
        };
        let config = config.ok_or(CallError::NoConfig)?;
        let Some(domain) = config.domain(&request.domain) else {
            stats.domain_not_found.add(count as u64);
            return Ok(requested);
        };
        let planner = Planner { request, config, settings, stats, client };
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
        requested.has_free_quota =
            settings.quota_mode && requested.hits.len() + requested.settlements.len() + unlimited < count;
        requested.set_missing_aside();
        for hits in [&mut requested.hits, &mut requested.missing] {
            link_plain_keys(hits);
            mark_default_reports(hits);
        }
        Ok(requested)
    }

    /// Takes out the hits that lack their policies. They would fail the call, and Envoy would then admit the request whatever
    /// the other rules say. If no other rule could deny it, the call does fail, so that Envoy's `failure_mode_deny` decides.
    fn set_missing_aside(&mut self) {
        let has_enforced = self.hits.iter().any(|hit| !hit.terms.is_shadow);
        let is_moot = |hit: &Hit| hit.lacks_policy || (hit.terms.is_shadow && has_enforced);
        if !self.hits.iter().all(is_moot) {
            self.missing.extend(self.hits.extract_if(.., |hit| hit.lacks_policy));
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

/// Sets [`Hit::same_as`], so that a request which meets several rules is billed once, with their largest floor and
/// estimate. It is a report if any of them says so. A shadow rule changes nothing for an enforced one.
fn link_plain_keys(hits: &mut [Hit]) {
    if hits.iter().filter(|hit| hit.is_plain).count() < 2 {
        return;
    }
    let is_charged = |hit: &Hit| matches!(hit.action, Action::Charge | Action::Report);
    let mut linked = Vec::from_iter(hits.iter().enumerate().filter(|(_, it)| is_charged(it) && it.is_paid_once()));
    linked.sort_by_key(|(_, hit)| hit.is_shadow());
    let (mut firsts, mut links) = (HashMap::new(), Vec::new());
    for (at, hit) in linked {
        let first = *firsts.entry(hit.counter()).or_insert(at);
        links.extend((first != at).then_some((at, first)));
    }
    // A shadow rule does not meter what another rule counts.
    let mut counted: HashSet<_> = hits.iter().filter(|hit| is_charged(hit)).map(Hit::counter).collect();
    let mut is_repeat = |hit| Hit::is_paid_once(hit) && !counted.insert(Hit::counter(hit));
    let is_metered = |hit: &Hit| matches!(hit.action, Action::Meter | Action::Tally);
    let repeats: Vec<bool> = hits.iter().map(|hit| is_metered(hit) && is_repeat(hit)).collect();
    for (hit, _) in hits.iter_mut().zip(repeats).filter(|(_, is_repeat)| *is_repeat) {
        hit.action = Action::Predict;
    }
    for (at, first) in links {
        hits[at].same_as = Some(first);
        if hits[at].is_shadow() != hits[first].is_shadow() {
            continue;
        }
        let Hit { floor, reserve, cost, action, terms, .. } = hits[at];
        let first = &mut hits[first];
        (first.floor, first.reserve, first.cost) =
            (first.floor.max(floor), first.reserve.max(reserve), first.cost.max(cost));
        if first.reserve.is_some() {
            first.action = Action::Charge;
        } else if terms.past_use == Some(true) && !terms.reserves {
            (first.action, first.terms.past_use) = (action, terms.past_use);
        }
    }
}

/// Lets the reports at the default cost outlast an outage.
fn mark_default_reports(hits: &mut [Hit]) {
    for hit in hits.iter_mut().filter(|hit| hit.same_as.is_none()) {
        if hit.action == Action::Charge && hit.is_past_use() && !hit.terms.reserves && hit.reserve.is_none() {
            hit.action = Action::ReportWithinLimit;
        }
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

#[expect(clippy::large_enum_variant, reason = "most descriptors are limited, and a box would cost each an allocation")]
enum Resolved {
    Unmatched,
    Unlimited,
    Limited(Hit),
}

/// The properties of a policy that decide how a rule can use it.
#[derive(Clone, Copy)]
struct Traits {
    has_credits: bool,
    may_block: bool,
    is_leaky: bool,
    takes_size: bool,
}

impl Traits {
    /// The safe assumptions about a policy that the client does not know yet.
    const UNKNOWN: Traits = Traits { has_credits: true, may_block: true, is_leaky: false, takes_size: true };

    fn of(policy: &PolicyDef) -> Traits {
        Traits {
            has_credits: policy.credits,
            may_block: policy.block_for.is_some() && policy.mode == Mode::Enforce,
            is_leaky: matches!(policy.algorithm, AlgorithmDef::LeakyBucket { .. }),
            takes_size: policy.caller_limit,
        }
    }
}

struct Planner<'a> {
    request: &'a RateLimitRequest,
    config: &'a Config,
    settings: &'a Settings,
    stats: &'a Stats,
    client: &'a Client,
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
        let is_secret = |key: &str| self.settings.hashes(key) || self.config.hashes(name, key) || is_secret_name(key);
        let found = domain.find(&descriptor.entries, is_secret);
        let (mut limit, key, is_plain, rule, stats) = if let Some(own) = &descriptor.limit {
            let stats = self.stats.of_values(stats::metric_name(name, found.entries()));
            let stats = stats.unwrap_or_else(|| self.stats.of_rule(&stats::metric_name(name, [("override", "")])));
            let limit = self.own_limit(own).ok_or(CallError::NoUnit(position))?;
            // All multiples share a policy, and each needs its own counter.
            let length = limit.length().map(|length| format!("{}s", length.as_secs()));
            let entries = found.entries().chain(length.as_deref().map(|length| ("window", length)));
            (limit, key::counter(self.settings, name, entries), false, None, stats)
        } else {
            let Some(rule) = found.rule else { return Ok(Resolved::Unmatched) };
            if !rule.replaces.is_empty() && !rule.limit.as_ref().is_some_and(|limit| self.lacks_policy(limit)) {
                replaced.extend(rule.replaces.iter().map(String::as_str));
            }
            let Some(limit) = rule.limit.clone() else { return Ok(Resolved::Unlimited) };
            let stats =
                found.metric_entries().and_then(|entries| self.stats.of_values(stats::metric_name(name, entries)));
            let stats = stats.unwrap_or_else(|| rule.stats.clone());
            let plain = found.plain_value();
            let key = match plain {
                Some(value) => bound_key(value.to_owned()),
                None => key::counter(self.settings, name, found.counted_entries()),
            };
            (limit, key, plain.is_some(), Some(rule), stats)
        };
        let names_policy = matches!(limit, Limit::Policy(..));
        let is_shadow = self.settings.shadow_mode || rule.is_some_and(|rule| rule.is_shadow);
        let traits = (names_policy || is_shadow).then(|| self.client.with_policy(limit.policy(), Traits::of));
        let traits = traits.flatten().unwrap_or(Traits::UNKNOWN);
        // A call that fails limits nothing, so a rule goes without what its policy would refuse. An alert reports that.
        if let Limit::Policy(_, size) = &mut limit
            && !traits.takes_size
        {
            *size = None;
        }
        let reserve = rule.and_then(|rule| rule.reserve);
        // The setting must not turn the reports of a rule with a unit into prices, which would stop it from limiting.
        let default_past_use = self.settings.past_use.filter(|is_past_use| *is_past_use || names_policy);
        let terms = Terms {
            // A limit from Envoy replaces the rule's, but does not change the kind of the costs.
            past_use: found.rule.and_then(|rule| rule.is_past_use).or(default_past_use),
            reserves: reserve.is_some(),
            names_policy,
            has_credits: names_policy && traits.has_credits,
            may_block: traits.may_block,
            is_shadow,
        };
        let stated = Cost::of(self.request, descriptor);
        let action = cost::action(stated, terms);
        let cost = match reserve {
            _ if stated.is_negative && action != Action::GiveBack => 0,
            // A descriptor can bring its own estimate.
            Some(reserve) if stated.source != Source::Own && !stated.is_negative => reserve.cost,
            _ => stated.units,
        };
        // A free route needs no units above the floor.
        let is_free = action == Action::Ask && terms.past_use == Some(false);
        Ok(Resolved::Limited(Hit {
            position,
            lacks_policy: self.lacks_policy(&limit),
            limit,
            key,
            is_plain,
            same_as: None,
            cost,
            source: stated.source,
            floor: rule.filter(|_| !is_free && !traits.is_leaky).map_or(Floor::NONE, |rule| rule.floor),
            reserve: reserve.filter(|_| action == Action::Charge && !traits.is_leaky).map(|reserve| reserve.ttl),
            action,
            terms,
            is_quota: self.settings.quota_mode || rule.is_some_and(|rule| rule.is_quota),
            rule: rule.cloned(),
            stats,
            outcome: None,
            is_degraded: false,
        }))
    }

    fn lacks_policy(&self, limit: &Limit) -> bool {
        self.client.with_policy(limit.policy(), |_| ()).is_none() && !self.client.topology().shards.is_empty()
    }

    fn own_limit(&self, own: &RateLimitOverride) -> Option<Limit> {
        let window = Window::of(Unit::try_from(own.unit).ok()?, self.settings.use_calendar_month_rate_limit)?;
        let multiple = Multiple { window, count: own.unit_multiplier.unwrap_or(1).max(1) };
        let (nearest, scaled) = window.multiplied(multiple.count, own.requests_per_unit);
        let exists = |policy: &str| self.client.with_policy(policy, |_| ()).is_some();
        // No policy has a longer window than a year. If that of the multiples is missing, an alert reports it.
        if nearest.length() <= multiple.length() || (!exists(Multiple::POLICY) && exists(nearest.policy())) {
            return Some(Limit::Window(nearest, scaled));
        }
        Some(Limit::Multiple(multiple, own.requests_per_unit))
    }
}
