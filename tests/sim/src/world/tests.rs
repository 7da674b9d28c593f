//! Tests of how a world handles node exits, healing and restarts.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use quorate_core::NodeId;
use quorate_node::internals::control::{ControlCommand, SERVING_VERSION};
use quorate_node::internals::services::Cluster as _;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::operator::OperatorTask;
use super::{PHASE_TIMEOUT_US, World};
use crate::cluster::machine::Role;
use crate::environment::clock::EPOCH;
use crate::environment::damage::Damage;
use crate::schedule::options::Options;
use crate::schedule::theme::Theme;

/// Returns whether the simulator accepts `why` as a reason for the node on machine 0 to exit.
fn may_fail(world: &mut World, why: &str) -> bool {
    let before = world.shared.trace.violations().len();
    world.handle_failure(0, why);
    world.shared.trace.violations().len() == before
}

/// Calls `test` with a one-node world that has not started. The world is then leaked, as in a real run.
fn with_world(test: impl FnOnce(&mut World)) {
    quorate_node::internals::raft::runtime::seed_thread(Some(1));
    let mut world = World::new(&Options { seed: 1, theme: Some(Theme::Any), nodes: Some(1), ..Options::default() });
    world.machines[0].role = Role::Node;
    test(&mut world);
    std::mem::forget(world);
    quorate_node::internals::raft::runtime::seed_thread(None);
}

/// Starts the node and bootstraps a one-node cluster.
fn bootstrap(world: &mut World) {
    world.start(0);
    assert!(world.bootstrap());
    world.reach_serving_version().unwrap();
}

#[test]
fn node_may_exit_only_for_expected_reasons() {
    with_world(|world| {
        let full = "writing a record: no space left on the disk (injected)";
        assert!(may_fail(world, full), "a node outside a cluster may exit on a full disk");
        bootstrap(world);
        assert!(!may_fail(world, full), "a member must wait for free space");
        assert!(may_fail(world, "writing a record: the sync failed (injected)"));
        assert!(may_fail(world, "reading a segment: the disk cannot read this (injected)"));

        let (lost, unrelated) = ("its snapshot is lost, and none could be fetched", "it panicked");
        assert!(!may_fail(world, lost) && !may_fail(world, unrelated));
        world.machines[0].damage = Some(Damage { files: Vec::new(), is_fatal: false });
        assert!(
            may_fail(world, lost) && !may_fail(world, unrelated),
            "repairable damage only excuses a failed snapshot fetch"
        );
        world.machines[0].damage = Some(Damage { files: Vec::new(), is_fatal: true });
        assert!(may_fail(world, unrelated));
    });
}

#[test]
fn heal_cancels_pending_disk_faults() {
    with_world(|world| {
        bootstrap(world);
        let machine = &mut world.machines[0];
        machine.fail_power_after(0);
        machine.fail_sync(0);
        machine.set_unreadable(Some("log/"));
        world.heal();
        let boots = world.machines[0].boots();
        assert!(world.apply_policies(0));
        assert_eq!(world.machines[0].boots(), boots, "the node must not have restarted");
    });
}

#[test]
fn node_catches_up_after_control_store_rollback() {
    with_world(|world| {
        bootstrap(world);
        assert!(world.apply_policies(0));
        world.heal();
        assert!(world.run_until(PHASE_TIMEOUT_US, |world| world.control_state().is_some()));
        let known = world.control_state().unwrap().policy_defs().version();
        let mut random = SmallRng::seed_from_u64(1);
        assert!(world.machines[0].roll_back_store(&mut random));
        world.machines[0].stop(false);
        world.start(0);
        let is_back = |world: &World| world.control_state().is_some_and(|state| state.policy_defs().version() == known);
        assert!(world.run_until(PHASE_TIMEOUT_US, is_back));
    });
}

#[test]
fn rejected_join_is_excused_even_if_no_member_is_up() {
    with_world(|world| {
        bootstrap(world);
        assert!(world.run_until(PHASE_TIMEOUT_US, |world| !world.shared.observer.observations().agreed.is_empty()));
        world.machines[0].stop(true);
        assert!(world.control_state().is_none());
        let refused = "n1:7600 is n1's address, and the node there has an empty data directory";
        assert!(!world.may_exit(0, refused), "the exit is unexpected while no node is being replaced");
        world.task = Some(OperatorTask::Replace(NodeId(1), 0));
        assert!(world.may_exit(0, refused));
        assert!(!world.may_exit(0, "it panicked"), "a replacement excuses no other error");
    });
}

#[test]
fn removed_node_may_exit_although_no_poll_has_seen_its_removal() {
    with_world(|world| {
        bootstrap(world);
        assert!(world.run_until(PHASE_TIMEOUT_US, |world| !world.shared.observer.observations().agreed.is_empty()));
        let (old, new) = (NodeId(1), NodeId(2));
        world.machines[0].stop(false);
        world.task = Some(OperatorTask::Remove(0, old));
        let mut state = world.machines[0].stored_state().unwrap();
        state.apply(ControlCommand::AddNode { address: "n2:7600".into(), zone: String::new() });
        state.apply(ControlCommand::NodeArrived(new));
        state.apply(ControlCommand::RemoveNode { node: old, heir: None, undo: false });
        for shard in state.shards.clone() {
            state.apply(ControlCommand::PlaceShard(shard.id, vec![new]));
            state.apply(ControlCommand::ShardPlaced(shard.id, vec![new]));
        }
        let removed = "startup failed: n1 was removed from the cluster";
        world.machines[0].store = state.to_parts().into();
        assert!(!world.may_exit(0, removed), "the node is still leaving");
        state.apply(ControlCommand::ForgetNode(old));
        world.machines[0].store = state.to_parts().into();
        assert!(world.may_exit(0, removed));
    });
}

#[test]
fn node_raises_the_version_once_it_is_upgraded() {
    with_world(|world| {
        (world.release, world.machines[0].release) = (SERVING_VERSION - 1, SERVING_VERSION - 1);
        world.start(0);
        assert!(world.bootstrap());
        assert_eq!(world.control_state().unwrap().cluster_version, SERVING_VERSION - 1);
        assert_eq!(world.reach_serving_version(), Ok(()));
        assert!(world.apply_policies(0));
        assert_eq!(world.shared.trace.violations(), [""; 0]);
    });
}

#[test]
fn machine_paused_at_startup_has_correct_wall_clock() {
    with_world(|world| {
        world.start(0);
        world.machines[0].pause();
        (0..500).for_each(|_| world.tick());
        world.machines[0].resume();
        assert!(world.run_until(PHASE_TIMEOUT_US, |world| world.shared.nodes.get(0).is_some()));
        // Outside a cluster, a node reports its own wall clock.
        let (node, wall_time) = (world.shared.nodes.get(0).unwrap(), Arc::new(AtomicI64::new(0)));
        let slot = Arc::clone(&wall_time);
        world.machines[0].deliver(Box::new(move || slot.store(node.now().0, Ordering::Relaxed)));
        let off = wall_time.load(Ordering::Relaxed) - EPOCH - world.now;
        assert!(off.abs() < 10_000, "the clock is off by {off} us");
    });
}
