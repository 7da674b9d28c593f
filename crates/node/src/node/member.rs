//! The running state of a cluster member: its log, its Raft groups and its links to the other members.
//!
//! ```text
//!  member file ─► log ─► control group ─► control state ─┬► shard registry: ingress, sequencers, clock, clients
//!                                                        ├► directory: the other nodes' addresses
//!                                                        └► one Raft group per shard that this node holds
//! ```
//!
//! `replicas` starts and stops shard replicas, `recovery` repairs those that lost state, `leadership` changes leaders
//! and voters, and `health` reports status and warnings.
//!
//! Invariant: the failure of any component fails the whole node. A node that kept running without one of its groups
//! would serve stale state.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, join_all};
use openraft::Config;
use openraft::storage::RaftStateMachine;
use quorate_core::{Bounds, GroupId, Index, NodeId, ShardId, Stamp};
use quorate_proto::v1;
use quorate_proto::v1::peer_request::Kind;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::disk_guard::DiskGuard;
use super::failure::Failure;
use super::parts::Parts;
use super::record::Record;
use super::replica::{Replica, status_to_wire};
use crate::caps;
use crate::clock::{AskClock, ClusterClock, Wall, clock_from_wire};
use crate::control::{ControlAnswer, ControlCommand, ControlRefusal, ControlState, ShardInfo, Standing};
use crate::disk::{Files, is_lack_of_room};
use crate::identity::Identity;
use crate::locked;
use crate::log::{GroupLog, Log, LogSettings};
use crate::memory;
use crate::metrics::{MemberReading, Tally};
use crate::raft::dispatch::NodeCalls;
use crate::raft::messages::Message;
use crate::raft::types::{LogId, SnapshotMeta, TypeConfig};
use crate::raft::{Applied, ControlMachine, Dispatch, Group, Leadership, ProposeError, ShardMachine, config};
use crate::sequencer::Proposer as _;
use crate::services::front::{Front, TopologySender};
use crate::services::ingress::Ingress;
use crate::settings::{self, Settings};
use crate::snapshot_files::{self, SnapshotFiles, SnapshotHandle};
use crate::transport::{Call, CallError, Directory, Handler as _, SnapshotOut, Transport};

/// A channel that holds the node's first fatal error, once there is one.
pub(super) type Failed = watch::Sender<Option<Failure>>;

/// Marks the node as failed. Only the first reason is kept.
pub(super) fn fail(failed: &Failed, why: impl Into<Failure>) {
    failed.send_if_modified(|failed| {
        let first = failed.is_none();
        failed.get_or_insert(why.into());
        first
    });
}

/// The running components of a cluster member.
pub(super) struct Member {
    record: Record,
    parts: Parts,
    settings: Settings,
    raft: Arc<Config>,
    log: Log,
    directory: Directory,
    transport: Arc<dyn Transport>,
    dispatch: Arc<Dispatch>,
    control: Group<ControlMachine>,
    state: watch::Receiver<Arc<ControlState>>,
    front: Front,
    replicas: Mutex<Arc<BTreeMap<ShardId, Replica>>>,
    /// Shards that are fetching a lost snapshot. Their replicas are not started until the fetch ends.
    mending: Mutex<BTreeSet<ShardId>>,
    /// Triggers a reconciliation of the replicas although the control state has not changed.
    look_again: Notify,
    /// Whether the control state is at least as recent as it was before the restart. Until then no replica may be
    /// deleted: the state may show a shard as moved away although it has since moved back.
    is_current: AtomicBool,
    disk_guard: Mutex<DiskGuard>,
    tally: Arc<Tally>,
    /// Whether the node is about to stop.
    stops: AtomicBool,
    failed: Failed,
}

