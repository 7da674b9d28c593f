//! Tests of Raft groups on in-memory disks, whose nodes call each other directly instead of over a network.

mod conflicts;
mod elections;
mod idle;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use futures::future::{BoxFuture, FutureExt, ready};
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;
use openraft::vote::RaftLeaderId as _;
use quorate_core::{ShardEntry, ShardId, ShardVersion, Stamp};
use quorate_proto::v1::peer_request::Kind;

use super::*;
use crate::caps;
use crate::clock::ManualClock;
use crate::control::{COMMANDS_VERSION, ControlCommand, MemoryControlStore};
use crate::disk::MemoryDisk;
use crate::identity::{ClusterId, Identity};
use crate::log::{Log, LogSettings};
use crate::raft::messages::Message;
use crate::raft::types::{LeaderId, Payload, SnapshotMeta};
use crate::raft::{ControlMachine, Dispatch, ShardMachine, config};
use crate::settings::Settings;
use crate::transport::{Call, CallError, Handler, SnapshotOut};

const GROUP: GroupId = GroupId(1);
/// A timeout far longer than any step of these tests needs.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// A fake network: the request handler of each node, and a filter that drops selected appends.
#[derive(Clone, Default)]
struct FakeNetwork {
    nodes: Arc<Mutex<BTreeMap<NodeId, Arc<Dispatch>>>>,
    /// If set, the network drops appends that carry a membership of exactly these voters.
    dropped_membership: Arc<Mutex<Option<BTreeSet<NodeId>>>>,
    /// If true, the network drops the requests of leadership transfers.
    drops_transfers: Arc<AtomicBool>,
    /// The nodes whose address refuses connections.
    refusing: Arc<Mutex<BTreeSet<NodeId>>>,
    /// The time that each answer takes to arrive.
    round_trip: Arc<Mutex<Duration>>,
    /// The number of snapshots sent.
    snapshots: Arc<AtomicU64>,
    /// The number of appends and heartbeats delivered.
    appends: Arc<AtomicU64>,
    /// The clock of all leader leases.
    clock: ManualClock,
}

impl FakeNetwork {
    fn drops(&self, call: &Call) -> bool {
        if call.kind == Kind::TransferLeader {
            return self.drops_transfers.load(Ordering::Relaxed);
        }
        let dropped_membership = self.dropped_membership.lock().unwrap().clone();
        let Some(voters) = dropped_membership.filter(|_| call.kind == Kind::Append) else { return false };
        let append = AppendEntriesRequest::<TypeConfig>::decode(call.body.clone()).unwrap();
        append.entries.iter().any(|entry| match &entry.payload {
            Payload::Membership(membership) => *membership.get_joint_config() == [voters.clone()],
            _ => false,
        })
    }
}

/// One node's transport over the fake network.
struct FakeTransport {
    from: NodeId,
    net: FakeNetwork,
}

impl fmt::Debug for FakeTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FakeTransport of {}", self.from)
    }
}

#[async_trait]
impl Transport for FakeTransport {
    fn call(&self, to: NodeId, call: Call, timeout: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        if self.net.refusing.lock().unwrap().contains(&to) {
            return ready(Err(CallError::Unreachable { node: to, problem: "connection refused".to_owned() })).boxed();
        }
        let handler = self.net.nodes.lock().unwrap().get(&to).cloned();
        let Some(handler) = handler.filter(|_| !self.net.drops(&call)) else {
            let lost = CallError::Lost { node: to, problem: "the request was dropped".to_owned() };
            return tokio::time::sleep(timeout).map(|()| Err(lost)).boxed();
        };
        self.net.appends.fetch_add(u64::from(call.kind == Kind::Append), Ordering::Relaxed);
        let (handled, round_trip) = (tokio::spawn(handler.handle(call)), *self.net.round_trip.lock().unwrap());
        let answer = tokio::time::timeout(timeout, async move {
            let answer = handled.await;
            if !round_trip.is_zero() {
                tokio::time::sleep(round_trip).await;
            }
            answer
        });
        answer
            .map(move |answer| match answer {
                Ok(answer) => answer.unwrap().map_err(|problem| CallError::Remote { node: to, problem }),
                Err(_) => Err(CallError::Lost { node: to, problem: "timed out".to_owned() }),
            })
            .boxed()
    }

