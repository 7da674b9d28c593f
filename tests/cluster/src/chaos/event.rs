//! What can happen, and to what kind of cluster.

use std::time::Duration;

use tokio::time::sleep;

use super::deeds;
use super::outcome::Outcome;
use super::trial::Trial;
use crate::Cluster;
use crate::draw::Draw;
use crate::lab::Cut;
use crate::operator::FEW_SHARDS;

/// Bytes of a small disk, and of a segment of the log on it.
const DISK: u64 = 64 << 20;
pub(super) const SEGMENT: u64 = 1 << 20;

/// Where it happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ground {
    /// On machines of the [lab](crate::lab). What passes lasts ten seconds.
    Lab,
    /// On this one, with a link before each node that can be cut. What passes lasts two. There are few shards, and callers who wait
    /// for their answers: a pace that the machine could keep a moment ago may be too much for it for good.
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

/// Something that happens to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// Nothing at all: what the machine itself does to the checks.
    Nothing,
    /// All nodes of three are restarted one after another, at half of what they can do.
    RollingThree,
    /// The same with five.
    RollingFive,
    /// Nothing that the leader sends arrives.
    MuteLeader,
    /// Nothing reaches the leader.
    DeafLeader,
    /// Nothing reaches a follower.
    DeafFollower,
    /// The link between the leader and a follower comes and goes.
    Flapping,
    /// The connections between the leader and a follower are open, and lead nowhere.
    HalfOpen,
    /// The node that leads most stands still, and goes on.
    PausedLeader,
    /// One node after another is killed, and started again.
    Killed,
    /// Two nodes join three, and two of the five are removed.
    Growing,
    /// A node is killed for good, and another takes its place.
    Replaced,
    /// The disk of the node that leads most is filled up, and emptied.
    FullLeader,
    /// The same with another node.
    FullFollower,
    /// Every sync of the leader's disk takes a second.
    SlowSync,
    /// The leader's disk fails to sync.
    FailingSync,
    /// A follower's clock is put an hour ahead, and then an hour behind.
    ClockOfFollower,
    /// The leader's.
    ClockOfLeader,
    /// A clock is an hour ahead, and another node is lost.
    ClockAndLoss,
    /// All nodes are killed at once.
    AllKilled,
}

impl Event {
    /// All of them, in the order in which they are tried.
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

    /// In a few words.
    pub fn name(self) -> &'static str {
        match self {
            Event::Nothing => "nothing",
            Event::RollingThree => "3 nodes restarted in turn, at half the peak",
            Event::RollingFive => "5 nodes restarted in turn, at half the peak",
            Event::MuteLeader => "nothing the leader sends arrives, for a while",
            Event::DeafLeader => "nothing reaches the leader, for a while",
            Event::DeafFollower => "nothing reaches a follower, for a while",
            Event::Flapping => "leader and follower: a link that flaps",
            Event::HalfOpen => "leader and follower: half-open connections",
            Event::PausedLeader => "the leader stands still for a while",
            Event::Killed => "one node after another killed, 8 times",
            Event::Growing => "3 nodes become 5, and 3 again",
            Event::Replaced => "a node dies for good, and is replaced",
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

    /// Has it happen to a cluster of its own.
    ///
    /// # Panics
    ///
    /// When a promise was not kept.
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

    /// Whether it is something that a machine does not do at will.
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