impl Member {
    /// Opens the log, and starts the control group and the replicas known from disk. Replicas assigned later are
    /// started in the background.
    ///
    /// # Errors
    ///
    /// Fails if the disk or its contents are unusable, or the node was removed from its cluster.
    pub(super) async fn start(
        mut record: Record,
        parts: Parts,
        settings: Settings,
        ingress: Arc<Ingress>,
        clients: TopologySender,
        calls: NodeCalls,
        failed: Failed,
    ) -> Result<Arc<Member>, Failure> {
        let (me, began) = (record.identity, Instant::now());
        let sync_every = (settings.log.sync == settings::Sync::Interval).then_some(settings.log.sync_interval);
        let raft = config::config(&me.cluster.to_string(), &settings.raft)?;
        let segment_bytes = u32::try_from(settings.log.segment_bytes).map_err(|_| "log.segment_bytes is too large")?;
        let may_create = !record.began;
        let log_settings = LogSettings { segment_bytes, sync_every, may_create, ..LogSettings::default() };
        let log = Log::open(parts.disk.clone(), me, log_settings).await.map_err(|error| error.to_string())?;
        if !record.began {
            record.began = true;
            record.save(&parts.disk).await.map_err(|error| error.to_string())?;
        }
        let directory = Directory::default();
        directory.set(record.numbered().map(|(node, address)| (node, address.clone())));
        let transport = (parts.transport)(me, directory.clone());
        let dispatch = Arc::new(Dispatch::new(calls));

        let files = SnapshotFiles::new(parts.disk.clone(), me.cluster, GroupId::CONTROL);
        let store = (parts.store)().await.map_err(|error| error.to_string())?;
        let group_log = log.group(GroupId::CONTROL);
        let open = async || {
            ControlMachine::open(Arc::clone(&store), files.clone(), parts.commands_version)
                .await
                .map_err(|error| error.to_string())
        };
        let mut machine = open().await?;
        if lacks(machine.applied(), &group_log) {
            let members: Vec<NodeId> = record.numbered().map(|(node, _)| node).collect();
            tracing::error!(
                node = me.node.0,
                group = 0,
                "this replica's snapshot is lost; fetching one from another replica"
            );
            mend(me.node, &members, &files, &group_log, &*transport).await?;
            machine = open().await?;
        }
        let state = machine.watch();
        // Check before the control group starts, so that a removed or copied node never votes.
        belongs(me.node, &state.borrow())?;
        at_its_address(me.node, &record, &state.borrow(), &settings.advertise)?;
        let (way, own_clock) = (Arc::clone(&transport), Arc::clone(&parts.clock));
        let control = Group::start(group_log, files, machine, way, own_clock, Arc::clone(&raft), began).await?;
        dispatch.add(&control);

        let clock = ClusterClock::new(me.node, Arc::clone(&parts.clock));
        let (ask, group) = (ask_clock(Arc::clone(&transport)), control.clone());
        let voters = move || group.voters();
        let front = Front::start(ingress, clock, state.clone(), voters, ask, clients, settings.checks.queue);
        let disk_guard = Mutex::new(DiskGuard::new(settings.log.segment_bytes));
        let member = Arc::new(Member {
            record,
            parts,
            settings,
            raft,
            log,
            directory,
            transport,
            dispatch,
            control,
            state,
            front,
            replicas: Mutex::default(),
            mending: Mutex::default(),
            look_again: Notify::new(),
            is_current: AtomicBool::new(false),
            disk_guard,
            tally: Arc::default(),
            stops: AtomicBool::new(false),
            failed,
        });
        member.watch_log();
        let founders = if member.record.joined() { 0 } else { caps::CONTROL_VOTERS };
        let founders = member.record.numbered().map(|(node, _)| node).take(founders).collect();
        member.keep(&member.control, founders, || 0);
        member.start_replicas(began).await?;
        member.control.stand();
        tokio::spawn(Arc::clone(&member).follow());
        tokio::spawn(Arc::clone(&member).catch_up());
        tokio::spawn(Arc::clone(&member).keep_followed());
        tokio::spawn(Arc::clone(&member).keep_room());
        Ok(member)
    }

    /// Returns the member file that the node started with.
    pub(super) fn record(&self) -> &Record {
        &self.record
    }

    /// Returns the node's identity.
    pub(super) fn identity(&self) -> Identity {
        self.record.identity
    }

    /// Returns the write-ahead log.
    pub(super) fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the handler for calls from other members.
    pub(super) fn dispatch(&self) -> Arc<Dispatch> {
        Arc::clone(&self.dispatch)
    }

    /// Returns the latest control state applied on this node.
    pub(super) fn state(&self) -> Arc<ControlState> {
        Arc::clone(&self.state.borrow())
    }

    /// Subscribes to changes of the control state.
    pub(super) fn watch_state(&self) -> watch::Receiver<Arc<ControlState>> {
        self.state.clone()
    }

    /// Returns the control group's leadership as this node sees it.
    pub(super) fn control_leadership(&self) -> Leadership {
        *self.control.leadership().borrow()
    }

    /// Returns this node's estimate of the cluster clock.
    pub(super) fn clock(&self) -> &ClusterClock {
        self.front.clock()
    }

