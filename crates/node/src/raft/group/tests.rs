//! Groups on disks in memory, whose nodes call each other without a network.

use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use futures::future::{BoxFuture, FutureExt};
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;
use openraft::vote::RaftLeaderId as _;
use quorate_core::{Batch, ShardId, Stamp};
use quorate_proto::v1::peer_request::Kind;

use super::*;
use crate::clock::HandClock;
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
/// Far longer than anything takes.
const LONG: Duration = Duration::from_secs(60);

/// Who answers for each node, and what never arrives.
#[derive(Clone, Default)]
struct Net {
    nodes: Arc<Mutex<BTreeMap<NodeId, Arc<Dispatch>>>>,
    /// The word that a group consists of these voters alone.
    held: Arc<Mutex<Option<BTreeSet<NodeId>>>>,
    /// How many snapshots were sent.
    snapshots: Arc<AtomicU64>,
}

impl Net {
    fn holds(&self, call: &Call) -> bool {
        let held = self.held.lock().unwrap().clone();
        let Some(voters) = held.filter(|_| call.kind == Kind::Append) else { return false };
        let append = AppendEntriesRequest::<TypeConfig>::decode(call.body.clone()).unwrap();
        append.entries.iter().any(|entry| match &entry.payload {
            Payload::Membership(said) => *said.get_joint_config() == [voters.clone()],
            _ => false,
        })
    }
}

/// A node's way to the others.
struct Way {
    from: NodeId,
    net: Net,
}

impl fmt::Debug for Way {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Way of {}", self.from)
    }
}

#[async_trait]
impl Transport for Way {
    fn call(&self, to: NodeId, call: Call, patience: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let handler = self.net.nodes.lock().unwrap().get(&to).cloned();
        let Some(handler) = handler.filter(|_| !self.net.holds(&call)) else {
            let lost = CallError::Lost { node: to, problem: "it did not arrive".to_owned() };
            return tokio::time::sleep(patience).map(|()| Err(lost)).boxed();
        };
        let answer = handler.handle(call);
        answer.map(move |answer| answer.map_err(|problem| CallError::Remote { node: to, problem })).boxed()
    }

    async fn send_snapshot(&self, to: NodeId, snapshot: SnapshotOut) -> Result<Bytes, CallError> {
        self.net.snapshots.fetch_add(1, Ordering::Relaxed);
        // Time passes, so that a test ends in which one is sent in vain again and again.
        tokio::time::sleep(Duration::from_millis(10)).await;
        let handler = self.net.nodes.lock().unwrap().get(&to).cloned();
        let unreachable = || CallError::Unreachable { node: to, problem: "it is not there".to_owned() };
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
        Err(CallError::Unreachable { node: from, problem: "it gives no snapshots".to_owned() })
    }
}

async fn start(net: &Net, node: u64, memory: &MemoryDisk) -> Group<ShardMachine> {
    start_with(net, node, memory, 128 << 10).await
}

/// On a log with segments of that size.
async fn start_with(net: &Net, node: u64, memory: &MemoryDisk, segment_bytes: u32) -> Group<ShardMachine> {
    let (log, files) = open(node, memory, segment_bytes).await;
    let machine = ShardMachine::open(ShardId(GROUP.0), quorate_core::Arc::WHOLE, files.clone(), Arc::default()).await;
    start_machine(net, log, files, machine.unwrap()).await
}

/// What a node's disk holds of the group.
async fn open(node: u64, memory: &MemoryDisk, segment_bytes: u32) -> (GroupLog, SnapshotFiles) {
    let (disk, identity) = (memory.mount().unwrap(), Identity { cluster: ClusterId(7), node: NodeId(node) });
    let settings = LogSettings { segment_bytes, ..LogSettings::default() };
    let log = Log::open(disk.clone(), identity, settings).await.unwrap();
    (log.group(GROUP), SnapshotFiles::new(disk, identity.cluster, GROUP))
}

