//! A node that is in a cluster: its log, its groups, and its way to the other members.
//!
//! ```text
//!  record ─► log ─► control group ─► state of the cluster ─┬► front: ingress, sequencers, clock, clients
//!                                                          ├► directory: where the other nodes are
//!                                                          └► a group for every shard that this node holds
//! ```
//!
//! Invariant: whatever stops any of it fails the whole node. A node that runs without one of its groups would answer for a
//! cluster that it no longer follows.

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

/// Holds why the node has failed, once it has.
pub(super) type Failed = watch::Sender<Option<Failure>>;

/// The node has failed; the first reason is the one that is told.
pub(super) fn fail(failed: &Failed, why: impl Into<Failure>) {
    failed.send_if_modified(|failed| {
        let first = failed.is_none();
        failed.get_or_insert(why.into());
        first
    });
}

/// The running parts of a member.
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
    /// Replicas that look for the snapshot that they lost. They are not started meanwhile.
    mending: Mutex<BTreeSet<ShardId>>,
    /// Replicas are to be started or stopped, though the cluster's state is the same.
    look_again: Notify,
    /// It knows of the cluster what it knew when it last ran, at least. Until then a replica may seem to be elsewhere that has long come back.
    is_current: AtomicBool,
    disk_guard: Mutex<DiskGuard>,
    tally: Arc<Tally>,
    /// It is about to stop.
    stops: AtomicBool,
    failed: Failed,
}

