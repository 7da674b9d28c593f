//! The registry of a member's shards. It connects them to ingress and to the topology service, and keeps all of these
//! in sync with the control state.
//!
//! ```text
//! control state ─┬► ingress: secrets, epoch, shards    leadership of each shard ─┐
//!                ├► sequencers: new policy sets        sessions of each replica ─┼► topology for clients
//!                └► clock: the intended voters         control state ────────────┘
//! ```
//!
//! Invariant: a single task watches the control state and distributes its parts. It updates ingress before it signals
//! the topology publisher, so that no client learns of a topology before its node's ingress does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quorate_client::task;
use quorate_core::{Bounds, NodeId, PolicyDefs, ShardId};
use quorate_proto::v1;
use tokio::sync::watch;

use super::client_count::{ClientCount, recount_periodically};
use super::client_groups::Counts;
use super::ingress::{ClusterView, Ingress, ShardHandle};
use super::topology::{TopologySender, TopologySnapshot, publish_topology};
use crate::caps;
use crate::clock::{ClockQuery, ClusterClock, run_sampler};
use crate::control::{ControlState, NodeInfo, ShardInfo};
use crate::mutex::locked;
use crate::raft::Leadership;
use crate::sequencer::{Proposer, QueueCaps, Sequencer};

type Leaders = Arc<Mutex<BTreeMap<ShardId, watch::Receiver<Leadership>>>>;

/// Tracks the shard replicas on this node, and runs a sequencer for each.
#[derive(Debug)]
pub(crate) struct ShardRegistry {
    ingress: Arc<Ingress>,
    clock: ClusterClock,
    policy_defs: watch::Receiver<PolicyDefs>,
    leaders: Leaders,
    client_count: Arc<ClientCount>,
    changes: watch::Sender<u64>,
    queue: QueueCaps,
}

impl ShardRegistry {
    /// Spawns the tasks that watch the control state, sample the clocks of the control group's `voters`, and publish
    /// the topology to `clients`. The tasks end after `control` closes.
    pub(crate) fn start(
        ingress: Arc<Ingress>,
        clock: ClusterClock,
        control: watch::Receiver<Arc<ControlState>>,
        voters: impl Fn() -> BTreeSet<NodeId> + Send + 'static,
        ask: Box<ClockQuery>,
        clients: TopologySender,
        queue_commands: usize,
    ) -> ShardRegistry {
        let (policy_defs, policy_defs_seen) = watch::channel(PolicyDefs::default());
        let (incoming_voters, incoming_voters_seen) = watch::channel(BTreeSet::new());
        let (changes, changes_seen) = watch::channel(0);
        let (leaders, client_count) = (Leaders::default(), Arc::<ClientCount>::default());
        let build = {
            // A strong reference would form a cycle: the count's task keeps the publisher alive, and the publisher
            // would keep the count alive.
            let (control, leaders, client_count) =
                (control.clone(), Arc::clone(&leaders), Arc::downgrade(&client_count));
            move || {
                let state = Arc::clone(&control.borrow());
                let counts =
                    client_count.upgrade().map(|count| count.published(state.policy_defs())).unwrap_or_default();
                state.is_initialized().then(|| build_snapshot(&state, &leaders, counts))
            }
        };
        task::spawn(distribute_control_state(
            control,
            Arc::clone(&ingress),
            policy_defs,
            incoming_voters,
            changes.clone(),
        ));
        task::spawn(run_sampler(clock.clone(), ask, voters, incoming_voters_seen));
        task::spawn(publish_topology(changes_seen, build, clients));
        task::spawn(recount_periodically(Arc::downgrade(&client_count), changes.clone()));
        let queue = QueueCaps { commands: queue_commands, bytes: caps::QUEUE_BYTES };
        ShardRegistry { ingress, clock, policy_defs: policy_defs_seen, leaders, client_count, changes, queue }
    }

