//! Tests the client against stored answers that only an outage or a late refund leaves behind.

use std::time::Duration;

use crate::testing::FakeCluster;
use crate::{RequestId, limit};

const POLICY: &str = "[[policy]]\nname = \"p\"\nalgorithm = \"sliding_log\"\nlimit = 1\nwindow = \"2s\"\n";
const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn waiting_call_stays_with_an_incomplete_denial_and_then_gives_it_up() {
    let cluster = FakeCluster::builder().toml(POLICY).follow_tokio_time().build().unwrap();
    let client = cluster.connect().await.unwrap();
    let other = (0..).map(|number| format!("k{number}")).find(|key| !cluster.on_one_shard("k", key)).unwrap();
    let acquire = async |id: RequestId| {
        let call = client.acquire_all([limit("p", "k"), limit("p", &*other)]).deadline(5 * SECOND);
        call.request_id(id).await.unwrap().allowed
    };
    assert!(client.check("p", "k").await.unwrap().allowed);
    let _ = tokio::time::timeout(SECOND, acquire(RequestId::new("order").retry(true))).await;

    // A denial leaves out the part whose shard has not answered.
    let part = {
        let mut state = cluster.nodes.lock();
        let parts = &mut state.records.charges.last_mut().unwrap().parts;
        parts.remove(parts.iter().position(|part| part.decision.allowed).unwrap())
    };
    assert!(!acquire("order".into()).await);
    tokio::time::sleep(SECOND).await;
    assert_eq!(cluster.nodes.lock().records.attempts.given_up.len(), 1);
    cluster.nodes.lock().records.charges.last_mut().unwrap().parts.push(part);
    assert!(acquire("order".into()).await);
    assert_eq!(cluster.remaining("p", &other), Some(0));
}

#[tokio::test]
async fn repeat_is_not_charged_again_after_a_refund_that_a_final_total_has_ignored() {
    let policy = "[[policy]]\nname = 'p'\nalgorithm = 'fixed_window'\nlimit = 9\nwindow = '1s'\nrecord_usage = true\n\
                  final_after = '0s'\nkeep_usage = '5m'";
    let cluster = FakeCluster::from_toml(policy).unwrap();
    let client = cluster.connect().await.unwrap();
    let check = || client.check("p", "k").cost(4).request_id(RequestId::new("order").charge_if_refunded());
    let grant = check().await.unwrap();
    cluster.advance(2 * SECOND);
    assert_eq!(client.refund(grant).await.unwrap(), 0);
    assert_eq!(check().await.unwrap().ended.unwrap().charged, [4]);
    assert_eq!(cluster.admin().usage_get("p", "k").await.unwrap().iter().map(|total| total.used).sum::<u64>(), 4);
}
