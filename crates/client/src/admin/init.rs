//! The operator call that creates a cluster.

use quorate_proto::{rpc, v1};

use super::Admin;
use super::call::Idempotency;
use crate::address;
use crate::error::{Error, ErrorKind};

/// The parameters of a new cluster, for [`Admin::cluster_init`].
///
/// ```
/// use quorate_client::admin::NewCluster;
/// let new = NewCluster { nodes: vec!["10.0.0.1:7600".into()], ..NewCluster::default() };
/// assert_eq!(new.shards, None);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewCluster {
    /// The `host:port` of every node, as reachable from the other nodes.
    pub nodes: Vec<String>,
    /// The cluster name: letters, digits and `-`. Defaults to `quorate`.
    pub name: Option<String>,
    /// The number of shards. Defaults to 1, or to one per node if there are more nodes than replicas.
    pub shards: Option<u32>,
    /// The number of replicas per shard: 1, 3 or 5, and at most the number of nodes. Defaults to 3; with fewer than 3
    /// nodes, each shard then has a replica on every node until more nodes join.
    pub replicas: Option<u32>,
}

/// The cluster that [`Admin::cluster_init`] created.
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// use quorate_client::admin::NewCluster;
/// let nodes = vec!["10.0.0.1:7600".to_owned(), "10.0.0.2:7600".to_owned(), "10.0.0.3:7600".to_owned()];
/// let created = admin.cluster_init(NewCluster { nodes, ..NewCluster::default() }).await?;
/// println!("{} with {} shards", created.name, created.shards);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CreatedCluster {
    /// The cluster ID: 16 random bytes, generated at creation.
    pub cluster_id: Vec<u8>,
    /// The cluster name.
    pub name: String,
    /// The IDs assigned to the nodes, in the order of [`NewCluster::nodes`].
    pub nodes: Vec<u64>,
    /// The number of shards.
    pub shards: u32,
}

impl Admin {
    /// Creates a cluster from nodes that do not belong to one yet. Calling it again with the same nodes completes an
    /// interrupted attempt.
    ///
    /// # Errors
    /// - [`ErrorKind::Invalid`] if a node is listed twice.
    /// - [`ErrorKind::Conflict`] if a node belongs to a cluster with different members.
    /// - [`ErrorKind::Unavailable`] if a node is unreachable.
    /// - [`ErrorKind::Unfinished`] if the cluster was created but some shard has no leader yet.
    pub async fn cluster_init(&self, new: NewCluster) -> Result<CreatedCluster, Error> {
        let request = v1::ClusterInitRequest {
            nodes: address::nodes(&new.nodes)?,
            name: new.name.unwrap_or_default(),
            shards: new.shards.unwrap_or(0),
            replicas: new.replicas.unwrap_or(0),
        };
        let created = self.call(Idempotency::Idempotent, request, rpc::admin::CLUSTER_INIT).await;
        // "No leader" makes no sense for a cluster that does not exist yet: here it means that a required node was
        // unreachable.
        let created = created.map_err(|error| match error.kind() {
            ErrorKind::NoLeader => {
                Error::new(ErrorKind::Unavailable, error.to_string()).charged(error.may_have_charged())
            }
            _ => error,
        })?;
        let v1::ClusterInitResponse { cluster_id, name, nodes, shards } = created;
        Ok(CreatedCluster { cluster_id: cluster_id.to_vec(), name, nodes, shards })
    }
}
