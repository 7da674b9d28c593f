//! Opens the listeners that the settings ask for, and says in the log who can use each.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use quorate_http::server::{Acceptor, Address, Listener, Server, connection_limit};

use crate::error::Error;
use crate::settings::Listeners;
use crate::traces::Traces;
use crate::{caps, ratelimit};

const HTTP_EXPOSURE: &str =
    "anyone who can reach it can use /v1 with their own token, or without one if the cluster requires none";
const JSON_EXPOSURE: &str = "anyone who can reach it can charge any descriptor at /json with the gateway's rights \
                             (QUORATE_GATEWAY_SERVE_JSON=false turns that off), and use /v1 with their own token, or \
                             without one if the cluster requires none";
const GRPC_EXPOSURE: &str = "anyone who can reach it can charge any descriptor with the gateway's rights";
const DEBUG_EXPOSURE: &str = "anyone who can reach it can read the metrics and Envoy's rules";
const PROMETHEUS_EXPOSURE: &str = "anyone who can reach it can read the metrics";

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
    let (mut http, mut grpc) =
        (Server::new("http", routes.http, connections), Server::new("grpc", routes.grpc, connections));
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
    let http_exposure = if settings.serve_json { JSON_EXPOSURE } else { HTTP_EXPOSURE };
    let mut bound = vec![(http, http_listener, http_exposure), (grpc, grpc_listener, GRPC_EXPOSURE)];
    if settings.use_prometheus {
        let listener = tcp(&settings.prometheus_addr, "PROMETHEUS_ADDR").await?;
        bound.push((Server::for_probes("prometheus", routes.prometheus), listener, PROMETHEUS_EXPOSURE));
    }
    // As in envoyproxy/ratelimit, the gateway works without this listener.
    match tcp(&settings.debug(), "DEBUG_HOST or DEBUG_PORT").await {
        Ok(listener) => bound.push((Server::for_probes("debug", routes.debug), listener, DEBUG_EXPOSURE)),
        Err(error) => tracing::error!("serving without the debug listener: {error}"),
    }
    bound.iter().for_each(|(server, listener, exposure)| announce(server, listener, exposure));
    Ok(bound.into_iter().map(|(server, listener, _)| (server, listener)).collect())
}

async fn tcp(address: &Address, setting: &'static str) -> Result<Listener, Error> {
    match ratelimit::is_program_name() {
        true => Ok(Listener::dual_stack(address, setting).await?),
        false => Ok(Listener::tcp(address, setting).await?),
    }
}

fn announce(server: &Server, listener: &Listener, exposure: &str) {
    let listening = format!("the {} listener is on {listener}", server.name);
    match &server.tls {
        Some(tls) if tls.verifies_clients() => tracing::info!("{listening}, with TLS and client certificates"),
        Some(_) if listener.is_local() => tracing::info!("{listening}, with TLS"),
        None if listener.is_local() => tracing::info!("{listening}, in plaintext, open to processes on this machine"),
        Some(_) => tracing::warn!("{listening}, with TLS but without client certificates: {exposure}"),
        None => tracing::warn!("{listening}, in plaintext: {exposure}"),
    }
}
