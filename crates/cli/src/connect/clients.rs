//! Creates clients, and chooses the endpoints that they contact.

use std::time::Duration;

use quorate_client::admin::Admin;
use quorate_client::{Client, address};

use super::unusable::no_usable_node;
use crate::caps;
use crate::endpoints::is_listed;
use crate::exit::Failure;
use crate::global::Global;
use crate::views::cluster::{NodeView, StatusView};

/// Connects a client for checks, with its denial cache disabled.
pub(super) async fn client(global: &Global) -> Result<Client, Failure> {
    // Every call sets its own deadline. A deadline longer than the client's default also makes the call wait through an
    // open circuit breaker. The denial cache is off so that a benchmark measures the cluster.
    let builder =
        global.credentials.client(Client::builder().endpoints(global.nodes()).connect_timeout(global.timeout))?;
    tokio::select! {
        biased;
        connected = builder.remember_denials(Duration::ZERO).connect() => Ok(connected?),
        Some(failure) = no_usable_node(global) => Err(failure),
    }
}

/// Returns an admin client for the configured endpoints.
pub(crate) fn admin(global: &Global) -> Result<Admin, Failure> {
    admin_at(global, global.nodes())
}

/// Returns an admin client for `nodes`.
pub(crate) fn admin_at(global: &Global, nodes: Vec<String>) -> Result<Admin, Failure> {
    global.credentials.admin(Admin::new(nodes)?.deadline(global.timeout).within(&global.cluster))
}

/// Returns `global` with its endpoints rotated by one, so that a retry after a stale read starts at another node.
pub(crate) fn rotate_endpoints(global: &Global) -> Global {
    let nodes = global.nodes();
    let rotated = nodes.iter().skip(1).chain(nodes.first()).cloned().collect();
    global.with_nodes(rotated)
}

/// Returns `global` with the other nodes in `status` as further endpoints, which outlive the configured ones.
pub(crate) fn with_all_nodes(global: &Global, status: &StatusView) -> Global {
    let mut nodes = global.nodes();
    for node in &status.nodes {
        if nodes.len() < caps::ENDPOINTS && !is_listed(&nodes, &node.address) {
            nodes.push(node.address.clone());
        }
    }
    global.with_nodes(nodes)
}

/// Returns `global` with endpoints that outlive `node`: the other configured endpoints, then other reachable nodes, and
/// `node` itself last if it was configured. Nodes of this release come first, because earlier ones refuse fewer harmful steps.
pub(crate) fn prefer_other_nodes(global: &Global, status: &StatusView, node: &NodeView) -> Global {
    let (own, mut nodes): (Vec<_>, Vec<_>) =
        global.nodes().into_iter().partition(|named| address::is_same(named, &node.address));
    let others = status.nodes.iter().filter(|other| other.id != node.id && other.is_connected());
    let others = others.map(|other| other.address.clone()).filter(|other| !address::is_same(other, &node.address));
    nodes.extend(others.take(caps::EXTRA_ENDPOINTS));
    let is_current = |node: &NodeView| node.is_connected() && node.version == env!("CARGO_PKG_VERSION");
    nodes.sort_by_key(|named| !status.nodes.iter().any(|it| is_current(it) && address::is_same(named, &it.address)));
    nodes.extend(own);
    global.with_nodes(nodes)
}
