//! The list of chaos scenarios, and the cluster that each one needs.

use std::time::Duration;

use tokio::time::sleep;

use super::outcome::Outcome;
use super::scenarios;
use super::trial::Trial;
use crate::faults::netns::Partition;
use crate::harness::Cluster;
use crate::harness::operator::{FEW_SHARDS, MANY_SHARDS};
use crate::random::SeededRng;

/// Size in bytes of the small disk used by the full-disk scenarios. `SEGMENT_BYTES` is the log segment size on it.
const DISK_BYTES: u64 = 64 << 20;
pub(super) const SEGMENT_BYTES: u64 = 1 << 20;

/// The environment in which a scenario runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Environment {
    /// One [network namespace](crate::faults::netns) per node. Temporary faults last ten seconds.
    Namespaces,
    /// Loopback, with a proxy in front of each node. Temporary faults last two seconds. Uses few shards and a
    /// closed-loop load, because a fixed rate could permanently overload a busy test machine.
    Loopback,
}

impl Environment {
    async fn cluster(self, nodes: u8) -> Cluster {
        match self {
            Environment::Namespaces => Cluster::in_namespaces(nodes),
            Environment::Loopback => Cluster::proxied(usize::from(nodes)).await,
        }
    }

    pub(super) fn shards(self) -> u32 {
        if self == Environment::Loopback { FEW_SHARDS } else { MANY_SHARDS }
    }

    pub(super) fn fault_duration(self) -> Duration {
        Duration::from_secs(if self == Environment::Namespaces { 10 } else { 2 })
    }
}

/// A fault scenario to run against a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// No fault. Shows the baseline latency and failure rate of the test machine.
    Nothing,
    /// Rolling restart of three nodes at half of their peak throughput.
    RollingThree,
    /// Rolling restart of five nodes at half of their peak throughput.
    RollingFive,
    /// All packets from the leader are dropped.
    LeaderOutboundDropped,
    /// All packets to the leader are dropped.
    LeaderInboundDropped,
    /// All packets to a follower are dropped.
    FollowerInboundDropped,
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

impl Scenario {
    /// All scenarios, in the order in which they run.
    pub const ALL: [Scenario; 20] = [
        Scenario::Nothing,
        Scenario::RollingThree,
        Scenario::RollingFive,
        Scenario::LeaderOutboundDropped,
        Scenario::LeaderInboundDropped,
        Scenario::FollowerInboundDropped,
        Scenario::Flapping,
        Scenario::HalfOpen,
        Scenario::PausedLeader,
        Scenario::Killed,
        Scenario::Growing,
        Scenario::Replaced,
        Scenario::FullLeader,
        Scenario::FullFollower,
        Scenario::SlowSync,
        Scenario::FailingSync,
        Scenario::ClockOfFollower,
        Scenario::ClockOfLeader,
        Scenario::ClockAndLoss,
        Scenario::AllKilled,
    ];

    /// Returns the scenario's label in the results table.
    pub fn name(self) -> &'static str {
        match self {
            Scenario::Nothing => "no fault",
            Scenario::RollingThree => "3 nodes restarted in turn, at half the peak",
            Scenario::RollingFive => "5 nodes restarted in turn, at half the peak",
            Scenario::LeaderOutboundDropped => "packets from the leader are dropped",
            Scenario::LeaderInboundDropped => "packets to the leader are dropped",
            Scenario::FollowerInboundDropped => "packets to a follower are dropped",
            Scenario::Flapping => "leader and follower: a link that flaps",
            Scenario::HalfOpen => "leader and follower: half-open connections",
            Scenario::PausedLeader => "the leader is paused",
            Scenario::Killed => "one node after another killed, 8 times",
            Scenario::Growing => "3 nodes become 5, and 3 again",
            Scenario::Replaced => "a node is lost and replaced",
            Scenario::FullLeader => "the leader's disk is full",
            Scenario::FullFollower => "a follower's disk is full",
            Scenario::SlowSync => "the leader's disk takes 1 s to sync",
            Scenario::FailingSync => "the leader's disk fails to sync",
            Scenario::ClockOfFollower => "a follower's clock 1 h ahead, then 1 h behind",
            Scenario::ClockOfLeader => "the leader's clock 1 h ahead, then 1 h behind",
            Scenario::ClockAndLoss => "a clock 1 h ahead, and another node lost",
            Scenario::AllKilled => "all nodes killed at once",
        }
    }

    /// Runs the scenario on a new cluster.
    ///
    /// # Panics
    ///
    /// Panics if a safety guarantee was violated.
    pub async fn run(self, environment: Environment, seed: u64) -> Outcome {
        self.run_with(environment, seed, false).await
    }

    /// Like [`run`](Self::run), with this value of the nodes' `spread_leaders`.
    pub async fn run_with(self, environment: Environment, seed: u64, spread_leaders: bool) -> Outcome {
        let (nodes, members) = match self {
            Scenario::RollingFive => (5, 5),
            Scenario::Growing => (5, 3),
            Scenario::Replaced => (4, 3),
            _ => (3, 3),
        };
        let mut cluster = environment.cluster(nodes).await;
        if spread_leaders {
            cluster = cluster.with_spread_leaders();
        }
        if self.needs_faulty_nodes() {
            cluster = cluster.faulty();
        }
        if matches!(self, Scenario::FullLeader | Scenario::FullFollower) {
            cluster =
                cluster.with_flags(&["--log-segment-bytes", &SEGMENT_BYTES.to_string()]).on_small_disks(DISK_BYTES);
        }
        let mut trial = Trial::start(cluster, members, environment, SeededRng(seed)).await;
        self.play(&mut trial).await;
        trial.end(self.name()).await
    }

    /// Returns true if the scenario injects disk or clock faults, which needs the `faulty-node` program.
    fn needs_faulty_nodes(self) -> bool {
        use Scenario::{ClockAndLoss, ClockOfFollower, ClockOfLeader, FailingSync, SlowSync};
        matches!(self, SlowSync | FailingSync | ClockOfFollower | ClockOfLeader | ClockAndLoss)
    }

    async fn play(self, trial: &mut Trial) {
        match self {
            Scenario::Nothing => sleep(trial.fault_duration).await,
            Scenario::RollingThree | Scenario::RollingFive => scenarios::rolling(trial).await,
            Scenario::LeaderOutboundDropped => scenarios::partition(trial, true, Partition::Outbound).await,
            Scenario::LeaderInboundDropped => scenarios::partition(trial, true, Partition::Inbound).await,
            Scenario::FollowerInboundDropped => scenarios::partition(trial, false, Partition::Inbound).await,
            Scenario::Flapping => scenarios::flapping(trial).await,
            Scenario::HalfOpen => scenarios::half_open(trial).await,
            Scenario::PausedLeader => scenarios::paused(trial).await,
            Scenario::Killed => scenarios::killed(trial).await,
            Scenario::Growing => scenarios::growing(trial).await,
            Scenario::Replaced => scenarios::replaced(trial).await,
            Scenario::FullLeader => scenarios::full(trial, true).await,
            Scenario::FullFollower => scenarios::full(trial, false).await,
            Scenario::SlowSync => scenarios::slow_sync(trial).await,
            Scenario::FailingSync => scenarios::failing_sync(trial).await,
            Scenario::ClockOfFollower => scenarios::clock(trial, false).await,
            Scenario::ClockOfLeader => scenarios::clock(trial, true).await,
            Scenario::ClockAndLoss => scenarios::clock_and_loss(trial).await,
            Scenario::AllKilled => scenarios::all_killed(trial).await,
        }
    }
}
