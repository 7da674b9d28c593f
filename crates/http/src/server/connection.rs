//! One connection, from its TLS handshake to its end.
//!
//! A connection is asked to close when it is idle or old, or the server stops. It is dropped once it has had no request
//! in flight for a moment, so that a peer that ignores the request to close cannot keep it.
//!
//! HTTP/1 can announce the end only in a response, and closing an idle connection may fail a request that is on its way. So
//! a stopping server first waits a moment for one more request.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::response::{IntoResponse as _, Response};
use http::header::{CONNECTION, RETRY_AFTER};
use http::{HeaderValue, Request, StatusCode};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use quorate_client::identity::Peer;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tower::Service as _;

use super::Server;
use super::activity::{Activity, InFlight};
use super::body::TimedBody;
use super::listener::Stream;
use super::resets::{Budgeted, ResetBudget};
use super::slots::address_of;
use super::tls::explain;
use crate::unserved::{self, NotServed, Reason};
use crate::{caps, metrics};

/// Serves `stream` until it ends. `stopped` resolves when the server stops.
pub(super) async fn serve(
    server: Arc<Server>,
    stream: Stream,
    peer: Option<SocketAddr>,
    activity: Arc<Activity>,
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
    activity.restart_idle_time();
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
    activity.restart_idle_time();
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
    let address = address_of(peer);
    let mut request = request.map(|body| TimedBody::new(body, start, server.body_budget.empty_allotment(address)));
    if let Some(peer) = peer {
        request.extensions_mut().insert(Peer(peer));
    }
    if route == metrics::Route::BATCH {
        // Its calls go on after the response has started, and keep the request's head until they end.
        let streaming = Arc::new(in_flight.0.begin(request.version()));
        request.extensions_mut().insert(streaming);
    }
    let mut response = match server.requests.take(address) {
        Some(_) if !server.index.lists(request.uri().path()) => server.index.not_found(),
        // A router is always ready.
        Some(_slot) => server.router.clone().call(request).await?,
        None => {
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
