//! One instance of the service: its rate limit layers and its waiting calls.

use std::io;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use quorate_client::identity::Parts;
use quorate_client::layer::{BodyDigest, RateLimitLayer, ResponseBody};
use quorate_client::{Client, Decision, Error, Limit, RequestId, limit};
use tokio::time::timeout;
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::handler::{Chunks, Failure, Handling, handle};
use super::policies::{CALLS, Gate, UNITS};
use super::{Admission, Attempt, Order, Refunds, Reply};
use crate::common::coverage::Fault;
use crate::common::trace::Trace;
use crate::workload::application::Application;

/// The deadline of each instance's layers. The last instance has the default.
pub(super) const LAYER_TIMEOUTS: [Option<Duration>; 3] = [Some(SHORT_TIMEOUT), Some(Duration::from_secs(1)), None];
/// The deadline under [`Gate::Lockout`], where requests that wait out an outage together would exceed the limit.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);
/// The timeout around the layer of a handler that hangs.
const HANDLER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The deadline of a job's settlement or refund. It outlasts every outage.
const CORRECTION_TIMEOUT: Duration = Duration::from_secs(120);
/// The lifetime of a reservation. It outlasts the run.
const RESERVATION_TTL: Duration = Duration::from_secs(600);
/// The wait before the repeat of a waiting call that has failed.
const JOB_RETRY_INTERVAL: Duration = Duration::from_millis(300);

pub(super) struct Instance {
    app: Application,
    trace: Trace,
    client: Client,
    /// The layer for each of [`Gate::ALL`].
    layers: [RateLimitLayer; Gate::ALL.len()],
}

/// One attempt, as its handler sees it.
#[derive(Clone)]
pub(super) struct Visit {
    app: Application,
    trace: Trace,
    pub(super) order: Order,
    index: usize,
    pub(super) handling: Handling,
}

/// The action of a handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    Done,
    Stored,
    Failed,
}

/// Records the end of an attempt when it is dropped.
struct EndGuard {
    visit: Visit,
    reply: Reply,
}

impl Drop for EndGuard {
    fn drop(&mut self) {
        let EndGuard { visit, reply } = self;
        visit.log(format_args!("ends as {reply:?}"));
        let attempt = &mut visit.order.record().attempts[visit.index];
        (attempt.ended_at, attempt.reply) = (visit.app.now(), *reply);
    }
}

impl Visit {
    pub(super) fn count(&self, event: Fault) {
        self.app.coverage.count(event);
    }

    pub(super) fn log(&self, event: std::fmt::Arguments<'_>) {
        self.trace.line(format_args!("{}, attempt {}: {event}", self.order, self.index));
    }

    /// Serves the order, unless it has a stored result or the work `fails`.
    pub(super) fn work(&self, grant: &Decision, fails: bool) -> Work {
        let mut record = self.order.record();
        record.grants.push(grant.receipt);
        let work = if record.served.is_some() {
            Work::Stored
        } else if fails {
            Work::Failed
        } else {
            record.served = Some((self.index, self.app.now()));
            Work::Done
        };
        self.log(format_args!("is admitted (replayed: {}); the work is {work:?}", grant.replayed));
        work
    }

    /// Returns the ID for a waiting call. After a refund by that ID, a job asks to pass the limits again.
    fn job_id(&self) -> RequestId {
        let id = RequestId::new(&self.order.id).retry(self.index > 0);
        if self.order.record().refunds_by_id.is_empty() { id } else { id.charge_if_refunded() }
    }

    fn job_limits(&self) -> [Limit<'static>; 3] {
        let order = &self.order;
        [
            limit(CALLS, order.calls_key()),
            limit(UNITS, order.units_key()).cost(order.charged_units()),
            limit(order.customer.gate.policy(), order.customer.gate_key()),
        ]
    }

    /// Runs the refund of a job that has failed, and records its end even if the attempt is canceled.
    async fn refund_job(&self, refund: BoxFuture<'static, Result<usize, Error>>) -> Reply {
        let (visit, started_at) = (self.clone(), self.app.now());
        let nth = self.order.record().refunds_by_id.len();
        self.order.record().refunds_by_id.push((started_at, i64::MAX));
        self.order.record().refunds += 1;
        let refund = tokio::spawn(async move {
            let result = refund.await;
            visit.log(format_args!("the refund by ID returns {result:?}"));
            visit.order.record().refunds_by_id[nth] = (started_at, visit.app.now());
        });
        refund.await.expect("the task is never aborted");
        Reply::Failed
    }

    fn job_error(&self, error: &Error) -> Reply {
        self.log(format_args!("fails: {error}"));
        Reply::Unavailable { retry_after: JOB_RETRY_INTERVAL, keeps_charge: error.may_have_charged() }
    }
}

fn order_of(request: &Parts) -> &Order {
    &request.extensions.get::<Visit>().expect("each request has a visit").order
}

impl Instance {
    pub(super) fn new(app: Application, trace: Trace, client: Client, deadline: Option<Duration>) -> Instance {
        let layers = Gate::ALL.map(|gate| {
            let units_key = |request: &Parts| Some(order_of(request).units_key());
            let calls_key = |request: &Parts| Some(order_of(request).calls_key());
            let layer = RateLimitLayer::new(client.clone(), CALLS)
                .key(calls_key)
                .also_costing(UNITS, units_key, |request: &Parts| order_of(request).units)
                .also(gate.policy(), |request: &Parts| Some(order_of(request).customer.gate_key()))
                .request_id(|request: &Parts| {
                    let order = order_of(request);
                    Some(RequestId::new(&order.id).retry(order.customer.is_proxied))
                });
            match deadline {
                // The order's own key shows the checker whether the first of the request's checks was sent.
                _ if gate == Gate::Lockout => layer.also(Gate::Burst.policy(), calls_key).deadline(SHORT_TIMEOUT),
                Some(deadline) => layer.deadline(deadline),
                None => layer,
            }
        });
        Instance { app, trace, client, layers }
    }

