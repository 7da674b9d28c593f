//! The wait for a cluster that is not up yet.

use quorate_client::{Client, ClientBuilder, ErrorKind};
use tokio::time::sleep;

use crate::caps;

/// Waits until `client` has the topology, and logs why it has none. `builder` is the one that built `client`.
///
/// If the cluster demands credentials while `is_optional` holds, closes the client and returns.
pub(crate) async fn wait_for_cluster(client: &Client, builder: &ClientBuilder, is_optional: impl Fn() -> bool) {
    let connected = async {
        while client.topology().shards.is_empty() {
            sleep(caps::HEALTH_INTERVAL).await;
        }
    };
    // A lazy client does not tell why it has no topology, so a second one finds out.
    let not_needed = async {
        loop {
            if let Err(error) = builder.clone().connect_timeout(caps::CONNECT_REPORT_DELAY).connect().await {
                if error.kind() == ErrorKind::Forbidden && is_optional() && is_unauthenticated(builder).await {
                    return;
                }
                tracing::warn!("waiting for the cluster: {error}");
            }
            sleep(caps::CONNECT_REPORT_INTERVAL).await;
        }
    };
    tokio::select! {
        () = connected => {
            let topology = client.topology();
            tracing::info!(cluster = topology.cluster_name, nodes = topology.nodes.len(), "connected to the cluster");
        }
        () = not_needed => {
            tracing::warn!("the cluster requires authentication and the gateway has no credentials, so only /v1 works");
            // Its retries would count as failed authentications on the nodes.
            client.clone().close().await;
        }
    }
}

/// Tells missing credentials from a failed TLS handshake, which a client reports in the same way.
async fn is_unauthenticated(builder: &ClientBuilder) -> bool {
    let Ok(limits) = builder.limits() else { return false };
    limits.authenticate().await.is_err_and(|error| error.kind() == ErrorKind::Unauthenticated)
}
