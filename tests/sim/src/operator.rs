//! The simulated operator, who adds, removes, replaces and restarts nodes, moves replicas and leaderships, and takes
//! backups.
//!
//! The operator works on one [`OperatorTask`] at a time. It polls the cluster state, sends the request that is still
//! missing to any running node, and is done when the cluster state shows the result. It gives the cluster no other
//! help: the cluster must complete an accepted change by itself, whichever nodes crash.

use std::sync::Arc;

use futures::StreamExt as _;
use quorate_core::{GroupId, NodeId};
use quorate_node::control::{ControlState, NodeInfo, Standing};
use quorate_node::node::Node;
use quorate_node::services::{Admin, Cluster};
use quorate_proto::v1;
use quorate_proto::v1::admin_server::Admin as _;
use rand::RngExt;
use rand::seq::IndexedRandom;
use tonic::Status;

use crate::faults::{self, Action};
use crate::fired::Fault;
use crate::machine::Duty;
use crate::net::Machine;
use crate::peers::{address, machine_of};
use crate::world::{TICK, World};

/// The interval at which the operator checks its task, in microseconds.
const LOOK: i64 = 200_000;
/// The minimum interval between two requests for a task, in microseconds.
const AGAIN: i64 = 1_000_000;
/// The time after which an earlier request has either taken effect or never will, in microseconds.
const OVER: i64 = 10_000_000;

/// A membership change or rolling restart that the operator is carrying out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Errand {
    /// Adds the node on this machine to the cluster.
    Add(Machine),
    /// Removes this node, which runs on this machine.
    Remove(Machine, NodeId),
    /// Cancels this node's removal, because another node that could have taken its replicas was lost.
    Keep(Machine, NodeId),
    /// Replaces this node, whose disk was lost, with a new node on this machine.
    Replace(NodeId, Machine),
    /// Restarts the nodes on these machines one at a time, from last to first. The number is the last machine's boot
    /// count before its restart.
    Restart(Vec<Machine>, u64),
}

/// An admin request that the operator sends to a node.
enum Request {
    Remove(v1::NodeRemoveRequest),
    Drain(v1::NodeDrainRequest),
    Move(v1::ShardMoveRequest),
    Transfer(v1::LeaderTransferRequest),
}

async fn ask(node: Arc<Node>, request: Request) -> Result<(), Status> {
    let admin = Admin::new(node);
    match request {
        Request::Remove(request) => admin.node_remove(tonic::Request::new(request)).await.map(drop),
        Request::Drain(request) => admin.node_drain(tonic::Request::new(request)).await.map(drop),
        Request::Move(request) => admin.shard_move(tonic::Request::new(request)).await.map(drop),
        Request::Transfer(request) => admin.leader_transfer(tonic::Request::new(request)).await.map(drop),
    }
}

fn stays(state: &ControlState, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.standing == Standing::Member)
}