    /// Proposes a command to the control group and waits for its result.
    ///
    /// # Errors
    ///
    /// Fails if this node is not the control group's leader, or loses the leadership before the command commits.
    pub(super) async fn propose(&self, command: &ControlCommand) -> Result<ControlAnswer, ProposeError> {
        let (needs, known) = (command.needs(), self.state().cluster_version);
        let raises = matches!(command, ControlCommand::Genesis(_) | ControlCommand::RaiseVersion(_));
        if needs > known && !raises {
            return Ok(ControlAnswer::Refused(ControlRefusal::Conflict(format!(
                "this operation requires command version {needs}, but the cluster is at version {known}: upgrade all nodes first"
            ))));
        }
        match self.control.propose(command.encode().into()).await?.await? {
            Applied::Control(answer) => Ok(answer),
            Applied::None | Applied::Shard(_) => Err(ProposeError::Unknown),
        }
    }

    /// Sends a call to another member.
    pub(super) fn call(
        &self,
        node: NodeId,
        kind: Kind,
        body: Bytes,
        patience: std::time::Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.transport.call(node, Call { group: GroupId::CONTROL, kind, body }, patience)
    }

    /// Fetches a snapshot of `group` that includes index `at_least` from `node`, which may be this node. Returns `None`
    /// if that node has no such snapshot yet and is building one.
    pub(super) async fn snapshot(
        &self,
        node: NodeId,
        group: GroupId,
        at_least: Index,
    ) -> Result<Option<SnapshotOut>, CallError> {
        if node != self.identity().node {
            return self.transport.fetch_snapshot(node, group, at_least).await;
        }
        self.dispatch.snapshot(group, at_least).await.map_err(|problem| CallError::Remote { node, problem })
    }

    /// Returns the status of this node and its replicas.
    pub(super) fn status(&self) -> v1::NodeStatus {
        let mut replicas = vec![status_to_wire(0, &self.control.status())];
        replicas.extend(self.replicas().values().map(Replica::status));
        let me = self.identity().node.0;
        let led = replicas.iter().filter(|replica| replica.leader == me);
        let time = led.map(|replica| Stamp(replica.stamp_us)).max();
        v1::NodeStatus {
            id: me,
            clock_offset_us: self.clock().status().own_offset_us,
            log_bytes: self.log.usage().bytes,
            replicas,
            warnings: self.warnings(),
            advice: self.advice().chain(time.and_then(|time| self.clock().advice(time))).collect(),
            stops: self.stops.load(Ordering::Relaxed),
            ..v1::NodeStatus::default()
        }
    }

    /// Collects the current values for the metrics endpoint.
    pub(super) fn reading(&self) -> MemberReading {
        MemberReading {
            status: self.status(),
            policies: Arc::clone(&self.state().policies),
            space: locked(&self.disk_guard).space(),
            tally: Arc::clone(&self.tally),
            log_syncs: self.log.sync_times(),
        }
    }

    /// Records the total number of clients connected to all nodes.
    pub(super) fn hear_of_clients(&self, all: u64) {
        self.front.hear_of_clients(all);
    }

    /// Sets whether the node's status reports that it is about to stop.
    pub(super) fn say_it_stops(&self, stops: bool) {
        self.stops.store(stops, Ordering::Relaxed);
    }

    /// Prepares for shutdown: reports that the node is stopping, so that it receives no more leaderships, and transfers
    /// those that it has. Repeats the transfer in case another node handed it a leadership just before seeing the
    /// report.
    pub(super) async fn leave(&self) {
        self.say_it_stops(true);
        let ends = Instant::now() + caps::LEADER_TRANSFER_TIMEOUT;
        loop {
            self.hand_over().await;
            tokio::time::sleep(caps::TRANSFER_RECHECK_DELAY).await;
            let shards = self.replicas();
            let mut led =
                shards.values().map(|replica| replica.group().leadership()).chain([self.control.leadership()]);
            // Give up at the deadline: the other nodes may have stopped already.
            if !led.any(|leadership| leadership.borrow().is_self) || Instant::now() >= ends {
                return;
            }
        }
    }

    /// Transfers the leadership of every group that this node leads, so that no group has to wait for an election.
    pub(super) async fn hand_over(&self) {
        let replicas = self.replicas();
        let shards = join_all(replicas.values().map(|replica| replica.group().hand_over()));
        futures::join!(shards, self.control.hand_over());
    }

    /// Allows this node to lead only the groups for which `leads` returns true, and gives up the others.
    pub(super) async fn lead_only(&self, leads: impl Fn(GroupId) -> bool) {
        let replicas = self.replicas();
        let shards = join_all(replicas.iter().map(|(shard, replica)| replica.group().lead(leads((*shard).into()))));
        futures::join!(shards, self.control.lead(leads(GroupId::CONTROL)));
    }

