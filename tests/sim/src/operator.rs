//! An operator's life: nodes come, go, are lost for good and replaced, and are restarted one after another; replicas and
//! leaderships are brought elsewhere.
//!
//! The operator is about one [`Errand`] at a time, looks again and again how far the cluster is with it, asks any node that is up for
//! what is still missing, and is content when the cluster says that it is so. Nobody remembers anything for it: whoever dies
//! meanwhile, the cluster has to go on by itself.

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

/// How often the operator looks.
const LOOK: i64 = 200_000;
/// How long before the same is asked again.
const AGAIN: i64 = 1_000_000;
/// How long until what was asked is done, or never will be.
const OVER: i64 = 10_000_000;

/// What an operator is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Errand {
    /// The node of that machine joins.
    Add(Machine),
    /// The node of that machine leaves.
    Remove(Machine, NodeId),
    /// The node of that machine was to leave, and stays: another was lost that was to take what it holds.
    Keep(Machine, NodeId),
    /// A node was lost with its disk, and the one of that machine takes its place.
    Replace(NodeId, Machine),
    /// The nodes of these machines are restarted, the last one first, which was started that often before.
    Restart(Vec<Machine>, u64),
}

/// What an operator asks a node.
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

/// A backup of the whole cluster, if it came to its end.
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
    /// What the cluster has agreed on, as the node has it that knows most.
    pub(super) fn newest(&self) -> Option<Arc<ControlState>> {
        let states = self.nodes().into_iter().filter_map(|here| self.shared.nodes.get(here)?.state());
        states.max_by_key(|state| state.epoch)
    }

    /// The members whose machines are still theirs.
    pub(super) fn members(&self, state: &ControlState) -> Vec<(Machine, NodeId)> {
        let members = state.members().filter_map(|node| Some((machine_of(&node.address)?, node.id)));
        members.filter(|(here, _)| self.machines[*here].duty == Duty::Node).collect()
    }

    /// Has any node that is up asked for something.
    fn ask(&mut self, request: Request, counts: Option<Fault>) {
        let up: Vec<Machine> = self.nodes().into_iter().filter(|here| self.shared.nodes.get(*here).is_some()).collect();
        let Some(&here) = up.choose(&mut self.random) else { return };
        let Some(node) = self.shared.nodes.get(here) else { return };
        let (fired, trace) = (self.shared.fired.clone(), self.shared.trace.clone());
        self.machines[here].spawn(async move {
            match ask(node, request).await {
                Ok(()) => counts.into_iter().for_each(|fault| fired.count(fault)),
                Err(status) => trace.line(format_args!("the operator is refused: {}", status.message())),
            }
        });
    }

    /// Begins something, unless there is something to be done still.
    pub(super) fn change_nodes(&mut self) {
        let Some(state) = self.newest().filter(|_| self.errand.is_none()) else { return self.change_places() };
        let members = self.members(&state);
        let spares: Vec<Machine> =
            (0..self.machines.len()).filter(|here| self.machines[*here].duty == Duty::Spare).collect();
        // Who came last goes first as often as not: what it was given is then nobody's, and must stay so.
        let last = members.iter().max_by_key(|(_, node)| *node).filter(|_| self.random.random());
        let member = last.or_else(|| members.choose(&mut self.random)).copied();
        // With fewer than three there is nobody to take what it holds, or nobody to do without it.
        let can_shrink = members.len() > (state.replicas as usize).max(3);
        let errand = match (self.random.random_range(0..10), member, spares.choose(&mut self.random).copied()) {
            (0..3, _, Some(spare)) => {
                self.join(spare, &state);
                Errand::Add(spare)
            }
            (3..7, Some((here, node)), _) if can_shrink => Errand::Remove(here, node),
            (2..8, Some((here, node)), spare) if self.can_lose_one(&state) => {
                // Another machine, or the same one with another disk.
                let heir = spare.filter(|_| self.random.random()).unwrap_or(here);
                self.lose((here, node), heir, &state)
            }
            _ => {
                let all: Vec<Machine> = members.into_iter().map(|(here, _)| here).collect();
                let Some(first) = all.last() else { return };
                let boots = self.machines[*first].boots();
                // As often as not, to run a newer program from then on.
                self.release += u32::from(self.random.random_range(0..2) == 0);
                Errand::Restart(all, boots)
            }
        };
        self.begin(errand);
    }

    fn begin(&mut self, errand: Errand) {
        self.shared.trace.line(format_args!("the operator begins: {errand:?}"));
        self.errand = Some(errand);
    }

    /// Starts a node with an empty disk, which is to join the others.
    fn join(&mut self, here: Machine, state: &ControlState) {
        let members: Vec<&str> =
            state.members().map(|node| node.address.as_str()).filter(|other| *other != address(here)).collect();
        self.machines[here].join = members.join(",");
        self.machines[here].program = self.release;
        self.machines[here].duty = Duty::Node;
        self.start(here);
    }

    /// Whether the cluster can do without what any one of its machines holds, for good: all groups have a majority without it, on
    /// their way to other replicas too, and nothing else is missing.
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

    /// Whether no disk that the cluster counts on is damaged or gone.
    pub(super) fn has_all_disks(&self) -> bool {
        self.machines.iter().all(|machine| machine.duty != Duty::Lost && machine.damage.is_none())
            && !matches!(self.errand, Some(Errand::Replace(..) | Errand::Keep(..)))
    }

    /// A machine's disk is gone, if the cluster can do without it and the operator has time.
    pub(super) fn lose_if_spared(&mut self, here: Machine) {
        let Some(state) = self.newest().filter(|state| self.errand.is_none() && self.can_lose_one(state)) else {
            return;
        };
        if let Some(member) = self.members(&state).into_iter().find(|(machine, _)| *machine == here) {
            let errand = self.lose(member, here, &state);
            self.begin(errand);
        }
    }

    /// A member's disk is gone, and a node is started to take its place.
    fn lose(&mut self, (here, node): (Machine, NodeId), heir: Machine, state: &ControlState) -> Errand {
        self.shared.fired.count(Fault::DiskLost);
        self.machines[here].stop(true);
        self.machines[here].wipe();
        self.machines[here].duty = Duty::Spare;
        self.join(heir, state);
        Errand::Replace(node, heir)
    }

    /// A node that found its disk damaged is given up, and another put in its place.
    fn see_to_the_lost(&mut self) {
        let lost = (0..self.machines.len()).find(|here| self.machines[*here].duty == Duty::Lost);
        let Some((here, state)) = lost.zip(self.newest()) else { return };
        self.errand = match self.errand.take() {
            Some(Errand::Restart(..)) => None,
            // It will never take its place up.
            Some(Errand::Add(added)) if added == here => None,
            Some(Errand::Remove(here, node)) => Some(Errand::Keep(here, node)),
            errand => errand,
        };
        // One that had not arrived yet gets its number again.
        let had_arrived = |node: &&NodeInfo| node.address == address(here) && node.standing != Standing::Joining;
        let node = state.nodes.values().filter(had_arrived).map(|node| node.id).max();
        if self.errand.is_none() {
            self.machines[here].wipe();
            self.join(here, &state);
            self.errand = Some(node.map_or(Errand::Add(here), |node| Errand::Replace(node, here)));
            self.shared.trace.line(format_args!("the operator has to see to this: {:?}", self.errand));
        }
    }

    /// The operator looks how far it is.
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
                self.shared.trace.line(format_args!("{node} stays"));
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
            self.shared.trace.line(format_args!("the operator is done: {errand:?}"));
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

    /// Asks for what is missing.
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
                // Where a group cannot do without any of its nodes, it has to be said that it shall.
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

    /// Once all nodes know newer commands, the cluster is to use them.
    pub(super) fn is_behind(&self) -> Option<String> {
        let nodes: Vec<Arc<Node>> = self.nodes().into_iter().filter_map(|here| self.shared.nodes.get(here)).collect();
        let known = nodes.iter().map(|node| node.identify().commands_version).min()?;
        let agreed = nodes.iter().filter_map(|node| node.state()).map(|state| state.cluster_version).min()?;
        (agreed < known).then(|| format!("all nodes know commands of version {known}, and use those up to {agreed}"))
    }

    /// Has a node that is up save the whole cluster, and keeps what it gives.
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

    /// Brings a replica or a leadership to where it need not be.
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
                // While the replica is on its way there.
                let soon = self.random.random_range(0..300_000);
                self.later(soon, Action::Lose(there));
            } else if let Some(stays) = shard.replicas.iter().find(|node| node.0 != from)
                && let Some(there) = machine_of(&state.nodes[stays].address).filter(|_| self.random.random())
            {
                // It hears of the move only by a snapshot.
                let span = faults::unheard(&mut self.random);
                self.act(Action::Firewall(there, span));
            }
        }
    }

    /// Whether a node may come to its end for that reason: it is no member any more, or has yet to be given a place.
    pub(super) fn may_end(&mut self, here: Machine, why: &str) -> bool {
        // Whoever told it so may be down by the time that it hears of it.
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
        // Its address is that of the node that it is to replace, and that one still had its place when it asked.
        let waits = matches!(self.errand, Some(Errand::Replace(lost, heir)) if heir == here
            && why.contains(&format!("{} is {lost}'s address", address(here))));
        if waits {
            let again = self.random.random_range(500_000..1_500_000);
            self.later(again, Action::Start(here));
        }
        waits
    }
}