impl Member {
    /// Starts everything that the record and the disk know of. What is learned of the cluster later is started then.
    ///
    /// # Errors
    ///
    /// The disk, or what is on it; in words that say what to do.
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
            tracing::error!(node = me.node.0, group = 0, "this replica's snapshot is lost; another's is fetched");
            mend(me.node, &members, &files, &group_log, &*transport).await?;
            machine = open().await?;
        }
        let state = machine.watch();
        // Before it may vote.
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

    /// What the node was told when it became a member.
    pub(super) fn record(&self) -> &Record {
        &self.record
    }

    /// Which node it is.
    pub(super) fn identity(&self) -> Identity {
        self.record.identity
    }

    /// Its log.
    pub(super) fn log(&self) -> &Log {
        &self.log
    }

    /// Answers the other members.
    pub(super) fn dispatch(&self) -> Arc<Dispatch> {
        Arc::clone(&self.dispatch)
    }

    /// What the cluster has agreed on, as far as it is known here.
    pub(super) fn state(&self) -> Arc<ControlState> {
        Arc::clone(&self.state.borrow())
    }

    /// Follows it.
    pub(super) fn watch_state(&self) -> watch::Receiver<Arc<ControlState>> {
        self.state.clone()
    }

    /// Who leads the control group.
    pub(super) fn control_leadership(&self) -> Leadership {
        *self.control.leadership().borrow()
    }

    /// The cluster's clock as it is known here.
    pub(super) fn clock(&self) -> &ClusterClock {
        self.front.clock()
    }

    /// Proposes to the control group.
    ///
    /// # Errors
    ///
    /// This node does not lead it, or lost the leadership meanwhile.
    pub(super) async fn propose(&self, command: &ControlCommand) -> Result<ControlAnswer, ProposeError> {
        let (needs, known) = (command.needs(), self.state().cluster_version);
        let raises = matches!(command, ControlCommand::Genesis(_) | ControlCommand::RaiseVersion(_));
        if needs > known && !raises {
            return Ok(ControlAnswer::Refused(ControlRefusal::Conflict(format!(
                "that takes version {needs} of the cluster's commands, and not every node knows more than {known}: upgrade them all first"
            ))));
        }
        match self.control.propose(command.encode().into()).await?.await? {
            Applied::Control(answer) => Ok(answer),
            Applied::None | Applied::Shard(_) => Err(ProposeError::Unknown),
        }
    }

    /// Asks another member.
    pub(super) fn call(
        &self,
        node: NodeId,
        kind: Kind,
        body: Bytes,
        patience: std::time::Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.transport.call(node, Call { group: GroupId::CONTROL, kind, body }, patience)
    }

    /// A snapshot of a group that holds `at_least`, from a member; none if it has none, and is making one.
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

    /// What it says of itself and of its replicas.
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

    /// What its metrics are told from.
    pub(super) fn reading(&self) -> MemberReading {
        MemberReading {
            status: self.status(),
            policies: Arc::clone(&self.state().policies),
            space: locked(&self.disk_guard).space(),
            tally: Arc::clone(&self.tally),
            log_syncs: self.log.sync_times(),
        }
    }

    /// So many clients all nodes have together.
    pub(super) fn hear_of_clients(&self, all: u64) {
        self.front.hear_of_clients(all);
    }

    /// Whether it says of itself that it is about to stop.
    pub(super) fn say_it_stops(&self, stops: bool) {
        self.stops.store(stops, Ordering::Relaxed);
    }

    /// Hands over what it leads before it stops, and says so, that nobody hands it anything back. Who did so a moment ago did not know:
    /// so it looks once more.
    pub(super) async fn leave(&self) {
        self.say_it_stops(true);
        let ends = Instant::now() + caps::HAND_OVER;
        loop {
            self.hand_over().await;
            tokio::time::sleep(caps::LAST_LOOK).await;
            let shards = self.replicas();
            let mut led =
                shards.values().map(|replica| replica.group().leadership()).chain([self.control.leadership()]);
            // What nobody takes stays here: the others may have stopped before.
            if !led.any(|leadership| leadership.borrow().is_self) || Instant::now() >= ends {
                return;
            }
        }
    }

    /// Hands over every group that it leads, so that nobody has to wait for an election.
    pub(super) async fn hand_over(&self) {
        let replicas = self.replicas();
        let shards = join_all(replicas.values().map(|replica| replica.group().hand_over()));
        futures::join!(shards, self.control.hand_over());
    }

    /// Leads those groups of which `leads` says so, where the others want it to, and no other.
    pub(super) async fn lead_only(&self, leads: impl Fn(GroupId) -> bool) {
        let replicas = self.replicas();
        let shards = join_all(replicas.iter().map(|(shard, replica)| replica.group().lead(leads((*shard).into()))));
        futures::join!(shards, self.control.lead(leads(GroupId::CONTROL)));
    }

    /// Has a group that this node leads consist of these replicas; whether it does by now.
    ///
    /// # Errors
    ///
    /// Why not yet, in words.
    pub(super) async fn go_over(&self, shard: ShardId, replicas: &[NodeId]) -> Result<bool, String> {
        let Some(replica) = self.replicas().get(&shard).cloned() else {
            return Err(format!("no replica of {shard} is here"));
        };
        // What was asked for may have been long on its way, and be overruled since.
        let state = Arc::clone(&self.state.borrow());
        if state.shards.iter().find(|known| known.id == shard).is_none_or(|known| known.replicas != replicas) {
            return Err(format!("{shard} is to go elsewhere, as far as this node has heard"));
        }
        replica.group().go_over(&replicas.iter().copied().collect(), &BTreeSet::new()).await
    }

    /// Hands the leadership of a group that this node leads to that node.
    ///
    /// # Errors
    ///
    /// It does not lead it, or the other did not take it.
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

    /// What an operator ought to see to on this node. Until then it is given nothing to hold, and others lead in its stead where they can.
    fn warnings(&self) -> Vec<String> {
        let clock = self.clock().status();
        let off = clock.own_offset_us;
        let off = (off.unsigned_abs() > caps::CLOCK_OFF.0.unsigned_abs()).then(|| {
            format!("its clock is {:.1} s off the cluster's; see to its time synchronisation", off as f64 / 1e6)
        });
        let cut_off = clock.estimate.is_cut_off.then(|| {
            "no majority of the nodes that vote answers it in time, so others lead where they can; see to its firewall and its name \
             resolution, or start the others"
                .to_owned()
        });
        let stops = self.stops.load(Ordering::Relaxed).then(|| "it is about to stop".to_owned());
        let is_silent = self.control.is_silent() || self.replicas().values().any(|replica| replica.group().is_silent());
        let starts = is_silent.then(|| "it has just started, and does not vote yet; wait a second".to_owned());
        locked(&self.disk_guard).warnings().chain(off).chain(cut_off).chain(stops).chain(starts).collect()
    }

    /// What an operator ought to see to as well, though the node is as fit as any.
    fn advice(&self) -> impl Iterator<Item = String> {
        let (state, set) = (self.state(), &self.settings.zone);
        let known = state.nodes.get(&self.identity().node).map(|node| &node.zone);
        let zone = known.filter(|known| !set.is_empty() && set != *known).map(|known| {
            format!(
                "its `zone` is set to {set:?}, and the cluster has it in {known:?}: a zone is taken when a node joins; replace it by one that \
                 joins with the new one, or set the old one again"
            )
        });
        let own = self.bounds();
        // A shard that has applied anything goes by the bounds of a leader.
        let is_others = |replica: &Replica| replica.stamp() > Stamp(0) && replica.bounds() != own;
        let memory = self.replicas().values().any(is_others).then(|| {
            "its shards may hold what another node's memory allows, and that is not what its own does; set `memory.state_bytes` to the same on \
             all nodes"
                .to_owned()
        });
        let is_short = memory::is_short(self.parts.memory, self.state_bytes());
        let short = is_short.then(|| {
            "its shards may come to take nearly all memory of its machine, or more, and then it is killed; set `memory.state_bytes` lower on all \
             nodes, or give this one more memory"
                .to_owned()
        });
        zone.into_iter().chain(memory).chain(short)
    }

    /// Bytes of memory that the state of its shards may take.
    fn state_bytes(&self) -> u64 {
        self.settings.memory.state_bytes.unwrap_or_else(|| memory::usual(self.parts.memory))
    }

    /// What a shard may hold while this node leads it.
    fn bounds(&self) -> Bounds {
        memory::bounds(self.state_bytes(), self.state().shards.len())
    }

    /// Stops every group, then the log.
    pub(super) async fn shutdown(&self) {
        // A group cannot stop as long as it waits for the log.
        self.log.stop_waiting();
        self.dispatch.remove_all();
        let replicas = self.replicas();
        join_all(replicas.values().map(|replica| replica.group().shutdown())).await;
        self.control.shutdown().await;
        self.log.close().await;
    }

    /// Those that run now. They are looked at often, and seldom change: so who changes them makes the copy.
    fn replicas(&self) -> Arc<BTreeMap<ShardId, Replica>> {
        Arc::clone(&locked(&self.replicas))
    }

    /// The node has failed.
    fn fail(&self, why: impl Into<Failure>) {
        fail(&self.failed, why);
    }

    fn watch_log(self: &Arc<Self>) {
        let (member, mut failed) = (Arc::clone(self), self.log.failed());
        tokio::spawn(async move {
            if let Ok(error) = failed.wait_for(Option::is_some).await.map(|error| error.clone()) {
                member.fail(error.map(|error| error.to_string()).unwrap_or_default());
            }
        });
    }

    /// Looks after a group for as long as it runs: its birth, its snapshots, and that the node does not outlive it.
    fn keep<M>(self: &Arc<Self>, group: &Group<M>, voters: Vec<NodeId>, state_bytes: impl Fn() -> u64 + Send + 'static)
    where
        M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
    {
        let (member, running, mut refuted) = (Arc::clone(self), group.clone(), group.refuted());
        tokio::spawn(async move {
            tokio::select! {
                problem = running.stopped() => if let Some(problem) = problem {
                    member.fail(format!("group {} has failed: {problem}", running.id()));
                },
                _ = refuted.wait_for(Option::is_some) => member.look_again.notify_one(),
            }
        });
        let (member, born) = (Arc::clone(self), group.clone());
        tokio::spawn(async move {
            if voters.first() != Some(&member.identity().node) {
                tokio::time::sleep(caps::BIRTH).await;
            }
            if voters.contains(&member.identity().node)
                && let Err(problem) = born.initialize(&voters).await
            {
                tracing::debug!(group = born.id().0, problem, "a group was not begun here");
            }
        });
        let least = self.settings.snapshot.log_bytes;
        // Shards fill their logs at the same pace, and so do the replicas of one; a share of its own keeps each one's snapshots apart from
        // the others', and a majority free of them.
        let share = least / 16 * ((u64::from(group.id().0) + 3 * self.identity().node.0) % 8);
        tokio::spawn(group.clone().keep_compact(caps::SNAPSHOT_PERIOD, move || least.max(state_bytes()) + share));
    }

    /// Keeps up with what the cluster agrees on, until the control group stops. Nobody else starts or stops a replica while the node
    /// runs: two of one shard would write the same log.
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

    /// Has what is elsewhere by now taken away, once it is known what is.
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

    /// Stops the replicas that know for committed what their groups have forgotten, and has them know only what they all agree on.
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
                "the group has forgotten what was committed here: enough nodes lost power before they had synced it; this replica starts \
                 over from what they agree on"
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

    /// Stops a replica.
    async fn withdraw(&self, shard: ShardId, replica: &Replica) {
        Arc::make_mut(&mut locked(&self.replicas)).remove(&shard);
        self.dispatch.remove(shard.into());
        self.front.remove_shard(shard);
        replica.group().shutdown().await;
    }

    /// Stops the replicas that other nodes hold instead, whose groups no longer consist of this node, and takes away what the disk holds of
    /// them: also what was left when the node ended in the middle of that, and what was fetched for one that has left again meanwhile.
    async fn stop_replicas(&self) -> Result<(), String> {
        if !self.is_current.load(Ordering::Relaxed) {
            return Ok(());
        }
        let Identity { cluster, node: me } = self.identity();
        // Looked at before the state: what was fetched for a shard that is back by then is not to go.
        let mending = locked(&self.mending).clone();
        let state = self.state();
        let others = state.shards.iter().filter(|shard| shard.holders().all(|node| node != me));
        let elsewhere: BTreeSet<GroupId> =
            others.filter(|shard| !mending.contains(&shard.id)).map(|shard| shard.id.into()).collect();
        for (&shard, replica) in self.replicas().iter() {
            if elsewhere.contains(&GroupId::from(shard)) {
                tracing::info!(node = me.0, group = shard.0, "a replica leaves this node");
                self.withdraw(shard, replica).await;
            }
        }
        for group in self.log.groups().into_iter().filter(|group| elsewhere.contains(group)) {
            // The vote and the last place stay: should the replica come back, it must not help a node to the leadership that knows less
            // than this one did.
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

    /// Starts a replica of every shard that this node holds and does not run. None of them can have heard a leader after `forgot`.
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
        // Not before all are started: a node that starts answers nobody until then.
        for (&shard, replica) in self.replicas().iter() {
            if !running.contains_key(&shard) {
                replica.group().stand();
            }
        }
        Ok(())
    }

    /// Fetches a replica's lost snapshot from another, then has it started: aside, so that this node meanwhile serves those that
    /// look for theirs here.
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
                    "a replica comes to this node again; it fetches its state from another"
                );
            } else {
                tracing::error!(node = me.0, group = id.0, "this replica's snapshot is lost; another's is fetched");
            }
            // It may be to leave again meanwhile, and others hold it than before.
            while let Some(shard) = member.state().shards_of(me).find(|shard| shard.id == id) {
                let holders: Vec<NodeId> = shard.holders().collect();
                let Err(problem) = mend(me, &holders, &files, &log, &*member.transport).await else { break };
                // One that came back after it had left has lost nothing that anybody relies on.
                if !shard.moved {
                    return member.fail(problem);
                }
                tracing::warn!(node = me.0, shard = id.0, problem, "a replica waits for its state");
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
        // The group of a shard that has moved is there.
        let founders = if shard.moved { Vec::new() } else { shard.replicas.clone() };
        self.keep(replica.group(), founders, move || measured.state_bytes());
        Ok(())
    }

    /// While it leads the control group: has it consist of the cluster's nodes, those that vote in it and those that follow it.
    async fn keep_followed(self: Arc<Self>) {
        let (mut state, mut leadership) = (self.state.clone(), self.control.leadership());
        loop {
            let now = Arc::clone(&state.borrow_and_update());
            let leads = leadership.borrow_and_update().is_self;
            let mut settled = true;
            if leads && !now.is_born() {
                self.control.add_learners(self.record.numbered().map(|(node, _)| node)).await;
            } else if leads {
                // A node that was forgotten hears of it as long as it follows.
                tokio::time::sleep(caps::FAREWELL).await;
                // Who votes is looked up at the last moment: a node that has gone meanwhile is never counted on again.
                let newest = Arc::clone(&self.state.borrow());
                let voters = newest.next_voters(&self.control.voters(), |node| self.control.may_vote(node));
                let known = now.nodes.values().chain(newest.nodes.values());
                let here = known.filter(|node| node.standing != Standing::Joining).map(|node| node.id);
                let learners = here.filter(|node| !voters.contains(node)).collect();
                settled = self.control.go_over(&voters, &learners).await.unwrap_or_else(|problem| {
                    tracing::debug!(node = self.identity().node.0, problem, "the control group has yet to go over");
                    false
                });
                settled &= voters == newest.control_voters();
            }
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return },
                changed = leadership.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(caps::PLACE_AGAIN), if !settled => {}
            }
        }
    }

    /// Looks after the disk, and hands over what it leads when that becomes nearly full. Who takes it back, for want of a better one, keeps it.
    async fn keep_room(self: Arc<Self>) {
        while self.log.failed().borrow().is_none() {
            let look = |files: &dyn Files| {
                let borrowed = snapshot_files::borrowed(files).unwrap_or_default();
                Ok((Record::is_there(files).ok(), files.space().ok(), borrowed))
            };
            let (is_there, space, borrowed) = self.parts.disk.run(look).await.unwrap_or_default();
            if is_there == Some(false) {
                return self.fail(format!(
                    "its data directory was emptied while it ran, and what it acknowledged is gone from it: give its place up with `quorate node \
                     remove {}`, then start it with `join`",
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
                    let says = if has { "the disk has room again" } else { "the disk is nearly full" };
                    tracing::warn!(node = self.identity().node.0, free = space.free, "{says}");
                }
                if had && !has {
                    self.hand_over().await;
                }
            }
            tokio::time::sleep(caps::ROOM_PERIOD).await;
        }
    }
}

