//! The probes of `cluster health --probe`, which test whether each shard can decide a check.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::Fallback;
use quorate_core::Mode;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::clients::client;
use crate::caps;
use crate::exit::Failure;
use crate::global::Global;
use crate::human::micros;
use crate::views::cluster::StatusView;
use crate::views::health::ProbeView;

/// Time that each shard has to respond to a health probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends a zero-cost peek to every shard of the cluster that `status` describes. Returns no results if there is no
/// policy to peek at.
///
/// A peek stays out of the log. The probe proves a commit because its client is new, and must first open a session on
/// each shard. A check would prove no more, and a viewer may not send one.
pub(crate) async fn probe(global: &Global, status: &StatusView) -> Result<Vec<ProbeView>, Failure> {
    // Use the nodes in `status`: the configured endpoints may span several clusters, and a client could pick any.
    let own = status.nodes.iter().filter(|node| node.is_connected()).map(|node| node.address.clone()).collect();
    let client = client(&global.with_nodes(own)).await?;
    let Some(policy) = client.policy_defs().iter().find(|policy| policy.mode != Mode::Disabled).cloned() else {
        client.close().await;
        return Ok(Vec::new());
    };
    let (all, mut keys) = (client.topology().shards.len(), BTreeMap::new());
    for number in 0..caps::PROBE_KEYS {
        let key = format!("probe-{number}");
        if let Some(shard) = client.shard_of(&key) {
            keys.entry(shard).or_insert(key);
        }
        if keys.len() == all {
            break;
        }
    }
    let mut tasks = JoinSet::new();
    for (shard, key) in keys {
        let (client, policy) = (client.clone(), policy.name.clone());
        tasks.spawn(async move {
            let start = Instant::now();
            let peek = client.peek(&policy, key).cost(0).deadline(PROBE_TIMEOUT).on_unavailable(Fallback::FailClosed);
            let problem = peek.await.err().map(|error| error.kind().as_str());
            let answered_in_us = problem.is_none().then(|| micros(start.elapsed()));
            ProbeView { shard: shard.0, answered_in_us, problem }
        });
    }
    let mut probes = tasks.join_all().await;
    client.close().await;
    probes.sort_by_key(|probe| probe.shard);
    Ok(probes)
}
