//! An operator's first steps: initializing a cluster and applying policies.

use std::time::Duration;

use quorate_client::admin::{Admin, NewCluster};
use quorate_client::{Client, PolicyDef};
use quorate_core::policy::file as policy_file;

use crate::harness::{Cluster, Pki};
use crate::wait::until;

/// Shard count for tests that do not depend on it: one shard per node. In a debug build, many shards can keep a busy
/// test machine from ever becoming idle.
pub const FEW_SHARDS: u32 = 3;
/// Shard count for tests in which each node should lead several shards.
pub const MANY_SHARDS: u32 = 12;

/// Initializes a cluster of `nodes`, retrying until they are reachable. `None` selects the default shard count.
///
/// Only the first node is asked, so the nodes' IDs follow their order: the node that coordinates gets ID 1.
///
/// # Panics
///
/// Panics if the cluster is not initialized in time.
pub async fn init_cluster(nodes: Vec<String>, shards: Option<u32>) -> Admin {
    init_as(NewCluster { nodes, shards, ..NewCluster::default() }).await
}

/// Like [`init_cluster`], with any parameters.
pub async fn init_as(new: NewCluster) -> Admin {
    retry_init(&admin_of(new.nodes[..1].to_vec()), &new).await;
    admin_of(new.nodes)
}

fn admin_of(nodes: Vec<String>) -> Admin {
    Admin::new(nodes).expect("endpoints are addresses").deadline(Duration::from_secs(30))
}

impl Cluster {
    /// Returns the CA of the nodes' certificates.
    ///
    /// # Panics
    ///
    /// Panics unless the cluster was planned [with TLS](Self::with_tls).
    pub fn pki(&self) -> &Pki {
        self.pki.as_ref().expect("the cluster has TLS")
    }

    /// Returns an admin client for all nodes, with the admin's certificate if the cluster has TLS.
    pub fn admin(&self) -> Admin {
        self.admin_of(self.endpoints())
    }

    fn admin_of(&self, nodes: Vec<String>) -> Admin {
        self.pki.iter().map(|pki| pki.tls("admin", "admin")).fold(admin_of(nodes), Admin::tls)
    }

    /// Like [`init_cluster`] for all nodes. Returns [`admin`](Self::admin).
    pub async fn init(&self, shards: Option<u32>) -> Admin {
        init_through(self.admin_of(self.endpoints()[..1].to_vec()), self.endpoints(), shards).await;
        self.admin()
    }
}

/// Like [`init_cluster`], through `admin`. If it has several endpoints, any of those nodes may get ID 1.
pub async fn init_through(admin: Admin, nodes: Vec<String>, shards: Option<u32>) -> Admin {
    retry_init(&admin, &NewCluster { nodes, shards, ..NewCluster::default() }).await;
    admin
}

#[expect(clippy::print_stderr, reason = "a failing test must show why initialization failed")]
async fn retry_init(admin: &Admin, new: &NewCluster) {
    let made = || async { admin.cluster_init(new.clone()).await.inspect_err(|problem| eprintln!("{problem}")).ok() };
    until("the cluster is initialized", made).await;
}

/// Waits until `client` has a policy. [`apply`] waits only for the shards' leaders, and a client may follow any node.
pub async fn wait_for_policies(client: &Client) {
    until("the client has a policy", || async { (client.policy_defs().iter().len() > 0).then_some(()) }).await;
}

/// Returns the TOML of a policy that grants each key `limit` units per year, so that a window practically never ends
/// during a test.
pub fn yearly(name: &str, limit: u64) -> String {
    format!("[[policy]]\nname = \"{name}\"\nalgorithm = \"fixed_window\"\nlimit = {limit}\nwindow = \"366d\"\n")
}

/// Parses `file` as a policy file, applies it, and returns the policies.
///
/// # Panics
///
/// Panics if the file is invalid or the cluster rejects the policies.
pub async fn apply(admin: &Admin, file: &str) -> Vec<PolicyDef> {
    let policies = policy_file::parse_file(file, "policies.toml").expect("the policy file is valid").defs;
    admin.policies().apply(&policies).await.expect("policies are applied");
    policies
}