    async fn send_snapshot(&self, to: NodeId, snapshot: SnapshotOut) -> Result<Bytes, CallError> {
        self.net.snapshots.fetch_add(1, Ordering::Relaxed);
        // Let virtual time advance, so that a test's timers still fire if sending the snapshot fails repeatedly.
        tokio::time::sleep(Duration::from_millis(10)).await;
        let handler = self.net.nodes.lock().unwrap().get(&to).cloned();
        let unreachable = || CallError::Unreachable { node: to, problem: "the node is not running".to_owned() };
        let handler = handler.ok_or_else(unreachable)?;
        let installed = handler.install(snapshot).await;
        installed.map_err(|problem| CallError::Remote { node: to, problem })
    }

    async fn fetch_snapshot(
        &self,
        from: NodeId,
        _group: GroupId,
        _at_least: Index,
    ) -> Result<Option<SnapshotOut>, CallError> {
        Err(CallError::Unreachable { node: from, problem: "this fake transport cannot fetch snapshots".to_owned() })
    }
}

async fn start(net: &FakeNetwork, node: u64, memory: &MemoryDisk) -> Group<ShardMachine> {
    start_with(net, node, memory, 128 << 10).await
}

/// Starts a shard's group on a log with segments of `segment_bytes`.
async fn start_with(net: &FakeNetwork, node: u64, memory: &MemoryDisk, segment_bytes: u32) -> Group<ShardMachine> {
    let (log, files) = open(node, memory, segment_bytes).await;
    let machine = ShardMachine::open(
        quorate_core::ShardVersion::NEWEST,
        ShardId(GROUP.0),
        quorate_core::HashRange::WHOLE,
        files.clone(),
        Arc::default(),
    )
    .await;
    start_machine(net, log, files, machine.unwrap()).await
}

/// Opens the group's log and snapshot files on a node's disk.
async fn open(node: u64, memory: &MemoryDisk, segment_bytes: u32) -> (GroupLog, SnapshotFiles) {
    let (disk, identity) = (memory.mount().unwrap(), Identity { cluster: ClusterId(7), node: NodeId(node) });
    let settings = LogSettings { segment_bytes, ..LogSettings::default() };
    let log = Log::open(disk.clone(), identity, settings).await.unwrap();
    (log.group(GROUP), SnapshotFiles::new(disk, identity.cluster, GROUP))
}

async fn start_machine<M>(net: &FakeNetwork, log: GroupLog, files: SnapshotFiles, machine: M) -> Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    let node = log.log().identity().node;
    let transport = Arc::new(FakeTransport { from: node, net: net.clone() });
    let config = config::config("some", &Settings::in_dir("/").raft).unwrap();
    let clock = Arc::new(net.clock.clone());
    let group = Group::start(log, files, machine, transport, clock, config, Instant::now()).await.unwrap();
    let dispatch = Dispatch::new(Box::new(|_, _| ready(Ok(Bytes::new())).boxed()));
    dispatch.add(&group);
    net.nodes.lock().unwrap().insert(node, Arc::new(dispatch));
    group
}

/// Starts a single-node control group whose state is kept in `store`.
async fn start_control(memory: &MemoryDisk, store: &MemoryControlStore) -> Group<ControlMachine> {
    let (log, files) = open(1, memory, 128 << 10).await;
    let machine = ControlMachine::open(Arc::new(store.clone()), files.clone(), COMMANDS_VERSION).await.unwrap();
    start_machine(&FakeNetwork::default(), log, files, machine).await
}

