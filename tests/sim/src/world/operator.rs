//! The simulated operator, who adds, removes, replaces and restarts nodes, moves replicas and leaderships, splits shards,
//! raises the cluster version, and takes backups.
//!
//! The operator works on one [`OperatorTask`] at a time. It polls the cluster state, sends the request that is still
//! missing to any running node, and is done when the cluster state shows the result. It gives the cluster no other
//! help: the cluster must complete an accepted change by itself, whichever nodes crash.

use std::sync::Arc;

use futures::StreamExt as _;
use quorate_core::{GroupId, NodeId};
use quorate_node::internals::control::{COMMANDS_VERSION, ControlState, MembershipState, NodeInfo};
use quorate_node::internals::node::Node;
use quorate_node::internals::services::{Admin, Cluster as _};
use quorate_proto::v1;
use quorate_proto::v1::admin_server::Admin as _;
use quorate_proto::v1::shards_server::Shards as _;
use quorate_proto::v1::versions_server::Versions as _;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tonic::Status;

use super::World;
use crate::cluster::machine::Role;
use crate::common::coverage::Fault;
use crate::common::layout::{MachineId, address, machine_of};
use crate::schedule::action::Action;
use crate::schedule::scenarios;
use crate::workload::policies;

/// The interval at which the operator checks its task, in microseconds.
const POLL_INTERVAL_US: i64 = 200_000;
/// The minimum interval between two requests for a task, in microseconds.
const RETRY_INTERVAL_US: i64 = 1_000_000;
/// The time after which an earlier request has either taken effect or never will, in microseconds.
const REQUEST_EXPIRY_US: i64 = 10_000_000;

/// A membership change or rolling restart that the operator is carrying out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OperatorTask {
    /// Adds the node on this machine to the cluster.
    Add(MachineId),
    /// Removes this node, which runs on this machine.
    Remove(MachineId, NodeId),
    /// Cancels this node's removal, because another node that could have taken its replicas was lost, or has no room.
    CancelRemoval(MachineId, NodeId),
    /// Replaces this node, whose disk was lost, with a new node on this machine.
    Replace(NodeId, MachineId),
    /// Restarts the nodes on these machines one at a time, from last to first. The number is the last machine's boot
    /// count before its restart.
    Restart(Vec<MachineId>, u64),
}

/// An admin request that the operator sends to a node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Remove(v1::NodeRemoveRequest),
    Drain(v1::NodeDrainRequest),
    Move(v1::ShardMoveRequest),
    Transfer(v1::LeaderTransferRequest),
    Upgrade(v1::ClusterUpgradeRequest),
    Split(v1::ShardSplitRequest),
}

pub(super) async fn call_admin(node: Arc<Node>, request: Request) -> Result<(), Status> {
    let admin = Admin::new(node);
    match request {
        Request::Remove(request) => admin.node_remove(tonic::Request::new(request)).await.map(drop),
        Request::Drain(request) => admin.node_drain(tonic::Request::new(request)).await.map(drop),
        Request::Move(request) => admin.shard_move(tonic::Request::new(request)).await.map(drop),
        Request::Transfer(request) => admin.leader_transfer(tonic::Request::new(request)).await.map(drop),
        Request::Split(request) => admin.split(tonic::Request::new(request)).await.map(drop),
        Request::Upgrade(request) => admin.cluster_upgrade(tonic::Request::new(request)).await.map(drop),
    }
}

fn is_full_member(state: &ControlState, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.standing == MembershipState::Member)
}

/// Streams a backup of the whole cluster from `node`. Returns `None` if the backup fails.
async fn download_backup(node: Arc<Node>) -> Option<Vec<u8>> {
    let pieces = Admin::new(node).snapshot_save(tonic::Request::new(v1::SnapshotSaveRequest {})).await;
    let mut pieces = pieces.ok()?.into_inner();
    let mut bytes = Vec::new();
    while let Some(piece) = pieces.next().await {
        bytes.extend_from_slice(&piece.ok()?.piece);
    }
    Some(bytes)
}

impl World {
    /// Returns the control state with the highest epoch among the running nodes.
    pub(super) fn control_state(&self) -> Option<Arc<ControlState>> {
        let states =
            self.node_machines().into_iter().filter_map(|machine_id| self.shared.nodes.get(machine_id)?.state());
        states.max_by_key(|state| state.epoch)
    }

