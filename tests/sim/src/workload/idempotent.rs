//! Calls that are repeated under one idempotency key or request ID, and the use of their handles.
//!
//! Each request has a key of the [`TAGS`] policy on every shard that it names, which identifies it in the logs.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1::limits_server::Limits;
use quorate_proto::v1::requests_server::Requests;
use quorate_proto::{trailers, v1};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use tonic::{Code, Status};

use super::application::Application;
use super::history::LimitRequest;
use super::policies::{LEAKY, LOCKS, TAGS, TRANSIENT};

/// The number of latest requests from which repeats are drawn.
const RECENT_REQUESTS: usize = 12;
/// The number of latest grants whose handles are used.
const RECENT_GRANTS: usize = 8;
/// The lifetime of the reservations that outlast a run, in microseconds.
const LONG_TTL_US: u64 = 300_000_000;
/// The longest time by which a first attempt follows the answer to its retry, in microseconds.
const MAX_DELAY_US: u64 = 3_000_000;

/// A request with an idempotency key or a request ID. A few of those are reused by later, different requests.
#[derive(Clone, Debug)]
pub struct Request {
    /// The idempotency key or the request ID.
    pub key: String,
    /// The meaning of `key`.
    pub identity: Identity,
    /// The method.
    pub method: Method,
    /// The limits. An adjustment has only its tag.
    pub limits: Vec<v1::CallerLimit>,
}

/// The way in which the repeats of a [`Request`] are recognized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity {
    /// An idempotency key.
    Key,
    /// A request ID that outlasts the run.
    Id,
    /// A request ID that may expire during the run. Its request has one tag, and no other request reuses it.
    ExpiringId,
}

/// The method of a [`Request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// A refundable check.
    Check,
    /// A check with one tag and without a handle, which a frame can carry.
    PlainCheck,
    /// A reservation for this many microseconds.
    Reserve(u64),
    /// An adjustment by one unit.
    Adjust,
    /// A check that takes a permit of [`LOCKS`].
    Permit,
}

/// The content of an [`Attempt`].
#[derive(Clone, Debug)]
pub enum Call {
    /// Sends the request, with this request ID or else with its idempotency key.
    Send(Request, Option<v1::RequestId>),
    /// Uses the handle of a grant: settles it at this cost, or refunds or releases it.
    Spend(Box<Grant>, Option<u64>),
}

/// A decision that allowed a request, with its handle.
#[derive(Clone, Debug)]
pub struct Grant {
    /// The decision.
    pub decision: v1::CheckResponse,
    /// The handle.
    pub handle: v1::Handle,
    /// Whether the handle is that of a permit.
    pub is_permit: bool,
}

/// The response to a call.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The decision of a check or reservation, and its handle.
    Decided(v1::CheckResponse, Option<v1::Handle>),
    /// The result of an adjustment.
    Adjusted(v1::LimitsAdjustResponse),
    /// The number of limits that a refund, settlement or release changed.
    Corrected(u32),
    /// An error.
    Failed {
        /// The status code.
        code: Code,
        /// The value of the reason trailer, or an empty string.
        reason: String,
        /// Whether the error says that the call may have changed something.
        may_have_charged: bool,
    },
}

/// The parts of a response that may differ between the repeats of a call.
#[derive(Debug, Default)]
pub struct ReplayMarks {
    is_replayed: bool,
    ended: Option<v1::Ended>,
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
    /// Whether the response says that it is a stored one.
    pub is_replayed: bool,
    /// The end of the grant, if the response reports one.
    pub ended: Option<v1::Ended>,
    /// The simulated time at which the call started.
    pub started_at: i64,
    /// The simulated time at which the response arrived, or `i64::MAX`.
    pub ended_at: i64,
}

/// The optional parts of the workload.
#[derive(Clone, Copy, Debug)]
pub struct CallMix {
    /// Whether requests take permits.
    pub permits: bool,
    /// The number of requests after which only repeats are sent.
    pub max_requests: usize,
}

/// The point from which the calls go to a restored cluster.
#[derive(Debug)]
pub struct Rewound {
    /// The number of attempts that went to the first cluster.
    attempts: usize,
    /// The requests that had succeeded when the backup was requested. A backup takes each shard at another time, so it
    /// may have only part of any other request.
    repeatable: Vec<usize>,
}

