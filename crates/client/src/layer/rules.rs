//! A layer's configuration, and the check that it makes for each request.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use quorate_core::{Floor, Mode, PolicyDef, PolicyVersion};
use tokio::time::Instant;

use super::admission::{self, Admission, Terms, Ticket};
use super::cost::RequestCost;
use super::decided::Decided;
use super::dialect::{Dialect, add_headers};
use super::late_key::LateKey;
use super::missing_key::MissingKey;
use super::request_body::{self, Unread};
use super::responses::{self, Denied, NoDecision};
use super::status::Refusal;
use super::windows;
use crate::client::Client;
use crate::dispatch::auto_refund::RefundGuard;
use crate::dispatch::permits::HeldPermits;
use crate::dispatch::response_timeout;
use crate::error::{Error, ErrorKind};
use crate::identity::{Identify, NO_PEER_ADVICE, Parts, bound_key};
use crate::local::fallback::fail_open_decision;
use crate::telemetry::log_sampler::LogSampler;
use crate::transport::wall;
use crate::types::charge::Charge;
use crate::types::check_spec::{Limit, limit};
use crate::types::decision::{Decision, LimitDecision};
use crate::types::policies::Property;
use crate::types::request::RequestId;

/// The cause recorded in the placeholder decision if a limit in shadow mode finds no key.
const NO_KEY: &str = "the request has no rate limit key, so no limit was checked";

