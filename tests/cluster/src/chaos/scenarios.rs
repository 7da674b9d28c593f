//! The steps of each chaos scenario: inject the fault, wait, remove the fault and wait for recovery.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use quorate_client::admin::NodeRemoval;
use tokio::time::{Instant, sleep};

use super::catalog::SEGMENT_BYTES;
use super::drift_probe::DriftProbe;
use super::trial::Trial;
use crate::faults::faulty_node::Fault;
use crate::faults::netns::Partition;
use crate::harness::health::{member, spread};
use crate::wait::until;

/// One hour in seconds.
const HOUR: i64 = 3_600;

pub(super) async fn rolling(trial: &mut Trial) {
    let peak = trial.peak().await;
    trial.notes.push(format!("{} checks/s", peak / 2));
    trial.load.pace(peak / 2);
    sleep(Duration::from_secs(2)).await;
    for node in 0..trial.cluster.len() {
        trial.record_fault();
        assert!(trial.cluster.stopped(node).await, "the node did not shut down cleanly: {}", trial.cluster.log(node));
        trial.cluster.restart(node);
        trial.wait_for_recovery().await;
    }
}

/// Partitions the leader (or a follower, if `leader` is false) from the network, then heals the partition.
pub(super) async fn partition(trial: &mut Trial, leader: bool, partition: Partition) {
    let (leads, follows) = trial.leader().await;
    let node = if leader { leads } else { follows };
    trial.record_fault();
    trial.cluster.partition(node, Some(partition));
    sleep(trial.fault_duration).await;
    trial.cluster.partition(node, None);
    trial.wait_for_recovery().await;
}

pub(super) async fn flapping(trial: &mut Trial) {
    let (leader, follower) = trial.leader().await;
    trial.record_fault();
    let ends = Instant::now() + trial.fault_duration;
    while Instant::now() < ends {
        let (away, there) = (200 + trial.draw.below(1_300), 100 + trial.draw.below(900));
        let (machine, peer) = trial.cluster.machines(leader, follower);
        machine.partition(Partition::Both, &[peer]).expect("the partition can be set up");
        sleep(Duration::from_millis(away)).await;
        machine.join().expect("the partition can be healed");
        sleep(Duration::from_millis(there)).await;
    }
    trial.wait_for_recovery().await;
}

pub(super) async fn half_open(trial: &mut Trial) {
    let (leader, follower) = trial.leader().await;
    trial.record_fault();
    let (machine, peer) = trial.cluster.machines(leader, follower);
    machine.make_half_open(&[peer]).expect("the connections can be made half-open");
    sleep(trial.fault_duration).await;
    machine.join().expect("the partition can be healed");
    trial.wait_for_recovery().await;
}

pub(super) async fn paused(trial: &mut Trial) {
    let (leader, _) = trial.leader().await;
    trial.record_fault();
    trial.cluster.pause(leader);
    sleep(trial.fault_duration).await;
    trial.cluster.resume(leader);
    trial.wait_for_recovery().await;
}

pub(super) async fn all_killed(trial: &mut Trial) {
    trial.record_fault();
    (0..trial.cluster.len()).for_each(|node| trial.cluster.kill(node));
    (0..trial.cluster.len()).for_each(|node| trial.cluster.restart(node));
    trial.wait_for_recovery().await;
}

pub(super) async fn killed(trial: &mut Trial) {
    for _ in 0..8 {
        let node = trial.draw.below(trial.cluster.len() as u64) as usize;
        trial.record_fault();
        trial.cluster.kill(node);
        sleep(Duration::from_millis(trial.draw.below(3_000))).await;
        trial.cluster.restart(node);
        trial.wait_for_recovery().await;
    }
}

pub(super) async fn growing(trial: &mut Trial) {
    trial.logs_are_complete = false;
    let first = trial.cluster.endpoints()[..3].to_vec();
    trial.record_fault();
    (3..5).for_each(|node| trial.cluster.join(node, &first));
    let began = Instant::now();
    spread(&trial.admin, &trial.cluster, &[0, 1, 2, 3, 4]).await;
    trial.notes.push(format!("rebalanced after {:.0} s", began.elapsed().as_secs_f64()));
    // Remove one of the original nodes and one of those that joined.
    let gone = [trial.draw.below(3) as usize, 3 + trial.draw.below(2) as usize];
    trial.record_fault();
    let began = Instant::now();
    for node in gone {
        remove(trial, node).await;
        trial.cluster.ended(node).await;
    }
    let left: Vec<usize> = (0..5).filter(|node| !gone.contains(node)).collect();
    spread(&trial.admin, &trial.cluster, &left).await;
    trial.notes.push(format!("removed after {:.0} s", began.elapsed().as_secs_f64()));
    trial.wait_for_recovery().await;
}

pub(super) async fn replaced(trial: &mut Trial) {
    trial.logs_are_complete = false;
    let (dead, _) = trial.leader().await;
    let members = trial.cluster.endpoints()[..3].to_vec();
    let id = member(&trial.admin, &trial.cluster, dead).await;
    trial.record_fault();
    trial.cluster.kill(dead);
    trial.cluster.join(3, &members);
    let heir = member(&trial.admin, &trial.cluster, 3).await;
    let began = Instant::now();
    trial
        .admin
        .node_remove(NodeRemoval { node: id, heir: Some(heir), ..NodeRemoval::default() })
        .await
        .expect("the dead node can be replaced");
    let left: Vec<usize> = (0..4).filter(|node| *node != dead).collect();
    spread(&trial.admin, &trial.cluster, &left).await;
    trial.notes.push(format!("replaced after {:.0} s", began.elapsed().as_secs_f64()));
    trial.wait_for_recovery().await;
}