/// All requests and attempts of a run.
#[derive(Default)]
pub struct IdempotentCalls {
    /// The requests, in order of their first attempts.
    pub requests: Vec<Request>,
    /// The attempts, in order of their starts.
    pub attempts: Vec<Attempt>,
    /// Set once the cluster has been restored from a backup.
    pub rewound: Option<Rewound>,
    /// The requests whose first attempts are delayed, and the time at which each arrives once a retry has its answer.
    delayed: BTreeMap<usize, Option<i64>>,
}

impl Request {
    /// Returns the keys that no other request has.
    pub fn tags(&self) -> impl Iterator<Item = &str> {
        self.limits.iter().filter(|limit| limit.policy == TAGS).map(|limit| limit.key.as_str())
    }

    /// Returns the `{tag}` of the first limit.
    fn route(&self) -> &str {
        self.limits[0].key.split('/').next().unwrap_or_default()
    }

    /// Returns a value that is equal for the requests that compete for one record.
    pub fn record_name(&self) -> (&str, Option<&str>) {
        (&self.key, (self.identity != Identity::Key).then(|| self.route()))
    }

    /// Draws request `number`, which may have the key or ID of a `reused` one.
    fn draw(random: &mut SmallRng, number: usize, reused: Option<&Request>, has_id: bool, permits: bool) -> Request {
        let mut first_route = reused.filter(|_| has_id && random.random()).map(|other| other.route().to_owned());
        let method = match random.random_range(0..6 + u32::from(permits)) {
            _ if has_id && random.random_range(0..4) == 0 => Method::PlainCheck,
            0 => Method::Adjust,
            1 if random.random_range(0..3) == 0 => Method::Reserve(LONG_TTL_US),
            1 | 2 => Method::Reserve(random.random_range(300_000..6_000_000)),
            3..6 => Method::Check,
            _ => Method::Permit,
        };
        let mut limits = Vec::new();
        for part in 0..if matches!(method, Method::Check | Method::Reserve(_)) { random.random_range(1..=3) } else { 1 }
        {
            // These limits are shared with the clients, so they are often used up, and have early grants in flight.
            let mut shared = Application::random_limit(random);
            shared.key = first_route.take().unwrap_or(shared.key);
            // This policy comes and goes, so some repeats find it removed, or added again under another ID.
            let shared =
                if random.random_range(0..8) == 0 { LimitRequest { policy: TRANSIENT, ..shared } } else { shared };
            let tag = format!("{}/once-{number}-{part}", shared.key);
            if method == Method::Permit {
                limits.push(limit(LOCKS, shared.key, 1));
            } else if matches!(method, Method::Check | Method::PlainCheck)
                || (method != Method::Adjust && shared.policy != LEAKY)
            {
                limits.push(limit(shared.policy, shared.key, shared.cost));
            }
            limits.push(limit(TAGS, tag, 1));
        }
        let key = reused.map_or_else(|| format!("key-{number}"), |other| other.key.clone());
        let mut request = Request { key, identity: Identity::Key, method, limits };
        if has_id {
            let may_expire = reused.is_none() && request.tags().count() == 1 && random.random_range(0..3) == 0;
            request.identity = if may_expire { Identity::ExpiringId } else { Identity::Id };
        }
        request
    }
}

pub(super) fn limit(policy: &str, key: String, cost: u64) -> v1::CallerLimit {
    v1::CallerLimit { policy: policy.to_owned(), key, cost: Some(cost), ..Default::default() }
}

impl IdempotentCalls {
    /// Draws and records the next attempt: a new request, a repeat, or the use of a handle. Returns its index and call.
    pub fn start(&mut self, random: &mut SmallRng, mix: CallMix, now: i64) -> (usize, Call) {
        let arrived = self.delayed.extract_if(.., |_, due| due.is_some_and(|due| due <= now)).next();
        let (request, call) = match arrived {
            Some((request, _)) => (request, self.requests[request].draw_send(random, false)),
            None => self.draw(random, mix),
        };
        let (reply, is_replayed, started_at, ended_at) = (None, false, now, i64::MAX);
        self.attempts.push(Attempt {
            request,
            call: call.clone(),
            reply,
            is_replayed,
            ended: None,
            started_at,
            ended_at,
        });
        (self.attempts.len() - 1, call)
    }

