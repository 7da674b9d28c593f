//! All nodes lose power at once, again and again, under load: what was not synced is lost or torn, and every answered charge is there.
//!
//! `QUORATE_LONG=1 cargo test -p quorate-tests --test power` does it two hundred times; `QUORATE_SEED` has it happen otherwise.

use quorate_tests::audit::Audit;
use quorate_tests::chaos::load::{LIMIT, POLICY, exact};
use quorate_tests::draw::{Draw, seed, times};
use quorate_tests::frail::Trouble;
use quorate_tests::health::{agree, has_recovered};
use quorate_tests::load::ask;
use quorate_tests::{Cluster, until};

/// Bytes of a segment: few, so that power also fails while the log goes on in another, and is purged.
const SMALL: [&str; 2] = ["--small", "4096"];

fn lose_power(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.kill(*node));
    nodes.iter().for_each(|node| cluster.restart(*node));
}

fn all_lose_power(cluster: &mut Cluster) {
    lose_power(cluster, &[0, 1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loss_of_power_everywhere_takes_no_answered_charge() {
    let mut draw = Draw(seed());
    let cluster = Cluster::planned(3).with_flags(&SMALL).losing_power(draw.below(u64::MAX)).started();
    let mut audit = Audit::begin(cluster).await;
    for _ in 0..times(5, 200) {
        audit.answers(draw.below(600) as usize).await;
        all_lose_power(&mut audit.cluster);
    }
    audit.end().await;
}

const AT_INTERVALS: [&str; 6] =
    ["--log-sync", "interval", "--log-sync-interval-ms", "10000", "--log-segment-bytes", "1048576"];

/// Where the log is synced at intervals, what was answered in the last one may be forgotten, and nothing before it; whether some nodes
/// still know it or none does, they agree in the end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_is_synced_at_intervals_loses_its_end_alone() {
    let mut draw = Draw(seed());
    let cluster = Cluster::planned(3).with_flags(&AT_INTERVALS).losing_power(draw.below(u64::MAX)).started();
    let audit = Audit::begin(cluster).await;
    audit.answers(500).await;
    let (mut cluster, admin, client, ledger, checks) = audit.close().await;
    for round in 0..times(3, 100) {
        agree(&admin).await;
        // Who votes has synced all that it held before.
        let status = admin.status().await.expect("the cluster is well");
        let shard = status.shards.first().expect("it has shards");
        let heir =
            shard.replicas.iter().find(|replica| Some(replica.node) != shard.leader).expect("it has three replicas");
        until("another leads", || async { admin.transfer_leader(shard.id, heir.node).await.ok() }).await;
        let late: Vec<String> = (0..20).map(|key| format!("late-{round}-{key}")).collect();
        let before = ask(&client, POLICY, &late, LIMIT as usize / 2, 64).await;

        let (one, other) = (draw.below(3) as usize, draw.below(2) as usize + 1);
        let unlucky = [vec![0, 1, 2], vec![one, (one + other) % 3], vec![one]][round as usize % 3].clone();
        if unlucky.len() == 1 {
            agree(&admin).await;
        }
        lose_power(&mut cluster, &unlucky);
        has_recovered(&admin).await;
        let after = ask(&client, POLICY, &late, LIMIT as usize, 64).await;
        assert!(before.failed.is_empty() && after.failed.is_empty(), "{:?} {:?}", before.failed, after.failed);
        for (key, granted) in after.granted {
            let all = before.granted[&key] + granted;
            assert!(all >= LIMIT, "{key} was charged twice");
            assert!(all == LIMIT || unlucky.len() > 1, "two of three still know that {key} was charged");
        }
    }
    exact(&client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));
    agree(&admin).await;
    for node in 0..3 {
        assert!(cluster.stopped(node).await, "a node ends in order: {}", cluster.log(node));
        ledger.is_in_log_of(&cluster.data_directory(node));
    }
}

/// A node hung while the two others lost power, and these began again without what all three had agreed on: it knows what nobody else does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_knows_what_all_others_have_forgotten_starts_over() {
    let mut draw = Draw(seed());
    let cluster = Cluster::planned(3).with_flags(&AT_INTERVALS).losing_power(draw.below(u64::MAX)).started();
    let mut audit = Audit::begin(cluster).await;
    let mut started_over = false;
    // Where one of the two happens to lose nothing, nothing is forgotten.
    for _ in 0..20 {
        audit.answers(300).await;
        let keeper = draw.below(3) as usize;
        audit.cluster.pause(keeper);
        lose_power(&mut audit.cluster, &[(keeper + 1) % 3, (keeper + 2) % 3]);
        audit.answers(300).await;
        audit.cluster.resume(keeper);
        has_recovered(&audit.admin).await;
        started_over = audit.cluster.log(keeper).contains("this replica starts over");
        if started_over {
            break;
        }
    }
    assert!(started_over, "two nodes of three never lost what the third one kept");
    let (_cluster, admin, ..) = audit.close().await;
    agree(&admin).await;
}

/// The proof that these tests can fail: a disk that tells of syncs, and does none.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_lies_is_found_out() {
    let cluster = Cluster::planned(3).with_flags(&["--log-segment-bytes", "1048576"]).losing_power(seed()).started();
    let mut audit = Audit::begin(cluster).await;
    audit.answers(300).await;
    (0..3).for_each(|node| audit.cluster.suffer(node, Trouble::LyingSync));
    audit.answers(300).await;
    all_lose_power(&mut audit.cluster);
    has_recovered(&audit.admin).await;
    let (mut cluster, admin, client, ledger, checks) = audit.close().await;
    let problem = exact(&client, &checks).await.expect_err("charges were forgotten");
    assert!(problem.contains("after a charge was forgotten"), "{problem}");
    agree(&admin).await;
    for node in 0..3 {
        assert!(cluster.stopped(node).await, "a node ends in order: {}", cluster.log(node));
        assert!(!ledger.lost_by(&cluster.data_directory(node)).is_empty(), "each log lacks some");
    }
}
