//! An open-loop load against a service with one `RateLimitLayer` per `on_unavailable` mode.
//!
//! Each request is sent when it is due, whether or not earlier ones have completed. A stalled service therefore shows
//! in the latency of every request.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::{Request, Response, StatusCode};
use quorate_client::identity::{Header, IdentityError};
use quorate_client::layer::{Decided, RateLimitLayer};
use quorate_client::{Client, DecidedBy, ErrorKind};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tower::util::BoxCloneSyncService;
use tower::{Layer as _, ServiceExt as _};

/// Interval at which the driver sends the requests that are due.
const TICK: Duration = Duration::from_millis(1);
const KEY: &str = "x-user";

/// The rate-limit result that the layer attached to a response.
#[derive(Clone, Debug)]
pub enum CheckResult {
    /// The layer got a decision.
    Decided(Decided),
    /// The layer got no decision, because of an error of this kind.
    Nothing(ErrorKind),
    /// The response carried neither a decision nor an error. Tests treat this as a failure.
    Unmarked,
}

/// One completed request.
#[derive(Clone, Debug)]
pub struct Answer {
    /// Index of the checked policy in the list passed to [`Load::start`].
    pub policy: usize,
    /// Index of the request's key; see [`key_name`].
    pub key: usize,
    /// The phase that was set with [`Load::phase`] when the request was sent.
    pub phase: usize,
    /// Time at which the request was sent.
    pub asked: Instant,
    /// Latency of the request.
    pub took: Duration,
    /// HTTP status of the response.
    pub status: StatusCode,
    /// True if the response has rate-limit headers.
    pub has_limit_headers: bool,
    /// True if the response has a `Retry-After` header.
    pub has_retry_after: bool,
    /// The rate-limit result attached to the response.
    pub said: CheckResult,
}

impl Answer {
    /// Returns the time at which the response arrived.
    pub fn at(&self) -> Instant {
        self.asked + self.took
    }

    /// Returns the rate-limit decision, if there was one.
    pub fn decided(&self) -> Option<&Decided> {
        match &self.said {
            CheckResult::Decided(decided) => Some(decided),
            _ => None,
        }
    }

    /// Returns true if the cluster decided this request, as opposed to a fallback or the denial cache.
    pub fn is_from_cluster(&self) -> bool {
        self.decided().is_some_and(|decided| decided.decided_by == DecidedBy::Cluster && !decided.remembered)
    }

    /// Returns true if the request was decided by a fallback (local or fail-open), or got no decision.
    pub fn is_without_cluster(&self) -> bool {
        self.decided().is_none_or(|decided| decided.decided_by != DecidedBy::Cluster)
    }
}

/// The intensity of the load.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Requests per second, over all policies and keys.
    pub rate: u32,
    /// Number of keys per policy.
    pub keys: usize,
}

type Protected = BoxCloneSyncService<Request<()>, Response<()>, Infallible>;

/// A running open-loop load.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    driver: tokio::task::JoinHandle<()>,
}

#[derive(Debug, Default)]
struct Shared {
    over: AtomicBool,
    phase: AtomicUsize,
    served: AtomicU64,
    answers: Mutex<Vec<Answer>>,
}

impl Load {
    /// Starts the load, using `policies` round-robin.
    ///
    /// # Errors
    ///
    /// Fails only if the name of the key header is invalid.
    pub fn start(client: &Client, policies: &[&str], pace: Pace) -> Result<Load, IdentityError> {
        let shared = Arc::new(Shared::default());
        let protect = |policy: &&str| protected(client, policy, &shared);
        let services = policies.iter().map(protect).collect::<Result<Vec<_>, _>>()?;
        let driver = tokio::spawn(drive(services, pace, Arc::clone(&shared)));
        Ok(Load { shared, driver })
    }

    /// Sets the phase number recorded for requests sent from now on.
    pub fn phase(&self, phase: usize) {
        self.shared.phase.store(phase, Ordering::Release);
    }

    /// Calls `inspect` with the requests completed so far.
    pub fn inspect<T>(&self, inspect: impl FnOnce(&[Answer]) -> T) -> T {
        inspect(&self.shared.lock())
    }

    /// Stops the load and waits for the requests in flight. Returns all completed requests, and how many of them
    /// reached the inner service.
    ///
    /// # Panics
    ///
    /// Panics if a request task panicked.
    pub async fn end(self) -> (Vec<Answer>, u64) {
        self.shared.over.store(true, Ordering::Release);
        self.driver.await.expect("no request panics");
        (std::mem::take(&mut *self.shared.lock()), self.shared.served.load(Ordering::Acquire))
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Vec<Answer>> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns a no-op service, limited by `policy`, that counts the requests it receives.
fn protected(client: &Client, policy: &str, shared: &Arc<Shared>) -> Result<Protected, IdentityError> {
    let layer =
        RateLimitLayer::new(client.clone(), policy).key(Header::new(KEY)?).on_no_decision(|none, mut response| {
            response.extensions_mut().insert(none.error.kind());
            response
        });
    let shared = Arc::clone(shared);
    let service = tower::service_fn(move |request: Request<()>| {
        shared.served.fetch_add(1, Ordering::Release);
        let mut response = Response::new(());
        if let Some(decided) = request.extensions().get::<Decided>() {
            response.extensions_mut().insert(decided.clone());
        }
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let service = layer.layer(service).map_response(|response: Response<_>| response.map(drop));
    Ok(BoxCloneSyncService::new(service))
}

async fn drive(services: Vec<Protected>, pace: Pace, shared: Arc<Shared>) {
    let (started, mut made, mut in_flight) = (Instant::now(), 0, JoinSet::new());
    while !shared.over.load(Ordering::Acquire) {
        let due = started.elapsed().as_micros() * u128::from(pace.rate) / 1_000_000;
        while (made as u128) < due {
            let (policy, key) = (made % services.len(), made / services.len() % pace.keys);
            made += 1;
            in_flight.spawn(ask(services[policy].clone(), (policy, key), Instant::now(), Arc::clone(&shared)));
        }
        while let Some(ended) = in_flight.try_join_next() {
            ended.expect("no request panics");
        }
        tokio::time::sleep(TICK).await;
    }
    while let Some(ended) = in_flight.join_next().await {
        ended.expect("no request panics");
    }
}

async fn ask(service: Protected, (policy, key): (usize, usize), asked: Instant, shared: Arc<Shared>) {
    let phase = shared.phase.load(Ordering::Acquire);
    let request = Request::get("/").header(KEY, key_name(key)).body(()).expect("the request is valid");
    let response = match service.oneshot(request).await {
        Ok(response) => response,
        Err(never) => match never {},
    };
    let (decided, error) = (response.extensions().get::<Decided>(), response.extensions().get::<ErrorKind>());
    let said = match (decided, error) {
        (Some(decided), None) => CheckResult::Decided(decided.clone()),
        (None, Some(kind)) => CheckResult::Nothing(*kind),
        _ => CheckResult::Unmarked,
    };
    let has_limit_headers = response.headers().keys().any(|name| name.as_str().contains("ratelimit"));
    let has_retry_after = response.headers().contains_key(http::header::RETRY_AFTER);
    let (status, took) = (response.status(), asked.elapsed());
    shared.lock().push(Answer { policy, key, phase, asked, took, status, has_limit_headers, has_retry_after, said });
}

/// Returns the text of the key with index `key`.
pub fn key_name(key: usize) -> String {
    format!("user-{key}")
}
