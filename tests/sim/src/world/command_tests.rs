//! Tests of drains, removals and moves that meet a new fault or each other. They run real nodes in simulated time.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_core::NodeId;
use quorate_node::internals::services::Cluster as _;
use quorate_proto::v1;
use tonic::{Code, Status};

use super::commands::COMMAND_TIMEOUT_US;
use super::operator::{Request, call_admin};
use super::{PHASE_TIMEOUT_US, World};
use crate::cluster::machine::Role;
use crate::common::layout::{MachineId, address, machine_of};
use crate::schedule::action::Action;
use crate::schedule::options::Options;
use crate::schedule::scenarios::both_directions;
use crate::schedule::theme::Theme;

/// The duration of a fault that outlasts its test.
const FOREVER_US: i64 = 1_000_000_000;

/// Calls `test` with a healthy, idle cluster. Drained nodes stay down.
fn with_cluster(nodes: usize, test: impl FnOnce(&mut World)) {
    quorate_node::internals::raft::runtime::seed_thread(Some(2));
    let options = Options { seed: 2, theme: Some(Theme::Sick), nodes: Some(nodes), ..Options::default() };
    let mut world = World::new(&options);
    (world.plan.replicas, world.keeps_drained_down) = (3, true);
    world.shared.net.set_profile(world.plan.network);
    for machine in 0..nodes {
        world.machines[machine].role = Role::Node;
        world.start(machine);
    }
    assert!(world.bootstrap());
    world.run_for(6_000_000);
    test(&mut world);
    std::mem::forget(world);
    quorate_node::internals::raft::runtime::seed_thread(None);
}

fn drain(node: u64) -> Request {
    Request::Drain(v1::NodeDrainRequest { node, force: false })
}

impl World {
    fn machine_of_node(&self, node: u64) -> MachineId {
        machine_of(&self.control_state().unwrap().nodes[&NodeId(node)].address).unwrap()
    }

    fn cut_off(&mut self, node: u64, others: &[u64]) {
        let links = both_directions(self.machine_of_node(node), others.iter().map(|it| self.machine_of_node(*it)));
        self.apply_action(Action::Cut(links, FOREVER_US));
    }

    fn delay_disk(&mut self, node: u64, latency: Duration) {
        self.apply_action(Action::DelayDisk(self.machine_of_node(node), latency));
    }

    fn command(&mut self, via: u64, request: Request) -> Result<(), Status> {
        self.send_and_wait(self.machine_of_node(via), request, COMMAND_TIMEOUT_US).expect("the command is answered")
    }

    /// Sends each request to its node at the same moment. Returns whether each was accepted.
    fn commands_at_once(&mut self, commands: [(u64, Request); 2]) -> [bool; 2] {
        let answers = commands.map(|(via, request)| {
            let via = self.machine_of_node(via);
            let (node, answer) = (self.shared.nodes.get(via).unwrap(), Arc::new(OnceLock::new()));
            let slot = Arc::clone(&answer);
            self.machines[via].spawn(async move { _ = slot.set(call_admin(node, request).await.is_ok()) });
            answer
        });
        // A node that is drained may stop before it has answered.
        self.run_until(COMMAND_TIMEOUT_US, |_| answers.iter().all(|answer| answer.get().is_some()));
        answers.map(|answer| answer.get() == Some(&true))
    }

    fn stops(&mut self, node: u64) -> bool {
        let machine = self.machine_of_node(node);
        self.run_until(PHASE_TIMEOUT_US, |world| !world.machines[machine].is_up())
    }
}

#[test]
fn drain_is_refused_right_after_the_link_between_the_others_breaks() {
    for (age_us, via) in [(0, 1), (300_000, 2), (1_000_000, 3)] {
        with_cluster(3, |world| {
            world.cut_off(2, &[3]);
            world.run_for(age_us);
            let refusal = world.command(via, drain(1)).unwrap_err();
            assert!(refusal.message().contains("n2 and n3 cannot reach each other"), "{age_us}, {via}: {refusal}");
        });
    }
}

#[test]
fn end_of_a_link_that_has_just_broken_can_be_drained() {
    for (via, node) in [(1, 2), (2, 3), (3, 3)] {
        with_cluster(3, |world| {
            world.cut_off(2, &[3]);
            world.command(via, drain(node)).unwrap();
            assert!(world.stops(node));
        });
    }
}

#[test]
fn disk_that_has_just_hung_is_worse_than_a_slow_one() {
    with_cluster(3, |world| {
        world.delay_disk(2, Duration::from_millis(150));
        // The probes of this drain must not serve as evidence for the next.
        let refusal = world.command(1, drain(3)).unwrap_err();
        assert!(refusal.message().contains("n2 for every decision"), "{refusal}");
        world.delay_disk(3, Duration::from_secs(60));
        let refusal = world.command(2, drain(1)).unwrap_err();
        assert!(refusal.message().contains("no quorum of up-to-date replicas"), "{refusal}");
        world.command(1, drain(3)).unwrap();
    });
}

