//! The list of chaos scenarios, and the cluster that each one needs.

use std::time::Duration;

use tokio::time::sleep;

use super::deeds;
use super::outcome::Outcome;
use super::trial::Trial;
use crate::Cluster;
use crate::draw::Draw;
use crate::lab::Cut;
use crate::operator::FEW_SHARDS;

/// Size in bytes of the small disk used by the full-disk scenarios. `SEGMENT_BYTES` is the log segment size on it.
const DISK: u64 = 64 << 20;
pub(super) const SEGMENT: u64 = 1 << 20;

/// The environment in which a scenario runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ground {
    /// One [network namespace](crate::faults::netns) per node. Temporary faults last ten seconds.
    Lab,
    /// Loopback, with a proxy in front of each node. Temporary faults last two seconds. Uses few shards and a
    /// closed-loop load, because a fixed rate could permanently overload a busy test machine.
    Here,
}

impl Ground {
    async fn cluster(self, nodes: u8) -> Cluster {
        match self {
            Ground::Lab => Cluster::in_lab(nodes),
            Ground::Here => Cluster::linked(usize::from(nodes)).await,
        }
    }

    pub(super) fn shards(self) -> Option<u32> {
        (self == Ground::Here).then_some(FEW_SHARDS)
    }

    pub(super) fn lasts(self) -> Duration {
        Duration::from_secs(if self == Ground::Lab { 10 } else { 2 })
    }
}

/// A fault scenario to run against a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// No fault. Shows the baseline latency and failure rate of the test machine.
    Nothing,
    /// Rolling restart of three nodes at half of their peak throughput.
    RollingThree,
    /// Rolling restart of five nodes at half of their peak throughput.
    RollingFive,
    /// All packets from the leader are dropped.
    MuteLeader,
    /// All packets to the leader are dropped.
    DeafLeader,
    /// All packets to a follower are dropped.
    DeafFollower,
    /// The link between the leader and a follower repeatedly fails and recovers.
    Flapping,
    /// The connections between the leader and a follower become half-open.
    HalfOpen,
    /// The node that leads the most shards is paused with SIGSTOP and later resumed.
    PausedLeader,
    /// Random nodes are killed and restarted, one at a time.
    Killed,
    /// Two nodes join a cluster of three, then two of the five are removed.
    Growing,
    /// A node is killed permanently and replaced by a new one.
    Replaced,
    /// The disk of the node that leads the most shards fills up and is freed again.
    FullLeader,
    /// The disk of a follower fills up and is freed again.
    FullFollower,
    /// Every fsync on the leader takes one second longer.
    SlowSync,
    /// Every fsync on the leader fails.
    FailingSync,
    /// A follower's clock jumps one hour ahead, then one hour behind.
    ClockOfFollower,
    /// The leader's clock jumps one hour ahead, then one hour behind.
    ClockOfLeader,
    /// One node's clock is an hour ahead while another node is killed.
    ClockAndLoss,
    /// All nodes are killed at once.
    AllKilled,
}

impl Event {
    /// All scenarios, in the order in which they run.
    pub const ALL: [Event; 20] = [
        Event::Nothing,
        Event::RollingThree,
        Event::RollingFive,
        Event::MuteLeader,
        Event::DeafLeader,
        Event::DeafFollower,
        Event::Flapping,
        Event::HalfOpen,
        Event::PausedLeader,
        Event::Killed,
        Event::Growing,
        Event::Replaced,
        Event::FullLeader,
        Event::FullFollower,
        Event::SlowSync,
        Event::FailingSync,
        Event::ClockOfFollower,
        Event::ClockOfLeader,
        Event::ClockAndLoss,
        Event::AllKilled,
    ];

    /// Returns the scenario's label in the results table.
    pub fn name(self) -> &'static str {
        match self {
            Event::Nothing => "no fault",
            Event::RollingThree => "3 nodes restarted in turn, at half the peak",
            Event::RollingFive => "5 nodes restarted in turn, at half the peak",
            Event::MuteLeader => "packets from the leader are dropped",
            Event::DeafLeader => "packets to the leader are dropped",
            Event::DeafFollower => "packets to a follower are dropped",
            Event::Flapping => "leader and follower: a link that flaps",
            Event::HalfOpen => "leader and follower: half-open connections",
            Event::PausedLeader => "the leader is paused",
            Event::Killed => "one node after another killed, 8 times",
            Event::Growing => "3 nodes become 5, and 3 again",
            Event::Replaced => "a node is lost and replaced",
            Event::FullLeader => "the leader's disk is full",
            Event::FullFollower => "a follower's disk is full",
            Event::SlowSync => "the leader's disk takes 1 s to sync",
            Event::FailingSync => "the leader's disk fails to sync",
            Event::ClockOfFollower => "a follower's clock 1 h ahead, then 1 h behind",
            Event::ClockOfLeader => "the leader's clock 1 h ahead, then 1 h behind",
            Event::ClockAndLoss => "a clock 1 h ahead, and another node lost",
            Event::AllKilled => "all nodes killed at once",
        }
    }

    /// Runs the scenario on a new cluster.
    ///
    /// # Panics
    ///
    /// Panics if a safety guarantee was violated.
    pub async fn happen(self, ground: Ground, seed: u64) -> Outcome {
        let (nodes, members) = match self {
            Event::RollingFive => (5, 5),
            Event::Growing => (5, 3),
            Event::Replaced => (4, 3),
            _ => (3, 3),
        };
        let mut cluster = ground.cluster(nodes).await;
        if self.needs_frail_nodes() {
            cluster = cluster.frail();
        }
        if matches!(self, Event::FullLeader | Event::FullFollower) {
            cluster = cluster.with_flags(&["--log-segment-bytes", &SEGMENT.to_string()]).on_small_disks(DISK);
        }
        let mut trial = Trial::begin(cluster, members, ground, Draw(seed)).await;
        self.play(&mut trial).await;
        trial.end(self.name()).await
    }

    /// Returns true if the scenario injects disk or clock faults, which needs the `faulty-node` program.
    fn needs_frail_nodes(self) -> bool {
        use Event::{ClockAndLoss, ClockOfFollower, ClockOfLeader, FailingSync, SlowSync};
        matches!(self, SlowSync | FailingSync | ClockOfFollower | ClockOfLeader | ClockAndLoss)
    }

    async fn play(self, trial: &mut Trial) {
        match self {
            Event::Nothing => sleep(trial.lasts).await,
            Event::RollingThree | Event::RollingFive => deeds::rolling(trial).await,
            Event::MuteLeader => deeds::cut(trial, true, Cut::Outwards).await,
            Event::DeafLeader => deeds::cut(trial, true, Cut::Inwards).await,
            Event::DeafFollower => deeds::cut(trial, false, Cut::Inwards).await,
            Event::Flapping => deeds::flapping(trial).await,
            Event::HalfOpen => deeds::half_open(trial).await,
            Event::PausedLeader => deeds::paused(trial).await,
            Event::Killed => deeds::killed(trial).await,
            Event::Growing => deeds::growing(trial).await,
            Event::Replaced => deeds::replaced(trial).await,
            Event::FullLeader => deeds::full(trial, true).await,
            Event::FullFollower => deeds::full(trial, false).await,
            Event::SlowSync => deeds::slow_sync(trial).await,
            Event::FailingSync => deeds::failing_sync(trial).await,
            Event::ClockOfFollower => deeds::clock(trial, false).await,
            Event::ClockOfLeader => deeds::clock(trial, true).await,
            Event::ClockAndLoss => deeds::clock_and_loss(trial).await,
            Event::AllKilled => deeds::all_killed(trial).await,
        }
    }
}