async fn remove(trial: &Trial, node: usize) {
    let id = member(&trial.admin, &trial.cluster, node).await;
    trial.admin.node_remove(NodeRemoval { node: id, ..NodeRemoval::default() }).await.expect("the node can be removed");
}

/// Fills a node's disk almost completely, then completely, and then frees the space.
pub(super) async fn full(trial: &mut Trial, leader: bool) {
    let (leads, follows) = trial.leader().await;
    let node = if leader { leads } else { follows };
    let disk = trial.cluster.data_directory(node);
    let filler = disk.join("filler");
    trial.record_fault();
    fill(&filler, SEGMENT_BYTES);
    until("the node leads nothing while its disk is nearly full", || async {
        let status = trial.admin.status().await.ok()?;
        let place = &trial.cluster.endpoints()[node];
        let status = status.nodes.into_iter().find(|node| node.address == *place)?;
        (status.leads == 0 && status.warnings.iter().any(|warning| warning.contains("disk"))).then_some(())
    })
    .await;
    trial.load.pace(3 * trial.load.rate());
    // Keep filling the disk, since log compaction frees space.
    until("the node reports that its log is out of disk space", || async {
        fill(&filler, 0);
        trial.cluster.log(node).contains("the log is waiting for disk space").then_some(())
    })
    .await;
    trial.new_policies().await;
    until("the node reports that its control store is out of disk space", || async {
        fill(&filler, 0);
        trial.cluster.log(node).contains("the control store is waiting for free disk space").then_some(())
    })
    .await;
    sleep(trial.fault_duration).await;
    std::fs::remove_file(&filler).expect("the filler file can be removed");
    assert!(trial.cluster.runs(node), "a full disk stopped the node: {}", trial.cluster.log(node));
    trial.wait_for_recovery().await;
}

/// Appends to `file` until only `left` bytes are free on its file system.
fn fill(file: &Path, left: u64) {
    let mut file = File::options().create(true).append(true).open(file).expect("the disk can be written");
    let space = rustix::fs::fstatvfs(&file).expect("the file system reports its free space");
    let mut bytes = (space.f_bavail * space.f_frsize).saturating_sub(left);
    while bytes > 0 {
        let piece = bytes.min(1 << 16);
        if file.write_all(&vec![1; piece as usize]).is_err() {
            return;
        }
        bytes -= piece;
    }
}

pub(super) async fn slow_sync(trial: &mut Trial) {
    let (leader, _) = trial.leader().await;
    trial.record_fault();
    let began = Instant::now();
    trial.cluster.inject(leader, Fault::SlowSync(Duration::from_secs(1)));
    until("the node with the slow disk gives up all leadership", || async {
        let status = trial.admin.status().await.ok()?;
        let place = &trial.cluster.endpoints()[leader];
        status.nodes.iter().any(|node| node.address == *place && node.leads == 0).then_some(())
    })
    .await;
    trial.notes.push(format!("leads nothing after {:.0} s", began.elapsed().as_secs_f64()));
    sleep(trial.fault_duration).await;
    trial.cluster.inject(leader, Fault::SlowSync(Duration::ZERO));
    trial.wait_for_recovery().await;
}

pub(super) async fn failing_sync(trial: &mut Trial) {
    let (leader, _) = trial.leader().await;
    trial.record_fault();
    trial.cluster.inject(leader, Fault::FailingSync);
    assert_eq!(trial.cluster.ended(leader).await, Some(1), "a node whose disk fails must exit with code 1");
    let log = trial.cluster.log(leader);
    let last = log.lines().last().unwrap_or_default();
    assert!(last.contains("disk"), "the last log line must name the disk: {last}");
    trial.cluster.restart(leader);
    trial.wait_for_recovery().await;
}

pub(super) async fn clock(trial: &mut Trial, leader: bool) {
    let (leads, follows) = trial.leader().await;
    let node = if leader { leads } else { follows };
    let probe = DriftProbe::watch(&trial.client).await;
    for ahead in [HOUR, -HOUR] {
        trial.record_fault();
        trial.cluster.inject(node, Fault::Clock(ahead));
        sleep(trial.fault_duration).await;
        until("the node warns about its clock", || async {
            let status = trial.admin.status().await.ok()?;
            let off = status.nodes.iter().find(|status| status.address == trial.cluster.endpoints()[node])?;
            off.warnings.iter().any(|warning| warning.contains("clock")).then_some(())
        })
        .await;
    }
    trial.cluster.inject(node, Fault::Clock(0));
    trial.wait_for_recovery().await;
    drift(trial, probe).await;
}

pub(super) async fn clock_and_loss(trial: &mut Trial) {
    let (leader, other) = trial.leader().await;
    let probe = DriftProbe::watch(&trial.client).await;
    trial.record_fault();
    trial.cluster.inject(other, Fault::Clock(HOUR));
    sleep(trial.fault_duration / 2).await;
    trial.record_fault();
    trial.cluster.kill(leader);
    sleep(trial.fault_duration * 2).await;
    trial.cluster.inject(other, Fault::Clock(0));
    trial.cluster.restart(leader);
    trial.wait_for_recovery().await;
    drift(trial, probe).await;
}

async fn drift(trial: &mut Trial, probe: DriftProbe) {
    let drift = probe.end().await;
    trial.notes.push(format!(
        "refills at most {} ms early and {} ms late",
        drift.early.as_millis(),
        drift.late.as_millis()
    ));
}