async fn wait_until_leader<M>(group: &Group<M>)
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    let mut leadership = group.leadership();
    tokio::time::timeout(LONG_TIMEOUT, leadership.wait_for(|now| now.is_self))
        .await
        .expect("the node becomes the leader")
        .unwrap();
}

/// Proposes an empty batch and waits for the response.
async fn propose(group: &Group<ShardMachine>) -> Result<Applied, ProposeError> {
    let mut batch = Vec::new();
    ShardEntry::batch(ShardVersion::FIRST, Stamp(1), []).encode(&mut batch);
    group.propose(batch.into()).await?.await
}

#[tokio::test(start_paused = true)]
async fn membership_change_completes_only_once_it_is_committed() {
    let net = FakeNetwork::default();
    let mut groups = BTreeMap::new();
    for node in 1..=4 {
        groups.insert(NodeId(node), start(&net, node, &MemoryDisk::new(node)).await);
    }
    let before = [1, 2, 3].map(NodeId);
    groups[&before[0]].initialize(&before).await.unwrap();
    let mut leadership = groups[&before[0]].leadership();
    let known = tokio::time::timeout(LONG_TIMEOUT, leadership.wait_for(|now| now.leader.is_some())).await;
    let led_by = known.expect("a leader is elected").unwrap().leader.unwrap();
    let leader = &groups[&led_by];
    wait_until_leader(leader).await;

    // Replace a follower with node 4, and drop the appends that carry the final membership.
    let departing = before.into_iter().find(|node| *node != led_by).unwrap();
    let voters: BTreeSet<NodeId> = groups.keys().copied().filter(|node| *node != departing).collect();
    *net.dropped_membership.lock().unwrap() = Some(voters.clone());
    let learners = BTreeSet::new();
    let change_membership = || leader.change_membership(&voters, &learners);
    let is_proposed = || {
        let metrics = leader.raft().metrics();
        let metrics = metrics.borrow_watched();
        *metrics.membership_config.get_joint_config() == [voters.clone()]
    };
    let proposed = async {
        while !is_proposed() {
            // An error only says why the change cannot proceed yet.
            let _ = change_membership().await;
            tokio::time::sleep(caps::REBALANCE_ACTIVE_INTERVAL).await;
        }
    };
    tokio::time::timeout(LONG_TIMEOUT, proposed).await.expect("the last step is proposed");
    assert_eq!(change_membership().await, Ok(false), "only the leader has the final membership");
    let counts = |node: NodeId| leader.status().voters.iter().any(|set| set.contains(&node));
    assert!(counts(departing), "the departing voter is still needed if the leader fails");

    *net.dropped_membership.lock().unwrap() = None;
    let agreed = async {
        while change_membership().await != Ok(true) {
            tokio::time::sleep(caps::REBALANCE_ACTIVE_INTERVAL).await;
        }
    };
    tokio::time::timeout(LONG_TIMEOUT, agreed).await.expect("the final membership is committed");
    assert!(!counts(departing));
}

#[tokio::test(start_paused = true)]
async fn voter_that_becomes_a_learner_never_leaves_the_group() {
    let net = FakeNetwork::default();
    let mut groups = BTreeMap::new();
    for node in 1..=4 {
        groups.insert(NodeId(node), start(&net, node, &MemoryDisk::new(node)).await);
    }
    let all = Vec::from_iter(groups.keys().copied());
    groups[&all[0]].initialize(&all).await.unwrap();
    let mut leadership = groups[&all[0]].leadership();
    let known = tokio::time::timeout(LONG_TIMEOUT, leadership.wait_for(|now| now.leader.is_some())).await;
    let led_by = known.expect("a leader is elected").unwrap().leader.unwrap();
    let leader = &groups[&led_by];
    wait_until_leader(leader).await;

    let learners = BTreeSet::from_iter(all.iter().copied().find(|node| *node != led_by));
    let voters = BTreeSet::from_iter(all.iter().copied().filter(|node| !learners.contains(node)));
    assert_eq!(leader.change_membership(&voters, &learners).await, Ok(false));
    tokio::time::sleep(caps::REBALANCE_ACTIVE_INTERVAL).await;
    assert_eq!(leader.change_membership(&voters, &learners).await, Ok(true), "the learner had to be added again");
}

