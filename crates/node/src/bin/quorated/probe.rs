//! Finds out which nodes are running, for the safety checks of `restore` and `salvage`.

use futures::future::join_all;
use quorate_node::identity::ClusterId;
use quorate_node::transport::{JoinTransport as _, TonicJoinTransport};

/// Returns each address at which a cluster's node responds, with the ID of that cluster.
pub(crate) async fn running<'a>(addresses: impl IntoIterator<Item = &'a String>) -> Vec<(&'a str, ClusterId)> {
    let asked = addresses.into_iter().map(|address| async move {
        let answer = TonicJoinTransport.identify(address).await.ok()?;
        Some((address.as_str(), ClusterId::from_bytes(&answer.cluster_id)?))
    });
    join_all(asked).await.into_iter().flatten().collect()
}