async fn start_machine<M>(net: &Net, log: GroupLog, files: SnapshotFiles, machine: M) -> Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    let node = log.log().identity().node;
    let way = Arc::new(Way { from: node, net: net.clone() });
    let config = config::config("some", &Settings::in_dir("/").raft).unwrap();
    let clock = Arc::new(HandClock::default());
    let group = Group::start(log, files, machine, way, clock, config, Instant::now()).await.unwrap();
    let dispatch = Dispatch::new(Box::new(|_, _| unreachable!("only groups are asked")));
    dispatch.add(&group);
    net.nodes.lock().unwrap().insert(node, Arc::new(dispatch));
    group
}

/// Starts the control group, whose state is kept in that store, on the only node.
async fn start_control(memory: &MemoryDisk, store: &MemoryControlStore) -> Group<ControlMachine> {
    let (log, files) = open(1, memory, 128 << 10).await;
    let machine = ControlMachine::open(Arc::new(store.clone()), files.clone(), COMMANDS_VERSION).await.unwrap();
    start_machine(&Net::default(), log, files, machine).await
}

async fn leads<M>(group: &Group<M>)
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    let mut leadership = group.leadership();
    tokio::time::timeout(LONG, leadership.wait_for(|now| now.is_self)).await.expect("it leads").unwrap();
}

/// Proposes a batch that says nothing, and waits for its answer.
async fn propose(group: &Group<ShardMachine>) -> Result<Applied, ProposeError> {
    let mut batch = Vec::new();
    Batch { stamp: Stamp(1), groups: Vec::new() }.encode(&mut batch);
    group.propose(batch.into()).await?.await
}

#[tokio::test(start_paused = true)]
async fn a_group_has_gone_over_once_it_has_agreed_to() {
    let net = Net::default();
    let mut groups = BTreeMap::new();
    for node in 1..=4 {
        groups.insert(NodeId(node), start(&net, node, &MemoryDisk::new(node)).await);
    }
    let before = [1, 2, 3].map(NodeId);
    groups[&before[0]].initialize(&before).await.unwrap();
    let mut leadership = groups[&before[0]].leadership();
    let known = tokio::time::timeout(LONG, leadership.wait_for(|now| now.leader.is_some())).await;
    let led_by = known.expect("somebody leads").unwrap().leader.unwrap();
    let leader = &groups[&led_by];
    leads(leader).await;

    // Another than the leader makes way for the fourth, and nobody hears of the last step.
    let leaves = before.into_iter().find(|node| *node != led_by).unwrap();
    let voters: BTreeSet<NodeId> = groups.keys().copied().filter(|node| *node != leaves).collect();
    *net.held.lock().unwrap() = Some(voters.clone());
    let learners = BTreeSet::new();
    let go_over = || leader.go_over(&voters, &learners);
    let is_proposed = || {
        let metrics = leader.raft().metrics();
        let metrics = metrics.borrow_watched();
        *metrics.membership_config.get_joint_config() == [voters.clone()]
    };
    let proposed = async {
        while !is_proposed() {
            // It says why not yet.
            let _ = go_over().await;
            tokio::time::sleep(caps::PLACE_AGAIN).await;
        }
    };
    tokio::time::timeout(LONG, proposed).await.expect("the last step is proposed");
    assert_eq!(go_over().await, Ok(false), "nobody but the leader has heard of it");
    let counts = |node: NodeId| leader.status().voters.iter().any(|set| set.contains(&node));
    assert!(counts(leaves), "should the leader be lost, it takes that vote");

    *net.held.lock().unwrap() = None;
    let agreed = async {
        while go_over().await != Ok(true) {
            tokio::time::sleep(caps::PLACE_AGAIN).await;
        }
    };
    tokio::time::timeout(LONG, agreed).await.expect("it is agreed on");
    assert!(!counts(leaves));
}

