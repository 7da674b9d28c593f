//! Turns the running node processes into a working cluster. A new cluster is initialized and gets the starter policies.
//! Only public admin calls are used, and each step is idempotent, so the next start completes an interrupted one.
//!
//! A new cluster is initialized through its first node, with retries in case that node is killed and restarted. An
//! existing cluster is polled through any node without a time limit, because the shards that have a quorum are usable
//! meanwhile.

use std::time::Duration;

use quorate_client::admin::{Admin, NewCluster};
use quorate_client::{Error, ErrorKind};
use quorate_core::policy::file as policy_file;
use quorate_core::{PolicyDef, PolicyVersion};
use quorate_tls::Tls;
use tokio::time::Instant;

use crate::commands::dev::error::{AdminCallError, DevError};
use crate::commands::report::print_notice;

/// The policies applied to a new cluster: a copy of `deploy/starter-policies.toml`, which is outside this package.
const STARTER: &str = include_str!("starter-policies.toml");
/// The policies for the adapters of other languages: a copy of `deploy/adapter-policy.toml`.
const ADAPTERS: &str = include_str!("adapter-policy.toml");
/// The policies for the adapters' option `aligned`: a copy of `deploy/adapter-policy-aligned.toml`.
const ALIGNED_ADAPTERS: &str = include_str!("adapter-policy-aligned.toml");
/// Total time for which a call is retried, and the delay before leaderless shards are reported. Restarted nodes may
/// need this long to replay their logs.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a single attempt of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before retrying a call that found a node not listening yet or a group without a leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The outcome of bringing up the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Started {
    /// Whether the cluster already existed.
    pub(super) is_resumed: bool,
    /// The names of the current policies, sorted.
    pub(super) policies: Vec<String>,
}

/// Initializes a new cluster on `addresses`, or waits for an existing one to elect its leaders.
pub(super) async fn run(addresses: &[String], is_resumed: bool, tls: Option<Tls>) -> Result<Started, DevError> {
    let asked = if is_resumed { addresses.len() } else { 1 };
    let admin = Admin::new(addresses.iter().take(asked).cloned()).map_err(DevError::Client)?.deadline(CALL_TIMEOUT);
    let admin = tls.into_iter().fold(admin, Admin::tls);
    if is_resumed {
        wait_for_leaders(async || has_leaders(&admin).await).await?;
    } else {
        let new = NewCluster { nodes: addresses.to_vec(), ..NewCluster::default() };
        let made = with_retries(async || admin.cluster_init(new.clone()).await).await;
        made.map_err(|source| DevError::Admin { action: "create the cluster", source })?;
    }
    let policies = policies(&admin, is_resumed).await?;
    Ok(Started { is_resumed, policies })
}

/// Polls `has_leaders` until it returns true. Prints a notice once if that takes long.
async fn wait_for_leaders(has_leaders: impl AsyncFn() -> Result<bool, DevError>) -> Result<(), DevError> {
    let (started, mut reported) = (Instant::now(), false);
    while !has_leaders().await? {
        if !reported && started.elapsed() >= RETRY_TIMEOUT {
            print_notice(format!(
                "dev: some shards still have no leader after {RETRY_TIMEOUT:?}; each needs a majority of its replicas. \
                 Still waiting. See the nodes' logs (nN/quorated.log) for details. To start over, stop this command \
                 and use another --data-dir"
            ));
            reported = true;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Returns whether the control group and every shard have a leader.
async fn has_leaders(admin: &Admin) -> Result<bool, DevError> {
    let status = with_retries(async || admin.status().await).await;
    let status = status.map_err(|source| DevError::Admin { action: "read the cluster's status", source })?;
    // A node that lost its data reports no shards.
    let is_known = !status.shards.is_empty();
    Ok(is_known && status.control.iter().chain(&status.shards).all(|group| group.leader.is_some()))
}

/// Applies the starter policies to a new cluster, unless an interrupted start already did. Returns the names of the
/// current policies.
async fn policies(admin: &Admin, is_resumed: bool) -> Result<Vec<String>, DevError> {
    let set = with_retries(async || admin.policies().list().await).await;
    let set = set.map_err(|source| DevError::Admin { action: "list the policies", source })?;
    let mut policies = set.as_slice().to_vec();
    // An existing cluster already has its policies, even if the responding node has just joined and reports none.
    if !is_resumed && set.version() == PolicyVersion::default() {
        policies = starter_policies();
        let applied = with_retries(async || admin.policies().apply(&policies).await).await;
        applied.map_err(|source| DevError::Admin { action: "apply the starter policies", source })?;
    }
    let mut names: Vec<String> = policies.into_iter().map(|policy| policy.name).collect();
    names.sort();
    Ok(names)
}

fn starter_policies() -> Vec<PolicyDef> {
    let parse = |text| policy_file::parse_file(text, "starter").expect("a unit test checks that the policies parse");
    [STARTER, ADAPTERS, ALIGNED_ADAPTERS].into_iter().flat_map(|text| parse(text).defs).collect()
}

/// Retries `call` on transient errors: the node may not be listening yet, or may be killed during the call.
async fn with_retries<T>(call: impl AsyncFn() -> Result<T, Error>) -> Result<T, AdminCallError> {
    let until = Instant::now() + RETRY_TIMEOUT;
    loop {
        let error = match tokio::time::timeout_at(until, call()).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => error,
            Err(_) => return Err(AdminCallError::Timeout(RETRY_TIMEOUT)),
        };
        let is_early = matches!(
            error.kind(),
            ErrorKind::Unavailable | ErrorKind::NoLeader | ErrorKind::Deadline | ErrorKind::Unfinished
        );
        if !is_early || Instant::now() + RETRY_DELAY >= until {
            return Err(AdminCallError::Failed(error));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_for_leaders_has_no_time_limit() {
        let started = Instant::now();
        wait_for_leaders(async || Ok::<bool, DevError>(started.elapsed() > RETRY_TIMEOUT * 10)).await.unwrap();
    }

    #[test]
    fn starter_policies_cover_every_algorithm() {
        let policies = starter_policies();
        let mut algorithms: Vec<&str> = policies.iter().map(|policy| policy.algorithm.name()).collect();
        algorithms.sort_unstable();
        algorithms.dedup();
        assert_eq!(algorithms, ["fixed_window", "leaky_bucket", "sliding_counter", "sliding_log", "token_bucket"]);
    }
}
