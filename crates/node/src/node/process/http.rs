//! The node's HTTP API, and its part of the open files.

use std::sync::Arc;

use quorate_http::embedded::Embedded;
use tokio::net::TcpListener;

use crate::node::Node;
use crate::node::failure::Failure;
use crate::services::Cluster as _;
use crate::settings::Settings;
use crate::tls::NodeTls;
use crate::{caps, server};

/// The connection limits of the two listeners. Together they leave the log the files that it needs.
pub(super) struct ConnectionLimits {
    pub(super) grpc: usize,
    http: usize,
}

impl ConnectionLimits {
    pub(super) fn new(settings: &Settings) -> Result<ConnectionLimits, Failure> {
        if settings.http.is_none() {
            return Ok(ConnectionLimits { grpc: server::connection_limit(settings)?, http: 0 });
        }
        let both = Settings { connections: 2 * settings.connections, ..settings.clone() };
        let files = server::connection_limit(&both)?;
        // The last quarter is for the connections from the API to the nodes.
        Ok(ConnectionLimits { grpc: (files / 2).max(caps::CONNECTIONS_MIN), http: files / 4 })
    }
}

/// Serves the HTTP API of the cluster of `node`.
pub(super) fn serve(
    listener: TcpListener,
    node: &Node,
    settings: &Settings,
    tls: &NodeTls,
    limits: &ConnectionLimits,
) -> Result<Embedded, Failure> {
    // A load balancer should avoid a node that is much slower than the majority.
    let is_fast = |node: &Node| node.member().is_none_or(|member| !member.fitness().delays_callers());
    let (node, watched) = (node.me.clone(), node.me.clone());
    let is_ready = Arc::new(move || node.upgrade().is_some_and(|node| node.is_serving() && is_fast(&node)));
    let endpoints = vec![settings.advertise.clone()];
    let api =
        Embedded::start(listener, endpoints, tls.certificates().cloned(), settings.insecure, limits.http, is_ready)
            .map_err(|error| error.to_string())?
            .with_freshness(move || watched.upgrade().is_some_and(|node| node.is_up_to_date()));
    tracing::info!(url = api.url(), "serving the HTTP API");
    Ok(api)
}