#[tokio::test(start_paused = true)]
async fn group_keeps_serving_while_its_snapshot_waits_for_disk_space() {
    let memory = MemoryDisk::new(1);
    let group = start(&FakeNetwork::default(), 1, &memory).await;
    group.initialize(&[NodeId(1)]).await.unwrap();
    wait_until_leader(&group).await;
    let used = memory.used();
    memory.alter_faults(|faults| faults.capacity = Some(used));
    group.raft().trigger().snapshot().await.unwrap();
    let stopped = tokio::time::timeout(10 * caps::DISK_CHECK_INTERVAL, group.stopped()).await;
    assert!(stopped.is_err(), "{stopped:?}");
    let answer = propose(&group).await;
    assert!(matches!(answer, Ok(Applied::Shard(_))), "{answer:?}");
    assert_eq!(group.status().snapshot, Index(0));

    memory.alter_faults(|faults| faults.capacity = None);
    let written =
        group.raft().wait(Some(LONG_TIMEOUT)).metrics(|now| now.snapshot.is_some(), "a snapshot exists").await;
    assert!(written.is_ok(), "{written:?}");
}

#[tokio::test(start_paused = true)]
async fn compaction_frees_space_when_the_disk_is_full() {
    let memory = MemoryDisk::new(1);
    let group = start_with(&FakeNetwork::default(), 1, &memory, 8 << 10).await;
    group.initialize(&[NodeId(1)]).await.unwrap();
    wait_until_leader(&group).await;
    // With this threshold, only a full disk can trigger a snapshot.
    tokio::spawn(group.clone().run_compaction(caps::SNAPSHOT_CHECK_INTERVAL, || u64::MAX));
    while group.log.log().usage().segments < 4 {
        propose(&group).await.unwrap();
    }
    // Leave enough space for snapshots, but not for another segment.
    let used = memory.used();
    memory.alter_faults(|faults| faults.capacity = Some(used + (6 << 10)));
    for _ in 0..1000 {
        let answer = tokio::time::timeout(LONG_TIMEOUT, propose(&group)).await;
        assert!(matches!(answer, Ok(Ok(Applied::Shard(_)))), "{answer:?}");
    }
}

/// The number of entries that triggers a snapshot in these tests.
const SNAPSHOT_ENTRIES: u64 = 100;

async fn has_snapshot_up_to(group: &Group<ShardMachine>, index: u64) {
    let covers = |snapshot: Option<LogId>| snapshot.is_some_and(|id| id.index() >= index);
    let written =
        group.raft().wait(Some(LONG_TIMEOUT)).metrics(|now| covers(now.snapshot), "a snapshot covers the index").await;
    assert!(written.is_ok(), "{written:?}");
}

#[tokio::test(start_paused = true)]
async fn many_small_entries_trigger_a_snapshot() {
    let group = start(&FakeNetwork::default(), 1, &MemoryDisk::new(1)).await;
    group.initialize(&[NodeId(1)]).await.unwrap();
    wait_until_leader(&group).await;
    tokio::spawn(
        group
            .clone()
            .run_compaction(caps::SNAPSHOT_CHECK_INTERVAL, || SNAPSHOT_ENTRIES * caps::LOG_ENTRY_OVERHEAD_BYTES),
    );
    for _ in 0..4 {
        let before = group.status().last.0;
        for _ in 0..SNAPSHOT_ENTRIES {
            propose(&group).await.unwrap();
        }
        assert!(
            group.log.bytes() < SNAPSHOT_ENTRIES * caps::LOG_ENTRY_OVERHEAD_BYTES / 2,
            "the entries' size alone is below the threshold"
        );
        has_snapshot_up_to(&group, before + 1).await;
        // Give compaction time to purge the entries that the previous snapshot covers.
        tokio::time::sleep(3 * caps::SNAPSHOT_CHECK_INTERVAL).await;
    }
    let kept = group.log.marks().len();
    assert!(kept <= 2 * SNAPSHOT_ENTRIES, "{kept} entries are kept");
}

