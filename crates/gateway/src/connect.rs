//! The wait for a cluster that is not up yet.

use quorate_client::{Client, ClientBuilder, ErrorKind};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::caps;

/// How far the gateway's own client has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    Waiting,
    /// The cluster is up and verified, but does not know the gateway.
    Unauthenticated,
    Connected,
}

/// Waits until `client` has the topology, and publishes the progress. `builder` is the one that built `client`.
pub(crate) async fn wait_for_cluster(client: Client, builder: ClientBuilder, contact: watch::Sender<Contact>) {
    let connected = async {
        while client.topology().shards.is_empty() {
            sleep(caps::HEALTH_INTERVAL / 5).await;
        }
    };
    // A lazy client does not tell why it has no topology, so a second one finds out.
    let report = async {
        loop {
            if let Err(error) = builder.clone().connect_timeout(caps::CONNECT_REPORT_DELAY).connect().await {
                if error.kind() == ErrorKind::Forbidden && is_unauthenticated(&builder).await {
                    contact.send_replace(Contact::Unauthenticated);
                }
                tracing::warn!("waiting for the cluster: {error}");
            }
            sleep(caps::CONNECT_REPORT_INTERVAL).await;
        }
    };
    tokio::select! {
        () = connected => {}
        () = report => {}
    }
    let topology = client.topology();
    tracing::info!(cluster = topology.cluster_name, nodes = topology.nodes.len(), "connected to the cluster");
    contact.send_replace(Contact::Connected);
}

/// Tells missing or invalid credentials from a failed TLS handshake, which a client reports in the same way.
async fn is_unauthenticated(builder: &ClientBuilder) -> bool {
    let Ok(limits) = builder.limits() else { return false };
    limits.authenticate().await.is_err_and(|error| error.kind() == ErrorKind::Unauthenticated)
}
