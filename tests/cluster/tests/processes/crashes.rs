//! Crashes nodes at every stage of every kind of write and restarts them. No charge may be lost or duplicated, and the
//! cluster must recover.
//!
//! `QUORATE_LONG=1` runs fifty rounds, and `QUORATE_SEED` selects other random choices. With `QUORATE_KEEP=1`, the data
//! directories of a failed test are kept.

use std::future::ready;

use quorate_tests::faults::faulty_node::{CrashPoint, Fault, Stage, WriteKind};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::wait_for_leaders;
use quorate_tests::harness::operator::init_through;
use quorate_tests::load::audit::Audit;
use quorate_tests::random::{SeededRng, seed, times};

/// Log segment size in bytes. It is tiny, so that segments roll over and are purged often.
const SMALL: &str = "4096";

/// The kinds of write that a running node makes, each with the largest count at which to crash.
const WRITES: [(WriteKind, u64); 7] = [
    (WriteKind::Append, 50),
    (WriteKind::Vote, 2),
    (WriteKind::Segment, 2),
    (WriteKind::SegmentName, 2),
    (WriteKind::Purge, 2),
    (WriteKind::Snapshot, 3),
    (WriteKind::SnapshotName, 2),
];

/// Initializes a cluster of three nodes, each of which crashes twice meanwhile: while writing its member file, and
/// while renaming it.
async fn init_with_crashes(draw: &mut SeededRng, sync: &str) -> Cluster {
    let mut cluster = Cluster::planned(3).faulty().with_flags(&["--small", SMALL, "--log-sync", sync]);
    let first = draw.below(3) as usize;
    let crash_now =
        |node: usize, write| Fault::Crash(CrashPoint { stage: Stage::ALL[(node + first) % 3], write, count: 1 });
    (0..3).for_each(|node| cluster.restart_with(node, crash_now(node, WriteKind::Member)));
    // Any node may take over from a coordinator that crashed.
    let made = init_through(cluster.admin(), cluster.endpoints(), Some(2));
    let wait_for_crash = async {
        let mut armed = vec![0, 1, 2, 0, 1, 2];
        while !armed.is_empty() {
            let dead = cluster.wait_for_crash(&armed, || ready(())).await;
            armed.remove(armed.iter().position(|node| *node == dead).expect("the crashed node had a crash point"));
            if armed.contains(&dead) {
                cluster.restart_with(dead, crash_now(dead, WriteKind::MemberName));
            } else {
                cluster.restart(dead);
            }
        }
    };
    tokio::join!(made, wait_for_crash);
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_during_any_write_loses_no_charge() {
    let mut draw = SeededRng(seed());
    for round in 0..times(1, 50) {
        // Killing a process loses no written data, so both sync modes must pass.
        let sync = ["always", "interval"][round as usize % 2];
        let mut audit = Audit::start(init_with_crashes(&mut draw, sync).await).await;
        for (write, latest) in WRITES {
            for stage in Stage::ALL {
                let crash = CrashPoint { stage, write, count: 1 + draw.below(latest) };
                let dead = audit.crash_one(&mut draw, crash).await;
                audit.cluster.restart(dead);
                wait_for_leaders(&audit.admin).await;
            }
        }
        // Checkpoints are seconds apart, so only the stage that tears one is tried.
        let torn = CrashPoint { stage: Stage::In, write: WriteKind::Checkpoint, count: 1 };
        let dead = audit.crash_one(&mut draw, torn).await;
        audit.cluster.restart(dead);
        wait_for_leaders(&audit.admin).await;
        // Recovery zeroes a torn append at the next start; crash during that write too.
        for stage in Stage::ALL {
            let torn = CrashPoint { stage: Stage::In, write: WriteKind::Append, count: 1 + draw.below(50) };
            let dead = audit.crash_one(&mut draw, torn).await;
            audit.cluster.restart_with(dead, Fault::Crash(CrashPoint { stage, write: WriteKind::Repair, count: 1 }));
            audit.cluster.wait_for_crash(&[dead], || ready(())).await;
            audit.cluster.restart(dead);
            wait_for_leaders(&audit.admin).await;
        }
        audit.end().await;
    }
}