    /// Returns the request that applies the current policies.
    pub(super) fn policy_request(&self) -> v1::PolicyApplyRequest {
        policies::apply_request(self.policy_changes, self.plan.mix)
    }

    /// Returns the members whose machines should still run a node.
    pub(super) fn members(&self, state: &ControlState) -> Vec<(MachineId, NodeId)> {
        let members = state.members().filter_map(|node| Some((machine_of(&node.address)?, node.id)));
        members.filter(|(machine_id, _)| self.machines[*machine_id].role == Role::Node).collect()
    }

    /// Sends `request` to a random running node. If it succeeds, counts the fault `counts`.
    pub(super) fn send_request(&mut self, request: Request, counts: Option<Fault>) {
        let up: Vec<MachineId> = self
            .node_machines()
            .into_iter()
            .filter(|machine_id| self.shared.nodes.get(*machine_id).is_some())
            .collect();
        let Some(&machine_id) = up.choose(&mut self.random) else { return };
        let Some(node) = self.shared.nodes.get(machine_id) else { return };
        let (coverage, trace) = (self.shared.coverage.clone(), self.shared.trace.clone());
        let observer = self.shared.observer.clone();
        self.machines[machine_id].spawn(async move {
            let Err(status) = call_admin(node, request).await else {
                return counts.into_iter().for_each(|fault| coverage.count(fault));
            };
            trace.line(format_args!("operator request rejected: {}", status.message()));
            if let Request::Remove(removal) = request
                && status.message().contains("too little memory")
            {
                observer.observations().removal_without_memory = Some(NodeId(removal.node));
            }
        });
    }

    /// Starts a random operator task. If one is already in progress, changes a shard's placement instead.
    pub(super) fn change_nodes(&mut self) {
        let Some(state) = self.control_state().filter(|_| self.task.is_none()) else { return self.change_placement() };
        let members = self.members(&state);
        let spares: Vec<MachineId> =
            (0..self.machines.len()).filter(|machine_id| self.machines[*machine_id].role == Role::Spare).collect();
        // Pick the newest member half of the time: once it is removed, the highest node ID is free but must not be
        // reused.
        let last = members.iter().max_by_key(|(_, node)| *node).filter(|_| self.random.random());
        let member = last.or_else(|| members.choose(&mut self.random)).copied();
        // Keep at least three nodes, and enough to hold all replicas. With fewer, no node could take over the removed
        // node's replicas, or no node could be spared.
        let can_shrink = members.len() > (state.replicas as usize).max(3);
        let task = match (self.random.random_range(0..10), member, spares.choose(&mut self.random).copied()) {
            (0..3, _, Some(spare)) => {
                self.join(spare, &state);
                OperatorTask::Add(spare)
            }
            (3..7, Some((machine_id, node)), _) if can_shrink => OperatorTask::Remove(machine_id, node),
            (2..8, Some((machine_id, node)), spare) if self.can_lose_one(&state) => {
                // The replacement runs on a spare machine, or on the same machine with a new disk.
                let replacement = spare.filter(|_| self.random.random()).unwrap_or(machine_id);
                self.destroy_and_replace((machine_id, node), replacement, &state)
            }
            _ => {
                let all: Vec<MachineId> = members.into_iter().map(|(machine_id, _)| machine_id).collect();
                let Some(first) = all.last() else { return };
                let boots = self.machines[*first].boots();
                self.release = COMMANDS_VERSION;
                OperatorTask::Restart(all, boots)
            }
        };
        self.start_task(task);
    }

    fn start_task(&mut self, task: OperatorTask) {
        self.shared.trace.line(format_args!("operator task starts: {task:?}"));
        self.task = Some(task);
    }

    /// Starts a node on machine `machine_id`, whose disk is empty, and configures it to join the current members.
    fn join(&mut self, machine_id: MachineId, state: &ControlState) {
        let members: Vec<&str> =
            state.members().map(|node| node.address.as_str()).filter(|other| *other != address(machine_id)).collect();
        let listed = &self.machines[machine_id].forming.initial_members;
        let finds_cluster = listed.iter().any(|listed| members.contains(&listed.as_str()));
        self.machines[machine_id].join = if finds_cluster { String::new() } else { members.join(",") };
        self.machines[machine_id].release = self.release;
        self.machines[machine_id].role = Role::Node;
        self.start(machine_id);
    }