type Predicate = dyn Fn(&Parts) -> bool + Send + Sync;
type ChoosePolicy = dyn Fn(&Parts) -> Option<Arc<str>> + Send + Sync;
type ChooseLimit = dyn Fn(&Parts) -> Option<u64> + Send + Sync;
type ChooseFloor = dyn Fn(&Parts) -> Floor + Send + Sync;
type ChooseRequestId = dyn Fn(&Parts) -> Option<RequestId> + Send + Sync;
type OnDenied = dyn Fn(&Denied<'_>, Response<Bytes>) -> Response<Bytes> + Send + Sync;
type OnMissingKey = dyn Fn(&Parts, Response<Bytes>) -> Response<Bytes> + Send + Sync;
type OnNoDecision = dyn Fn(&NoDecision<'_>, Response<Bytes>) -> Response<Bytes> + Send + Sync;

/// One limit that is checked for each request.
#[derive(Clone)]
pub(super) struct Rule {
    pub(super) policy: Arc<str>,
    pub(super) key: Arc<dyn Identify>,
    /// If `None`, the layer's cost applies.
    pub(super) cost: Option<Arc<dyn RequestCost>>,
    /// Returns the caller-supplied limit for a request, if any.
    pub(super) limit: Option<Arc<ChooseLimit>>,
    /// Returns the floor for a request.
    pub(super) floor: Option<Arc<ChooseFloor>>,
    /// Returns whether the limit applies to a request.
    pub(super) only_if: Option<Arc<Predicate>>,
    pub(super) late_key: Arc<LateKey>,
}

impl Rule {
    pub(super) fn new(policy: impl Into<Arc<str>>, key: impl Identify) -> Rule {
        Rule {
            policy: policy.into(),
            key: Arc::new(key),
            cost: None,
            limit: None,
            floor: None,
            only_if: None,
            late_key: Arc::default(),
        }
    }

    /// Returns whether [`MissingKey`] decides about a request without this key. A server that hides the peer address would
    /// otherwise switch the limit off for all requests.
    fn is_optional(&self, request: &Parts) -> bool {
        !self.key.is_ambiguous(request) && self.key.lacks(request).as_deref() != Some(NO_PEER_ADVICE)
    }
}

#[derive(Clone)]
pub(super) struct Rules {
    pub(super) client: Client,
    pub(super) skips: Vec<Arc<Predicate>>,
    pub(super) first: Rule,
    /// Whether the application has chosen the key of `first`.
    pub(super) has_key: bool,
    /// Returns the policy that replaces that of `first` for a request.
    pub(super) choose_policy: Option<Arc<ChoosePolicy>>,
    pub(super) others: Vec<Rule>,
    pub(super) cost: Arc<dyn RequestCost>,
    pub(super) request_id: Option<Arc<ChooseRequestId>>,
    pub(super) refund_on: Option<Arc<dyn Fn(StatusCode) -> bool + Send + Sync>>,
    pub(super) refunds_if_canceled: bool,
    pub(super) missing: MissingKey,
    pub(super) dialects: Vec<Dialect>,
    pub(super) on_denied: Option<Arc<OnDenied>>,
    pub(super) on_no_decision: Option<Arc<OnNoDecision>>,
    pub(super) on_missing_key: Option<Arc<OnMissingKey>>,
    pub(super) wait_turn: bool,
    pub(super) terms: Terms,
    /// Whether a request has had a billed limit, which only `choose_policy` may name.
    pub(super) has_billed: Arc<AtomicBool>,
    /// Limits how often requests without a key are logged.
    missing_key_log: Arc<LogSampler>,
    /// Limits how often requests without a decision are logged.
    no_decision_log: Arc<LogSampler>,
}

/// The outcome of checking a request.
pub(super) enum Verdict {
    /// Forward the request. Holds the decision and the delay to wait first, or `None` if all limits were skipped,
    /// and the request's permits.
    Pass(Option<(Decided, Duration)>, Option<Box<HeldPermits>>),
    Reject(Response<Bytes>),
}

/// The request extension with the tickets of the layers before authentication.
#[derive(Clone, Default)]
pub(super) struct Tickets(pub(super) Vec<Ticket>);

fn reject(mut response: Response<Bytes>) -> Verdict {
    response.extensions_mut().insert(Refusal);
    Verdict::Reject(response)
}

/// Forwards a request that has no decision. A placeholder is inserted so that the service finds neither a missing
/// extension nor another layer's decision.
fn pass_undecided(why: Error) -> Verdict {
    let decision = Decision { degraded: true, cause: Some(why), ..fail_open_decision(PolicyVersion::default()) };
    Verdict::Pass(Some((Decided::new(decision, false, None), Duration::ZERO)), None)
}

/// Forwards a skipped request. An outer layer's decision stays, because the handler may have to act on its replay or delay.
fn pass_skipped(request: &Parts) -> Verdict {
    if request.extensions.get::<Decided>().is_some() {
        return Verdict::Pass(None, None);
    }
    Verdict::Pass(Some((Decided::skipped(), Duration::ZERO)), None)
}

impl Rules {
    pub(super) fn new(client: Client, first: Rule) -> Rules {
        Rules {
            client,
            skips: Vec::new(),
            first,
            has_key: false,
            choose_policy: None,
            others: Vec::new(),
            cost: Arc::new(1),
            request_id: None,
            refund_on: None,
            refunds_if_canceled: false,
            missing: MissingKey::default(),
            dialects: vec![Dialect::XRateLimit],
            on_denied: None,
            on_no_decision: None,
            on_missing_key: None,
            wait_turn: true,
            terms: Terms::default(),
            has_billed: Arc::default(),
            missing_key_log: Arc::default(),
            no_decision_log: Arc::default(),
        }
    }

    /// Sets how long requests wait for a decision. Also raises the circuit breakers' slow-call threshold; otherwise
    /// they would treat these requests as background work that prefers to wait.
    pub(super) fn set_deadline(&mut self, deadline: Duration) {
        self.client.dispatcher.engine.slow_call_threshold.raise(response_timeout(deadline));
        self.terms.deadline = Some(deadline);
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Rule> {
        std::iter::once(&self.first).chain(&self.others)
    }

    pub(super) fn has_billed_limit(&self) -> bool {
        self.has_billed.load(Ordering::Relaxed)
            || self.all().any(|rule| self.client.dispatcher.has_property(&rule.policy, Property::Billed))
    }

    /// Returns each rule with the name of its policy, which is `first` for the first rule.
    fn named<'a>(&'a self, first: &'a str) -> impl Iterator<Item = (&'a str, &'a Rule)> {
        std::iter::once((first, &self.first)).chain(self.others.iter().map(|rule| (&*rule.policy, rule)))
    }

    /// Returns the limit that was added last.
    pub(super) fn last_mut(&mut self) -> &mut Rule {
        self.others.last_mut().unwrap_or(&mut self.first)
    }

    /// Stops a service whose callers would all count under the address of its proxy.
    pub(super) fn assert_has_key(&self) {
        assert!(
            self.has_key,
            "the RateLimitLayer of the policy {} has no key; to limit by address, add \
             `.key(ClientIp::trusted([\"10.0.0.0/8\"])?)` with the networks of your proxies, or `.key(ClientIp::peer())` if \
             there are none",
            self.first.policy
        );
    }

    fn is_skipped(&self, request: &Parts) -> bool {
        self.skips.iter().any(|skip| skip(request))
    }

    /// Returns the limits that apply to the request, or else the verdict that needs no check.
    fn limits<'a>(&'a self, first: &'a str, request: &Parts) -> Result<Vec<Limit<'a>>, Box<Verdict>> {
        // A ticket usually adds one.
        let mut limits = Vec::with_capacity(2 + self.others.len());
        let mut is_shadowed = false;
        for (policy, rule) in self.named(first) {
            if rule.only_if.as_ref().is_some_and(|applies| !applies(request)) {
                continue;
            }
            match self.limit(policy, rule, request) {
                Some(limit) => limits.push(limit),
                None if self.missing == MissingKey::Skip && rule.is_optional(request) => {}
                None if self.terms.shadow || self.is_unenforced(policy) => is_shadowed = true,
                None => return Err(Box::new(self.reject_missing_key(request, policy))),
            }
        }
        match (limits.is_empty(), is_shadowed) {
            (true, true) => Err(Box::new(pass_undecided(Error::invalid(NO_KEY)))),
            (true, false) => Err(Box::new(Verdict::Pass(None, None))),
            (false, _) => Ok(limits),
        }
    }

    /// Checks all limits that apply to the request, and those of the layers before authentication.
    pub(super) async fn check_request(&self, request: &Parts, body: &mut (dyn Any + Send)) -> Verdict {
        if self.is_skipped(request) {
            return pass_skipped(request);
        }
        let chosen = self.choose_policy.as_ref().and_then(|choose| choose(request));
        let first = chosen.as_deref().unwrap_or(&self.first.policy);
        let limits = match self.limits(first, request) {
            Ok(limits) => limits,
            Err(verdict) => return *verdict,
        };
        let mut id = None;
        if let Some(supplied) = self.request_id.as_ref().and_then(|choose| choose(request)) {
            match Box::pin(request_body::bind(supplied, request, body)).await {
                Ok(bound) => id = Some(bound),
                Err(why) => return self.reject_unread_body(request, why),
            }
        }
        let text = id.as_ref().map(|id| Arc::clone(&id.text));
        let tickets = request.extensions.get::<Tickets>().map_or(&[][..], |tickets| &tickets.0);
        match admission::admit(&self.client, limits, id, tickets, &self.terms).await {
            Ok(admission) => self.handle_admission(request, first, admission, text),
            Err(error) => self.handle_error(request, first, error),
        }
    }

    /// Passes the request with a ticket, unless its caller is over the limit.
    pub(super) async fn guard_request(&self, request: &Parts) -> (Verdict, Option<Ticket>) {
        if self.is_skipped(request) {
            return (Verdict::Pass(None, None), None);
        }
        let chosen = self.choose_policy.as_ref().and_then(|choose| choose(request));
        let first = chosen.as_deref().unwrap_or(&self.first.policy);
        let limits = match self.limits(first, request) {
            Ok(limits) => limits,
            Err(verdict) => return (*verdict, None),
        };
        if let Some(ticket) = admission::defer(&self.client, &limits, &self.terms) {
            return (Verdict::Pass(None, None), Some(ticket));
        }
        match Box::pin(admission::enter(&self.client, &limits, &self.terms)).await {
            Ok((admission, ticket)) => (self.handle_admission(request, first, admission, None), ticket),
            Err(error) => (self.handle_error(request, first, error), None),
        }
    }

    /// Returns the limit to check for `rule`, or `None` if the request has no usable key.
    fn limit<'a>(&self, policy: &'a str, rule: &Rule, request: &Parts) -> Option<Limit<'a>> {
        let key = rule.key.identify(request).filter(|key| !key.is_empty());
        match key {
            Some(_) => rule.late_key.record_key(),
            None => self.log_missing_key(request, rule),
        }
        let key = match key {
            None if self.missing == MissingKey::Anonymous && rule.is_optional(request) => {
                MissingKey::ANONYMOUS_KEY.to_owned()
            }
            key => key?,
        };
        let caller_limit = rule.limit.as_ref().and_then(|choose| choose(request));
        let mut limit = limit(policy, bound_key(key)).cost(self.cost(rule, request));
        limit.options.limit = caller_limit;
        limit.options.floor = rule.floor.as_ref().map_or(Floor::NONE, |choose| choose(request));
        Some(limit)
    }

    /// Returns whether the policy is in shadow mode or disabled.
    fn is_unenforced(&self, policy: &str) -> bool {
        self.client.dispatcher.with_policy(policy, |policy| policy.mode).is_some_and(|mode| mode != Mode::Enforce)
    }

    /// Returns whether the policy is enforced and `cost` exceeds its `max_cost`.
    fn is_above_max(&self, policy: &str, cost: u64) -> bool {
        let enforced = |policy: &PolicyDef| policy.max_cost.filter(|_| policy.mode == Mode::Enforce);
        self.client.dispatcher.with_policy(policy, enforced).flatten().is_some_and(|max| cost > max.get())
    }

    fn cost(&self, rule: &Rule, request: &Parts) -> u64 {
        rule.cost.as_ref().unwrap_or(&self.cost).cost(request)
    }

    /// Logs how to fix the service if its configuration is the reason for the missing key. Such a mistake affects every
    /// request: all are rejected, or none is limited.
    fn log_missing_key(&self, request: &Parts, rule: &Rule) {
        let lacks = rule.key.lacks(request);
        // If a key is optional, an anonymous visitor is no mistake.
        if self.missing != MissingKey::Reject && lacks.as_deref() != Some(NO_PEER_ADVICE) {
            return rule.late_key.record_missing_key(request, &rule.policy);
        }
        if let Some(lacks) = lacks
            && let Some(before) = self.missing_key_log.sample(Instant::now())
        {
            tracing::warn!(policy = &*rule.policy, before, "cannot derive a rate limit key from the request: {lacks}");
        }
    }

    fn reject_missing_key(&self, request: &Parts, policy: &str) -> Verdict {
        let response = responses::missing_key(request, policy);
        reject(match &self.on_missing_key {
            Some(customize) => customize(request, response),
            None => response,
        })
    }

    fn reject_unread_body(&self, request: &Parts, why: Unread) -> Verdict {
        if why == Unread::UnknownType && self.no_decision_log.sample(Instant::now()).is_some() {
            tracing::error!(
                policy = &*self.first.policy,
                "the rate limit layer is misconfigured: it cannot read the body of a request with an ID; insert a \
                 BodyDigest into the request's extensions"
            );
        }
        reject(responses::unread_body(request, why))
    }

    fn handle_admission(&self, request: &Parts, first: &str, admission: Admission, id: Option<Arc<str>>) -> Verdict {
        let Admission { mut decision, is_billed, permits } = admission;
        if decision.allowed || self.terms.shadow {
            if !decision.allowed {
                tracing::debug!(policy = first, "shadow mode passed a request that a limit denied");
            }
            // Take the delay out of the decision, so that the service does not wait for it a second time.
            let wait = if self.wait_turn && !self.terms.shadow { decision.delay.take() } else { None };
            let decided = Decided::new(decision, is_billed, id);
            return Verdict::Pass(Some((decided, wait.unwrap_or_default())), permits.map(Box::new));
        }
        let decided = Decided::new(decision, is_billed, id);
        let mut response = responses::denied(request, &decided, &self.dialects);
        self.add_headers(&decided, &mut response);
        if let Some(customize) = &self.on_denied {
            response = customize(&Denied { request, decision: &decided }, response);
        }
        response.extensions_mut().insert(decided);
        reject(response)
    }

    fn handle_error(&self, request: &Parts, first: &str, error: Error) -> Verdict {
        use ErrorKind::{CostAboveMax, Forbidden};
        let is_misconfigured = responses::is_misconfiguration(error.kind());
        if error.kind() != CostAboveMax
            && let Some(before) = self.no_decision_log.sample(Instant::now())
        {
            let policy = first;
            if error.kind() == Forbidden {
                tracing::error!(policy, %error, before, "the cluster refuses this service's rate limit checks");
            } else if is_misconfigured {
                tracing::error!(policy, %error, before, "the rate limit layer is misconfigured");
            } else {
                tracing::warn!(policy, %error, before, "a request got no rate limit decision");
            }
        }
        if self.terms.shadow {
            return pass_undecided(error);
        }
        if is_misconfigured {
            return reject(responses::misconfigured(request));
        }
        let mut response = match error.kind() {
            CostAboveMax => {
                let exceeded =
                    self.named(first).find(|(policy, rule)| self.is_above_max(policy, self.cost(rule, request)));
                responses::cost_above_max(request, exceeded.map_or(first, |(policy, _)| policy), &self.dialects)
            }
            ErrorKind::KeyReused => responses::id_reused(request),
            _ => responses::unavailable(request, self.named(first).map(|(policy, _)| policy).collect()),
        };
        if let Some(customize) = &self.on_no_decision {
            response = customize(&NoDecision { request, error: &error }, response);
        }
        reject(response)
    }

    /// Adds the rate limit headers for a decision to the response.
    pub(super) fn add_headers<B>(&self, decided: &Decided, response: &mut Response<B>) {
        if self.terms.shadow || self.dialects.is_empty() {
            return;
        }
        let window = |limit: &LimitDecision| windows::look_up(&self.client, limit, decided.aged_by);
        add_headers(&self.dialects, decided, decided.age(), window, wall::now, response);
    }

    /// Returns the guard that refunds `charge` when it is dropped.
    pub(super) fn refund_guard(&self, charge: Option<Charge>) -> RefundGuard {
        RefundGuard::new(&self.client.dispatcher, charge)
    }
}