#[tokio::test(start_paused = true)]
async fn entries_count_toward_a_snapshot_when_applied_not_when_appended() {
    let group = start(&FakeNetwork::default(), 1, &MemoryDisk::new(1)).await;
    tokio::spawn(
        group
            .clone()
            .run_compaction(caps::SNAPSHOT_CHECK_INTERVAL, || SNAPSHOT_ENTRIES * caps::LOG_ENTRY_OVERHEAD_BYTES),
    );
    let vote = Vote { leader_id: LeaderId { term: 1, voted_for: NodeId(2) }, committed: true };
    let id = |index| LogId::new(vote.leader_id.to_committed(), index);
    let entries = (0..=SNAPSHOT_ENTRIES).map(|index| RaftEntry::new_blank(id(index))).collect();
    let appended = AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: Some(id(1)) };
    assert!(group.raft().append_entries(appended).await.unwrap().is_ok());
    tokio::time::sleep(3 * caps::SNAPSHOT_CHECK_INTERVAL).await;
    let early = group.status().snapshot;

    let last = Some(id(SNAPSHOT_ENTRIES));
    let committed = AppendEntriesRequest { vote, prev_log_id: last, entries: Vec::new(), leader_commit: last };
    assert!(group.raft().append_entries(committed).await.unwrap().is_ok());
    has_snapshot_up_to(&group, SNAPSHOT_ENTRIES).await;
    assert_eq!(early, Index(0), "unapplied entries do not trigger a snapshot");
}

#[tokio::test(start_paused = true)]
async fn entries_applied_during_a_snapshot_trigger_another() {
    let memory = MemoryDisk::new(1);
    let group = start(&FakeNetwork::default(), 1, &memory).await;
    group.initialize(&[NodeId(1)]).await.unwrap();
    wait_until_leader(&group).await;
    tokio::spawn(
        group
            .clone()
            .run_compaction(caps::SNAPSHOT_CHECK_INTERVAL, || SNAPSHOT_ENTRIES * caps::LOG_ENTRY_OVERHEAD_BYTES),
    );
    // Fill the disk, so that the first snapshot waits for space.
    let used = memory.used();
    memory.alter_faults(|faults| faults.capacity = Some(used));
    for _ in 0..2 {
        for _ in 0..SNAPSHOT_ENTRIES {
            propose(&group).await.unwrap();
        }
        tokio::time::sleep(3 * caps::SNAPSHOT_CHECK_INTERVAL).await;
    }
    assert_eq!(group.status().snapshot, Index(0));
    memory.alter_faults(|faults| faults.capacity = None);
    has_snapshot_up_to(&group, 2 * SNAPSHOT_ENTRIES).await;
}

#[tokio::test(start_paused = true)]
async fn group_can_shut_down_while_its_log_waits_for_disk_space() {
    let memory = MemoryDisk::new(1);
    let group = start_with(&FakeNetwork::default(), 1, &memory, 8 << 10).await;
    group.initialize(&[NodeId(1)]).await.unwrap();
    wait_until_leader(&group).await;
    let used = memory.used();
    memory.alter_faults(|faults| faults.capacity = Some(used));
    while let Ok(answer) = tokio::time::timeout(10 * caps::DISK_CHECK_INTERVAL, propose(&group)).await {
        answer.unwrap();
    }
    // An append from a new leader blocks the whole group until that leader's vote is on disk.
    let vote = Vote { leader_id: LeaderId { term: 9, voted_for: NodeId(2) }, committed: true };
    let append = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let mut taken = std::pin::pin!(group.raft().append_entries(append));
    assert!(
        tokio::time::timeout(10 * caps::DISK_CHECK_INTERVAL, &mut taken).await.is_err(),
        "the append waits for disk space"
    );
    group.log.log().stop_waiting_for_space();
    let stopped = tokio::time::timeout(5 * caps::DISK_CHECK_INTERVAL, group.shutdown()).await;
    assert!(stopped.is_ok(), "shutdown is blocked by the full disk");
}