    /// Returns whether the cluster can permanently lose any one machine's data. That requires that every group,
    /// including both voter sets of a joint configuration, keeps a majority, and that no other data is lost or node is
    /// leaving.
    pub(super) fn can_lose_one(&self, state: &ControlState) -> bool {
        let is_intact = state.nodes.values().all(|node| node.standing == MembershipState::Member)
            && self.has_all_disks()
            && !matches!(self.task, Some(OperatorTask::Remove(..)));
        let seen = self.shared.observer.observations();
        let mut groups = state.shards.iter().map(|shard| GroupId::from(shard.id)).chain([GroupId::CONTROL]);
        is_intact
            && state.replicas >= 3
            && groups.all(|group| {
                let sets = seen.voters.get(&group).map(Vec::as_slice).unwrap_or_default();
                !sets.is_empty() && sets.iter().all(|voters| voters.len() >= 3)
            })
    }

    /// Returns whether every disk that the cluster depends on is intact.
    pub(super) fn has_all_disks(&self) -> bool {
        self.machines.iter().all(|machine| machine.role != Role::Lost && machine.damage.is_none())
            && !matches!(self.task, Some(OperatorTask::Replace(..) | OperatorTask::CancelRemoval(..)))
    }

    /// Destroys the disk of machine `machine_id`, if the cluster can tolerate that and the operator is idle.
    pub(super) fn lose_disk_if_tolerable(&mut self, machine_id: MachineId) {
        let Some(state) = self.control_state().filter(|state| self.task.is_none() && self.can_lose_one(state)) else {
            return;
        };
        if let Some(member) = self.members(&state).into_iter().find(|(machine, _)| *machine == machine_id) {
            let task = self.destroy_and_replace(member, machine_id, &state);
            self.start_task(task);
        }
    }

    /// Destroys a member's disk and starts its replacement on machine `replacement`.
    fn destroy_and_replace(
        &mut self,
        (machine_id, node): (MachineId, NodeId),
        replacement: MachineId,
        state: &ControlState,
    ) -> OperatorTask {
        self.shared.coverage.count(Fault::DiskLost);
        self.machines[machine_id].stop(true);
        self.machines[machine_id].wipe();
        self.machines[machine_id].role = Role::Spare;
        self.join(replacement, state);
        self.shared.coverage.add(Fault::NodeRejoined, u64::from(self.rejoins(node, replacement, state)));
        OperatorTask::Replace(node, replacement)
    }

    /// Replaces a node that exited because its disk is corrupt, adjusting the current task first.
    fn replace_lost_node(&mut self) {
        let lost = (0..self.machines.len()).find(|machine_id| self.machines[*machine_id].role == Role::Lost);
        let Some((machine_id, state)) = lost.zip(self.control_state()) else { return };
        self.task = match self.task.take() {
            Some(OperatorTask::Restart(..)) => None,
            // The node that was being added is the lost one, so that task can never finish.
            Some(OperatorTask::Add(added)) if added == machine_id => None,
            Some(OperatorTask::Remove(machine_id, node)) => Some(OperatorTask::CancelRemoval(machine_id, node)),
            task => task,
        };
        // A node that was still joining gets the same ID again, so it is added instead of replaced.
        let had_joined =
            |node: &&NodeInfo| node.address == address(machine_id) && node.standing != MembershipState::Joining;
        let node = state.nodes.values().filter(had_joined).map(|node| node.id).max();
        if self.task.is_none() {
            self.machines[machine_id].wipe();
            self.join(machine_id, &state);
            self.task =
                Some(node.map_or(OperatorTask::Add(machine_id), |node| OperatorTask::Replace(node, machine_id)));
            self.shared.trace.line(format_args!("operator task after a lost disk: {:?}", self.task));
        }
    }