#[test]
fn node_that_cannot_call_out_is_needed_beside_a_leader_that_has_just_become_slow() {
    with_cluster(3, |world| {
        let leader = world.shared.nodes.get(0).unwrap().leadership().leader.unwrap().0;
        let mute = leader % 3 + 1;
        world.apply_action(Action::BlockOutgoingCalls(world.machine_of_node(mute), FOREVER_US));
        world.run_for(3_000_000);
        world.delay_disk(leader, Duration::from_millis(300));
        let refusal = world.command(leader, drain(mute)).unwrap_err();
        assert!(refusal.message().contains(&format!("n{leader} for every decision")), "{refusal}");
    });
}

#[test]
fn node_that_is_cut_off_drains_itself() {
    with_cluster(3, |world| {
        world.cut_off(3, &[1, 2]);
        world.run_for(8_000_000);
        let asked_at = world.now;
        assert_eq!(world.command(1, drain(3)).unwrap_err().code(), Code::Unavailable);
        assert!(world.now - asked_at < 500_000, "the caller needs its time for the other endpoints");
        world.command(3, drain(3)).unwrap();
        assert!(world.stops(3));
    });
}

#[test]
fn one_of_two_drains_at_once_passes() {
    for vias in [[1, 1], [3, 1]] {
        with_cluster(3, |world| {
            let accepted = world.commands_at_once([(vias[0], drain(2)), (vias[1], drain(3))]);
            assert_ne!(accepted[0], accepted[1], "{vias:?}");
            assert!(world.stops(if accepted[0] { 2 } else { 3 }));
            assert_eq!((0..3).filter(|machine| world.machines[*machine].is_up()).count(), 2, "{vias:?}");
        });
    }
}

#[test]
fn move_does_not_undo_another_that_was_sent_at_the_same_moment() {
    with_cluster(5, |world| {
        let state = world.control_state().unwrap();
        let shard = &state.shards[0];
        let free = Vec::from_iter(state.nodes.keys().copied().filter(|node| !shard.replicas.contains(node)));
        let moves = [0, 1].map(|at| {
            let (from, to) = (shard.replicas[at].0, free[at].0);
            (to, Request::Move(v1::ShardMoveRequest { shard: shard.id.0, from, to }))
        });
        let accepted = world.commands_at_once(moves);
        let replicas = world.control_state().unwrap().shards[0].replicas.clone();
        assert!(accepted.contains(&true));
        assert_eq!([0, 1].map(|at| replicas.contains(&free[at])), accepted);
    });
}

#[test]
fn move_is_refused_right_after_its_target_loses_a_link_that_it_needs() {
    with_cluster(5, |world| {
        let state = world.control_state().unwrap();
        let shard = &state.shards[0];
        let to = state.nodes.keys().find(|node| !shard.replicas.contains(node)).unwrap().0;
        let [from, stays, dead] = [0, 1, 2].map(|at| shard.replicas[at].0);
        let machine = world.machine_of_node(dead);
        world.machines[machine].stop(false);
        world.run_for(3_000_000);
        world.cut_off(to, &[stays]);
        let request = Request::Move(v1::ShardMoveRequest { shard: shard.id.0, from, to });
        let refusal = world.command(from, request).unwrap_err();
        assert!(refusal.message().contains("cannot reach each other"), "{refusal}");
    });
}

#[test]
fn dead_node_is_replaced_by_one_that_cannot_call_the_other_survivor() {
    with_cluster(3, |world| {
        let leader = world.shared.nodes.get(0).unwrap().leadership().leader.unwrap().0;
        let (other, dead) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let [leader_machine, other_machine, dead_machine] = [leader, other, dead].map(|it| world.machine_of_node(it));
        world.machines[dead_machine].stop(false);
        world.shared.net.misresolve(3, other_machine, None, FOREVER_US);
        world.machines[3].join = address(leader_machine);
        world.machines[3].role = Role::Node;
        world.start(3);
        let members = |world: &World| world.control_state().unwrap().members().count();
        assert!(world.run_until(PHASE_TIMEOUT_US, |world| members(world) == 4));
        world.run_for(8_000_000);
        world.command(leader, Request::Remove(v1::NodeRemoveRequest { node: dead, heir: 4, undo: false })).unwrap();
        assert!(world.run_until(PHASE_TIMEOUT_US, |world| world.control_state().unwrap().nodes.len() == 3));
    });
}
