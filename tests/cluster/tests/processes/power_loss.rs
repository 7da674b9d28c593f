//! Simulated power loss on all nodes under load: unsynced writes are lost or torn, and every answered charge must
//! survive.
//!
//! `QUORATE_LONG=1` runs 200 power losses, and `QUORATE_SEED` selects other random choices.

use std::process::Command;

use quorate_client::admin::Admin;
use quorate_tests::faults::faulty_node::Fault;
use quorate_tests::harness::health::{agree, wait_for_leaders};
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::harness::tool::end;
use quorate_tests::harness::{Cluster, command};
use quorate_tests::load::audit::Audit;
use quorate_tests::load::background::{LIMIT, POLICY, verify_limits};
use quorate_tests::load::batch::ask;
use quorate_tests::random::{SeededRng, seed, times};
use quorate_tests::wait::until;

use crate::backup::quorate;

/// Tiny log segments, so that power also fails during segment rollover and purging.
const SMALL: [&str; 2] = ["--small", "4096"];

fn lose_power(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.kill(*node));
    nodes.iter().for_each(|node| cluster.restart(*node));
}

fn all_lose_power(cluster: &mut Cluster) {
    lose_power(cluster, &[0, 1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_loss_on_all_nodes_loses_no_answered_charge() {
    let mut draw = SeededRng(seed());
    let cluster = Cluster::planned(3).with_flags(&SMALL).losing_power(draw.below(u64::MAX)).started();
    let mut audit = Audit::start(cluster).await;
    for _ in 0..times(5, 200) {
        audit.answers(draw.below(600) as usize).await;
        all_lose_power(&mut audit.cluster);
    }
    audit.end().await;
}

const AT_INTERVALS: [&str; 6] =
    ["--log-sync", "interval", "--log-sync-interval-ms", "10000", "--log-segment-bytes", "1048576"];

/// With `log.sync = "interval"`, a power loss may lose the charges of the last interval but no earlier ones. The
/// replicas must agree afterwards, whether or not some of them kept those charges.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interval_sync_loses_only_the_tail_of_the_log() {
    let mut draw = SeededRng(seed());
    let cluster = Cluster::planned(3).with_flags(&AT_INTERVALS).losing_power(draw.below(u64::MAX)).started();
    let audit = Audit::start(cluster).await;
    audit.answers(500).await;
    let (mut cluster, admin, client, ledger, checks) = audit.close().await;
    for round in 0..times(3, 100) {
        agree(&admin).await;
        // Force an election: a node syncs its whole log when it votes.
        let status = admin.status().await.expect("the healthy cluster reports its status");
        let shard = status.shards.first().expect("the cluster has shards");
        let successor =
            shard.replicas.iter().find(|replica| Some(replica.node) != shard.leader).expect("the shard has a follower");
        until("the leadership is transferred", || async { admin.transfer_leader(shard.id, successor.node).await.ok() })
            .await;
        let late: Vec<String> = (0..20).map(|key| format!("late-{round}-{key}")).collect();
        let before = ask(&client, POLICY, &late, LIMIT as usize / 2, 64).await;

        let (one, other) = (draw.below(3) as usize, draw.below(2) as usize + 1);
        let unlucky = [vec![0, 1, 2], vec![one, (one + other) % 3], vec![one]][round as usize % 3].clone();
        if unlucky.len() == 1 {
            agree(&admin).await;
        }
        lose_power(&mut cluster, &unlucky);
        wait_for_leaders(&admin).await;
        let after = ask(&client, POLICY, &late, LIMIT as usize, 64).await;
        assert!(before.failed.is_empty() && after.failed.is_empty(), "{:?} {:?}", before.failed, after.failed);
        for (key, granted) in after.granted {
            let all = before.granted[&key] + granted;
            assert!(all >= LIMIT, "{key} was charged twice");
            assert!(all == LIMIT || unlucky.len() > 1, "a charge of {key} was lost although only one node lost power");
        }
    }
    verify_limits(&client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));
    agree(&admin).await;
    for node in 0..3 {
        assert!(cluster.stopped(node).await, "the node did not shut down cleanly: {}", cluster.log(node));
        ledger.assert_in_log(&cluster.data_directory(node));
    }
}

/// One node is paused while the other two lose committed entries in a power loss. The paused node then holds entries
/// that no other node has, and must discard its state and resync.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_resets_if_the_majority_lost_committed_entries() {
    let mut draw = SeededRng(seed());
    let cluster = Cluster::planned(3).with_flags(&AT_INTERVALS).losing_power(draw.below(u64::MAX)).started();
    let mut audit = Audit::start(cluster).await;
    // A check in flight gets no decision if its session is lost too. So wait until the client has its sessions, and
    // apply a policy, which syncs the nodes' logs.
    audit.answers(300).await;
    apply(&audit.admin, &yearly("synced", 1)).await;
    let mut started_over = false;
    // Retry, because a node may happen to sync just before the power loss.
    for _ in 0..20 {
        // Otherwise only the last few entries are lost, which a follower does not yet know to be committed.
        (0..3).for_each(|node| audit.cluster.inject(node, Fault::NoWriteback));
        audit.answers(300).await;
        let keeper = draw.below(3) as usize;
        audit.cluster.pause(keeper);
        lose_power(&mut audit.cluster, &[(keeper + 1) % 3, (keeper + 2) % 3]);
        audit.answers(300).await;
        audit.cluster.resume(keeper);
        wait_for_leaders(&audit.admin).await;
        // The keeper of an earlier round may have logged the line only after that round's check.
        started_over = (0..3).any(|node| audit.cluster.log(node).contains("this replica starts over"));
        if started_over {
            break;
        }
    }
    assert!(started_over, "no power loss made the majority lose committed entries");
    // Until the last keeper hears from the new leader, it has the lost entries, perhaps up to the others' index.
    all_apply_new_entries(&audit.admin).await;
    let (_cluster, admin, ..) = audit.close().await;
    agree(&admin).await;
}

