//! Races with a split that are too narrow for random timing. Each waits for the state that it needs, and is one strike.
//!
//! | Race | What must survive it |
//! |---|---|
//! | A frame's answer is lost before the split, and the frame is resent after it | The command runs once |
//! | Reservations are made before the split, and settled after it | Each key gets its own amount |
//! | All nodes crash after the child has elected a leader, but before it has a snapshot | The child's state and votes |
//! | The operator asks for the split of a shard that is being moved | The child runs where its voters are |

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_client::Client;
use quorate_core::{GroupId, HashRange, Index, NodeId, RingSecret};
use quorate_node::internals::control::{ControlState, ShardInfo};
use quorate_node::internals::services::Cluster;
use quorate_node::internals::settings;
use quorate_proto::v1;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::operator::Request;
use super::splits::{DIRECTED_STRIKE_BASE, next_child, split_request};
use super::{CLIENT_COUNT, World};
use crate::check::members;
use crate::common::coverage::Fault;
use crate::common::layout::{CLIENT_MACHINE, MachineId};
use crate::schedule::action::Action;
use crate::workload::application::Application;

/// The time within which a cluster without faults has elected its leaders and finished its moves, in microseconds.
const REST_TIMEOUT_US: i64 = 30_000_000;
/// The time within which a replica must write a snapshot on request, or a racing client finish, in microseconds.
const STEP_TIMEOUT_US: i64 = 10_000_000;
/// The time in which a healthy cluster applies an entry on all replicas or writes a snapshot, in microseconds.
const STEP_US: i64 = 240_000;
/// The number of reservations whose keys a split divides.
const DIVIDED_RESERVATIONS: usize = 12;

type Race = fn(&mut World, &ControlState, &ShardInfo);

/// Returns the ranges that a split makes of `range`.
fn halves(range: HashRange) -> [HashRange; 2] {
    let middle = range.start.midpoint(range.end_inclusive);
    [HashRange { end_inclusive: middle, ..range }, HashRange { start: middle + 1, ..range }]
}

/// Returns keys in `range` that the regular workload does not use.
fn keys_in(secret: RingSecret, range: HashRange) -> impl Iterator<Item = String> {
    (0..u32::MAX).map(|nth| format!("{{race{nth}}}")).filter(move |key| range.contains(secret.hash(key.as_bytes())))
}

impl World {
    /// Runs each race on the widest shard.
    pub(super) fn race_splits(&mut self) {
        let races: [Race; 4] = [
            World::resend_after_split,
            World::settle_after_split,
            World::crash_before_first_snapshot,
            World::split_during_move,
        ];
        for (number, race) in (DIRECTED_STRIKE_BASE..).zip(races) {
            if self.shared.trace.has_violation() {
                return;
            }
            if !self.run_until(REST_TIMEOUT_US, World::is_at_rest) {
                return self.violation("it comes back", "without faults, a replica has no leader or a move is stuck");
            }
            let Some(state) = self.control_state() else { return };
            let widest = state.shards.iter().max_by_key(|shard| shard.arc.end_inclusive - shard.arc.start);
            if let Some(shard) = widest
                && self.begin_strike(number)
            {
                race(self, &state, shard);
            }
        }
    }

    /// Returns whether all nodes are up, no shard is being moved or split, and every replica knows of a leader.
    fn is_at_rest(&self) -> bool {
        let Some(state) = self.control_state() else { return false };
        let has_leaders = |(machine_id, id): (MachineId, NodeId)| {
            let Some(node) = self.shared.nodes.get(machine_id) else { return false };
            let status = Cluster::status(&*node);
            let has_leader = |shard: &ShardInfo| {
                status.replicas.iter().any(|replica| replica.shard == shard.id.0 && replica.leader != 0)
            };
            !status.splitting && state.shards_of(id).all(has_leader)
        };
        self.actions.is_empty()
            && !state.shards.iter().any(|shard| shard.moving)
            && self.members(&state).into_iter().all(has_leaders)
    }

    /// Starts a client that makes `calls`, and waits for its first decision. Returns the flag that it sets at its end.
    fn start_racer<F>(
        &mut self,
        index: usize,
        calls: impl FnOnce(Application, Client) -> F + Send + 'static,
    ) -> Arc<AtomicBool>
    where
        F: Future<Output = ()> + Send,
    {
        let done = self.spawn_client(index, calls);
        self.run_until(STEP_TIMEOUT_US, |world| {
            world.history.ops().iter().any(|op| op.client == index && op.outcome.verdict().is_some())
        });
        done
    }

