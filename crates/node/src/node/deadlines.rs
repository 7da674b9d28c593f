//! Tells the operator that callers get no answers in time from this node, and the likely cause.
//!
//! Fitness compares a node with its peers, so it says nothing if all are slow. This compares the same measurements with
//! the callers' deadlines. The result is advice: it moves no leader, and leaves health's exit code alone.
//!
//! A cause is named only if a measurement shows it. A node with a shard that lacks its majority names none.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_proto::v1::{NodeProblem, NodeStatus, Observations, ReplicaStatus};

use super::Node;
use crate::caps;
use crate::fitness::{met_by, shortest_us};
use crate::metrics::Misses;

const CAUSE_UNKNOWN: &str = "deadlines_missed_unknown";

/// Returns whether `advice` names the cause of missed deadlines.
pub(super) fn names_cause(advice: &NodeProblem) -> bool {
    advice.code.starts_with("deadlines_missed_") && advice.code != CAUSE_UNKNOWN
}

/// Returns whether the node with `status` knows no leader of a shard, or reaches no majority of its voters.
pub(super) fn lacks_majority(status: &NodeStatus) -> bool {
    let is_lost = |replica: &ReplicaStatus| {
        let reached = |nodes: &[u64]| nodes.iter().filter(|node| !status.broken_links.contains(node)).count();
        let has_majority = replica.voters.iter().all(|set| reached(&set.nodes) * 2 > set.nodes.len());
        replica.leader == 0 || !has_majority
    };
    status.replicas.iter().filter(|replica| replica.shard != 0 && replica.voter).any(is_lost)
}

/// The delays that a commit of this node meets.
#[derive(Clone, Copy, Debug, Default)]
struct Delays {
    /// The time within which a majority syncs.
    sync: Duration,
    /// The round trip to a majority.
    round_trip: Duration,
    /// The time for which this node, or a majority, waits to run.
    scheduling: Duration,
    load_percent: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Disk,
    Cpu,
    Network,
    /// The network between the callers and this node, or the callers themselves.
    Callers,
    Load,
    Unknown,
}

/// Returns the value that a majority of the nodes does not exceed.
fn of_majority(micros: impl Iterator<Item = u64>) -> Duration {
    let delays = Vec::from_iter(micros.map(Duration::from_micros));
    met_by(delays.len() / 2 + 1, delays.into_iter()).unwrap_or_default()
}

impl Delays {
    fn of(own: &Observations, peers: &[&Observations], load_percent: u32) -> Delays {
        let all = || peers.iter().chain([&own]);
        let scheduling = of_majority(all().map(|node| node.timer_delay_us));
        let mut round_trip = of_majority(own.links.iter().map(|link| link.usual_us).chain([0]));
        if quorate_core::planted!(CauseTakesShortestRoundTrip) {
            // The shortest one is the node's own.
            round_trip = Duration::ZERO;
        }
        Delays {
            sync: of_majority(all().map(|node| node.usual_sync_us.unwrap_or(node.sync_us))),
            round_trip,
            scheduling: scheduling.max(Duration::from_micros(own.timer_delay_us)),
            load_percent,
        }
    }

    /// Returns the largest part of the callers' wait.
    fn cause(&self, misses: Misses) -> Cause {
        if quorate_core::planted!(CauseIgnoresDisks) && !self.sync.is_zero() {
            return Delays { sync: Duration::ZERO, ..*self }.cause(misses);
        }
        // No other remedy would help. A node that waits for a CPU also measures long syncs, though.
        if self.sync.min(misses.latency) >= misses.deadline && self.scheduling < misses.deadline {
            return Cause::Disk;
        }
        if self.load_percent >= caps::SATURATED_PERCENT {
            return Cause::Load;
        }
        if self.scheduling >= misses.deadline {
            return Cause::Cpu;
        }
        let is_long = |delay: Duration| delay >= misses.deadline / 2;
        // A check waits for several turns of the scheduler, as a probe does, and for the commit before its own.
        let cpu = self.scheduling * caps::SCHEDULER_TURNS_PER_COMMIT;
        if !is_long(misses.latency) {
            return if is_long(cpu) { Cause::Cpu } else { Cause::Callers };
        }
        let network = self.round_trip.saturating_sub(cpu);
        let parts = [(2 * self.sync, Cause::Disk), (2 * network, Cause::Network), (cpu, Cause::Cpu)];
        let largest = parts.into_iter().max_by_key(|(delay, _)| *delay);
        largest.filter(|(delay, _)| is_long(*delay)).map_or(Cause::Unknown, |(_, cause)| cause)
    }

    fn advice(&self, misses: Misses) -> NodeProblem {
        let ms = misses.deadline.as_micros().div_ceil(1_000);
        let symptom = format!("its callers keep missing their deadline of about {ms} ms");
        let (code, cause, remedy) = match self.cause(misses) {
            Cause::Unknown => {
                let summary = format!("{symptom}, although its load, disks and links show no cause");
                let remedy = "read the logs of the shards' nodes, and look for bursts with `quorate top`";
                return NodeProblem::new(CAUSE_UNKNOWN, summary, remedy);
            }
            Cause::Disk => (
                "deadlines_missed_disk",
                format!("the disks take {} ms for a sync", self.sync.as_millis()),
                "check what else uses the disks and whether they are throttled, use faster ones, or raise the deadline",
            ),
            Cause::Cpu => (
                "deadlines_missed_cpu",
                format!("the nodes often wait {} ms for a CPU", self.scheduling.as_millis()),
                "check their CPU limits, swapping, and what else runs on their machines",
            ),
            Cause::Network => (
                "deadlines_missed_network",
                format!("its round trip to a majority often takes {} ms", self.round_trip.as_millis()),
                "check the network between the nodes for delay and packet loss, or raise the deadline",
            ),
            Cause::Callers => (
                "deadlines_missed_network",
                format!("the time is lost outside the cluster, which takes {} ms", misses.latency.as_millis()),
                "check the network between the callers and this node, and the callers' own CPU, or raise the deadline",
            ),
            Cause::Load => (
                "deadlines_missed_load",
                "more checks arrive than it can decide in that time".to_owned(),
                "find the busiest keys with `quorate top`, add nodes or CPUs, or raise the deadline",
            ),
        };
        NodeProblem::new(code, format!("{symptom}, probably because {cause}"), remedy)
    }
}