    /// Starts accepting frames for a shard that has a replica on this node. `bounds` is the shard's capacity while this
    /// node leads it, and `sessions` returns the replica's number of sessions.
    pub(crate) fn add_shard<S: Proposer + Clone>(
        &self,
        shard: S,
        arc: quorate_core::HashRange,
        bounds: Bounds,
        sessions: impl Fn() -> u64 + Send + Sync + 'static,
    ) {
        let (id, leadership) = (shard.id(), shard.leadership());
        locked(&self.leaders).insert(id, leadership.clone());
        self.client_count.add(id, sessions);
        let (clock, policy_defs) = (self.clock.clone(), self.policy_defs.clone());
        let (sequencer, _) = Sequencer::spawn(shard.clone(), clock, policy_defs, bounds, self.queue);
        self.ingress.add_shard(ShardHandle { sequencer, arc });
        task::spawn(signal_leader_changes(leadership, self.changes.clone()));
    }

    /// Stops accepting frames for a shard whose replica on this node is about to stop.
    pub(crate) fn remove_shard(&self, shard: ShardId) {
        self.ingress.remove_shard(shard);
        locked(&self.leaders).remove(&shard);
        self.client_count.remove(shard);
    }

    /// Records the number of clients in the whole cluster, and the `groups` of them that have policy patterns.
    pub(crate) fn set_clients(&self, total: u64, groups: Vec<v1::ClientGroup>) {
        self.client_count.set_total(total, groups);
    }

    /// Returns this node's view of the cluster clock.
    pub(crate) fn clock(&self) -> &ClusterClock {
        &self.clock
    }
}

/// Passes each new control state on to ingress, the sequencers, the clock sampler and the topology publisher.
async fn distribute_control_state(
    mut control: watch::Receiver<Arc<ControlState>>,
    ingress: Arc<Ingress>,
    policy_defs: watch::Sender<PolicyDefs>,
    incoming_voters: watch::Sender<BTreeSet<NodeId>>,
    changes: watch::Sender<u64>,
) {
    loop {
        let state = Arc::clone(&control.borrow_and_update());
        if state.is_initialized() {
            ingress.set_view(ClusterView {
                epoch: state.epoch,
                ring_secret: state.ring_secret(),
                table_secret: state.table_secret(),
                shards: state.shards.iter().map(|shard| shard.id).collect(),
            });
            policy_defs.send_if_modified(|known| set_if_changed(known, state.policy_defs().clone()));
            incoming_voters.send_if_modified(|known| set_if_changed(known, state.control_voters()));
            changes.send_modify(|change| *change += 1);
        }
        if control.changed().await.is_err() {
            return;
        }
    }
}

fn set_if_changed<T: PartialEq>(current: &mut T, value: T) -> bool {
    let changed = *current != value;
    if changed {
        *current = value;
    }
    changed
}

/// Signals a topology change whenever the shard's leadership changes.
async fn signal_leader_changes(mut leadership: watch::Receiver<Leadership>, changes: watch::Sender<u64>) {
    loop {
        changes.send_modify(|change| *change += 1);
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

fn build_snapshot(state: &ControlState, leaders: &Leaders, counts: Counts) -> TopologySnapshot {
    let leaders = locked(leaders);
    let shard = |shard: &ShardInfo| {
        let known = leaders.get(&shard.id).map(|leadership| *leadership.borrow()).unwrap_or_default();
        v1::Shard { leader: known.leader.map_or(0, |node| node.0), term: known.term.0, ..shard.to_wire() }
    };
    let topology = v1::TopologyUpdate {
        cluster_id: Bytes::copy_from_slice(&state.cluster_id),
        cluster_name: state.name.clone(),
        epoch: state.epoch.0,
        nodes: state.nodes.values().map(NodeInfo::to_wire).collect(),
        shards: state.shards.iter().map(shard).collect(),
        ring_secret: Bytes::copy_from_slice(&state.ring_secret().0),
        policies: None,
        policy_difference: None,
        live_clients: counts.live_clients,
        policy_clients: counts.policy_clients,
        cluster_version: state.cluster_version,
    };
    TopologySnapshot { topology, policies: state.policy_defs().clone() }
}