    /// Advances the membership of a shard that this node leads toward `replicas`. Returns whether the change is
    /// complete.
    ///
    /// # Errors
    ///
    /// Fails if the shard has no replica here, the control state names different replicas, or the Raft change fails.
    pub(super) async fn go_over(&self, shard: ShardId, replicas: &[NodeId]) -> Result<bool, String> {
        let Some(replica) = self.replicas().get(&shard).cloned() else {
            return Err(format!("no replica of {shard} is here"));
        };
        // The request may have been delayed, and superseded by a newer placement.
        let state = Arc::clone(&self.state.borrow());
        if state.shards.iter().find(|known| known.id == shard).is_none_or(|known| known.replicas != replicas) {
            return Err(format!("{shard} is to go elsewhere, as far as this node has heard"));
        }
        replica.group().go_over(&replicas.iter().copied().collect(), &BTreeSet::new()).await
    }

    /// Transfers the leadership of a group that this node leads to `heir`.
    ///
    /// # Errors
    ///
    /// Fails if the group has no replica here, or `heir` is not the leader afterward.
    pub(super) async fn hand_over_to(&self, group: GroupId, heir: NodeId) -> Result<(), String> {
        let leadership = match group.shard() {
            None => {
                self.control.hand_over_to(heir).await;
                self.control.leadership()
            }
            Some(shard) => {
                let replica =
                    self.replicas().get(&shard).cloned().ok_or_else(|| format!("no replica of {shard} is here"))?;
                replica.group().hand_over_to(heir).await;
                replica.group().leadership()
            }
        };
        let leader = leadership.borrow().leader;
        match leader {
            Some(leader) if leader == heir => Ok(()),
            Some(leader) => Err(format!("{leader} leads {group}, and {heir} did not take it over")),
            None => Err(format!("{group} has no leader that is known here")),
        }
    }

    /// Returns the problems that make this node unfit, each in the form `problem; remedy`. A node with warnings
    /// receives no new replicas, and its leaderships move to other nodes where possible.
    fn warnings(&self) -> Vec<String> {
        let clock = self.clock().status();
        let off = clock.own_offset_us;
        let off = (off.unsigned_abs() > caps::CLOCK_SKEW_THRESHOLD.0.unsigned_abs()).then(|| {
            format!("its clock is {:.1} s off the cluster's; check its time synchronization", off as f64 / 1e6)
        });
        let cut_off = clock.estimate.is_cut_off.then(|| {
            "it cannot reach a majority of the voters in time, so leaderships move to other nodes where possible; check its firewall and DNS, or start the other nodes"
                .to_owned()
        });
        let stops = self.stops.load(Ordering::Relaxed).then(|| "it is about to stop".to_owned());
        let is_silent = self.control.is_silent() || self.replicas().values().any(|replica| replica.group().is_silent());
        let starts = is_silent.then(|| "it has just started and does not vote yet; wait a second".to_owned());
        locked(&self.disk_guard).warnings().chain(off).chain(cut_off).chain(stops).chain(starts).collect()
    }

    /// Returns configuration problems, each in the form `problem; remedy`. Unlike warnings, they do not affect
    /// placement.
    fn advice(&self) -> impl Iterator<Item = String> {
        let (state, set) = (self.state(), &self.settings.zone);
        let known = state.nodes.get(&self.identity().node).map(|node| &node.zone);
        let zone = known.filter(|known| !set.is_empty() && set != *known).map(|known| {
            format!(
                "its `zone` is set to {set:?}, but the cluster recorded {known:?} when it joined; restore the old setting, or replace the node with one that joins in the new zone"
            )
        });
        let own = self.bounds();
        // Once a shard has applied an entry, its bounds come from a leader's memory budget.
        let is_others = |replica: &Replica| replica.stamp() > Stamp(0) && replica.bounds() != own;
        let memory = self.replicas().values().any(is_others).then(|| {
            "its shards' capacity was set by a node with a different memory budget; set `memory.state_bytes` to the same value on all nodes"
                .to_owned()
        });
        let is_short = memory::is_short(self.parts.memory, self.state_bytes());
        let short = is_short.then(|| {
            "its shards may grow to use nearly all of the machine's memory, which would get the process killed; lower `memory.state_bytes` on all nodes, or give this node more memory"
                .to_owned()
        });
        zone.into_iter().chain(memory).chain(short)
    }

    /// Returns the memory budget for the state of all shards on this node.
    fn state_bytes(&self) -> u64 {
        self.settings.memory.state_bytes.unwrap_or_else(|| memory::usual(self.parts.memory))
    }

    /// Returns the capacity that this node sets for the shards that it leads.
    fn bounds(&self) -> Bounds {
        memory::bounds(self.state_bytes(), self.state().shards.len())
    }