impl Node {
    /// Returns the shortest round trip within which this node reaches a majority.
    pub(super) fn round_trip_to_majority(&self) -> Duration {
        let Some(member) = self.member() else { return Duration::ZERO };
        let fitness = member.fitness();
        of_majority(fitness.observations().links.iter().map(shortest_us).chain([0]))
    }

    /// Returns advice while this node keeps missing its callers' deadlines, and logs when that starts and ends. The
    /// control group's leader asks for the status regularly.
    pub(super) fn advice_on_deadlines(&self, status: &NodeStatus) -> Option<NodeProblem> {
        let member = self.member()?;
        if lacks_majority(status) {
            self.ingress.latency().forget_misses();
        }
        let advice = self.ingress.latency().lasting_misses().map(|misses| {
            let fitness = member.fitness();
            let peers = Vec::from_iter(fitness.peer_observations());
            Delays::of(fitness.observations(), &peers, self.load_percent.load(Ordering::Relaxed)).advice(misses)
        });
        match (&advice, self.misses_deadlines.swap(advice.is_some(), Ordering::Relaxed)) {
            (Some(advice), false) => tracing::warn!(code = advice.code, "this node misses deadlines: {advice}"),
            (None, true) => tracing::info!("this node no longer misses deadlines"),
            _ => {}
        }
        advice
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::LinkObservation;

    use super::*;

    /// Returns the advice of the first of three nodes, given each one's sync and timer delay, and its two round trips.
    fn advice(syncs_ms: [u64; 3], timers_ms: [u64; 3], round_trips_ms: [u64; 2], load_percent: u32) -> NodeProblem {
        let links = round_trips_ms.map(|ms| LinkObservation { usual_us: ms * 1_000, ..Default::default() });
        let [own, second, third] = [0, 1, 2].map(|at| Observations {
            sync_us: syncs_ms[at] * 1_000,
            timer_delay_us: timers_ms[at] * 1_000,
            links: links.to_vec(),
            ..Observations::default()
        });
        let misses = Misses { deadline: Duration::from_micros(49_700), latency: Duration::from_millis(90) };
        Delays::of(&own, &[&second, &third], load_percent).advice(misses)
    }

    #[test]
    fn node_that_answers_promptly_blames_its_scheduler_or_the_way_to_its_callers() {
        let cause = |scheduling_ms| {
            let delays = Delays { scheduling: Duration::from_millis(scheduling_ms), ..Delays::default() };
            delays.cause(Misses { deadline: Duration::from_millis(50), latency: Duration::from_millis(3) })
        };
        assert_eq!([cause(1), cause(20)], [Cause::Callers, Cause::Cpu]);
    }

    #[test]
    fn node_lacks_a_majority_without_a_leader_or_with_two_of_three_links_broken() {
        let lacks = |leader, broken_links: &[u64]| {
            let voters = vec![quorate_proto::v1::VoterSet { nodes: vec![1, 2, 3] }];
            let replicas = vec![ReplicaStatus { shard: 1, voter: true, leader, voters, ..Default::default() }];
            lacks_majority(&NodeStatus { replicas, broken_links: broken_links.to_vec(), ..Default::default() })
        };
        assert_eq!([lacks(1, &[]), lacks(1, &[2]), lacks(1, &[2, 3]), lacks(0, &[])], [false, false, true, true]);
    }

    #[test]
    fn advice_names_the_delay_that_a_majority_cannot_avoid() {
        for (advice, cause) in [
            (advice([60, 60, 60], [1; 3], [1, 1], 5), "disk"),
            (advice([1, 60, 60], [1; 3], [1, 1], 5), "disk"),
            (advice([60, 60, 60], [1; 3], [1, 1], 100), "disk"),
            (advice([60, 60, 60], [42; 3], [90, 90], 5), "disk"),
            (advice([60, 60, 60], [90; 3], [90, 90], 5), "cpu"),
            (advice([280; 3], [250; 3], [270, 270], 5), "cpu"),
            (advice([3, 272, 277], [0, 90, 96], [179, 179], 0), "cpu"),
            (advice([1, 1, 900], [1; 3], [80, 80], 5), "network"),
            (advice([2, 2, 2], [40, 1, 1], [90, 90], 5), "cpu"),
            (advice([2, 2, 2], [1, 40, 40], [90, 90], 5), "cpu"),
            (advice([2, 2, 2], [40, 1, 1], [90, 90], 100), "load"),
            (advice([2, 2, 900], [1; 3], [1, 1_000], 5), "unknown"),
        ] {
            assert_eq!(advice.code, format!("deadlines_missed_{cause}"), "{advice}");
        }
        assert_eq!(
            advice([60; 3], [1; 3], [1, 1], 5).summary,
            "its callers keep missing their deadline of about 50 ms, probably because the disks take 60 ms for a sync"
        );
    }
}
