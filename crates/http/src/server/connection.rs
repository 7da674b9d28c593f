//! One connection, from its TLS handshake to its end.
//!
//! A connection is asked to close when it is idle or old, or the server stops. It is dropped once it has had no request
//! in flight for a moment, so that a peer that ignores the request to close cannot keep it.
//!
//! HTTP/1 can announce the end only in a response, and closing an idle connection may fail a request that is on its way. So
//! a stopping server first waits a moment for one more request.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use http::header::{AUTHORIZATION, CONNECTION, RETRY_AFTER};
use http::{HeaderValue, Request, StatusCode, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use quorate_client::identity::Peer;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tower::Service as _;

use super::Server;
use super::body::TimedBody;
use super::listener::Stream;
use super::resets::{Budgeted, ResetBudget};
use super::tls::explain;
use crate::unserved::{self, NotServed, Reason};
use crate::{caps, metrics};

/// Serves `stream` until it ends. `stopped` resolves when the server stops.
pub(super) async fn serve(
    server: Arc<Server>,
    stream: Stream,
    peer: Option<SocketAddr>,
    mut stopped: watch::Receiver<()>,
) {
    let mut stopped_in_handshake = stopped.clone();
    let stream = tokio::select! {
        stream = secure(&server, stream) => stream,
        () = async { _ = stopped_in_handshake.changed().await; sleep(caps::LAST_REQUEST_WAIT).await } => None,
    };
    let Some(stream) = stream else { return };

    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(caps::HEADER_BYTES).max_headers(caps::HEADERS).header_read_timeout(None);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(caps::HEADER_BYTES as u32)
        .max_concurrent_streams(caps::STREAMS)
        .max_pending_accept_reset_streams(caps::UNREAD_RESETS)
        .keep_alive_interval(caps::PING_INTERVAL);
    let activity = Arc::new(Activity::new());
    let service = service_fn(|request: Request<Incoming>| {
        respond(Arc::clone(&server), activity.begin(request.version()), peer, request)
    });
    let connection = builder.serve_connection(TokioIo::new(Budgeted(stream, ResetBudget::default())), service);
    tokio::pin!(connection);

    let drained = async {
        _ = stopped.changed().await;
        activity.drain().await;
    };
    tokio::select! {
        _ = &mut connection => return,
        () = drained => {}
        () = sleep(server.max_age) => {}
        () = activity.idle(caps::FIRST_REQUEST_TIMEOUT, server.idle_timeout) => {}
    }
    connection.as_mut().graceful_shutdown();
    activity.state().since = Instant::now();
    tokio::select! {
        _ = &mut connection => {}
        () = sleep(server.grace) => {}
        () = activity.idle(caps::LINGER_TIMEOUT, caps::LINGER_TIMEOUT) => {}
    }
}

/// Performs the TLS handshake, if the server has a certificate. Returns `None` if it fails.
async fn secure(server: &Server, stream: Stream) -> Option<Stream> {
    let Some(tls) = &server.tls else { return Some(stream) };
    match timeout(caps::FIRST_REQUEST_TIMEOUT, Box::pin(tls.accept(stream))).await {
        Ok(Ok(stream)) => return Some(stream),
        // A load balancer's probe connects and leaves.
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => {}
        Ok(Err(error)) => {
            server.refused(Reason::of_handshake(&error), &format!("the TLS handshake failed: {}", explain(error)));
        }
        Err(_) => server.refused(Reason::Unauthenticated, "the TLS handshake timed out"),
    }
    None
}

async fn respond(
    server: Arc<Server>,
    in_flight: InFlight,
    peer: Option<SocketAddr>,
    request: Request<Incoming>,
) -> Result<Response, Infallible> {
    let (start, route) = (Instant::now(), metrics::Route::of(request.uri().path()));
    let span = server.traces.as_ref().and_then(|traces| traces.start(route, request.headers()));
    let is_api = request.uri().path().starts_with("/v1/");
    if is_api && let Some(from) = plaintext_token_from(&server, peer, &request) {
        warn_of_plaintext_token(&server, from);
    }
    let mut request = request.map(|body| TimedBody::new(body, start, Arc::clone(&server.body_budget)));
    if let Some(peer) = peer {
        request.extensions_mut().insert(Peer(peer));
    }
    if route == metrics::Route::BATCH {
        // Its calls go on after the response has started, and keep the request's head until they end.
        let streaming = Arc::new(in_flight.0.begin(request.version()));
        request.extensions_mut().insert(streaming);
    }
    let mut response = match server.requests.try_acquire() {
        // A router is always ready.
        Ok(_permit) => server.router.clone().call(request).await?,
        Err(_) => {
            let refusal = (StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, "1")], "too many requests in flight\n");
            let mut response = refusal.into_response();
            NotServed::mark(&mut response, Reason::Overloaded, "");
            response
        }
    };
    if in_flight.0.is_last_response() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    // The alert on a route's errors must not fire for a stranger.
    let is_stranger = || NotServed::of(&response).is_some_and(|it| it.reason == Reason::Unauthenticated);
    let label = if response.status().is_server_error() && is_stranger() { metrics::Route::OTHER } else { route };
    server.responses.record(label, &response, start.elapsed());
    // A batch counts each of its calls.
    let is_call = route != metrics::Route::BATCH && (is_api || route != metrics::Route::OTHER);
    unserved::OF_SERVERS.add_response(&response, is_call);
    if let Some(mut span) = span {
        span.record(&response);
    }
    Ok(response)
}