    /// Stops every group, then the log.
    pub(super) async fn shutdown(&self) {
        // Stop waiting for disk space first, because a group cannot shut down while it is blocked on the log.
        self.log.stop_waiting();
        self.dispatch.remove_all();
        let replicas = self.replicas();
        join_all(replicas.values().map(|replica| replica.group().shutdown())).await;
        self.control.shutdown().await;
        self.log.close().await;
    }

    /// Returns the running replicas. The map is copy-on-write because it is read often and rarely changes.
    fn replicas(&self) -> Arc<BTreeMap<ShardId, Replica>> {
        Arc::clone(&locked(&self.replicas))
    }

    /// Marks the node as failed.
    fn fail(&self, why: impl Into<Failure>) {
        fail(&self.failed, why);
    }

    /// Spawns a task that fails the node if the log fails.
    fn watch_log(self: &Arc<Self>) {
        let (member, mut failed) = (Arc::clone(self), self.log.failed());
        tokio::spawn(async move {
            if let Ok(error) = failed.wait_for(Option::is_some).await.map(|error| error.clone()) {
                member.fail(error.map(|error| error.to_string()).unwrap_or_default());
            }
        });
    }

    /// Spawns a group's background tasks: one fails the node if the group stops, one initializes a new group with
    /// `voters`, and one takes snapshots.
    fn keep<M>(self: &Arc<Self>, group: &Group<M>, voters: Vec<NodeId>, state_bytes: impl Fn() -> u64 + Send + 'static)
    where
        M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
    {
        let (member, running, mut refuted) = (Arc::clone(self), group.clone(), group.refuted());
        tokio::spawn(async move {
            tokio::select! {
                problem = running.stopped() => if let Some(problem) = problem {
                    member.fail(format!("group {} failed: {problem}", running.id()));
                },
                _ = refuted.wait_for(Option::is_some) => member.look_again.notify_one(),
            }
        });
        let (member, born) = (Arc::clone(self), group.clone());
        tokio::spawn(async move {
            if voters.first() != Some(&member.identity().node) {
                tokio::time::sleep(caps::GROUP_INIT_TIMEOUT).await;
            }
            if voters.contains(&member.identity().node)
                && let Err(problem) = born.initialize(&voters).await
            {
                tracing::debug!(group = born.id().0, problem, "this node did not initialize the group");
            }
        });
        let least = self.settings.snapshot.log_bytes;
        // All shards, and all replicas of a shard, fill their logs at about the same rate. An offset per group and node
        // staggers their snapshots, so that a majority is never busy with one at the same time.
        let share = least / 16 * ((u64::from(group.id().0) + 3 * self.identity().node.0) % 8);
        tokio::spawn(
            group.clone().keep_compact(caps::SNAPSHOT_CHECK_INTERVAL, move || least.max(state_bytes()) + share),
        );
    }

    /// Starts and stops replicas as the control state changes, until the control group stops. After startup, only this
    /// task may do so: two replicas of one shard would write to the same log.
    async fn follow(self: Arc<Self>) {
        let mut state = self.state.clone();
        loop {
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return },
                () = self.look_again.notified() => {}
            }
            if let Err(problem) = self.follow_once().await {
                return self.fail(problem);
            }
        }
    }

    /// Waits until the control group has recovered its previous state, then allows deleting the replicas that moved
    /// away.
    async fn catch_up(self: Arc<Self>) {
        if self.control.raft().wait_for_recovery(None).await.is_ok() {
            self.is_current.store(true, Ordering::Relaxed);
            self.look_again.notify_one();
        }
    }

    async fn follow_once(self: &Arc<Self>) -> Result<(), Failure> {
        self.take_back_refuted().await?;
        self.start_replicas(Instant::now()).await?;
        self.stop_replicas().await.map_err(Failure::from)
    }

    /// Resets each replica that has committed entries which the rest of its group has lost, so that it restarts from
    /// the group's log. Fails if that happened in the control group.
    async fn take_back_refuted(&self) -> Result<(), String> {
        let me = self.identity().node;
        if self.control.refuted().borrow().is_some() {
            return Err(format!(
                "the cluster has forgotten changes to itself that {me} knows: disks have lost what they said was stored; remove this node \
                 from the cluster, empty its data directory and start it with `join`"
            ));
        }
        for (&shard, replica) in self.replicas().iter() {
            let Some(refuted) = *replica.group().refuted().borrow() else { continue };
            let group = GroupId::from(shard);
            tracing::error!(
                node = me.0,
                group = group.0,
                index = refuted.0,
                "the group lost entries that were committed on this node, because too many nodes lost power before syncing them; this replica starts over from the group's log"
            );
            self.withdraw(shard, replica).await;
            self.log.group(group).doubt_committed();
            let files = replica.group().files();
            let latest = files.latest().await.map_err(|error| error.to_string())?;
            if latest.and_then(|latest| latest.meta().last_log_id).is_some_and(|last| last.index() >= refuted.0) {
                files.remove_all().await.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    /// Unregisters a replica and shuts down its group.
    async fn withdraw(&self, shard: ShardId, replica: &Replica) {
        Arc::make_mut(&mut locked(&self.replicas)).remove(&shard);
        self.dispatch.remove(shard.into());
        self.front.remove_shard(shard);
        replica.group().shutdown().await;
    }

    /// Stops the replicas that have moved to other nodes and deletes their data. This also cleans up after an
    /// interrupted deletion, and removes snapshots fetched for a shard that has moved away again.
    async fn stop_replicas(&self) -> Result<(), String> {
        if !self.is_current.load(Ordering::Relaxed) {
            return Ok(());
        }
        let Identity { cluster, node: me } = self.identity();
        // Read this before the control state, so that a snapshot fetched for a shard that has moved back is not
        // deleted.
        let mending = locked(&self.mending).clone();
        let state = self.state();
        let others = state.shards.iter().filter(|shard| shard.holders().all(|node| node != me));
        let elsewhere: BTreeSet<GroupId> =
            others.filter(|shard| !mending.contains(&shard.id)).map(|shard| shard.id.into()).collect();
        for (&shard, replica) in self.replicas().iter() {
            if elsewhere.contains(&GroupId::from(shard)) {
                tracing::info!(node = me.0, group = shard.0, "stopping a replica that moved to another node");
                self.withdraw(shard, replica).await;
            }
        }
        for group in self.log.groups().into_iter().filter(|group| elsewhere.contains(group)) {
            // Keep the vote and the last log position. If the replica returns, it must not vote for a candidate whose
            // log is behind the one it had.
            let log = self.log.group(group);
            let marks = log.marks();
            if let Some(last) = marks.last.filter(|_| !marks.is_empty()) {
                log.purge(last).map_err(|error| error.to_string())?;
            }
        }
        let saved = snapshot_files::groups(&self.parts.disk).await.map_err(|error| error.to_string())?;
        for group in saved.intersection(&elsewhere) {
            let files = SnapshotFiles::new(self.parts.disk.clone(), cluster, *group);
            files.remove_all().await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Starts a replica of each shard that is assigned to this node and not running. `forgot` is the latest time at
    /// which any of them can have heard from a leader.
    async fn start_replicas(self: &Arc<Self>, forgot: Instant) -> Result<(), Failure> {
        let state = self.state();
        if !state.is_born() {
            return Ok(());
        }
        self.directory.set(state.nodes.values().map(|node| (node.id, node.address.clone())));
        let me = self.identity().node;
        belongs(me, &state)?;
        at_its_address(me, &self.record, &state, &self.settings.advertise)?;
        let mending = locked(&self.mending).clone();
        let running = self.replicas();
        let is_here = |shard: &ShardInfo| running.contains_key(&shard.id) || mending.contains(&shard.id);
        for shard in state.shards_of(me).filter(|shard| !is_here(shard)) {
            let files = SnapshotFiles::new(self.parts.disk.clone(), self.identity().cluster, shard.id.into());
            let machine = ShardMachine::open(shard.id, shard.arc, files.clone(), Arc::clone(&self.tally)).await;
            let machine = machine.map_err(|error| format!("{} cannot start: {error}", shard.id))?;
            if lacks(machine.applied(), &self.log.group(shard.id.into())) {
                self.mend_replica(shard, files);
            } else {
                self.start_replica(shard, machine, files, forgot).await?;
            }
        }
        // Enable elections only after all replicas have started, because a starting node answers no calls until then.
        for (&shard, replica) in self.replicas().iter() {
            if !running.contains_key(&shard) {
                replica.group().stand();
            }
        }
        Ok(())
    }

    /// Fetches a replica's lost snapshot from another node, then triggers the replica's start. Runs in the background
    /// so that this node can meanwhile serve snapshots to nodes in the same situation.
    fn mend_replica(self: &Arc<Self>, shard: &ShardInfo, files: SnapshotFiles) {
        locked(&self.mending).insert(shard.id);
        let (member, id) = (Arc::clone(self), shard.id);
        tokio::spawn(async move {
            let (me, log) = (member.identity().node, member.log.group(id.into()));
            let returns = member.state().shard(id).is_some_and(|shard| shard.moved);
            if returns {
                tracing::info!(
                    node = me.0,
                    group = id.0,
                    "a replica is moving back to this node; fetching its state from another replica"
                );
            } else {
                tracing::error!(
                    node = me.0,
                    group = id.0,
                    "this replica's snapshot is lost; fetching one from another replica"
                );
            }
            // Reread the placement before each attempt: the shard may have moved away, or have different holders.
            while let Some(shard) = member.state().shards_of(me).find(|shard| shard.id == id) {
                let holders: Vec<NodeId> = shard.holders().collect();
                let Err(problem) = mend(me, &holders, &files, &log, &*member.transport).await else { break };
                // A replica that is moving back deleted its state on purpose, so nothing was lost and it can keep
                // retrying.
                if !shard.moved {
                    return member.fail(problem);
                }
                tracing::warn!(node = me.0, shard = id.0, problem, "cannot fetch a replica's state yet; retrying");
            }
            locked(&member.mending).remove(&id);
            member.look_again.notify_one();
        });
    }

    async fn start_replica(
        self: &Arc<Self>,
        shard: &ShardInfo,
        machine: ShardMachine,
        files: SnapshotFiles,
        forgot: Instant,
    ) -> Result<(), String> {
        let group_log = self.log.group(shard.id.into());
        let state = machine.shard();
        let (way, own_clock) = (Arc::clone(&self.transport), Arc::clone(&self.parts.clock));
        let group = Group::start(group_log, files, machine, way, own_clock, Arc::clone(&self.raft), forgot).await?;
        let replica = Replica::new(shard.id, state, group, Arc::clone(&self.tally));
        self.dispatch.add(replica.group());
        Arc::make_mut(&mut locked(&self.replicas)).insert(shard.id, replica.clone());
        let counted = replica.clone();
        self.front.add_shard(replica.clone(), shard.arc, self.bounds(), move || counted.sessions());
        let measured = replica.clone();
        // A shard that has moved already has a Raft group, which must not be initialized again.
        let founders = if shard.moved { Vec::new() } else { shard.replicas.clone() };
        self.keep(replica.group(), founders, move || measured.state_bytes());
        Ok(())
    }

    /// While this node leads the control group, keeps the group's voters and learners in line with the cluster's nodes.
    async fn keep_followed(self: Arc<Self>) {
        let (mut state, mut leadership) = (self.state.clone(), self.control.leadership());
        loop {
            let now = Arc::clone(&state.borrow_and_update());
            let leads = leadership.borrow_and_update().is_self;
            let mut settled = true;
            if leads && !now.is_born() {
                self.control.add_learners(self.record.numbered().map(|(node, _)| node)).await;
            } else if leads {
                // Keep a removed node as a learner for a moment, so that it learns of its removal.
                tokio::time::sleep(caps::REMOVAL_GRACE).await;
                // Choose the voters from the newest state, so that a node removed during the delay is never made a
                // voter.
                let newest = Arc::clone(&self.state.borrow());
                let voters = newest.next_voters(&self.control.voters(), |node| self.control.may_vote(node));
                let known = now.nodes.values().chain(newest.nodes.values());
                let here = known.filter(|node| node.standing != Standing::Joining).map(|node| node.id);
                let learners = here.filter(|node| !voters.contains(node)).collect();
                settled = self.control.go_over(&voters, &learners).await.unwrap_or_else(|problem| {
                    tracing::debug!(
                        node = self.identity().node.0,
                        problem,
                        "the control group's membership change is not complete"
                    );
                    false
                });
                settled &= voters == newest.control_voters();
            }
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return },
                changed = leadership.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(caps::REBALANCE_ACTIVE_INTERVAL), if !settled => {}
            }
        }
    }

    /// Samples the disk periodically, and fails the node if its data directory was emptied. Transfers all leaderships
    /// once when the disk becomes nearly full; any that come back for lack of a better node are kept.
    async fn keep_room(self: Arc<Self>) {
        while self.log.failed().borrow().is_none() {
            let look = |files: &dyn Files| {
                let borrowed = snapshot_files::borrowed(files).unwrap_or_default();
                Ok((Record::is_there(files).ok(), files.space().ok(), borrowed))
            };
            let (is_there, space, borrowed) = self.parts.disk.run(look).await.unwrap_or_default();
            if is_there == Some(false) {
                return self.fail(format!(
                    "its data directory was emptied while it ran, so its acknowledged writes are lost: remove it with `quorate node remove {}`, then start it with `join`",
                    self.identity().node
                ));
            }
            if let Some(space) = space {
                let (had, has) = {
                    let mut guard = locked(&self.disk_guard);
                    let had = guard.has_room();
                    guard.look(space, borrowed, self.log.slowest_sync());
                    (had, guard.has_room())
                };
                if has != had {
                    let says = if has { "the disk has enough free space again" } else { "the disk is nearly full" };
                    tracing::warn!(node = self.identity().node.0, free = space.free, "{says}");
                }
                if had && !has {
                    self.hand_over().await;
                }
            }
            tokio::time::sleep(caps::DISK_CHECK_INTERVAL).await;
        }
    }
}

/// Fails if the control state shows that node `me` was removed, whatever its disk still holds.
pub(super) fn belongs(me: NodeId, state: &ControlState) -> Result<(), Failure> {
    // A node that joined also replays states from before its ID was assigned, which do not list it.
    if state.last_node < me || state.nodes.contains_key(&me) {
        return Ok(());
    }
    Err(Failure::Removed(format!(
        "{me} was removed from the cluster, and its replicas have moved to other nodes; to run a node here again, empty the data directory and start it with `join`"
    )))
}

/// Checks that `advertise` is the address that the cluster recorded for this node. A different address suggests a
/// copied data directory.
fn at_its_address(me: NodeId, record: &Record, state: &ControlState, advertise: &str) -> Result<(), String> {
    let told = record.numbered().find(|(node, _)| *node == me).map(|(_, address)| address);
    match state.nodes.get(&me).map(|node| &node.address).or(told) {
        Some(known) if known != advertise => Err(format!(
            "the cluster knows {me} at {known}, and `advertise` says {advertise} here: either this is a copy of that node's data \
             directory, and may not run beside it, or the setting was changed; set `advertise` to {known} again"
        )),
        _ => Ok(()),
    }
}

/// Returns whether the log was purged beyond the `applied` position, which means that the snapshot is lost or corrupt.
fn lacks(applied: Option<LogId>, log: &GroupLog) -> bool {
    log.marks().purged.is_some_and(|purged| applied.is_none_or(|applied| applied.index() < purged.index.0))
}

/// Fetches a snapshot that covers the purged part of the local log from one of `replicas`.
async fn mend(
    me: NodeId,
    replicas: &[NodeId],
    files: &SnapshotFiles,
    log: &GroupLog,
    transport: &dyn Transport,
) -> Result<(), String> {
    let group = files.group();
    let at_least = log.marks().purged.map(|purged| purged.index).unwrap_or_default();
    let (mut deadline, mut told) = (Instant::now() + caps::SNAPSHOT_FETCH_TIMEOUT, false);
    let mut problem = "no other node holds a replica".to_owned();
    while Instant::now() < deadline {
        for &other in replicas.iter().filter(|other| **other != me) {
            match transport.fetch_snapshot(other, group, at_least).await {
                Ok(Some(SnapshotOut { meta, length, blocks, .. })) => {
                    let meta = SnapshotMeta::decode(meta).map_err(|error| error.to_string())?;
                    match files.receive(meta, length, blocks).await {
                        Ok(_) => {
                            tracing::info!(node = me.0, group = group.0, from = other.0, "the snapshot was fetched");
                            return Ok(());
                        }
                        Err(error) if is_lack_of_room(&error) => {
                            if !std::mem::replace(&mut told, true) {
                                tracing::error!(node = me.0, group = group.0, %error, "waiting for free disk space to store the fetched snapshot");
                            }
                            // Time spent waiting for disk space does not count toward the timeout.
                            deadline = Instant::now() + caps::SNAPSHOT_FETCH_TIMEOUT;
                        }
                        Err(error) => problem = format!("{other}: {error}"),
                    }
                }
                Ok(None) => problem = format!("{other} has no recent enough snapshot yet"),
                Err(error) => problem = error.to_string(),
            }
        }
        tokio::time::sleep(caps::SNAPSHOT_FETCH_RETRY_DELAY).await;
    }
    Err(format!(
        "the snapshot of group {group} is lost, its log no longer holds what the snapshot did, and none could be fetched \
         ({problem}); start the other nodes that hold this group, then this one again"
    ))
}

/// Returns a function that reads another node's clock through `transport`.
fn ask_clock(transport: Arc<dyn Transport>) -> Box<AskClock> {
    Box::new(move |node| {
        let call = Call { group: GroupId::CONTROL, kind: Kind::Clock, body: Bytes::new() };
        read_clock(transport.call(node, call, caps::STATUS_TIMEOUT)).boxed()
    })
}

async fn read_clock(answer: impl Future<Output = Result<Bytes, CallError>>) -> Option<Wall> {
    clock_from_wire(&answer.await.ok()?)
}