    /// Makes one attempt to serve `order`, and records it. Dropping the future cancels the attempt.
    pub(super) async fn attempt(&self, order: Order, handling: Handling) -> Reply {
        let (index, admission) = (order.record().attempts.len(), order.customer.admission);
        order.record().attempts.push(Attempt {
            started_at: self.app.now(),
            ended_at: i64::MAX,
            reply: Reply::Canceled,
        });
        let visit = Visit { app: self.app.clone(), trace: self.trace.clone(), order, index, handling };
        visit.log(format_args!("starts at client {}", self.app.index));
        let mut guard = EndGuard { visit: visit.clone(), reply: Reply::Canceled };
        let reply = match admission {
            Admission::Middleware => self.request(&visit).await,
            Admission::Acquire => self.acquire(&visit).await,
            Admission::Reserve => self.reserve(&visit).await,
        };
        guard.reply = reply;
        drop(guard);
        reply
    }

    /// Passes a request through the layer to the handler.
    fn call_layer(&self, visit: &Visit) -> BoxFuture<'static, io::Result<Response<ResponseBody<Chunks>>>> {
        let client = self.client.clone();
        let handler = service_fn(move |request: Request<()>| handle(client.clone(), request).boxed());
        let layer = self.layers[visit.order.customer.gate as usize].clone();
        let layer =
            if visit.order.customer.refunds == Refunds::AlsoIfCanceled { layer.refund_if_canceled() } else { layer };
        // Some orders of a customer differ only in the target, and some only in the body.
        let (route, body) = (visit.order.number % 2, visit.order.number / 2);
        let mut request = Request::post(format!("/{route}")).body(()).expect("the path is valid");
        request.extensions_mut().insert(BodyDigest(body.to_string().into()));
        request.extensions_mut().insert(visit.clone());
        layer.layer(handler).oneshot(request).boxed()
    }

    async fn request(&self, visit: &Visit) -> Reply {
        let wait = if visit.handling.failure == Some(Failure::Timeout) { HANDLER_TIMEOUT } else { Duration::MAX };
        let Ok(Ok(response)) = timeout(wait, self.call_layer(visit)).await else { return Reply::Failed };
        let (response, mut body) = response.into_parts();
        // The second poll follows at once, so that no hang-up comes between the handler's work and its first chunk.
        let first = match futures::poll!(body.frame()) {
            std::task::Poll::Ready(first) => first,
            std::task::Poll::Pending => body.frame().await,
        };
        if let Some(Err(_)) = first {
            return Reply::Failed;
        }
        while let Some(Ok(_)) = body.frame().await {}
        let seconds = response.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        match (response.status, seconds.map(Duration::from_secs)) {
            (StatusCode::OK, _) => Reply::Served,
            (StatusCode::BAD_GATEWAY, _) => Reply::Failed,
            (StatusCode::TOO_MANY_REQUESTS, retry_after) => Reply::Denied(retry_after),
            (StatusCode::SERVICE_UNAVAILABLE, Some(retry_after)) => {
                Reply::Unavailable { retry_after, keeps_charge: false }
            }
            (status, _) => {
                let problem = format!("the layer answered attempt {} of {} with {status}", visit.index, visit.order);
                self.trace.violation("billed equals served", problem);
                Reply::Denied(None)
            }
        }
    }

    async fn acquire(&self, visit: &Visit) -> Reply {
        let call = self.client.acquire_all(visit.job_limits()).deadline(visit.order.customer.wait);
        let decision = match call.request_id(visit.job_id()).await {
            Ok(decision) if decision.allowed => decision,
            Ok(denial) => return Reply::Denied(denial.retry_after),
            Err(error) => return visit.job_error(&error),
        };
        if visit.work(&decision, visit.handling.failure.is_some()) != Work::Failed {
            return Reply::Served;
        }
        let client = self.client.clone();
        visit.refund_job(async move { client.refund(decision).deadline(CORRECTION_TIMEOUT).await }.boxed()).await
    }

    async fn reserve(&self, visit: &Visit) -> Reply {
        let [calls, units, gate] = visit.job_limits();
        let call = self.client.reserve_all([calls.fixed(), units, gate.fixed()]).wait(visit.order.customer.wait);
        let reservation = match call.ttl(RESERVATION_TTL).request_id(visit.job_id()).await {
            Ok(reservation) if reservation.allowed() => reservation,
            Ok(denial) => return Reply::Denied(denial.decision().retry_after),
            Err(error) => return visit.job_error(&error),
        };
        match visit.work(reservation.decision(), visit.handling.failure.is_some()) {
            Work::Failed => visit.refund_job(reservation.refund().deadline(CORRECTION_TIMEOUT).into_future()).await,
            Work::Stored if reservation.decision().ended.is_some() => Reply::Served,
            // A repeat that finds the reservation open settles it too, because it may be a new one after a refund.
            Work::Done | Work::Stored => {
                let result = reservation.settle(visit.order.units).deadline(CORRECTION_TIMEOUT).await;
                visit.log(format_args!("the settlement returns {result:?}"));
                Reply::Served
            }
        }
    }
}
