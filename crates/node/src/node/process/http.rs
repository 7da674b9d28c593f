//! The node's HTTP API, and its part of the open files.

use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use quorate_client::address::is_same;
use quorate_client::wire::{FrameStream, LocalNode};
use quorate_core::NodeId;
use quorate_http::api::{Host, Leader};
use quorate_http::embedded::Embedded;
use tokio::net::TcpListener;
use tonic::metadata::MetadataMap;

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
    let host = Arc::new(ApiHost { node: node.me.clone(), port: node.local_port() });
    let node = node.me.clone();
    let is_ready = Arc::new(move || node.upgrade().is_some_and(|node| node.is_serving() && is_fast(&node)));
    let endpoints = vec![settings.advertise.clone()];
    let certificates = tls.certificates().cloned();
    let api = Embedded::start(listener, endpoints, certificates, settings.insecure, limits.http, is_ready, Some(host))
        .map_err(|error| error.to_string())?;
    tracing::info!(url = api.url(), "serving the HTTP API");
    Ok(api)
}

/// The node, as its HTTP API sees it.
struct ApiHost {
    node: Weak<Node>,
    port: server::LocalPort,
}

impl std::fmt::Debug for ApiHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ApiHost")
    }
}

impl LocalNode for ApiHost {
    fn open(&self, address: &str, metadata: MetadataMap) -> BoxFuture<'static, Option<Box<dyn FrameStream>>> {
        match self.node.upgrade().is_some_and(|node| is_same(&node.advertise(), address)) {
            true => self.port.clone().open(metadata.into_headers()).boxed(),
            false => ready(None).boxed(),
        }
    }
}

impl Host for ApiHost {
    fn is_up_to_date(&self) -> bool {
        self.node.upgrade().is_some_and(|node| node.is_up_to_date())
    }

    fn leader(&self) -> Option<Leader> {
        // A node that is cut off knows only a former leader.
        let node = self.node.upgrade().filter(|node| node.is_up_to_date())?;
        let snapshot = node.clients.borrow().clone()?;
        let (first, others) = snapshot.topology.shards.split_first()?;
        if first.leader == 0 || others.iter().any(|shard| shard.leader != first.leader) {
            return None;
        }
        Some(if node.me() == Some(NodeId(first.leader)) { Leader::This } else { Leader::Other(first.leader) })
    }
}
