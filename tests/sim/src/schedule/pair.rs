//! The two lasting faults of the theme `pairs`, and a model of the service that a group can give under them.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;

use super::action::Action;
use super::sickness::{Sickness, Symptom};
use crate::common::layout::MachineId;

/// A steady fault of one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// The node is dead.
    Down,
    /// A fault of the theme `sick`.
    Sick(Symptom),
    /// Other nodes cannot call it, but it can call them.
    NoCallsIn,
    /// It cannot call other nodes, but they can call it.
    NoCallsOut,
    /// Its disk has no free byte. Its log goes on until it has used up its preallocated files.
    FullDisk,
}

const TROUBLES: [Trouble; 9] = [
    Trouble::Down,
    Trouble::Sick(Symptom::Freeze),
    Trouble::Sick(Symptom::HungDisk),
    Trouble::Sick(Symptom::SlowDisk),
    Trouble::Sick(Symptom::Delay),
    Trouble::Sick(Symptom::NodeLink),
    Trouble::NoCallsIn,
    Trouble::NoCallsOut,
    Trouble::FullDisk,
];

/// Two different faults on two machines.
#[derive(Clone, Debug)]
pub struct Pair {
    /// Each fault with its machine, and the machine to which a broken link leads.
    faults: Vec<(Trouble, MachineId, MachineId)>,
}

/// The best service that any quorum of a group gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Service {
    /// Whether there is a quorum without a slow machine.
    pub is_fast: bool,
    /// Whether there is a quorum without a full disk.
    pub lasts: bool,
}

/// Returns whether a group with service `after` is worse off than `before`. `None` is no service.
pub fn is_worse(before: Option<Service>, after: Option<Service>) -> bool {
    match (before, after) {
        (None, _) => false,
        (Some(_), None) => true,
        (Some(before), Some(after)) => (before.is_fast && !after.is_fast) || (before.lasts && !after.lasts),
    }
}

impl Pair {
    /// Draws two faults of `machines`.
    pub fn draw(random: &mut SmallRng, machines: &[MachineId]) -> Pair {
        let troubles = Vec::from_iter(TROUBLES.sample(random, 2).copied());
        let victims = Vec::from_iter(machines.sample(random, 2).copied());
        let faults = troubles.into_iter().zip(victims).map(|(trouble, victim)| {
            let others = Vec::from_iter(machines.iter().copied().filter(|other| *other != victim));
            (trouble, victim, *others.choose(random).expect("a cluster has several nodes"))
        });
        Pair { faults: faults.collect() }
    }

    /// Splits the faults into the first `count` and the rest.
    pub fn split(&self, count: usize) -> (Pair, Pair) {
        let (first, rest) = self.faults.split_at(count);
        (Pair { faults: first.to_vec() }, Pair { faults: rest.to_vec() })
    }

    /// Returns these faults for a model in which the node that cannot be called leads nothing. It receives no entries, so
    /// its logs are too short to win an election, and it gives as little service as a dead node.
    pub fn with_uncalled_follower(&self) -> Pair {
        let mut faults = self.faults.clone();
        faults.iter_mut().filter(|fault| fault.0 == Trouble::NoCallsIn).for_each(|fault| fault.0 = Trouble::Down);
        Pair { faults }
    }

    /// Returns the machine that has `trouble`, if any.
    pub fn victim_of(&self, trouble: Trouble) -> Option<MachineId> {
        self.faults.iter().find(|fault| fault.0 == trouble).map(|fault| fault.1)
    }

    /// Returns the actions, with delays in microseconds, that keep the faults on `machines` for `duration`.
    pub fn actions(&self, machines: &[MachineId], duration: i64) -> Vec<(i64, Action)> {
        let actions = |&(trouble, victim, other_end): &(Trouble, MachineId, MachineId)| match trouble {
            Trouble::Down => vec![(0, Action::Kill(vec![victim], duration, false))],
            Trouble::NoCallsIn => vec![(0, Action::Firewall(victim, duration))],
            Trouble::NoCallsOut => vec![(0, Action::BlockOutgoingCalls(victim, duration))],
            Trouble::FullDisk => vec![(0, Action::LimitDiskSpace(victim, 0, duration))],
            Trouble::Sick(symptom) => {
                let mut others = Vec::from_iter(machines.iter().copied().filter(|other| *other != victim));
                others.sort_by_key(|other| *other != other_end);
                Sickness::between_nodes(symptom).actions(victim, &others, duration)
            }
        };
        self.faults.iter().flat_map(actions).collect()
    }