#[tokio::test(start_paused = true)]
async fn snapshot_sends_to_a_full_follower_are_throttled() {
    let net = FakeNetwork::default();
    let leader = start(&net, 1, &MemoryDisk::new(1)).await;
    leader.initialize(&[NodeId(1)]).await.unwrap();
    wait_until_leader(&leader).await;
    let raft = leader.raft();
    raft.trigger().snapshot().await.unwrap();
    let written = raft.wait(Some(LONG_TIMEOUT)).metrics(|now| now.snapshot.is_some(), "a snapshot exists").await;
    let snapshot = written.unwrap().snapshot;
    raft.trigger().purge_log(snapshot.unwrap().index()).await.unwrap();
    raft.wait(Some(LONG_TIMEOUT))
        .metrics(|now| now.purged == snapshot, "the log is purged up to the snapshot")
        .await
        .unwrap();

    let memory = MemoryDisk::new(2);
    let follower = start(&net, 2, &memory).await;
    let used = memory.used();
    memory.alter_faults(|faults| faults.capacity = Some(used));
    leader.add_learners([NodeId(2)].into_iter()).await;
    tokio::time::sleep(10 * caps::DISK_CHECK_INTERVAL).await;
    let sent = net.snapshots.load(Ordering::Relaxed);
    assert!((2..=11).contains(&sent), "{sent} snapshots were sent in ten retry intervals");

    memory.alter_faults(|faults| faults.capacity = None);
    let taken = follower
        .raft()
        .wait(Some(LONG_TIMEOUT))
        .metrics(|now| now.snapshot == snapshot, "the follower has the snapshot")
        .await;
    assert!(taken.is_ok(), "{taken:?}");
}

async fn has_applied(group: &Group<ShardMachine>, applied: Option<LogId>) {
    let caught_up = group
        .raft()
        .wait(Some(LONG_TIMEOUT))
        .metrics(|now| now.last_applied >= applied, "the replica has caught up")
        .await;
    assert!(caught_up.is_ok(), "{caught_up:?}");
}

/// Proposes one entry, waits until the leader has applied it, and returns its ID.
async fn apply_one(leader: &Group<ShardMachine>) -> Option<LogId> {
    propose(leader).await.unwrap();
    let raft = leader.raft();
    let is_done = |now: &openraft::RaftMetrics<TypeConfig>| now.last_applied.map(|id| id.index()) == now.last_log_index;
    tokio::task::yield_now().await;
    raft.wait(Some(LONG_TIMEOUT)).metrics(is_done, "all entries are applied").await.unwrap().last_applied
}

#[tokio::test(start_paused = true)]
async fn follower_that_lost_its_log_tail_receives_it_again() {
    let (net, memory) = (FakeNetwork::default(), MemoryDisk::new(2));
    let (leader, follower) = (start(&net, 1, &MemoryDisk::new(1)).await, start(&net, 2, &memory).await);
    leader.initialize(&[NodeId(1)]).await.unwrap();
    wait_until_leader(&leader).await;
    leader.add_learners([NodeId(2)].into_iter()).await;
    has_applied(&follower, apply_one(&leader).await).await;
    let shorter = memory.fork(3);
    for _ in 0..3 {
        has_applied(&follower, apply_one(&leader).await).await;
    }
    follower.shutdown().await;

    let follower = start(&net, 2, &shorter).await;
    has_applied(&follower, apply_one(&leader).await).await;
}