/// A node that was removed is nothing to its cluster any more, whatever its disk holds.
pub(super) fn belongs(me: NodeId, state: &ControlState) -> Result<(), Failure> {
    // A node that joined is told of the time before it, too.
    if state.last_node < me || state.nodes.contains_key(&me) {
        return Ok(());
    }
    Err(Failure::Removed(format!(
        "{me} was removed from the cluster, and others hold what it held; to have a node here again, empty the data directory and start \
         it with `join`"
    )))
}

/// A node stays where the cluster knows it: whoever has its data directory and gives another address is a copy of it.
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

/// Whether what was purged from the log is in no state that this node has: its snapshot was lost or is rotten.
fn lacks(applied: Option<LogId>, log: &GroupLog) -> bool {
    log.marks().purged.is_some_and(|purged| applied.is_none_or(|applied| applied.index() < purged.index.0))
}

/// Fetches a snapshot that covers what was purged from the log here, from another replica.
async fn mend(
    me: NodeId,
    replicas: &[NodeId],
    files: &SnapshotFiles,
    log: &GroupLog,
    transport: &dyn Transport,
) -> Result<(), String> {
    let group = files.group();
    let at_least = log.marks().purged.map(|purged| purged.index).unwrap_or_default();
    let (mut deadline, mut told) = (Instant::now() + caps::MEND, false);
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
                                tracing::error!(node = me.0, group = group.0, %error, "a lost snapshot waits for room on the disk");
                            }
                            // However long that takes.
                            deadline = Instant::now() + caps::MEND;
                        }
                        Err(error) => problem = format!("{other}: {error}"),
                    }
                }
                Ok(None) => problem = format!("{other} has none that covers enough yet"),
                Err(error) => problem = error.to_string(),
            }
        }
        tokio::time::sleep(caps::MEND_RETRY).await;
    }
    Err(format!(
        "the snapshot of group {group} is lost, its log no longer holds what the snapshot did, and none could be fetched \
         ({problem}); start the other nodes that hold this group, then this one again"
    ))
}

/// Asks another node's clock, over the link to it.
fn ask_clock(transport: Arc<dyn Transport>) -> Box<AskClock> {
    Box::new(move |node| {
        let call = Call { group: GroupId::CONTROL, kind: Kind::Clock, body: Bytes::new() };
        read_clock(transport.call(node, call, caps::STATUS_PATIENCE)).boxed()
    })
}

async fn read_clock(answer: impl Future<Output = Result<Bytes, CallError>>) -> Option<Wall> {
    clock_from_wire(&answer.await.ok()?)
}
