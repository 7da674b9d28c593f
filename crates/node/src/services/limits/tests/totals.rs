//! Rollbacks that come after the end of a recorded window.

use std::time::Duration;

use futures::future::join;
use quorate_core::ShardId;

use super::cluster::{Delivery, PROMPT};
use super::*;
use crate::services::forward::errors::may_have_charged;

const POLICIES: &str = r#"policy = [
    { name = "final", algorithm = "fixed_window", limit = 100, window = "1s", record_usage = true },
    { name = "closing", algorithm = "fixed_window", limit = 100, window = "1s", record_usage = true, final_after = "1h" },
]"#;

/// Returns a cluster whose shard 2 gets its checks by `delivery`, and three limits on shard 1 with one of `cost` on shard 2.
fn start(delivery: Delivery, cost: u64) -> (MemoryCluster, [CallerLimit; 4]) {
    let cluster = MemoryCluster::new();
    cluster.apply_policies(POLICIES);
    cluster.set_network(move |shard, it| if shard == ShardId(2) && it.command.is_some() { delivery } else { PROMPT });
    let [a, b] = cluster.keys();
    (cluster, [limit("closing", &a, 50), limit("final", &a, 50), limit("bucket", &a, 50), limit("bucket", &b, cost)])
}

async fn across_the_end<T>(cluster: &MemoryCluster, call: impl Future<Output = T>) -> T {
    let end_window = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.advance(1);
    };
    join(call, end_window).await.0
}

fn totals(cluster: &MemoryCluster) -> [Vec<u64>; 2] {
    ["closing", "final"].map(|policy| cluster.totals(policy, &cluster.keys()[0]))
}

fn charged(decision: Option<v1::CheckResponse>) -> Vec<bool> {
    decision.unwrap().limits.iter().map(|limit| limit.charged).collect()
}

#[tokio::test(start_paused = true)]
async fn denial_reports_exactly_the_limit_that_a_final_total_keeps() {
    let (cluster, limits) = start(Delivery::After(Duration::from_millis(500)), 101);
    let denied = across_the_end(&cluster, cluster.check(&limits, "k")).await.unwrap();
    assert_eq!(cluster.check(&limits, "k").await.unwrap(), denied);
    assert_eq!(charged(denied.decision), [false, true, false, false]);
    assert_eq!(totals(&cluster), [vec![0], vec![50, 0]]);
}

#[tokio::test(start_paused = true)]
async fn repeat_does_not_charge_a_kept_limit_again_and_settles_only_its_overrun() {
    for (actual, overrun) in [(20, 0), (70, 20)] {
        let (cluster, limits) = start(Delivery::Unreachable, 50);
        let service = cluster.service();
        let request = v1::ReserveRequest { limits: limits.into(), idempotency_key: "k".into(), ..Default::default() };
        let failed = across_the_end(&cluster, service.reserve(Request::new(request.clone()))).await;
        assert!(may_have_charged(&failed.unwrap_err()));

        cluster.set_network(|_, _| PROMPT);
        let granted = service.reserve(Request::new(request)).await.unwrap().into_inner();
        assert_eq!((charged(granted.decision), totals(&cluster)), (vec![true; 4], [vec![50], vec![50, 0]]));
        let settle =
            v1::SettleRequest { handle: granted.handle.unwrap().text, actual: vec![actual], ..Default::default() };
        service.settle(Request::new(settle)).await.unwrap();
        assert_eq!(totals(&cluster), [vec![actual], vec![50, overrun]]);
    }
}
