//! Crashes nodes at every stage of every kind of write and restarts them. No charge may be lost or duplicated, and the
//! cluster must recover.
//!
//! `QUORATE_LONG=1` runs fifty rounds, and `QUORATE_SEED` selects other random choices. With `QUORATE_KEEP=1`, the data
//! directories of a failed test are kept.

use std::future::ready;

use quorate_tests::Cluster;
use quorate_tests::audit::Audit;
use quorate_tests::draw::{Draw, seed, times};
use quorate_tests::frail::{Death, Moment, Trouble, Write};
use quorate_tests::health::has_recovered;
use quorate_tests::operator::found;

/// Log segment size in bytes. It is tiny, so that segments roll over and are purged often.
const SMALL: &str = "4096";

/// The kinds of write that a running node makes, each with the largest count at which to crash.
const WRITES: [(Write, u64); 7] = [
    (Write::Append, 50),
    (Write::Vote, 2),
    (Write::Segment, 2),
    (Write::SegmentName, 2),
    (Write::Purge, 2),
    (Write::Snapshot, 3),
    (Write::SnapshotName, 2),
];

/// Initializes a cluster of three nodes, each of which crashes twice meanwhile: while writing its member file, and
/// while renaming it.
async fn founded(draw: &mut Draw, sync: &str) -> Cluster {
    let mut cluster = Cluster::planned(3).frail().with_flags(&["--small", SMALL, "--log-sync", sync]);
    let first = draw.below(3) as usize;
    let die = |node: usize, write| Trouble::Die(Death { moment: Moment::ALL[(node + first) % 3], write, count: 1 });
    (0..3).for_each(|node| cluster.restart_to(node, die(node, Write::Member)));
    let made = found(cluster.endpoints(), Some(2));
    let died = async {
        let mut doomed = vec![0, 1, 2, 0, 1, 2];
        while !doomed.is_empty() {
            let dead = cluster.died(&doomed, || ready(())).await;
            doomed.remove(doomed.iter().position(|node| *node == dead).expect("the crashed node had a crash point"));
            if doomed.contains(&dead) {
                cluster.restart_to(dead, die(dead, Write::MemberName));
            } else {
                cluster.restart(dead);
            }
        }
    };
    tokio::join!(made, died);
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_during_any_write_loses_no_charge() {
    let mut draw = Draw(seed());
    for round in 0..times(1, 50) {
        // Killing a process loses no written data, so both sync modes must pass.
        let sync = ["always", "interval"][round as usize % 2];
        let mut audit = Audit::begin(founded(&mut draw, sync).await).await;
        for (write, latest) in WRITES {
            for moment in Moment::ALL {
                let death = Death { moment, write, count: 1 + draw.below(latest) };
                let dead = audit.dies(&mut draw, death).await;
                audit.cluster.restart(dead);
                has_recovered(&audit.admin).await;
            }
        }
        // Recovery zeroes a torn append at the next start; crash during that write too.
        for moment in Moment::ALL {
            let torn = Death { moment: Moment::In, write: Write::Append, count: 1 + draw.below(50) };
            let dead = audit.dies(&mut draw, torn).await;
            audit.cluster.restart_to(dead, Trouble::Die(Death { moment, write: Write::Mend, count: 1 }));
            audit.cluster.died(&[dead], || ready(())).await;
            audit.cluster.restart(dead);
            has_recovered(&audit.admin).await;
        }
        audit.end().await;
    }
}