#[tokio::test(start_paused = true)]
async fn leader_rebuilds_corrupt_snapshots() {
    // Corrupt the newest snapshot, or both. The older one alone leaves a gap before the log.
    for corrupted in [1, 2] {
        let (net, memory) = (FakeNetwork::default(), MemoryDisk::new(1));
        let leader = start(&net, 1, &memory).await;
        leader.initialize(&[NodeId(1)]).await.unwrap();
        wait_until_leader(&leader).await;
        let (raft, mut last) = (leader.raft(), None);
        for _ in 0..2 {
            last = apply_one(&leader).await;
            raft.trigger().snapshot().await.unwrap();
            has_snapshot_up_to(&leader, last.unwrap().index()).await;
        }
        raft.trigger().purge_log(last.unwrap().index()).await.unwrap();
        raft.wait(Some(LONG_TIMEOUT))
            .metrics(|now| now.purged == last, "the log is purged up to the snapshot")
            .await
            .unwrap();
        let snapshots: Vec<String> = memory.paths().into_iter().filter(|path| path.ends_with(".snap")).collect();
        for path in &snapshots[2 - corrupted..] {
            memory.flip_bit(path, 8 * (memory.bytes(path).len() - 30));
        }

        let follower = start(&net, 2, &MemoryDisk::new(2)).await;
        leader.add_learners([NodeId(2)].into_iter()).await;
        has_applied(&follower, apply_one(&leader).await).await;
    }
}

#[tokio::test(start_paused = true)]
async fn state_ahead_of_its_log_is_snapshotted_on_start() {
    let (memory, store) = (MemoryDisk::new(1), MemoryControlStore::default());
    let group = start_control(&memory, &store).await;
    group.initialize(&[NodeId(1)]).await.unwrap();
    wait_until_leader(&group).await;
    let raft = group.raft();
    raft.trigger().snapshot().await.unwrap();
    raft.wait(Some(LONG_TIMEOUT)).metrics(|now| now.snapshot.is_some(), "a snapshot exists").await.unwrap();
    // Fork the disk here, so that the next command is in the control store but not in the forked log.
    let outlived = memory.fork(2);
    let command = ControlCommand::RaiseVersion(COMMANDS_VERSION).encode();
    group.propose(command.into()).await.unwrap().await.unwrap();
    let advanced = raft
        .wait(Some(LONG_TIMEOUT))
        .metrics(|now| now.last_applied > now.snapshot, "the state is ahead of the snapshot")
        .await;
    let applied = advanced.unwrap().last_applied;
    group.shutdown().await;

    let group = start_control(&outlived, &store).await;
    let written = group
        .raft()
        .wait(Some(LONG_TIMEOUT))
        .metrics(|now| now.snapshot >= applied, "a snapshot covers the whole state")
        .await;
    assert!(written.is_ok(), "{written:?}");
}

#[tokio::test(start_paused = true)]
async fn stopped_group_writes_no_snapshot() {
    let group = start(&FakeNetwork::default(), 1, &MemoryDisk::new(1)).await;
    let (files, meta) = (group.files().clone(), SnapshotMeta::default());
    files.create(meta.clone(), |_| Ok(())).await.unwrap();
    group.shutdown().await;
    assert!(files.create(meta, |_| Ok(())).await.is_err());
}

#[test]
fn group_whose_task_vanishes_is_reported_as_failed() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let start_one = || async { start(&FakeNetwork::default(), 1, &MemoryDisk::new(1)).await };
    // Dropping the runtime ends the Raft task without a final state, exactly as a panic does.
    let vanished = runtime().block_on(start_one());
    runtime().block_on(async {
        assert!(vanished.stopped().await.is_some_and(|problem| problem.contains("panicked")));
        let orderly = start_one().await;
        orderly.shutdown().await;
        assert_eq!(orderly.stopped().await, None);
    });
}