#[tokio::test(start_paused = true)]
async fn a_group_goes_on_while_there_is_no_room_for_its_snapshot() {
    let memory = MemoryDisk::new(1);
    let group = start(&Net::default(), 1, &memory).await;
    group.initialize(&[NodeId(1)]).await.unwrap();
    leads(&group).await;
    let used = memory.used();
    memory.alter_faults(|faults| faults.capacity = Some(used));
    group.raft().trigger().snapshot().await.unwrap();
    let stopped = tokio::time::timeout(10 * caps::ROOM_PERIOD, group.stopped()).await;
    assert!(stopped.is_err(), "{stopped:?}");
    let answer = propose(&group).await;
    assert!(matches!(answer, Ok(Applied::Shard(_))), "{answer:?}");
    assert_eq!(group.status().snapshot, Index(0));

    memory.alter_faults(|faults| faults.capacity = None);
    let written = group.raft().wait(Some(LONG)).metrics(|now| now.snapshot.is_some(), "there is a snapshot").await;
    assert!(written.is_ok(), "{written:?}");
}

#[tokio::test(start_paused = true)]
async fn a_full_log_makes_room_by_itself() {
    let memory = MemoryDisk::new(1);
    let group = start_with(&Net::default(), 1, &memory, 8 << 10).await;
    group.initialize(&[NodeId(1)]).await.unwrap();
    leads(&group).await;
    // But for that, no snapshot is ever due.
    tokio::spawn(group.clone().keep_compact(caps::SNAPSHOT_PERIOD, || u64::MAX));
    while group.log.log().usage().segments < 4 {
        propose(&group).await.unwrap();
    }
    // There is room for snapshots, and none for another segment.
    let used = memory.used();
    memory.alter_faults(|faults| faults.capacity = Some(used + (6 << 10)));
    for _ in 0..1000 {
        let answer = tokio::time::timeout(LONG, propose(&group)).await;
        assert!(matches!(answer, Ok(Ok(Applied::Shard(_)))), "{answer:?}");
    }
}

/// Entries that call for a snapshot.
const MANY: u64 = 100;

async fn has_snapshot_up_to(group: &Group<ShardMachine>, index: u64) {
    let covers = |snapshot: Option<LogId>| snapshot.is_some_and(|id| id.index() >= index);
    let written = group.raft().wait(Some(LONG)).metrics(|now| covers(now.snapshot), "there is a snapshot").await;
    assert!(written.is_ok(), "{written:?}");
}

#[tokio::test(start_paused = true)]
async fn many_small_entries_call_for_a_snapshot_as_many_bytes_do() {
    let group = start(&Net::default(), 1, &MemoryDisk::new(1)).await;
    group.initialize(&[NodeId(1)]).await.unwrap();
    leads(&group).await;
    tokio::spawn(group.clone().keep_compact(caps::SNAPSHOT_PERIOD, || MANY * caps::LOG_ENTRY));
    for _ in 0..4 {
        let before = group.status().last.0;
        for _ in 0..MANY {
            propose(&group).await.unwrap();
        }
        assert!(group.log.bytes() < MANY * caps::LOG_ENTRY / 2, "their bytes call for none");
        has_snapshot_up_to(&group, before + 1).await;
        // What the one before covers is purged.
        tokio::time::sleep(3 * caps::SNAPSHOT_PERIOD).await;
    }
    let kept = group.log.marks().len();
    assert!(kept <= 2 * MANY, "{kept} entries are kept");
}

#[tokio::test(start_paused = true)]
async fn what_is_applied_long_after_it_came_calls_for_a_snapshot() {
    let group = start(&Net::default(), 1, &MemoryDisk::new(1)).await;
    tokio::spawn(group.clone().keep_compact(caps::SNAPSHOT_PERIOD, || MANY * caps::LOG_ENTRY));
    let vote = Vote { leader_id: LeaderId { term: 1, voted_for: NodeId(2) }, committed: true };
    let id = |index| LogId::new(vote.leader_id.to_committed(), index);
    let entries = (0..=MANY).map(|index| RaftEntry::new_blank(id(index))).collect();
    let came = AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: Some(id(1)) };
    assert!(group.raft().append_entries(came).await.unwrap().is_success());
    tokio::time::sleep(3 * caps::SNAPSHOT_PERIOD).await;
    let early = group.status().snapshot;

    let last = Some(id(MANY));
    let committed = AppendEntriesRequest { vote, prev_log_id: last, entries: Vec::new(), leader_commit: last };
    assert!(group.raft().append_entries(committed).await.unwrap().is_success());
    has_snapshot_up_to(&group, MANY).await;
    assert_eq!(early, Index(0), "none is taken that would cover next to nothing");
}

