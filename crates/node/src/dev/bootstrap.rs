//! Turns the running node processes into a working cluster. A new cluster is initialized and gets the starter policies.
//! Only public admin calls are used, and each step is idempotent, so the next start completes an interrupted one.
//!
//! A new cluster is initialized through its first node, with retries in case that node is killed and restarted. An
//! existing cluster is polled through any node without a time limit, because the shards that have a quorum are usable
//! meanwhile.

use std::time::Duration;

use quorate_client::admin::{Admin, Apply, NewCluster};
use quorate_client::{Error, ErrorKind};
use quorate_core::{PolicyVersion, policy_file};
use tokio::time::Instant;

use crate::complain;

/// The policies applied to a new cluster.
const STARTER: &str = include_str!("../../../../deploy/starter-policies.toml");
/// Total time for which a call is retried, and the delay before leaderless shards are reported. Restarted nodes may
/// need this long to replay their logs.
const TIME: Duration = Duration::from_secs(60);
/// Timeout of a single attempt of a call.
const CALL: Duration = Duration::from_secs(20);
/// Delay before retrying a call that found a node not listening yet or a group without a leader.
const AGAIN: Duration = Duration::from_millis(100);

/// The outcome of bringing up the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Started {
    /// Whether the cluster already existed.
    pub(super) goes_on: bool,
    /// The names of the current policies, sorted.
    pub(super) policies: Vec<String>,
}

/// Initializes a new cluster on `addresses`, or waits for an existing one to elect its leaders.
pub(super) async fn run(addresses: &[String], goes_on: bool) -> Result<Started, String> {
    let asked = if goes_on { addresses.len() } else { 1 };
    let admin = Admin::new(addresses.iter().take(asked).cloned()).map_err(|error| one_line(&error))?.deadline(CALL);
    if goes_on {
        until_led(async || is_led(&admin).await).await?;
    } else {
        let new = NewCluster { nodes: addresses.to_vec(), ..NewCluster::default() };
        let made = patiently(async || admin.cluster_init(new.clone()).await).await;
        made.map_err(|problem| format!("the cluster cannot be made: {problem}"))?;
    }
    let policies = policies(&admin, goes_on).await?;
    Ok(Started { goes_on, policies })
}

/// Polls `is_led` until it returns true. Prints a notice once if that takes long.
async fn until_led(is_led: impl AsyncFn() -> Result<bool, String>) -> Result<(), String> {
    let (begun, mut is_told) = (Instant::now(), false);
    while !is_led().await? {
        if !is_told && begun.elapsed() >= TIME {
            complain(format!(
                "dev: some shards still have no leader after {TIME:?}; each needs a majority of its replicas. Still waiting. See the nodes' logs (nN/quorated.log) for details. To start over, stop this command and use another --data-dir"
            ));
            is_told = true;
        }
        tokio::time::sleep(AGAIN).await;
    }
    Ok(())
}

/// Returns whether the control group and every shard have a leader.
async fn is_led(admin: &Admin) -> Result<bool, String> {
    let status = patiently(async || admin.status().await).await;
    let status = status.map_err(|problem| format!("the cluster's status: {problem}"))?;
    // A node that lost its data reports no shards.
    let is_known = !status.shards.is_empty();
    Ok(is_known && status.control.iter().chain(&status.shards).all(|group| group.leader.is_some()))
}

/// Applies the starter policies to a new cluster, unless an interrupted start already did. Returns the names of the
/// current policies.
async fn policies(admin: &Admin, goes_on: bool) -> Result<Vec<String>, String> {
    let set = patiently(async || admin.policy_list().await).await;
    let mut set = set.map_err(|problem| format!("the policies cannot be listed: {problem}"))?;
    // An existing cluster already has its policies, even if the responding node has just joined and reports none.
    if !goes_on && set.version == PolicyVersion::default() {
        set.policies = policy_file::parse(STARTER, "starter-policies.toml")
            .expect("a unit test checks that the starter policies parse");
        let apply = Apply { policies: set.policies.clone(), ..Apply::default() };
        let applied = patiently(async || admin.policy_apply(apply.clone()).await).await;
        applied.map_err(|problem| format!("the starter policies cannot be applied: {problem}"))?;
    }
    let mut names: Vec<String> = set.policies.into_iter().map(|policy| policy.name).collect();
    names.sort();
    Ok(names)
}

/// Retries `call` on transient errors: the node may not be listening yet, or may be killed during the call.
async fn patiently<T>(call: impl AsyncFn() -> Result<T, Error>) -> Result<T, String> {
    let until = Instant::now() + TIME;
    loop {
        let error = match tokio::time::timeout_at(until, call()).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => error,
            Err(_) => return Err(format!("no answer within {TIME:?}; the nodes' logs say more (nN/quorated.log)")),
        };
        let is_early = matches!(
            error.kind(),
            ErrorKind::Unavailable | ErrorKind::NoLeader | ErrorKind::Deadline | ErrorKind::Unfinished
        );
        if !is_early || Instant::now() + AGAIN >= until {
            return Err(one_line(&error));
        }
        tokio::time::sleep(AGAIN).await;
    }
}

fn one_line(error: &Error) -> String {
    error.to_string().lines().next().unwrap_or("no reason given").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_for_leaders_has_no_time_limit() {
        let begun = Instant::now();
        until_led(async || Ok::<bool, String>(begun.elapsed() > TIME * 10)).await.unwrap();
    }

    #[test]
    fn starter_policies_cover_every_algorithm() {
        let policies = policy_file::parse(STARTER, "starter-policies.toml").unwrap();
        let mut algorithms: Vec<&str> = policies.iter().map(|policy| policy.algorithm.name()).collect();
        algorithms.sort_unstable();
        assert_eq!(algorithms, ["fixed_window", "leaky_bucket", "sliding_counter", "sliding_log", "token_bucket"]);
        assert!(policies.iter().any(|policy| policy.name == "per-user"));
    }
}
