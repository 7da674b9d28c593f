//! What an operator does first: makes a cluster, and tells it its policies.

use std::time::Duration;

use quorate_client::Policy;
use quorate_client::admin::{Admin, Apply, NewCluster};

use crate::until;

/// Shards for a test that is not about their number: one for each of three nodes to lead. In a debug build, the usual number keeps a busy
/// machine from ever coming to rest.
pub const FEW_SHARDS: u32 = 3;

/// Makes a cluster of these nodes, once they can be reached; without a number of shards it has the usual one.
///
/// # Panics
///
/// When it cannot be made.
#[expect(clippy::print_stderr, reason = "a test that fails shows why no cluster was made")]
pub async fn found(nodes: Vec<String>, shards: Option<u32>) -> Admin {
    let admin = Admin::new(nodes.clone()).expect("endpoints are addresses").deadline(Duration::from_secs(30));
    let new = NewCluster { nodes, shards, ..NewCluster::default() };
    let made = || async { admin.cluster_init(new.clone()).await.inspect_err(|problem| eprintln!("{problem}")).ok() };
    until("the cluster is made", made).await;
    admin
}

/// The text of a policy that grants each key so many units a year: no window ends while a test runs, unless it runs across one of the few
/// edges in a lifetime.
pub fn yearly(name: &str, limit: u64) -> String {
    format!("[[policy]]\nname = \"{name}\"\nalgorithm = \"fixed_window\"\nlimit = {limit}\nwindow = \"366d\"\n")
}

/// Applies the policies of a file with that text, and returns them.
///
/// # Panics
///
/// When the file is wrong, or the cluster does not take them.
pub async fn apply(admin: &Admin, file: &str) -> Vec<Policy> {
    let policies = quorate_core::policy_file::parse(file, "policies.toml").expect("the policies are right");
    let apply = Apply { policies: policies.clone(), ..Apply::default() };
    admin.policy_apply(apply).await.expect("policies are applied");
    policies
}