#[tokio::test(start_paused = true)]
async fn what_comes_while_a_snapshot_is_written_calls_for_another() {
    let memory = MemoryDisk::new(1);
    let group = start(&Net::default(), 1, &memory).await;
    group.initialize(&[NodeId(1)]).await.unwrap();
    leads(&group).await;
    tokio::spawn(group.clone().keep_compact(caps::SNAPSHOT_PERIOD, || MANY * caps::LOG_ENTRY));
    // The first waits for room.
    let used = memory.used();
    memory.alter_faults(|faults| faults.capacity = Some(used));
    for _ in 0..2 {
        for _ in 0..MANY {
            propose(&group).await.unwrap();
        }
        tokio::time::sleep(3 * caps::SNAPSHOT_PERIOD).await;
    }
    assert_eq!(group.status().snapshot, Index(0));
    memory.alter_faults(|faults| faults.capacity = None);
    has_snapshot_up_to(&group, 2 * MANY).await;
}

#[tokio::test(start_paused = true)]
async fn a_group_whose_log_waits_for_room_can_be_stopped() {
    let memory = MemoryDisk::new(1);
    let group = start_with(&Net::default(), 1, &memory, 8 << 10).await;
    group.initialize(&[NodeId(1)]).await.unwrap();
    leads(&group).await;
    let used = memory.used();
    memory.alter_faults(|faults| faults.capacity = Some(used));
    while let Ok(answer) = tokio::time::timeout(10 * caps::ROOM_PERIOD, propose(&group)).await {
        answer.unwrap();
    }
    // Another leads, and nothing is done in the group before that is on disk.
    let vote = Vote { leader_id: LeaderId { term: 9, voted_for: NodeId(2) }, committed: true };
    let append = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let mut taken = std::pin::pin!(group.raft().append_entries(append));
    assert!(tokio::time::timeout(10 * caps::ROOM_PERIOD, &mut taken).await.is_err(), "it waits");
    group.log.log().stop_waiting();
    let stopped = tokio::time::timeout(5 * caps::ROOM_PERIOD, group.shutdown()).await;
    assert!(stopped.is_ok(), "it still waits");
}

#[tokio::test(start_paused = true)]
async fn who_has_no_room_for_a_snapshot_is_seldom_sent_one() {
    let net = Net::default();
    let leader = start(&net, 1, &MemoryDisk::new(1)).await;
    leader.initialize(&[NodeId(1)]).await.unwrap();
    leads(&leader).await;
    let raft = leader.raft();
    raft.trigger().snapshot().await.unwrap();
    let written = raft.wait(Some(LONG)).metrics(|now| now.snapshot.is_some(), "there is a snapshot").await;
    let snapshot = written.unwrap().snapshot;
    raft.trigger().purge_log(snapshot.unwrap().index()).await.unwrap();
    raft.wait(Some(LONG)).metrics(|now| now.purged == snapshot, "what it holds is purged").await.unwrap();

    let memory = MemoryDisk::new(2);
    let follower = start(&net, 2, &memory).await;
    let used = memory.used();
    memory.alter_faults(|faults| faults.capacity = Some(used));
    leader.add_learners([NodeId(2)].into_iter()).await;
    tokio::time::sleep(10 * caps::ROOM_PERIOD).await;
    let sent = net.snapshots.load(Ordering::Relaxed);
    assert!((2..=11).contains(&sent), "{sent} in ten periods");

    memory.alter_faults(|faults| faults.capacity = None);
    let taken = follower.raft().wait(Some(LONG)).metrics(|now| now.snapshot == snapshot, "it has it").await;
    assert!(taken.is_ok(), "{taken:?}");
}

async fn has_applied(group: &Group<ShardMachine>, applied: Option<LogId>) {
    let caught_up = group.raft().wait(Some(LONG)).metrics(|now| now.last_applied >= applied, "it has caught up").await;
    assert!(caught_up.is_ok(), "{caught_up:?}");
}

