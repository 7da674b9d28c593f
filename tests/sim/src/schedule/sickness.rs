//! The lasting faults of the theme `sick`. Any 27 consecutive seeds put each symptom on each kind of victim.

use std::time::Duration;

use super::action::Action;
use super::scenarios::both_directions;
use crate::common::layout::{CLIENT_MACHINE, MachineId};
use crate::environment::net::Impairment;

/// The time that each job takes on a slow disk.
const SLOW_DISK_LATENCY: Duration = Duration::from_millis(300);

/// A kind of lasting fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symptom {
    /// The machine is paused.
    Freeze,
    /// No disk job returns.
    HungDisk,
    /// Each disk job takes 300 ms.
    SlowDisk,
    /// The machine runs for 30 ms in every 300.
    Starvation,
    /// The machine's messages take 100 ms longer in each direction.
    Delay,
    /// A fifth of the machine's packets are lost and retransmitted.
    PacketLoss,
    /// The machine is cut off for 3 s in every 10.
    Flapping,
    /// The link to one other node is broken.
    NodeLink,
    /// The link to the clients is broken.
    ClientLink,
}

/// The role of the node that gets the fault, at the time when it begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The node that leads the most shards.
    ShardLeader,
    /// The leader of the control group.
    ControlLeader,
    /// The node that leads the fewest shards, and not the control group.
    Follower,
}

/// The one fault of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sickness {
    /// The kind of fault.
    pub symptom: Symptom,
    /// The node that gets it.
    pub victim: Victim,
    /// Whether delay, loss and flapping also affect the node's link to the clients.
    affects_clients: bool,
}

impl Sickness {
    /// Returns the fault of `seed`.
    pub(super) fn of(seed: u64) -> Sickness {
        let symptoms = [
            Symptom::Freeze,
            Symptom::HungDisk,
            Symptom::SlowDisk,
            Symptom::Starvation,
            Symptom::Delay,
            Symptom::PacketLoss,
            Symptom::Flapping,
            Symptom::NodeLink,
            Symptom::ClientLink,
        ];
        let victims = [Victim::ShardLeader, Victim::ControlLeader, Victim::Follower];
        Sickness {
            symptom: symptoms[(seed % 9) as usize],
            victim: victims[(seed / 9 % 3) as usize],
            affects_clients: seed / 27 % 2 == 1,
        }
    }

    /// Returns a fault that spares the links to the clients, for a caller that chooses the victim.
    pub(super) fn between_nodes(symptom: Symptom) -> Sickness {
        Sickness { symptom, victim: Victim::Follower, affects_clients: false }
    }

    /// Returns the actions, with delays in microseconds, that keep the fault on `sick` for `duration`. `others` are the
    /// other nodes, and a broken link leads to the first of them.
    pub fn actions(self, sick: MachineId, others: &[MachineId], duration: i64) -> Vec<(i64, Action)> {
        let links = both_directions(sick, others.iter().copied().chain(self.affects_clients.then_some(CLIENT_MACHINE)));
        let every = |interval_us: usize| (0..duration).step_by(interval_us);
        let impair = |impairment| {
            vec![(0, Action::Impair(links.clone(), Some(impairment))), (duration, Action::Impair(links.clone(), None))]
        };
        let disk_recovers = (duration, Action::HealDisk(sick));
        match self.symptom {
            Symptom::Freeze => vec![(0, Action::Pause(sick, duration))],
            Symptom::HungDisk => {
                // A job's latency is fixed when it starts, so each job gets the time that the fault has left.
                let hang = |at| (at, Action::DelayDisk(sick, Duration::from_micros((duration - at) as u64)));
                every(1_000_000).map(hang).chain([disk_recovers]).collect()
            }
            Symptom::SlowDisk => vec![(0, Action::DelayDisk(sick, SLOW_DISK_LATENCY)), disk_recovers],
            Symptom::Starvation => every(300_000).map(|at| (at, Action::Pause(sick, 270_000))).collect(),
            Symptom::Delay => impair(Impairment::Delay(100_000)),
            Symptom::PacketLoss => impair(Impairment::PacketLoss(200_000)),
            Symptom::Flapping => every(10_000_000).map(|at| (at, Action::Cut(links.clone(), 3_000_000))).collect(),
            Symptom::NodeLink => vec![(0, Action::Cut(both_directions(sick, [others[0]]), duration))],
            Symptom::ClientLink => vec![(0, Action::Cut(both_directions(sick, [CLIENT_MACHINE]), duration))],
        }
    }
}