    fn draw(&mut self, random: &mut SmallRng, mix: CallMix) -> (usize, Call) {
        let count = self.requests.len();
        let recent = match &self.rewound {
            Some(rewound) => rewound.repeatable.choose(random).copied(),
            None if random.random_range(0..8) == 0 => self.draw_expiring(random),
            None => count.checked_sub(1 + random.random_range(0..RECENT_REQUESTS) / random.random_range(1..8_usize)),
        };
        let drawn = match random.random_range(usize::from(count >= mix.max_requests)..4) {
            0 => None,
            1 => self.draw_spend(random),
            _ => recent.map(|request| {
                let retry = random.random_range(0..4) > 0;
                (request, self.requests[request].draw_send(random, retry))
            }),
        };
        drawn.unwrap_or_else(|| {
            let recent = recent.map(|other| &self.requests[other]);
            let reused =
                recent.filter(|other| random.random_range(0..8) == 0 && other.identity != Identity::ExpiringId);
            let has_id = random.random_range(0..3) > 0;
            let request = Request::draw(random, count, reused, has_id, mix.permits);
            let is_delayed = has_id && random.random_range(0..3) == 0;
            if is_delayed {
                self.delayed.insert(count, None);
            }
            let call = request.draw_send(random, is_delayed);
            self.requests.push(request);
            (count, call)
        })
    }

    /// Draws a request of any age whose ID may have expired.
    fn draw_expiring(&self, random: &mut SmallRng) -> Option<usize> {
        (0..self.requests.len()).filter(|at| self.requests[*at].identity == Identity::ExpiringId).choose(random)
    }

    /// Records the response to attempt `number`, and whether it is a stored one.
    pub fn end(&mut self, number: usize, (reply, ReplayMarks { is_replayed, ended }): (Reply, ReplayMarks), now: i64) {
        let attempt = &mut self.attempts[number];
        (attempt.reply, attempt.is_replayed, attempt.ended_at) = (Some(reply), is_replayed, now);
        attempt.ended = ended;
        if attempt.has_stored_answer()
            && let Some(due) = self.delayed.get_mut(&attempt.request)
        {
            // After a denial, the first attempt arrives when it could be granted.
            let wait = match &attempt.reply {
                Some(Reply::Decided(decision, _)) => decision.retry_after_us().min(MAX_DELAY_US),
                _ => 0,
            };
            due.get_or_insert(now + wait as i64);
        }
    }

    /// Prepares for a cluster that is restored from a backup requested at `requested_at`: forgets the later responses.
    pub fn rewind(&mut self, requested_at: i64) {
        let mut repeatable = Vec::new();
        for attempt in &mut self.attempts {
            if attempt.ended_at >= requested_at {
                (attempt.reply, attempt.ended_at) = (None, i64::MAX);
            } else if attempt.has_stored_answer() {
                // A request is listed once per success, which favors those whose handle was spent.
                repeatable.push(attempt.request);
            }
        }
        self.delayed.clear();
        self.rewound = Some(Rewound { attempts: self.attempts.len(), repeatable });
    }

    fn draw_spend(&self, random: &mut SmallRng) -> Option<(usize, Call)> {
        // A handle is valid only in the cluster that issued it.
        let valid = &self.attempts[self.rewound.as_ref().map_or(0, |rewound| rewound.attempts)..];
        let mut grants = valid.iter().rev().filter_map(|attempt| match &attempt.reply {
            Some(Reply::Decided(decision, Some(handle))) => Some((attempt.request, decision, handle)),
            _ => None,
        });
        let (request, decision, handle) = grants.nth(random.random_range(0..RECENT_GRANTS))?;
        let method = self.requests[request].method;
        let settles = matches!(method, Method::Reserve(_)) && random.random_range(0..4) > 0;
        let actual = settles.then(|| request as u64 % 4 + u64::from(random.random_range(0..4) == 0));
        let grant = Grant { decision: decision.clone(), handle: handle.clone(), is_permit: method == Method::Permit };
        Some((request, Call::Spend(Box::new(grant), actual)))
    }
}

impl Call {
    /// Makes the call through `service`. Returns the response, and whether it says that it is a stored one.
    pub async fn make(self, service: &(impl Limits + Requests), timeout: Duration) -> (Reply, ReplayMarks) {
        self.try_make(service, timeout).await.unwrap_or_else(|status| {
            let may_have_charged = status.metadata().contains_key(trailers::MAY_HAVE_CHARGED);
            (
                Reply::Failed { code: status.code(), reason: reason(&status).to_owned(), may_have_charged },
                ReplayMarks::default(),
            )
        })
    }

