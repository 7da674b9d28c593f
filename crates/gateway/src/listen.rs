//! Opens the listeners that the settings ask for, each with the index of its paths.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use quorate_http::api;
use quorate_http::server::{Acceptor, Address, Index, Listener, PROBE_PATHS, Server, connection_limit};

use crate::error::Error;
use crate::settings::Listeners;
use crate::traces::Traces;
use crate::{caps, ratelimit};

const PROXY_PATHS: &[(&str, &str)] = &[
    ("/auth", "forward auth"),
    ("/auth/nginx", "forward auth for nginx"),
    ("/json", "Envoy's rate limit service, as JSON"),
];
const GRPC_PATHS: &[(&str, &str)] = &[
    ("/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit", "Envoy's rate limit service"),
    ("/grpc.health.v1.Health/*", "readiness"),
];
const METRICS: &str = "metrics for Prometheus";
const DEBUG_PATHS: &[(&str, &str)] = &[
    ("/metrics", METRICS),
    ("/rlconfig", "the rules of Envoy's rate limit service"),
    ("/stats", "their counters"),
    ("/", "this list"),
];

/// The routes of each listener.
pub(crate) struct Routes {
    pub(crate) http: Router,
    pub(crate) grpc: Router,
    pub(crate) debug: Router,
    pub(crate) prometheus: Router,
}

/// Loads the certificates of the HTTP listener and of the gRPC listener.
pub(crate) async fn acceptors(settings: &Listeners) -> Result<(Option<Acceptor>, Option<Acceptor>), Error> {
    let http = match settings.http_tls()? {
        Some(files) => Some(Acceptor::load("tls", files).await?),
        None => None,
    };
    let grpc = match settings.grpc_tls()? {
        Some(files) => Some(Acceptor::load("grpc-tls", files).await?),
        None => http.clone(),
    };
    Ok((http, grpc))
}

/// Binds every listener, and returns each with its server.
pub(crate) async fn bind(
    settings: &Listeners,
    routes: Routes,
    traces: Option<&Traces>,
) -> Result<Vec<(Server, Listener)>, Error> {
    let connections = connection_limit(settings.max_connections);
    if connections < settings.max_connections as usize {
        tracing::warn!(connections, "the limit on open files allows fewer connections than configured");
    }
    let index = Index::default().with(api::PATHS).with(PROXY_PATHS).with(PROBE_PATHS);
    let mut http = Server::new("http", routes.http, index, connections);
    let mut grpc = Server::new("grpc", routes.grpc, Index::default().with(GRPC_PATHS), connections);
    (http.tls, grpc.tls) = acceptors(settings).await?;
    http.traces = traces.map(|traces| Arc::new(traces.clone()) as _);
    grpc.traces = http.traces.clone();
    let or_never = |limit: Duration| if limit.is_zero() { caps::LONGEST_SETTING } else { limit };
    grpc.max_age = or_never(settings.grpc_max_connection_age);
    grpc.grace = or_never(settings.grpc_max_connection_age_grace);
    // A health watch is one request that lasts.
    grpc.idle_timeout = caps::LONGEST_SETTING;

    let grpc_listener = match &settings.grpc_uds {
        Some(path) => Listener::unix(path, "GRPC_UDS").await?,
        None => tcp(&settings.grpc(), "GRPC_HOST or GRPC_PORT").await?,
    };
    let http_listener = tcp(&settings.http(), "HOST or PORT").await?;
    let mut bound = vec![(http, http_listener), (grpc, grpc_listener)];
    if settings.use_prometheus {
        let listener = tcp(&settings.prometheus_addr, "PROMETHEUS_ADDR").await?;
        let index = Index::default().with(&[(&settings.prometheus_path, METRICS)]);
        bound.push((Server::for_probes("prometheus", routes.prometheus, index), listener));
    }
    // As in envoyproxy/ratelimit, the gateway works without this listener.
    match tcp(&settings.debug(), "DEBUG_HOST or DEBUG_PORT").await {
        Ok(listener) => bound.push((debug_server(routes.debug), listener)),
        Err(error) => tracing::error!("serving without the debug listener: {error}"),
    }
    bound.iter().for_each(|(server, listener)| announce(server, listener));
    Ok(bound)
}

fn debug_server(router: Router) -> Server {
    let index = Index::default().with(PROBE_PATHS).with(DEBUG_PATHS);
    Server::for_probes("debug", router.route("/", get(index.to_string())), index)
}

async fn tcp(address: &Address, setting: &'static str) -> Result<Listener, Error> {
    match ratelimit::is_program_name() {
        true => Ok(Listener::dual_stack(address, setting).await?),
        false => Ok(Listener::tcp(address, setting).await?),
    }
}

fn announce(server: &Server, listener: &Listener) {
    let transport = match &server.tls {
        Some(tls) if tls.verifies_clients() => "with TLS and client certificates",
        Some(_) => "with TLS",
        None => "in plaintext",
    };
    tracing::info!("the {} listener is on {listener}, {transport}", server.name);
}