/// Waits until the three replicas of each shard have applied an entry beyond the present end of all their logs.
async fn all_apply_new_entries(admin: &Admin) {
    let shards = || async {
        let shards = admin.status().await.ok()?.shards;
        (!shards.is_empty() && shards.iter().all(|shard| shard.replicas.len() == 3)).then_some(shards)
    };
    for before in until("all replicas report", shards).await {
        let end = before.replicas.iter().map(|replica| replica.last_index).max().expect("the shard has replicas");
        until("all replicas apply a new entry", || async {
            let now = shards().await?.into_iter().find(|shard| shard.id == before.id)?;
            now.replicas.iter().all(|replica| replica.applied_index > end).then_some(())
        })
        .await;
    }
}

/// Waits until the shard answers a peek, and returns the answer. A status may still name the leader from before a restart.
async fn peek(cluster: &Cluster) -> serde_json::Value {
    until("the shard answers", || async {
        let output = quorate(cluster, &["peek", "year", "acme", "--json"]);
        (output.code == 0).then(|| output.json())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn charges_that_a_majority_lost_to_old_disks_can_be_restored() {
    let (mut cluster, old) = (Cluster::start(3), tempfile::tempdir().expect("a temporary directory"));
    let admin = cluster.init(Some(1)).await;
    apply(&admin, &yearly("year", 100)).await;
    agree(&admin).await;
    for node in [1, 2] {
        cluster.pause(node);
        let copy = old.path().join(node.to_string());
        assert_eq!(end(Command::new("cp").arg("-a").arg(cluster.data_directory(node)).arg(copy)).code, 0);
        cluster.resume(node);
    }
    // The first node must have stored that an entry is committed, which it does with a later one.
    for _ in 0..3 {
        let charged = quorate(&cluster, &["check", "year", "acme", "--cost", "7"]);
        assert_eq!(charged.code, 0, "{charged:?}");
        agree(&admin).await;
    }
    let term = agree(&admin).await.shards[0].term;
    (0..3).for_each(|node| cluster.kill(node));
    for node in [1, 2] {
        std::fs::remove_dir_all(cluster.data_directory(node)).unwrap();
        let copy = old.path().join(node.to_string());
        assert_eq!(end(Command::new("cp").arg("-a").arg(copy).arg(cluster.data_directory(node))).code, 0);
        cluster.restart(node);
    }
    // Otherwise the first node could win the next election.
    while peek(&cluster).await["receipt"]["term"].as_u64().unwrap() <= term.0 {
        lose_power(&mut cluster, &[1, 2]);
    }
    cluster.restart(0);
    until("the state is saved", || async { cluster.log(0).contains("are saved in `diverged`").then_some(()) }).await;

    let mut restored = Cluster::planned(1);
    let files = std::fs::read_dir(cluster.data_directory(0).join("diverged")).unwrap();
    let mut restore = command("quorated");
    restore.arg("restore").args(files.map(|file| file.unwrap().path()));
    let address = &restored.endpoints()[0];
    restore.args(["--members", address, "--advertise", address, "--token", "after-the-loss", "--data-dir"]);
    let output = end(restore.arg(restored.data_directory(0)));
    assert_eq!(output.code, 0, "{output:?}");
    restored.restart(0);
    assert_eq!(peek(&restored).await["limits"][0]["remaining"], 79);
}

/// Shows that these tests can fail: with an fsync that persists nothing, they must detect lost charges.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lying_fsync_is_detected() {
    let cluster = Cluster::planned(3).with_flags(&["--log-segment-bytes", "1048576"]).losing_power(seed()).started();
    let mut audit = Audit::start(cluster).await;
    audit.answers(300).await;
    (0..3).for_each(|node| audit.cluster.inject(node, Fault::LyingSync));
    audit.answers(300).await;
    all_lose_power(&mut audit.cluster);
    wait_for_leaders(&audit.admin).await;
    let (mut cluster, admin, client, ledger, checks) = audit.close().await;
    let problem = verify_limits(&client, &checks).await.expect_err("charges were forgotten");
    assert!(problem.contains("after a charge was forgotten"), "{problem}");
    agree(&admin).await;
    for node in 0..3 {
        assert!(cluster.stopped(node).await, "the node did not shut down cleanly: {}", cluster.log(node));
        assert!(!ledger.missing_from(&cluster.data_directory(node)).is_empty(), "every log must have lost charges");
    }
}