/// Has one more entry applied; its id.
async fn go_on(leader: &Group<ShardMachine>) -> Option<LogId> {
    propose(leader).await.unwrap();
    let raft = leader.raft();
    let is_done = |now: &openraft::RaftMetrics<TypeConfig>| now.last_applied.map(|id| id.index()) == now.last_log_index;
    tokio::task::yield_now().await;
    raft.wait(Some(LONG)).metrics(is_done, "all is applied").await.unwrap().last_applied
}

#[tokio::test(start_paused = true)]
async fn who_has_lost_the_end_of_its_log_is_sent_it_again() {
    let (net, memory) = (Net::default(), MemoryDisk::new(2));
    let (leader, follower) = (start(&net, 1, &MemoryDisk::new(1)).await, start(&net, 2, &memory).await);
    leader.initialize(&[NodeId(1)]).await.unwrap();
    leads(&leader).await;
    leader.add_learners([NodeId(2)].into_iter()).await;
    has_applied(&follower, go_on(&leader).await).await;
    let shorter = memory.fork(3);
    for _ in 0..3 {
        has_applied(&follower, go_on(&leader).await).await;
    }
    follower.shutdown().await;

    let follower = start(&net, 2, &shorter).await;
    has_applied(&follower, go_on(&leader).await).await;
}

#[tokio::test(start_paused = true)]
async fn snapshots_that_rot_under_a_leader_are_written_anew() {
    // The older one alone does not reach the log.
    for rotten in [1, 2] {
        let (net, memory) = (Net::default(), MemoryDisk::new(1));
        let leader = start(&net, 1, &memory).await;
        leader.initialize(&[NodeId(1)]).await.unwrap();
        leads(&leader).await;
        let (raft, mut last) = (leader.raft(), None);
        for _ in 0..2 {
            last = go_on(&leader).await;
            raft.trigger().snapshot().await.unwrap();
            has_snapshot_up_to(&leader, last.unwrap().index()).await;
        }
        raft.trigger().purge_log(last.unwrap().index()).await.unwrap();
        raft.wait(Some(LONG)).metrics(|now| now.purged == last, "what it holds is purged").await.unwrap();
        let snapshots: Vec<String> = memory.paths().into_iter().filter(|path| path.ends_with(".snap")).collect();
        for path in &snapshots[2 - rotten..] {
            memory.flip_bit(path, 8 * (memory.bytes(path).len() - 30));
        }

        let follower = start(&net, 2, &MemoryDisk::new(2)).await;
        leader.add_learners([NodeId(2)].into_iter()).await;
        has_applied(&follower, go_on(&leader).await).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_that_outlived_the_end_of_its_log_is_in_a_snapshot() {
    let (memory, store) = (MemoryDisk::new(1), MemoryControlStore::default());
    let group = start_control(&memory, &store).await;
    group.initialize(&[NodeId(1)]).await.unwrap();
    leads(&group).await;
    let raft = group.raft();
    raft.trigger().snapshot().await.unwrap();
    raft.wait(Some(LONG)).metrics(|now| now.snapshot.is_some(), "there is a snapshot").await.unwrap();
    // What is agreed on from now on is in the store alone.
    let outlived = memory.fork(2);
    let command = ControlCommand::RaiseVersion(COMMANDS_VERSION).encode();
    group.propose(command.into()).await.unwrap().await.unwrap();
    let went_on = raft.wait(Some(LONG)).metrics(|now| now.last_applied > now.snapshot, "its state went on").await;
    let applied = went_on.unwrap().last_applied;
    group.shutdown().await;

    let group = start_control(&outlived, &store).await;
    let written = group.raft().wait(Some(LONG)).metrics(|now| now.snapshot >= applied, "a snapshot has it all").await;
    assert!(written.is_ok(), "{written:?}");
}

#[tokio::test(start_paused = true)]
async fn a_group_that_was_stopped_writes_no_snapshot() {
    let group = start(&Net::default(), 1, &MemoryDisk::new(1)).await;
    let (files, meta) = (group.files().clone(), SnapshotMeta::default());
    files.create(meta.clone(), |_| Ok(())).await.unwrap();
    group.shutdown().await;
    assert!(files.create(meta, |_| Ok(())).await.is_err());
}