    /// Holds back all answers to clients while `shard` splits, and then breaks their connections.
    fn resend_after_split(&mut self, state: &ControlState, shard: &ShardInfo) {
        let [_, upper] = halves(shard.arc);
        let Some(route) = keys_in(state.ring_secret(), upper).next() else { return };
        let seed: u64 = self.random.random();
        self.start_racer(CLIENT_COUNT + 4, move |app, client| async move {
            app.check_tags(&client, &route, seed).await;
        });
        self.shared.trace.line(format_args!("no answer reaches a client while {} splits", shard.id));
        let machines = self.node_machines();
        machines.iter().for_each(|machine_id| self.shared.net.cut(*machine_id, CLIENT_MACHINE));
        self.run_for(STEP_US);
        self.split_and_wait(shard.id);
        self.shared.trace.line(format_args!("the clients' connections break"));
        self.shared.net.break_connections_of(CLIENT_MACHINE);
        machines.iter().for_each(|machine_id| self.shared.net.heal(*machine_id, CLIENT_MACHINE));
    }

    /// Splits `shard` while reservations with a key in each half are open. Then checks that all logs can be compacted.
    fn settle_after_split(&mut self, state: &ControlState, shard: &ShardInfo) {
        let [lower, upper] = halves(shard.arc).map(|half| keys_in(state.ring_secret(), half));
        let pairs: Vec<[String; 2]> = lower.zip(upper).take(DIVIDED_RESERVATIONS).map(<[String; 2]>::from).collect();
        let seed: u64 = self.random.random();
        let done = self.start_racer(CLIENT_COUNT + 5, move |app, client| async move {
            app.reserve_pairs(&client, pairs, seed).await;
        });
        self.split_and_wait(shard.id);
        self.run_until(STEP_TIMEOUT_US, |_| done.load(Ordering::Relaxed));
        self.check_compaction();
    }

    /// Splits `shard` while its child cannot write a snapshot, asks the parent for one, and crashes all nodes.
    fn crash_before_first_snapshot(&mut self, state: &ControlState, shard: &ShardInfo) {
        let child = next_child(state);
        self.shared.trace.line(format_args!("no disk has space for a snapshot of {child}"));
        self.shared.snapshot_space.deny(Some(GroupId::from(child)));
        self.split_and_wait(shard.id);
        self.run_for(STEP_US);
        for machine_id in self.node_machines() {
            self.request_snapshot(machine_id, GroupId::from(shard.id));
        }
        self.run_for(STEP_US);
        let power_loss = self.plan.sync == settings::Sync::Always && self.random.random();
        self.shared.coverage.count(Fault::AllKilled);
        for machine_id in self.node_machines() {
            self.machines[machine_id].stop(power_loss);
            let down = self.random.random_range(50_000..500_000);
            self.schedule(down, Action::Start(machine_id));
        }
        self.shared.snapshot_space.deny(None);
    }

    /// Moves a replica of `shard`, and asks for a split before the move has changed the voters.
    fn split_during_move(&mut self, state: &ControlState, shard: &ShardInfo) {
        let Some(to) = state.members().map(|node| node.id).find(|node| !shard.replicas.contains(node)) else { return };
        let Some(&from) = shard.replicas.choose(&mut self.random) else { return };
        self.request_until(
            || Request::Move(v1::ShardMoveRequest { shard: shard.id.0, from: from.0, to: to.0 }),
            |state| state.shard(shard.id).is_some_and(|now| now.moving),
        );
        self.send_request(split_request(shard.id, next_child(state)), None);
        self.run_for(3 * STEP_US);
        let found = members::check_splits(&self.shared.observer.observations());
        if let Err(problem) = found {
            self.violation("nodes come and go", &problem);
        }
    }

    /// Checks that every replica writes a snapshot of all that it has applied so far, if it is asked to.
    fn check_compaction(&mut self) {
        let mut due: Vec<(MachineId, u32, u64)> = Vec::new();
        for machine_id in self.node_machines() {
            let replicas = self.replicas_on(machine_id).into_iter();
            due.extend(replicas.map(|replica| (machine_id, replica.shard, replica.applied_index)));
        }
        let end = self.now + STEP_TIMEOUT_US;
        while let Some(&(machine_id, group, applied)) = due.first() {
            if self.now >= end {
                let problem = format!("machine {machine_id} writes no snapshot of g{group} up to {applied} on request");
                return self.violation("bounded", &problem);
            }
            due.iter().for_each(|&(machine_id, group, _)| self.request_snapshot(machine_id, GroupId(group)));
            self.run_for(STEP_US);
            due.retain(|&(machine_id, group, applied)| {
                let replicas = self.replicas_on(machine_id);
                replicas.iter().any(|replica| replica.shard == group && replica.snapshot_index < applied)
            });
        }
    }

    /// Returns the status of each replica on the machine. There are none while it is down.
    fn replicas_on(&self, machine_id: MachineId) -> Vec<v1::ReplicaStatus> {
        self.shared.nodes.get(machine_id).map(|node| Cluster::status(&*node).replicas).unwrap_or_default()
    }

    /// Asks the machine's replica of `group`, if it has one, to write a snapshot, as a backup does.
    fn request_snapshot(&self, machine_id: MachineId, group: GroupId) {
        let Some(node) = self.shared.nodes.get(machine_id) else { return };
        let Some(me) = Cluster::me(&*node) else { return };
        let request = Cluster::snapshot(&*node, me, group, Index(u64::MAX));
        self.machines[machine_id].spawn(async move { drop(request.await) });
    }
}
