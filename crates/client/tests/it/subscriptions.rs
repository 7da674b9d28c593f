//! Tests scheduled changes, syncs and recorded totals on the fake cluster.

use std::future::IntoFuture as _;
use std::time::Duration;

use quorate_client::testing::FakeCluster;
use quorate_client::{Assignment, ChangeTime, Error, ErrorKind, PlanChange, PlanSync, limit};
use tokio::time::sleep;

const POLICIES: &str = r#"
policy = [
    { name = "final", algorithm = "fixed_window", limit = 100, calendar = "day", record_usage = true, final_after = "0s" },
    { name = "closing", algorithm = "fixed_window", limit = 100, calendar = "day", record_usage = true, final_after = "1d" },
]
plan = [{ name = "pro", limits = { final = { limit = 1000 }, closing = {} } }]
"#;

async fn totals(cluster: &FakeCluster, policy: &str) -> Vec<(u64, Option<u64>)> {
    cluster.admin().usage_get(policy, "acme").await.unwrap().iter().map(|window| (window.used, window.limit)).collect()
}

#[tokio::test(start_paused = true)]
async fn cancellation_keeps_the_last_total_and_a_reset_reports_what_it_clears() {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect().await.unwrap();
    cluster.admin().plan_assign(Assignment::new("acme", "pro")).await.unwrap();
    let canceled =
        cluster.admin().plan_change(PlanChange::unassign("acme").with_at(ChangeTime::PeriodEnd)).await.unwrap();
    assert_eq!(
        canceled.current.scheduled.unwrap().at,
        cluster.admin().usage_get("final", "acme").await.unwrap()[0].end
    );
    assert!(client.check("final", "acme").cost(600).await.unwrap().allowed);

    cluster.advance(Duration::from_secs(24 * 3600));
    let client = cluster.connect().await.unwrap();
    assert!(client.check("final", "acme").cost(7).await.unwrap().allowed);
    assert_eq!(client.reset("final", "acme").await.unwrap_err().kind(), quorate_client::ErrorKind::NeedsForce);
    assert_eq!(client.reset("final", "acme").force(true).outcome().await.unwrap().cleared, Some(7));
    assert_eq!(totals(&cluster, "final").await, [(600, Some(1000)), (0, Some(100))]);
}

#[tokio::test(start_paused = true)]
async fn denial_reports_exactly_the_limit_that_a_final_total_keeps() {
    let cluster = FakeCluster::builder().toml(POLICIES).shards(4).build().unwrap();
    let client = cluster.connect().await.unwrap();
    let other = (0..).map(|number| format!("k{number}")).find(|key| !cluster.on_one_shard(key, "acme")).unwrap();
    cluster.set_slow(Duration::from_millis(10));
    let limits = [limit("closing", "acme").cost(5), limit("final", "acme").cost(5), limit("final", other).cost(101)];
    let end_period = async {
        while cluster.granted("final", "acme") == 0 {
            sleep(Duration::from_millis(1)).await;
        }
        let make_final = async {
            sleep(Duration::from_millis(2)).await;
            cluster.advance(Duration::from_millis(1));
        };
        let (admin, change) = (cluster.admin(), PlanChange::assign(Assignment::new("acme", "pro")));
        tokio::join!(admin.plan_change(change.with_end_period(true)), make_final).0.unwrap();
    };
    let (denied, ()) = tokio::join!(client.check_all(limits).into_future(), end_period);
    assert_eq!(Vec::from_iter(denied.unwrap().limits.iter().map(|limit| limit.charged)), [false, true, false]);
    assert_eq!(totals(&cluster, "closing").await, [(0, Some(100))]);
    assert_eq!(totals(&cluster, "final").await, [(5, Some(100)), (0, Some(1000))]);
}

#[tokio::test(start_paused = true)]
async fn overtaken_sync_reads_again_up_to_twenty_times() {
    for (overtaken, expected_reads, expected) in
        [(0, 1, None), (19, 20, None), (20, 20, Some(ErrorKind::StaleRevision))]
    {
        let cluster = FakeCluster::from_toml(POLICIES).unwrap();
        let mut reads = 0;
        let admin = cluster.admin();
        let read = || {
            reads += 1;
            let (admin, is_overtaken) = (&admin, reads <= overtaken);
            async move {
                if is_overtaken {
                    admin.plan_sync("acme", PlanSync::new(None)).await?;
                }
                Ok::<_, Error>(PlanSync::new(Some("pro")))
            }
        };
        let failure = admin.plan_sync_with("acme", read).await.err().map(|error| error.kind());
        assert_eq!((reads, failure), (expected_reads, expected));
        assert_eq!(cluster.remaining("final", "acme"), Some(if expected.is_none() { 1000 } else { 100 }));
    }
}