    /// Checks the progress of the operator's task, and finishes it or sends its next request.
    pub(super) fn poll_operator(&mut self) {
        if self.now % POLL_INTERVAL_US >= self.plan.tick.as_micros() as i64 {
            return;
        }
        self.replace_lost_node();
        self.change_override();
        self.use_plans();
        self.start_idempotent_calls();
        let Some(state) = self.control_state() else { return };
        self.raise_version(&state);
        let Some(task) = self.task.take() else { return };
        if matches!(task, OperatorTask::Remove(..)) {
            self.shared.observer.observations().first_removal_at.get_or_insert(self.now);
        }
        let is_member = |machine_id: MachineId| {
            state.members().any(|node| node.address == address(machine_id))
                && self.shared.nodes.get(machine_id).is_some()
        };
        // The only running nodes may be so far behind that they have not heard of a node yet.
        let is_removed = |node: &NodeId| !state.nodes.contains_key(node) && state.last_node >= *node;
        let done = match &task {
            OperatorTask::Add(machine_id) => is_member(*machine_id).then_some(Fault::NodeAdded),
            OperatorTask::Remove(_, node) | OperatorTask::CancelRemoval(_, node) if is_removed(node) => {
                Some(Fault::NodeRemoved)
            }
            OperatorTask::CancelRemoval(_, node)
                if is_full_member(&state, *node) && self.now >= self.last_request_at + REQUEST_EXPIRY_US =>
            {
                self.shared.trace.line(format_args!("the removal of {node} is canceled"));
                return;
            }
            OperatorTask::Remove(..) | OperatorTask::CancelRemoval(..) => None,
            OperatorTask::Replace(lost, replacement) => {
                (is_removed(lost) && is_member(*replacement)).then_some(Fault::NodeReplaced)
            }
            OperatorTask::Restart(left, _) => left.is_empty().then_some(Fault::AllRestarted),
        };
        if let Some(fault) = done {
            self.shared.trace.line(format_args!("operator task done: {task:?}"));
            self.shared.coverage.count(fault);
            if let OperatorTask::Remove(machine_id, _) | OperatorTask::CancelRemoval(machine_id, _) = task {
                self.machines[machine_id].stop(false);
                self.machines[machine_id].wipe();
                self.machines[machine_id].role = Role::Spare;
            }
            return;
        }
        self.task = Some(self.advance_task(task, &state));
    }

    /// Tries to raise the cluster version to that of the operator's release. The operator does not wait for the rolling
    /// restart to finish: the cluster must refuse until every node is ready.
    fn raise_version(&mut self, state: &ControlState) {
        if state.cluster_version < self.release && self.now >= self.last_upgrade_at + RETRY_INTERVAL_US {
            self.last_upgrade_at = self.now;
            let request = v1::ClusterUpgradeRequest { version: self.release, dry_run: false };
            self.send_request(Request::Upgrade(request), Some(Fault::Upgraded));
        }
    }

    /// Sends the next request that `task` needs, if one is due, and returns the updated task.
    fn advance_task(&mut self, task: OperatorTask, state: &ControlState) -> OperatorTask {
        let is_due = self.now >= self.last_request_at + RETRY_INTERVAL_US;
        // Only in these runs can memory be a reason against a removal. One that waits names its reason if it is repeated.
        let has_little_memory = self.plan.state_bytes().is_some();
        let without_memory = self.shared.observer.observations().removal_without_memory.take();
        let request = match &task {
            OperatorTask::Remove(machine_id, node) if has_little_memory && without_memory == Some(*node) => {
                return OperatorTask::CancelRemoval(*machine_id, *node);
            }
            OperatorTask::Remove(_, node) if has_little_memory || is_full_member(state, *node) => {
                Request::Remove(v1::NodeRemoveRequest { node: node.0, ..Default::default() })
            }
            OperatorTask::CancelRemoval(_, node) if !is_full_member(state, *node) => {
                Request::Remove(v1::NodeRemoveRequest { node: node.0, undo: true, ..Default::default() })
            }
            OperatorTask::Replace(node, replacement) if self.rejoins(*node, *replacement, state) => return task,
            OperatorTask::Replace(node, replacement) if is_full_member(state, *node) => {
                let replacement =
                    state.members().find(|member| member.address == address(*replacement) && member.id != *node);
                let replacement_id = replacement.map_or(0, |member| member.id.0);
                Request::Remove(v1::NodeRemoveRequest { node: node.0, heir: replacement_id, ..Default::default() })
            }
            OperatorTask::Restart(left, boots) => {
                let Some(&machine_id) = left.last() else { return task };
                if self.machines[machine_id].boots() > *boots || self.machines[machine_id].role != Role::Node {
                    let mut left = left.clone();
                    left.pop();
                    let boots = left.last().map_or(0, |next| self.machines[*next].boots());
                    return OperatorTask::Restart(left, boots);
                }
                let node = state.members().find(|node| node.address == address(machine_id)).map_or(0, |node| node.id.0);
                // Force the drain if a group would lose its majority without this node.
                let is_too_small = state.nodes.len() < 3 || state.replicas < 3;
                Request::Drain(v1::NodeDrainRequest { node, force: is_too_small })
            }
            _ => return task,
        };
        if is_due {
            if let (Request::Drain(_), OperatorTask::Restart(left, _)) = (&request, &task) {
                left.last().into_iter().for_each(|machine_id| self.machines[*machine_id].release = self.release);
            }
            self.last_request_at = self.now;
            self.send_request(request, None);
        }
        task
    }

