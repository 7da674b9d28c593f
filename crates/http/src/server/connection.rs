//! One connection, from its TLS handshake to its end.
//!
//! A connection is asked to close when it is idle or old, or the server stops. It is dropped once it has had no request
//! in flight for a moment, so that a peer that ignores the request to close cannot keep it.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use http::header::RETRY_AFTER;
use http::{Request, StatusCode};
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
use crate::{caps, metrics};

/// Serves `stream` until it ends. `stopped` resolves when the server stops.
pub(super) async fn serve(
    server: Arc<Server>,
    stream: Stream,
    peer: Option<SocketAddr>,
    mut stopped: watch::Receiver<()>,
) {
    let stream = tokio::select! {
        stream = secure(&server, stream) => stream,
        _ = stopped.changed() => None,
    };
    let Some(stream) = stream else { return };

    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(caps::HEADER_BYTES).max_headers(caps::HEADERS).header_read_timeout(None);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(caps::HEADER_BYTES as u32)
        .max_concurrent_streams(caps::STREAMS)
        .keep_alive_interval(caps::PING_INTERVAL);
    let activity = Arc::new(Activity::new());
    let service = service_fn(|request| respond(Arc::clone(&server), activity.begin(), peer, request));
    let connection = builder.serve_connection(TokioIo::new(stream), service);
    tokio::pin!(connection);

    tokio::select! {
        _ = &mut connection => return,
        _ = stopped.changed() => {}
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
        Ok(Err(error)) => server.refused("tls", &format_args!("the TLS handshake failed: {error}")),
        Err(_) => server.refused("tls", &"the TLS handshake timed out"),
    }
    None
}

async fn respond(
    server: Arc<Server>,
    _in_flight: InFlight,
    peer: Option<SocketAddr>,
    request: Request<Incoming>,
) -> Result<Response, Infallible> {
    let (start, route) = (Instant::now(), metrics::Route::of(request.uri().path()));
    let span = server.traces.as_ref().and_then(|traces| traces.start(route, request.headers()));
    let mut request = request.map(|body| TimedBody::new(body, start, Arc::clone(&server.body_budget)));
    if let Some(peer) = peer {
        request.extensions_mut().insert(Peer(peer));
    }
    let response = match server.requests.try_acquire() {
        // A router is always ready.
        Ok(_permit) => server.router.clone().call(request).await?,
        Err(_) => {
            (StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, "1")], "too many requests in flight\n").into_response()
        }
    };
    server.responses.record(route, &response, start.elapsed());
    if let Some(mut span) = span {
        span.record(&response);
    }
    Ok(response)
}

/// Tracks when a connection last had a request in flight.
struct Activity(Mutex<State>);

#[derive(Clone, Copy)]
struct State {
    in_flight: usize,
    is_used: bool,
    /// The end of the latest request, or else the start of the connection.
    since: Instant,
}

/// Counts a request as in flight until it is dropped.
struct InFlight(Arc<Activity>);

impl Activity {
    fn new() -> Activity {
        Activity(Mutex::new(State { in_flight: 0, is_used: false, since: Instant::now() }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin(self: &Arc<Self>) -> InFlight {
        self.state().in_flight += 1;
        InFlight(Arc::clone(self))
    }

    /// Resolves once the connection has had no request for `first` since it started, or for `later` since the last.
    async fn idle(&self, first: Duration, later: Duration) {
        loop {
            let (State { in_flight, is_used, since }, now) = (*self.state(), Instant::now());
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
        *state = State { in_flight: state.in_flight - 1, is_used: true, since: Instant::now() };
    }
}