    fn has(&self, machine: MachineId, troubles: &[Trouble]) -> bool {
        self.faults.iter().any(|(trouble, victim, _)| *victim == machine && troubles.contains(trouble))
    }

    fn can_call(&self, from: MachineId, to: MachineId) -> bool {
        let link = Trouble::Sick(Symptom::NodeLink);
        let is_cut = self.faults.contains(&(link, from, to)) || self.faults.contains(&(link, to, from));
        from == to || !(is_cut || self.has(from, &[Trouble::NoCallsOut]) || self.has(to, &[Trouble::NoCallsIn]))
    }

    /// Returns the service of a group on `voters` without `gone`, or `None` if it has no quorum.
    pub fn service(&self, voters: &[MachineId], gone: Option<MachineId>) -> Option<Service> {
        let stopped = [Trouble::Down, Trouble::Sick(Symptom::Freeze), Trouble::Sick(Symptom::HungDisk)];
        let has_quorum_without = |troubles: &[Trouble]| {
            let counts =
                |voter: &MachineId| Some(*voter) != gone && !self.has(*voter, &stopped) && !self.has(*voter, troubles);
            let left = || voters.iter().copied().filter(counts);
            left().any(|leader| left().filter(|follower| self.can_call(leader, *follower)).count() * 2 > voters.len())
        };
        has_quorum_without(&[]).then(|| Service {
            is_fast: has_quorum_without(&[Trouble::Sick(Symptom::SlowDisk), Trouble::Sick(Symptom::Delay)]),
            lasts: has_quorum_without(&[Trouble::FullDisk]),
        })
    }

    /// Returns whether a majority of `voters` is healthy, and can call each other. Only then is an election sure to succeed:
    /// a node that cannot call out may have the longest log, so that it can neither win nor vote for another.
    pub fn has_healthy_majority(&self, voters: &[MachineId]) -> bool {
        let is_healthy = |voter: &MachineId| {
            self.faults
                .iter()
                .all(|(trouble, victim, _)| victim != voter || *trouble == Trouble::Sick(Symptom::NodeLink))
        };
        let healthy = Vec::from_iter(voters.iter().copied().filter(is_healthy));
        // At most one link is broken, and a majority can use either of its ends.
        let has_cut = healthy.iter().any(|from| healthy.iter().any(|to| !self.can_call(*from, *to)));
        (healthy.len() - usize::from(has_cut)) * 2 > voters.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_cannot_call_out_still_follows_and_a_full_disk_does_not_last() {
        let pair = Pair { faults: vec![(Trouble::NoCallsOut, 1, 0), (Trouble::FullDisk, 2, 0)] };
        let before = pair.service(&[0, 1, 2], None);
        assert_eq!(before, Some(Service { is_fast: true, lasts: true }));
        assert_eq!([0, 1, 2].map(|gone| is_worse(before, pair.service(&[0, 1, 2], Some(gone)))), [true, true, false]);
    }

    #[test]
    fn healthy_majority_has_no_faulty_node_and_at_most_one_end_of_a_broken_link() {
        let beside_a_dead_node = |fault| Pair { faults: vec![fault, (Trouble::Down, 2, 0)] };
        let link = Trouble::Sick(Symptom::NodeLink);
        for (fault, of_three) in [((Trouble::NoCallsOut, 1, 0), false), ((link, 1, 0), false), ((link, 1, 2), true)] {
            let pair = beside_a_dead_node(fault);
            assert_eq!(pair.has_healthy_majority(&[0, 1, 2]), of_three, "{fault:?}");
            assert!(pair.has_healthy_majority(&[0, 1, 2, 3, 4]), "{fault:?}");
        }
    }
}