    async fn try_make(
        self,
        service: &(impl Limits + Requests),
        timeout: Duration,
    ) -> Result<(Reply, ReplayMarks), Status> {
        let idempotency_key = match &self {
            Call::Send(request, None) => request.key.clone(),
            _ => String::new(),
        };
        Ok(match self {
            Call::Send(
                Request { method: method @ (Method::Check | Method::PlainCheck | Method::Permit), limits, .. },
                id,
            ) => {
                let refundable = method == Method::Check;
                let call = v1::LimitsCheckRequest { limits, idempotency_key, refundable, ..Default::default() };
                let response = match id {
                    None => Limits::check(service, within(timeout, call)),
                    request => Requests::check(service, within(timeout, v1::CheckWithId { request, call: Some(call) })),
                };
                let (response, marks) = open(response.await?);
                let handle = response.refund_handle.or(response.permit_handle);
                (
                    Reply::Decided(response.decision.unwrap_or_default(), handle),
                    ReplayMarks { ended: response.ended, ..marks },
                )
            }
            Call::Send(Request { method: Method::Reserve(ttl), limits, .. }, id) => {
                let call = v1::ReserveRequest { limits, idempotency_key, ttl_us: Some(ttl), max_delay_us: None };
                let (response, marks) = open(reserve(service, timeout, call, id).await?);
                (
                    Reply::Decided(response.decision.unwrap_or_default(), response.handle),
                    ReplayMarks { ended: response.ended, ..marks },
                )
            }
            Call::Send(Request { method: Method::Adjust, mut limits, .. }, id) => {
                let v1::CallerLimit { policy, key, .. } = limits.remove(0);
                let call = v1::LimitsAdjustRequest { window_us: None, policy, key, units: 1, idempotency_key };
                let response = match id {
                    None => Limits::adjust(service, within(timeout, call)),
                    request => {
                        Requests::adjust(service, within(timeout, v1::AdjustWithId { request, call: Some(call) }))
                    }
                };
                let (response, marks) = open(response.await?);
                (Reply::Adjusted(response), marks)
            }
            Call::Spend(grant, None) if grant.is_permit => {
                let release = v1::HandleRequest { handle: grant.handle.text, ..Default::default() };
                let (response, marks) = open(service.release_handle(within(timeout, release)).await?);
                (Reply::Corrected(response.released.into()), marks)
            }
            Call::Spend(grant, None) => {
                let refund = v1::HandleRequest { handle: grant.handle.text, ..Default::default() };
                let (response, marks) = open(service.refund_handle(within(timeout, refund)).await?);
                (Reply::Corrected(response.changed), marks)
            }
            Call::Spend(grant, Some(actual)) => {
                let actual = vec![actual; grant.decision.limits.len()];
                let settle = v1::SettleRequest { handle: grant.handle.text, actual, ..Default::default() };
                let (response, marks) = open(service.settle_handle(within(timeout, settle)).await?);
                (Reply::Corrected(response.changed), marks)
            }
        })
    }
}

/// Reserves through `Requests` if the call has an `id`, and otherwise through `Limits`.
pub(super) async fn reserve(
    service: &(impl Limits + Requests),
    timeout: Duration,
    call: v1::ReserveRequest,
    id: Option<v1::RequestId>,
) -> Result<tonic::Response<v1::ReserveResponse>, Status> {
    match id {
        None => Limits::reserve(service, within(timeout, call)).await,
        request => Requests::reserve(service, within(timeout, v1::ReserveWithId { request, call: Some(call) })).await,
    }
}

/// Returns the message of `response`, and whether it is marked as a stored one.
fn open<T>(response: tonic::Response<T>) -> (T, ReplayMarks) {
    let is_replayed = response.metadata().contains_key(trailers::REPLAYED);
    (response.into_inner(), ReplayMarks { is_replayed, ended: None })
}

/// Returns the value of the reason trailer, or an empty string.
pub(super) fn reason(status: &Status) -> &str {
    status.metadata().get(trailers::REASON).and_then(|reason| reason.to_str().ok()).unwrap_or_default()
}

pub(super) fn within<T>(timeout: Duration, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}