    /// Returns whether the node on `replacement` takes the place of `lost` without the operator's help.
    fn rejoins(&self, lost: NodeId, replacement: MachineId, state: &ControlState) -> bool {
        self.plan.rejoins && state.nodes.get(&lost).is_some_and(|node| node.address == address(replacement))
    }

    /// Takes a backup through a random running node and passes it to the observer.
    pub(super) fn take_backup(&mut self) {
        let up: Vec<MachineId> = self
            .node_machines()
            .into_iter()
            .filter(|machine_id| self.shared.nodes.get(*machine_id).is_some())
            .collect();
        let Some(&machine_id) = up.choose(&mut self.random) else { return };
        let Some(node) = self.shared.nodes.get(machine_id) else { return };
        let (coverage, observer, requested_at) = (self.shared.coverage.clone(), self.shared.observer.clone(), self.now);
        self.machines[machine_id].spawn(async move {
            if let Some(bytes) = download_backup(node).await {
                observer.record_backup(requested_at, &bytes);
                coverage.count(Fault::BackupTaken);
            }
        });
    }

    /// Transfers the leadership of every shard to the node on `machine_id`.
    pub(super) fn transfer_all_to(&mut self, machine_id: MachineId) {
        let Some(state) = self.control_state() else { return };
        let Some((_, to)) = self.members(&state).into_iter().find(|(machine, _)| *machine == machine_id) else {
            return;
        };
        for shard in &state.shards {
            self.send_request(Request::Transfer(v1::LeaderTransferRequest { shard: shard.id.0, to: to.0 }), None);
        }
    }

    /// Moves a random replica or transfers a random leadership, and sometimes injects a fault during the move.
    pub(super) fn change_placement(&mut self) {
        let Some(state) = self.control_state() else { return };
        let members: Vec<NodeId> = state.members().map(|node| node.id).collect();
        let (Some(shard), Some(&to)) = (state.shards.choose(&mut self.random), members.choose(&mut self.random)) else {
            return;
        };
        let from = shard.replicas.choose(&mut self.random).map_or(0, |node| node.0);
        if shard.replicas.contains(&to) {
            let shard = if self.random.random_range(0..4) == 0 { 0 } else { shard.id.0 };
            self.send_request(
                Request::Transfer(v1::LeaderTransferRequest { shard, to: to.0 }),
                Some(Fault::LeaderMoved),
            );
        } else {
            let request = v1::ShardMoveRequest { shard: shard.id.0, from, to: to.0 };
            self.send_request(Request::Move(request), Some(Fault::ReplicaMoved));
            if let Some(target) = machine_of(&state.nodes[&to].address).filter(|_| self.random.random()) {
                // Destroy the target's disk while the replica is moving there.
                let soon = self.random.random_range(0..300_000);
                self.schedule(soon, Action::LoseDisk(target));
            } else if let Some(remaining) = shard.replicas.iter().find(|node| node.0 != from)
                && let Some(target) = machine_of(&state.nodes[remaining].address).filter(|_| self.random.random())
            {
                // Firewall a remaining replica for so long that it learns of the move only from a snapshot.
                let duration = scenarios::long_outage(&mut self.random);
                self.apply_action(Action::Firewall(target, duration));
            }
        }
    }
}
