//! Detects that no endpoint can serve a check, so that a command fails at once.
//!
//! The client waits for nodes to start and for a cluster to be initialized, which suits a service but not an operator.

use std::error::Error as _;
use std::time::Duration;

use quorate_client::admin::Admin;
use quorate_client::wire::{WireError, lookup};
use quorate_core::NodeId;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::exit::{Code, Failure};
use crate::global::Global;

/// How long the client connects on its own, so that a healthy cluster rarely gets extra calls.
const DIAGNOSIS_DELAY: Duration = Duration::from_millis(100);

/// The reason why an endpoint cannot serve checks.
enum Unusable {
    /// The name lookup or the connection failed with this error.
    Unreachable(String),
    /// The TLS handshake failed with this message.
    Refused(String),
    NoCluster,
}

/// Returns the failure to report if every endpoint is unreachable, refuses TLS or is in no cluster, and `None` if one
/// may be usable. It can wait indefinitely for a silent endpoint, so run it alongside the client's `connect`.
pub(super) async fn no_usable_node(global: &Global) -> Option<Failure> {
    sleep(DIAGNOSIS_DELAY.min(global.timeout / 4)).await;
    let mut tasks = JoinSet::new();
    for (at, node) in global.nodes().into_iter().enumerate() {
        let admin = global.credentials.admin(Admin::new([&node]).ok()?.deadline(global.timeout)).ok()?;
        tasks.spawn(async move { examine(&node, admin).await.map(|why| (at, node, why)) });
    }
    let mut found = Vec::new();
    while let Some(examined) = tasks.join_next().await {
        found.push(examined.ok()??);
    }
    found.sort_by_key(|(at, ..)| *at);
    Some(failure(found.into_iter().map(|(_, node, why)| (node, why))))
}

async fn examine(node: &str, admin: Admin) -> Option<Unusable> {
    if let Err(error) = async { TcpStream::connect(&*lookup(node).await?).await }.await {
        return Some(Unusable::Unreachable(error.to_string()));
    }
    let status = match admin.status().await {
        Ok(status) => status,
        // Any other error, such as that of a role which may not read the status, says nothing about checks.
        Err(error) => return Some(Unusable::Refused(error.source()?.downcast_ref::<WireError>()?.to_string())),
    };
    // A member that is still waiting for the cluster's state reports no cluster either, but it has an ID.
    let is_new = status.cluster_id.is_empty() && status.nodes.iter().all(|node| node.id == NodeId(0));
    is_new.then_some(Unusable::NoCluster)
}

fn failure(nodes: impl Iterator<Item = (String, Unusable)>) -> Failure {
    let (mut unreachable, mut new) = (Vec::new(), Vec::new());
    for (node, why) in nodes {
        match why {
            Unusable::Unreachable(error) => unreachable.push(format!("{node}: {error}")),
            Unusable::Refused(error) => {
                return Failure::new(Code::NotPermitted, format!("cannot connect to the cluster: {node}: {error}"));
            }
            Unusable::NoCluster => new.push(node),
        }
    }
    let (errors, listed) = (unreachable.join("; "), new.join(", "));
    let subject = if new.len() == 1 { format!("node {listed} is") } else { format!("nodes {listed} are") };
    let message = if new.is_empty() {
        format!("no node can be reached ({errors}); check the endpoints, and that the nodes run")
    } else if unreachable.is_empty() {
        format!(
            "{subject} in no cluster yet; create one from new nodes with `quorate cluster init --nodes …`, or, if a \
             cluster exists already, pass its members in --endpoints"
        )
    } else {
        // The unreachable nodes may hold a cluster's data, so initializing is not the first thing to try.
        format!(
            "{subject} in no cluster yet, and no other node can be reached ({errors}); start the other nodes, and \
             run `quorate cluster init --nodes …` only if they are new too and have no `initial_members`"
        )
    };
    Failure::new(Code::Unreachable, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(nodes: Vec<(&str, Unusable)>) -> String {
        let failure = failure(nodes.into_iter().map(|(node, why)| (node.to_owned(), why)));
        assert_eq!(failure.code, Code::Unreachable);
        failure.message
    }

    #[test]
    fn message_names_every_node_and_gives_one_hint() {
        assert_eq!(
            message(vec![("a:1", Unusable::NoCluster), ("b:1", Unusable::NoCluster)]),
            "nodes a:1, b:1 are in no cluster yet; create one from new nodes with `quorate cluster init --nodes …`, \
             or, if a cluster exists already, pass its members in --endpoints"
        );
        assert_eq!(
            message(vec![("a:1", Unusable::NoCluster), ("b:1", Unusable::Unreachable("refused".into()))]),
            "node a:1 is in no cluster yet, and no other node can be reached (b:1: refused); start the other nodes, \
             and run `quorate cluster init --nodes …` only if they are new too and have no `initial_members`"
        );
    }
}
