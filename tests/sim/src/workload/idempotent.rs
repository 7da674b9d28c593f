//! Calls of the `Limits` service that are repeated under one idempotency key, and the use of their handles.
//!
//! Each request has a key of the [`TAGS`] policy on every shard that it names, which identifies it in the logs.

use std::time::Duration;

use quorate_proto::v1::limits_server::Limits;
use quorate_proto::{trailers, v1};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use tonic::Status;

use super::application::Application;
use super::policies::{LEAKY, TAGS, may_be_evicted};

/// The number of latest requests from which repeats are drawn.
const RECENT_REQUESTS: usize = 12;
/// The number of latest grants whose handles are used.
const RECENT_GRANTS: usize = 8;

/// A request with an idempotency key. A few keys are reused by later, different requests.
#[derive(Clone, Debug)]
pub struct Request {
    /// The idempotency key.
    pub key: String,
    /// The method.
    pub method: Method,
    /// The limits. An adjustment has only its tag.
    pub limits: Vec<v1::CallerLimit>,
}

/// The method of a [`Request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// A refundable check.
    Check,
    /// A reservation for this many microseconds.
    Reserve(u64),
    /// An adjustment by one unit.
    Adjust,
}

/// The content of an [`Attempt`].
#[derive(Clone, Debug)]
pub enum Call {
    /// Sends the request.
    Send(Request),
    /// Uses the handle of a grant: settles it at this cost, or refunds it.
    Spend(Box<Grant>, Option<u64>),
}

/// A decision that allowed a request, with its handle.
#[derive(Clone, Debug)]
pub struct Grant {
    /// The decision.
    pub decision: v1::CheckResponse,
    /// The handle.
    pub handle: v1::Handle,
}

/// The response to a call.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The decision of a check or reservation, and its handle.
    Decided(v1::CheckResponse, Option<v1::Handle>),
    /// The result of an adjustment.
    Adjusted(v1::LimitsAdjustResponse),
    /// The number of limits that a refund or settlement changed.
    Corrected(u32),
    /// An error.
    Failed {
        /// The value of the reason trailer, or an empty string.
        reason: String,
        /// Whether the error says that the call may have changed something.
        may_have_charged: bool,
    },
}

/// One call through one node.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The index of the request that the call sends, or whose grant it spends.
    pub request: usize,
    /// The call.
    pub call: Call,
    /// The response, or `None` if the node stopped first.
    pub reply: Option<Reply>,
}

/// All requests and attempts of a run.
#[derive(Default)]
pub struct IdempotentCalls {
    /// The requests, in order of their first attempts.
    pub requests: Vec<Request>,
    /// The attempts, in order of their starts.
    pub attempts: Vec<Attempt>,
}

impl Request {
    /// Returns the keys that no other request has.
    pub fn tags(&self) -> impl Iterator<Item = &str> {
        self.limits.iter().filter(|limit| limit.policy == TAGS).map(|limit| limit.key.as_str())
    }

    fn draw(random: &mut SmallRng, number: usize, key: String) -> Request {
        let method = match random.random_range(0..6) {
            0 => Method::Adjust,
            1 | 2 => Method::Reserve(random.random_range(300_000..6_000_000)),
            _ => Method::Check,
        };
        let mut limits = Vec::new();
        for part in 0..if method == Method::Check { random.random_range(1..=3) } else { 1 } {
            // These limits are shared with the clients, so they are often used up, and have early grants in flight.
            let shared = Application::random_limit(random);
            let tag = format!("{}/once-{number}-{part}", shared.key);
            if method == Method::Check || (method != Method::Adjust && shared.policy != LEAKY) {
                limits.push(limit(shared.policy, shared.key, shared.cost));
            }
            limits.push(limit(TAGS, tag, 1));
        }
        Request { key, method, limits }
    }
}

fn limit(policy: &str, key: String, cost: u64) -> v1::CallerLimit {
    v1::CallerLimit { policy: policy.to_owned(), key, cost: Some(cost), limit: None }
}

