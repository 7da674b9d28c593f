//! Starts and stops this node's shard replicas to match the control state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::storage::RaftStateMachine;
use quorate_client::task;
use quorate_core::{GroupId, NodeId, ShardId, ShardVersion};
use tokio::sync::watch;
use tokio::time::Instant;

use super::RunningMember;
use super::error::MemberError;
use super::identity::{ensure_address_unchanged, ensure_not_removed};
use super::recovery::is_snapshot_missing;
use crate::control::{ControlState, ShardInfo};
use crate::identity::Identity;
use crate::mutex::locked;
use crate::node::replica::{Feeds, Replica, watch_allowed_version, watch_directives};
use crate::raft::snapshots::{SnapshotFiles, SnapshotHandle};
use crate::raft::types::TypeConfig;
use crate::raft::{Group, ShardMachine, snapshots};
use crate::sequencer::Proposer as _;
use crate::{caps, memory};

impl RunningMember {
    /// Starts and stops replicas as the control state changes, until the control group stops. After startup, only this
    /// task may do so: two replicas of one shard would write to the same log.
    pub(super) async fn reconcile_replicas(self: Arc<Self>) {
        let mut state = self.state.clone();
        loop {
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return },
                () = self.reconcile_now.notified() => {}
            }
            if let Err(problem) = self.reconcile_once().await {
                return self.fail(problem.into_failure());
            }
        }
    }

    /// Waits until the control group has recovered its previous state, then allows deleting the replicas that moved
    /// away.
    pub(super) async fn await_control_recovery(self: Arc<Self>) {
        if self.control.raft().wait_for_recovery(None).await.is_ok() {
            self.is_current.store(true, Ordering::Relaxed);
            self.reconcile_now.notify_one();
        }
    }

    async fn reconcile_once(self: &Arc<Self>) -> Result<(), MemberError> {
        self.reset_diverged_replicas().await?;
        self.start_replicas(Instant::now()).await?;
        self.release_unneeded_children();
        self.stop_replicas().await
    }

    /// Starts a replica of each shard that is assigned to this node and not running. `restarted_at` is the latest time
    /// at which any of them can have heard from a leader.
    pub(super) async fn start_replicas(self: &Arc<Self>, restarted_at: Instant) -> Result<(), MemberError> {
        let state = self.state();
        if !state.is_initialized() {
            return Ok(());
        }
        self.directory.set(state.nodes.values().map(|node| (node.id, node.address.clone())));
        let me = self.identity().node;
        ensure_not_removed(me, &state)?;
        ensure_address_unchanged(me, &self.member_file, &state, &self.settings.advertise)?;
        let fetching_snapshots = locked(&self.fetching_snapshots).clone();
        let running = self.replicas();
        let is_present = |shard: &ShardInfo| running.contains_key(&shard.id) || fetching_snapshots.contains(&shard.id);
        for shard in state.replicas_on(me).iter().filter(|shard| !is_present(shard)) {
            let files = SnapshotFiles::new(self.env.disk.clone(), self.identity().cluster, shard.id.into());
            let (supported, metrics) = (self.supported_version(), Arc::clone(&self.metrics));
            let split = state.splits.creating(shard.id);
            // An original shard's log may still reach back to before its splits.
            let range = if split.is_some() { shard.arc } else { state.original_range(shard) };
            let machine = ShardMachine::open(supported, shard.id, range, files.clone(), metrics).await;
            let machine = machine.map_err(|source| MemberError::OpenShard { shard: shard.id, source })?;
            let machine = match split {
                Some(split) => self.start_child(&state, (shard, split), machine, &files, restarted_at).await?,
                None => Some(machine),
            };
            let Some(machine) = machine else { continue };
            if is_snapshot_missing(machine.applied(), &self.log.group(shard.id.into())) {
                self.spawn_snapshot_fetch(shard, files);
            } else {
                self.start_replica(&state, shard, machine, files, restarted_at).await?;
            }
        }
        // Enable elections only after all replicas have started, because a starting node answers no calls until then.
        for (&shard, replica) in self.replicas().iter() {
            if !running.contains_key(&shard) {
                replica.group().enable_elections();
            }
        }
        Ok(())
    }

    /// Starts a shard's Raft group, and registers it with the peer dispatcher and the shard registry.
    pub(super) async fn start_replica(
        self: &Arc<Self>,
        control: &ControlState,
        shard: &ShardInfo,
        machine: ShardMachine,
        files: SnapshotFiles,
        restarted_at: Instant,
    ) -> Result<Replica, MemberError> {
        let group_log = self.log.group(shard.id.into());
        let machine = machine.with_install_lock(Arc::clone(&self.install_lock));
        let (state, children) = (machine.shard(), machine.children());
        let (member, mut splits) = (Arc::downgrade(self), children.subscribe());
        task::spawn(async move {
            while let (Ok(()), Some(member)) = (splits.changed().await, member.upgrade()) {
                member.reconcile_now.notify_one();
            }
        });
        let (group_transport, local_clock) = (Arc::clone(&self.transport), Arc::clone(&self.env.clock));
        let start =
            Group::start(group_log, files, machine, group_transport, local_clock, Arc::clone(&self.raft), restarted_at);
        let group = Box::pin(start).await.map_err(MemberError::Raft)?;
        let directives = watch_directives(self.state.clone(), shard.id, self.state_bytes());
        let feeds = Feeds { allowed_version: self.allowed_version(), directives };
        let replica = Replica::new(state, children, group, feeds, Arc::clone(&self.metrics));
        self.dispatch.add(replica.group());
        self.replicas.send_modify(|replicas| drop(Arc::make_mut(replicas).insert(shard.id, replica.clone())));
        // The child of a pending split keeps its parent's capacity.
        let bounds = memory::shard_bounds(self.state_bytes(), control, shard.id).unwrap_or_else(|| replica.bounds());
        let (range, counted) = (control.original_range(shard), replica.clone());
        self.registry.add_shard(replica.clone(), range, bounds, move || counted.sessions());
        let measured = replica.clone();
        // A shard that has moved already has a Raft group, which must not be initialized again.
        let initial_voters = if shard.moved { Vec::new() } else { shard.replicas.clone() };
        self.spawn_group_tasks(replica.group(), initial_voters, move || measured.state_bytes());
        Ok(replica)
    }

    /// Returns the newest shard version that this node can read.
    fn supported_version(&self) -> ShardVersion {
        ShardVersion::for_cluster(self.env.commands_version)
    }

    /// Returns a channel with the newest shard version that this node may propose.
    fn allowed_version(&self) -> watch::Receiver<ShardVersion> {
        if quorate_core::planted!(ShardUpgradedEarly) {
            return watch::channel(self.supported_version()).1;
        }
        watch_allowed_version(self.state.clone())
    }

    /// Stops the replicas that have moved to other nodes and deletes their data. This also cleans up after an
    /// interrupted deletion, and removes snapshots fetched for a shard that has moved away again.
    async fn stop_replicas(&self) -> Result<(), MemberError> {
        if !self.is_current.load(Ordering::Relaxed) {
            return Ok(());
        }
        let Identity { cluster, node: me } = self.identity();
        // Read this before the control state, so that a snapshot fetched for a shard that has moved back is not
        // deleted.
        let fetching_snapshots = locked(&self.fetching_snapshots).clone();
        let state = self.state();
        let others = state.shards.iter().filter(|shard| shard.holders().all(|node| node != me));
        let replicas = self.replicas();
        let is_needed = |shard: &ShardId| {
            fetching_snapshots.contains(shard)
                || replicas.get(shard).is_some_and(|parent| !parent.children().is_empty())
        };
        let moved_away: BTreeSet<GroupId> =
            others.filter(|shard| !is_needed(&shard.id)).map(|shard| shard.id.into()).collect();
        for (&shard, replica) in replicas.iter() {
            if moved_away.contains(&GroupId::from(shard)) {
                tracing::info!(node = me.0, group = shard.0, "stopping a replica that moved to another node");
                self.stop_replica(shard, replica).await;
                // A child may have been waiting for this replica.
                self.reconcile_now.notify_one();
            }
        }
        for group in self.log.groups().into_iter().filter(|group| moved_away.contains(group)) {
            // Keep the vote and the last log position. If the replica returns, it must not vote for a candidate whose
            // log is behind the one it had.
            let log = self.log.group(group);
            let marks = log.marks();
            if let Some(last) = marks.last.filter(|_| !marks.is_empty()) {
                log.purge(last)?;
            }
        }
        let saved = snapshots::groups(&self.env.disk).await?;
        for group in saved.intersection(&moved_away) {
            let files = SnapshotFiles::new(self.env.disk.clone(), cluster, *group);
            files.remove_all().await?;
        }
        Ok(())
    }

    /// Unregisters a replica and shuts down its group.
    pub(super) async fn stop_replica(&self, shard: ShardId, replica: &Replica) {
        self.replicas.send_modify(|replicas| drop(Arc::make_mut(replicas).remove(&shard)));
        self.dispatch.remove(shard.into());
        self.registry.remove_shard(shard);
        replica.group().shutdown().await;
        replica.free_state(self.env.disk.clone());
    }

    /// Spawns a group's background tasks: one fails the node if the group stops, one initializes a new group with
    /// `voters`, and one takes snapshots.
    pub(super) fn spawn_group_tasks<M>(
        self: &Arc<Self>,
        group: &Group<M>,
        voters: Vec<NodeId>,
        state_bytes: impl Fn() -> u64 + Send + 'static,
    ) where
        M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
    {
        let (member, running, mut divergence) = (Arc::clone(self), group.clone(), group.divergence());
        task::spawn(async move {
            tokio::select! {
                problem = running.stopped() => if let Some(problem) = problem {
                    member.fail(format!("group {} failed: {problem}", running.id()));
                },
                _ = divergence.wait_for(Option::is_some) => member.reconcile_now.notify_one(),
            }
        });
        let (member, new_group) = (Arc::clone(self), group.clone());
        task::spawn(async move {
            if voters.first() != Some(&member.identity().node) {
                tokio::time::sleep(caps::GROUP_INIT_TIMEOUT).await;
            }
            if voters.contains(&member.identity().node)
                && let Err(problem) = new_group.initialize(&voters).await
            {
                tracing::debug!(group = new_group.id().0, problem, "this node did not initialize the group");
            }
        });
        let min_log_bytes = self.settings.snapshot.log_bytes;
        // All shards, and all replicas of a shard, fill their logs at about the same rate. An offset per group and node
        // staggers their snapshots, so that a majority is never busy with one at the same time.
        let stagger = min_log_bytes / 16 * ((u64::from(group.id().0) + 3 * self.identity().node.0) % 8);
        let threshold = move || min_log_bytes.max(state_bytes()) + stagger;
        task::spawn(group.clone().run_compaction(caps::SNAPSHOT_CHECK_INTERVAL, threshold));
    }
}