/// Streams a backup of the whole cluster from `node`. Returns `None` if the backup fails.
async fn save(node: Arc<Node>) -> Option<Vec<u8>> {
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
    pub(super) fn newest(&self) -> Option<Arc<ControlState>> {
        let states = self.nodes().into_iter().filter_map(|here| self.shared.nodes.get(here)?.state());
        states.max_by_key(|state| state.epoch)
    }

    /// Returns the members whose machines should still run a node.
    pub(super) fn members(&self, state: &ControlState) -> Vec<(Machine, NodeId)> {
        let members = state.members().filter_map(|node| Some((machine_of(&node.address)?, node.id)));
        members.filter(|(here, _)| self.machines[*here].duty == Duty::Node).collect()
    }

    /// Sends `request` to a random running node. If it succeeds, counts the fault `counts`.
    fn ask(&mut self, request: Request, counts: Option<Fault>) {
        let up: Vec<Machine> = self.nodes().into_iter().filter(|here| self.shared.nodes.get(*here).is_some()).collect();
        let Some(&here) = up.choose(&mut self.random) else { return };
        let Some(node) = self.shared.nodes.get(here) else { return };
        let (fired, trace) = (self.shared.fired.clone(), self.shared.trace.clone());
        self.machines[here].spawn(async move {
            match ask(node, request).await {
                Ok(()) => counts.into_iter().for_each(|fault| fired.count(fault)),
                Err(status) => trace.line(format_args!("operator request rejected: {}", status.message())),
            }
        });
    }

    /// Starts a random operator task. If one is already in progress, changes a shard's placement instead.
    pub(super) fn change_nodes(&mut self) {
        let Some(state) = self.newest().filter(|_| self.errand.is_none()) else { return self.change_places() };
        let members = self.members(&state);
        let spares: Vec<Machine> =
            (0..self.machines.len()).filter(|here| self.machines[*here].duty == Duty::Spare).collect();
        // Pick the newest member half of the time: once it is removed, the highest node ID is free but must not be
        // reused.
        let last = members.iter().max_by_key(|(_, node)| *node).filter(|_| self.random.random());
        let member = last.or_else(|| members.choose(&mut self.random)).copied();
        // Keep at least three nodes, and enough to hold all replicas. With fewer, no node could take over the removed
        // node's replicas, or no node could be spared.
        let can_shrink = members.len() > (state.replicas as usize).max(3);
        let errand = match (self.random.random_range(0..10), member, spares.choose(&mut self.random).copied()) {
            (0..3, _, Some(spare)) => {
                self.join(spare, &state);
                Errand::Add(spare)
            }
            (3..7, Some((here, node)), _) if can_shrink => Errand::Remove(here, node),
            (2..8, Some((here, node)), spare) if self.can_lose_one(&state) => {
                // The replacement runs on a spare machine, or on the same machine with a new disk.
                let heir = spare.filter(|_| self.random.random()).unwrap_or(here);
                self.lose((here, node), heir, &state)
            }
            _ => {
                let all: Vec<Machine> = members.into_iter().map(|(here, _)| here).collect();
                let Some(first) = all.last() else { return };
                let boots = self.machines[*first].boots();
                // Half of the rolling restarts are upgrades.
                self.release += u32::from(self.random.random_range(0..2) == 0);
                Errand::Restart(all, boots)
            }
        };
        self.begin(errand);
    }

    fn begin(&mut self, errand: Errand) {
        self.shared.trace.line(format_args!("operator task starts: {errand:?}"));
        self.errand = Some(errand);
    }

    /// Starts a node on machine `here`, whose disk is empty, and configures it to join the current members.
    fn join(&mut self, here: Machine, state: &ControlState) {
        let members: Vec<&str> =
            state.members().map(|node| node.address.as_str()).filter(|other| *other != address(here)).collect();
        self.machines[here].join = members.join(",");
        self.machines[here].program = self.release;
        self.machines[here].duty = Duty::Node;
        self.start(here);
    }

    /// Returns whether the cluster can permanently lose any one machine's data. That requires that every group,
    /// including both voter sets of a joint configuration, keeps a majority, and that no other data is lost or node is
    /// leaving.
    pub(super) fn can_lose_one(&self, state: &ControlState) -> bool {
        let whole = state.nodes.values().all(|node| node.standing == Standing::Member)
            && self.has_all_disks()
            && !matches!(self.errand, Some(Errand::Remove(..)));
        let seen = self.shared.tap.seen();
        let mut groups = state.shards.iter().map(|shard| GroupId::from(shard.id)).chain([GroupId::CONTROL]);
        whole
            && state.replicas >= 3
            && groups.all(|group| {
                let sets = seen.voters.get(&group).map(Vec::as_slice).unwrap_or_default();
                !sets.is_empty() && sets.iter().all(|voters| voters.len() >= 3)
            })
    }

    /// Returns whether every disk that the cluster depends on is intact.
    pub(super) fn has_all_disks(&self) -> bool {
        self.machines.iter().all(|machine| machine.duty != Duty::Lost && machine.damage.is_none())
            && !matches!(self.errand, Some(Errand::Replace(..) | Errand::Keep(..)))
    }

    /// Destroys the disk of machine `here`, if the cluster can tolerate that and the operator is idle.
    pub(super) fn lose_if_spared(&mut self, here: Machine) {
        let Some(state) = self.newest().filter(|state| self.errand.is_none() && self.can_lose_one(state)) else {
            return;
        };
        if let Some(member) = self.members(&state).into_iter().find(|(machine, _)| *machine == here) {
            let errand = self.lose(member, here, &state);
            self.begin(errand);
        }
    }

    /// Destroys a member's disk and starts its replacement on machine `replacement`.
    fn lose(&mut self, (here, node): (Machine, NodeId), heir: Machine, state: &ControlState) -> Errand {
        self.shared.fired.count(Fault::DiskLost);
        self.machines[here].stop(true);
        self.machines[here].wipe();
        self.machines[here].duty = Duty::Spare;
        self.join(heir, state);
        Errand::Replace(node, heir)
    }

    /// Replaces a node that exited because its disk is corrupt, adjusting the current task first.
    fn see_to_the_lost(&mut self) {
        let lost = (0..self.machines.len()).find(|here| self.machines[*here].duty == Duty::Lost);
        let Some((here, state)) = lost.zip(self.newest()) else { return };
        self.errand = match self.errand.take() {
            Some(Errand::Restart(..)) => None,
            // The node that was being added is the lost one, so that task can never finish.
            Some(Errand::Add(added)) if added == here => None,
            Some(Errand::Remove(here, node)) => Some(Errand::Keep(here, node)),
            errand => errand,
        };
        // A node that was still joining gets the same ID again, so it is added instead of replaced.
        let had_arrived = |node: &&NodeInfo| node.address == address(here) && node.standing != Standing::Joining;
        let node = state.nodes.values().filter(had_arrived).map(|node| node.id).max();
        if self.errand.is_none() {
            self.machines[here].wipe();
            self.join(here, &state);
            self.errand = Some(node.map_or(Errand::Add(here), |node| Errand::Replace(node, here)));
            self.shared.trace.line(format_args!("operator task after a lost disk: {:?}", self.errand));
        }
    }

    /// Checks the progress of the operator's task, and finishes it or sends its next request.
    pub(super) fn see_to_errand(&mut self) {
        if self.now % LOOK >= TICK.as_micros() as i64 {
            return;
        }
        self.see_to_the_lost();
        let Some(state) = self.newest() else { return };
        let Some(errand) = self.errand.take() else { return };
        let is_member = |here: Machine| {
            state.members().any(|node| node.address == address(here)) && self.shared.nodes.get(here).is_some()
        };
        let done = match &errand {
            Errand::Add(here) => is_member(*here).then_some(Fault::NodeAdded),
            Errand::Remove(_, node) | Errand::Keep(_, node) if !state.nodes.contains_key(node) => {
                Some(Fault::NodeRemoved)
            }
            Errand::Keep(_, node) if stays(&state, *node) && self.now >= self.asked + OVER => {
                self.shared.trace.line(format_args!("the removal of {node} is canceled"));
                return;
            }
            Errand::Remove(..) | Errand::Keep(..) => None,
            Errand::Replace(lost, heir) => {
                (!state.nodes.contains_key(lost) && is_member(*heir)).then_some(Fault::NodeReplaced)
            }
            Errand::Restart(left, _) => left.is_empty().then_some(Fault::AllRestarted),
        };
        if let Some(fault) = done {
            if fault == Fault::AllRestarted && self.release > state.cluster_version {
                self.shared.fired.count(Fault::Upgraded);
            }
            self.shared.trace.line(format_args!("operator task done: {errand:?}"));
            self.shared.fired.count(fault);
            if let Errand::Remove(here, _) | Errand::Keep(here, _) = errand {
                self.machines[here].stop(false);
                self.machines[here].wipe();
                self.machines[here].duty = Duty::Spare;
            }
            return;
        }
        self.errand = Some(self.go_on(errand, &state));
    }

    /// Sends the next request that `task` needs, if one is due, and returns the updated task.
    fn go_on(&mut self, errand: Errand, state: &ControlState) -> Errand {
        let asks = self.now >= self.asked + AGAIN;
        let request = match &errand {
            Errand::Remove(_, node) if stays(state, *node) => {
                Request::Remove(v1::NodeRemoveRequest { node: node.0, ..Default::default() })
            }
            Errand::Keep(_, node) if !stays(state, *node) => {
                Request::Remove(v1::NodeRemoveRequest { node: node.0, undo: true, ..Default::default() })
            }
            Errand::Replace(node, heir) if stays(state, *node) => {
                let heir = state.members().find(|member| member.address == address(*heir) && member.id != *node);
                let heir = heir.map_or(0, |heir| heir.id.0);
                Request::Remove(v1::NodeRemoveRequest { node: node.0, heir, ..Default::default() })
            }
            Errand::Restart(left, boots) => {
                let Some(&here) = left.last() else { return errand };
                if self.machines[here].boots() > *boots || self.machines[here].duty != Duty::Node {
                    let mut left = left.clone();
                    left.pop();
                    let boots = left.last().map_or(0, |next| self.machines[*next].boots());
                    return Errand::Restart(left, boots);
                }
                let node = state.members().find(|node| node.address == address(here)).map_or(0, |node| node.id.0);
                // Force the drain if a group would lose its majority without this node.
                let few = state.nodes.len() < 3 || state.replicas < 3;
                Request::Drain(v1::NodeDrainRequest { node, force: few })
            }
            _ => return errand,
        };
        if asks {
            if let (Request::Drain(_), Errand::Restart(left, _)) = (&request, &errand) {
                left.last().into_iter().for_each(|here| self.machines[*here].program = self.release);
            }
            self.asked = self.now;
            self.ask(request, None);
        }
        errand
    }

    /// Returns a description if all nodes support a newer control command version than the cluster uses.
    pub(super) fn is_behind(&self) -> Option<String> {
        let nodes: Vec<Arc<Node>> = self.nodes().into_iter().filter_map(|here| self.shared.nodes.get(here)).collect();
        let known = nodes.iter().map(|node| node.identify().commands_version).min()?;
        let agreed = nodes.iter().filter_map(|node| node.state()).map(|state| state.cluster_version).min()?;
        (agreed < known)
            .then(|| format!("all nodes support command version {known}, but the cluster still uses version {agreed}"))
    }

    /// Takes a backup through a random running node and passes it to the observer.
    pub(super) fn take_backup(&mut self) {
        let up: Vec<Machine> = self.nodes().into_iter().filter(|here| self.shared.nodes.get(*here).is_some()).collect();
        let Some(&here) = up.choose(&mut self.random) else { return };
        let Some(node) = self.shared.nodes.get(here) else { return };
        let (fired, tap, began) = (self.shared.fired.clone(), self.shared.tap.clone(), self.now);
        self.machines[here].spawn(async move {
            if let Some(bytes) = save(node).await {
                tap.backup(began, &bytes);
                fired.count(Fault::BackupTaken);
            }
        });
    }

    /// Moves a random replica or transfers a random leadership, and sometimes injects a fault during the move.
    pub(super) fn change_places(&mut self) {
        let Some(state) = self.newest() else { return };
        let members: Vec<NodeId> = state.members().map(|node| node.id).collect();
        let (Some(shard), Some(&to)) = (state.shards.choose(&mut self.random), members.choose(&mut self.random)) else {
            return;
        };
        let from = shard.replicas.choose(&mut self.random).map_or(0, |node| node.0);
        if shard.replicas.contains(&to) {
            let shard = if self.random.random_range(0..4) == 0 { 0 } else { shard.id.0 };
            self.ask(Request::Transfer(v1::LeaderTransferRequest { shard, to: to.0 }), Some(Fault::LeaderMoved));
        } else {
            let request = v1::ShardMoveRequest { shard: shard.id.0, from, to: to.0 };
            self.ask(Request::Move(request), Some(Fault::ReplicaMoved));
            if let Some(there) = machine_of(&state.nodes[&to].address).filter(|_| self.random.random()) {
                // Destroy the target's disk while the replica is moving there.
                let soon = self.random.random_range(0..300_000);
                self.later(soon, Action::Lose(there));
            } else if let Some(stays) = shard.replicas.iter().find(|node| node.0 != from)
                && let Some(there) = machine_of(&state.nodes[stays].address).filter(|_| self.random.random())
            {
                // Firewall a remaining replica for so long that it learns of the move only from a snapshot.
                let span = faults::unheard(&mut self.random);
                self.act(Action::Firewall(there, span));
            }
        }
    }

    /// Returns whether membership explains the exit of the node on `here`: it was removed, or it is a replacement whose
    /// join was rejected too early. In the second case, also schedules a restart.
    pub(super) fn may_end(&mut self, here: Machine, why: &str) -> bool {
        // Also use the observed control state: the node that sent the rejection may be down by now.
        let seen = self.shared.tap.seen().agreed.last_key_value().map(|(_, (_, state))| Arc::clone(state));
        let Some(state) = seen.into_iter().chain(self.newest()).max_by_key(|state| state.epoch) else { return false };
        let id = self.shared.nodes.get(here).map_or(0, |node| node.identify().node_id);
        if id > 0 {
            return !state.nodes.contains_key(&NodeId(id)) && state.last_node >= NodeId(id);
        }
        if let Some(Errand::Remove(gone, node) | Errand::Keep(gone, node)) = self.errand
            && gone == here
        {
            return !state.nodes.contains_key(&node);
        }
        // The replacement has the address of the lost node, which was still a member when the join request arrived.
        let waits = matches!(self.errand, Some(Errand::Replace(lost, heir)) if heir == here
            && why.contains(&format!("{} is {lost}'s address", address(here))));
        if waits {
            let again = self.random.random_range(500_000..1_500_000);
            self.later(again, Action::Start(here));
        }
        waits
    }
}
