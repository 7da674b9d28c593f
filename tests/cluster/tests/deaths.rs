//! Nodes that die in the middle of a write, of each kind and at each moment in it, and come back: nothing is forgotten, nothing is
//! charged twice, and the cluster is well again.
//!
//! `QUORATE_LONG=1 cargo test -p quorate-tests --test deaths` does all of it fifty times; `QUORATE_SEED` has it happen otherwise,
//! and with `QUORATE_KEEP=1` the nodes' directories outlive a test that fails.

use std::future::ready;

use quorate_tests::Cluster;
use quorate_tests::audit::Audit;
use quorate_tests::draw::{Draw, seed, times};
use quorate_tests::frail::{Death, Moment, Trouble, Write};
use quorate_tests::health::has_recovered;
use quorate_tests::operator::found;

/// Bytes of a segment: few, so that the log soon goes on in another, and is purged.
const SMALL: &str = "4096";

/// What a node writes while it runs, and in which write of the kind it dies at the latest.
const WRITES: [(Write, u64); 7] = [
    (Write::Append, 50),
    (Write::Vote, 2),
    (Write::Segment, 2),
    (Write::SegmentName, 2),
    (Write::Purge, 2),
    (Write::Snapshot, 3),
    (Write::SnapshotName, 2),
];

/// Three nodes, each of which dies twice while a cluster is made of them: in writing down whose it is, and in giving that its name.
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
            doomed.remove(doomed.iter().position(|node| *node == dead).expect("it was doomed"));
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
async fn a_death_in_any_write_takes_nothing_with_it() {
    let mut draw = Draw(seed());
    for round in 0..times(1, 50) {
        // A process that is killed forgets nothing, however seldom the log is synced.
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
        // What is left of a write is overwritten at the next start: which may end in that.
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