/// Returns the address of another machine that has sent a token with `request`, if the server has no TLS.
pub(super) fn plaintext_token_from<B>(
    server: &Server,
    peer: Option<SocketAddr>,
    request: &Request<B>,
) -> Option<IpAddr> {
    let from = peer?.ip().to_canonical();
    (server.tls.is_none() && !from.is_loopback() && request.headers().contains_key(AUTHORIZATION)).then_some(from)
}

fn warn_of_plaintext_token(server: &Server, from: IpAddr) {
    if server.plaintext_token_log.admits_every(caps::PLAINTEXT_TOKEN_LOG_INTERVAL) {
        tracing::warn!(
            listener = server.name,
            %from,
            "a token has arrived in plaintext from another machine, so anyone on that network can read and use it; issue \
             a certificate with `quorate cert server`, and set QUORATE_GATEWAY_TLS_CERT and QUORATE_GATEWAY_TLS_KEY"
        );
    }
}

/// Tracks when a connection last had a request in flight.
struct Activity {
    state: Mutex<State>,
    /// Every response reads this, so it is outside the lock.
    is_draining: AtomicBool,
}

#[derive(Clone, Copy)]
struct State {
    in_flight: usize,
    is_used: bool,
    /// False once the connection has had a request of a later version.
    is_http1: bool,
    /// The end of the latest request, or else the start of the connection.
    since: Instant,
}

/// Counts a request as in flight until it is dropped.
struct InFlight(Arc<Activity>);

impl Activity {
    fn new() -> Activity {
        let state = State { in_flight: 0, is_used: false, is_http1: true, since: Instant::now() };
        Activity { state: Mutex::new(state), is_draining: AtomicBool::new(false) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin(self: &Arc<Self>, version: Version) -> InFlight {
        let mut state = self.state();
        state.in_flight += 1;
        state.is_http1 = version < Version::HTTP_2;
        InFlight(Arc::clone(self))
    }

    /// Makes the next response of an HTTP/1 connection its last, and waits a moment for that.
    async fn drain(&self) {
        self.is_draining.store(true, Ordering::Relaxed);
        if self.is_last_response() {
            sleep(caps::LAST_REQUEST_WAIT).await;
        }
    }

    fn is_last_response(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed) && self.state().is_http1
    }

    /// Resolves once the connection has had no request for `first` since it started, or for `later` since the last.
    async fn idle(&self, first: Duration, later: Duration) {
        loop {
            let (State { in_flight, is_used, since, .. }, now) = (*self.state(), Instant::now());
            let due = if in_flight > 0 { now } else { since } + if is_used { later } else { first };
            if due <= now {
                return;
            }
            sleep_until(due).await;
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut state = self.0.state();
        *state = State { in_flight: state.in_flight - 1, is_used: true, since: Instant::now(), ..*state };
    }
}