impl IdempotentCalls {
    /// Draws and records the next attempt: a new request, a repeat, or the use of a handle. Returns its index and call.
    ///
    /// If the run `evicts`, no handle is used that charged a key which may be gone. The reference model learns of an
    /// eviction only from the key's next decision, so it could not tell what the refund changed. Nor does a settlement
    /// exceed its reservation, because a full shard skips such an overrun, and the model has no memory limit.
    pub fn start(&mut self, random: &mut SmallRng, evicts: bool) -> (usize, Call) {
        let count = self.requests.len();
        let recent = count.checked_sub(1 + random.random_range(0..RECENT_REQUESTS) / random.random_range(1..8_usize));
        let drawn = match random.random_range(0..4) {
            0 => None,
            1 => self.draw_spend(random, evicts),
            _ => recent.map(|request| (request, Call::Send(self.requests[request].clone()))),
        };
        let (request, call) = drawn.unwrap_or_else(|| {
            let reused = recent.filter(|_| random.random_range(0..8) == 0);
            let key = reused.map_or_else(|| format!("key-{count}"), |other| self.requests[other].key.clone());
            self.requests.push(Request::draw(random, count, key));
            (count, Call::Send(self.requests[count].clone()))
        });
        self.attempts.push(Attempt { request, call: call.clone(), reply: None });
        (self.attempts.len() - 1, call)
    }

    fn draw_spend(&self, random: &mut SmallRng, evicts: bool) -> Option<(usize, Call)> {
        let may_be_gone = |limit: &v1::LimitAnswer| evicts && may_be_evicted(&limit.policy);
        let mut grants = self.attempts.iter().rev().filter_map(|attempt| match &attempt.reply {
            Some(Reply::Decided(decision, Some(handle))) if !decision.limits.iter().any(may_be_gone) => {
                Some((attempt.request, decision, handle))
            }
            _ => None,
        });
        let (request, decision, handle) = grants.nth(random.random_range(0..RECENT_GRANTS))?;
        let settles = self.requests[request].method != Method::Check && random.random_range(0..4) > 0;
        let actual = settles.then(|| request as u64 % 4 + u64::from(random.random_range(0..4) == 0));
        let actual = actual.map(|units| if evicts { units.min(1) } else { units });
        Some((request, Call::Spend(Box::new(Grant { decision: decision.clone(), handle: handle.clone() }), actual)))
    }
}

impl Call {
    /// Makes the call through `service`.
    pub async fn make(self, service: &impl Limits, timeout: Duration) -> Reply {
        self.try_make(service, timeout).await.unwrap_or_else(|status| {
            let reason = status.metadata().get(trailers::REASON).and_then(|reason| reason.to_str().ok());
            let may_have_charged = status.metadata().contains_key(trailers::MAY_HAVE_CHARGED);
            Reply::Failed { reason: reason.unwrap_or_default().to_owned(), may_have_charged }
        })
    }

    async fn try_make(self, service: &impl Limits, timeout: Duration) -> Result<Reply, Status> {
        Ok(match self {
            Call::Send(Request { key: idempotency_key, method: Method::Check, limits }) => {
                let check = v1::LimitsCheckRequest { limits, idempotency_key, refundable: true, ..Default::default() };
                let response = service.check(within(timeout, check)).await?.into_inner();
                Reply::Decided(response.decision.unwrap_or_default(), response.refund_handle)
            }
            Call::Send(Request { key: idempotency_key, method: Method::Reserve(ttl), limits }) => {
                let reserve = v1::ReserveRequest { limits, idempotency_key, ttl_us: Some(ttl) };
                let response = service.reserve(within(timeout, reserve)).await?.into_inner();
                Reply::Decided(response.decision.unwrap_or_default(), response.handle)
            }
            Call::Send(Request { key: idempotency_key, method: Method::Adjust, mut limits }) => {
                let v1::CallerLimit { policy, key, .. } = limits.remove(0);
                let adjust = v1::LimitsAdjustRequest { policy, key, units: 1, idempotency_key };
                Reply::Adjusted(service.adjust(within(timeout, adjust)).await?.into_inner())
            }
            Call::Spend(grant, None) => {
                let refund = v1::HandleRequest { handle: grant.handle.text, ..Default::default() };
                Reply::Corrected(service.refund(within(timeout, refund)).await?.into_inner().changed)
            }
            Call::Spend(grant, Some(actual)) => {
                let settle =
                    v1::SettleRequest { handle: grant.handle.text, actual: vec![actual], ..Default::default() };
                Reply::Corrected(service.settle(within(timeout, settle)).await?.into_inner().changed)
            }
        })
    }
}

fn within<T>(timeout: Duration, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}
