//! Tests of elections and heartbeats on slow and hung disks, and after a leader's crash.

use tokio::time::{sleep, timeout};

use super::*;
use crate::raft::messages::AppendEntriesResponse;
use crate::raft::messages::Appended;
use crate::raft::runtime::seed_thread;
use crate::raft::types::log_id;

pub(super) const FAST: Duration = Duration::from_millis(1);
const SLOW: [Duration; 2] = [Duration::from_millis(400), Duration::from_secs(1)];
const HUNG: Duration = Duration::from_secs(86_400);

fn set_latency(disk: &MemoryDisk, latency: Duration) {
    disk.alter_faults(|faults| faults.latency = Some((latency, latency)));
}

/// The running replicas of one group.
pub(super) struct Replicas {
    pub(super) net: FakeNetwork,
    pub(super) nodes: BTreeMap<NodeId, (Group<ShardMachine>, MemoryDisk)>,
}

impl Replicas {
    /// Starts and initializes a group with one replica for each disk latency.
    pub(super) async fn start(seed: u64, latencies: &[Duration]) -> Replicas {
        seed_thread(Some(seed));
        let (net, mut nodes) = (FakeNetwork::default(), BTreeMap::new());
        for (node, latency) in (1..).zip(latencies) {
            let disk = MemoryDisk::new(seed + node);
            set_latency(&disk, *latency);
            nodes.insert(NodeId(node), (start(&net, node, &disk).await, disk));
        }
        let voters: Vec<NodeId> = nodes.keys().copied().collect();
        nodes[&NodeId(1)].0.initialize(&voters).await.unwrap();
        Replicas { net, nodes }
    }

    /// Waits until a replica other than `former` leads and accepts a proposal.
    pub(super) async fn leader_other_than(&self, former: Option<NodeId>) -> Group<ShardMachine> {
        let found = async {
            loop {
                for (group, _) in self.nodes.values().filter(|(group, _)| Some(group.me) != former) {
                    if group.status().leadership.is_self && propose(group).await.is_ok() {
                        return group.clone();
                    }
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(LONG_TIMEOUT, found).await.expect("a leader is elected")
    }

    /// Proposes entries for six seconds, and then idles. Every proposal must succeed, and no term may change.
    async fn assert_leader_stays(&self, leader: &Group<ShardMachine>) {
        let (term, until) = (leader.status().leadership.term, Instant::now() + Duration::from_secs(6));
        let mut proposals = Vec::new();
        while Instant::now() < until {
            let leader = leader.clone();
            proposals.push(tokio::spawn(async move { propose(&leader).await }));
            sleep(Duration::from_millis(230)).await;
        }
        for proposal in proposals {
            timeout(LONG_TIMEOUT, proposal).await.unwrap().unwrap().expect("the leader commits every proposal");
        }
        sleep(Duration::from_secs(2)).await;
        for (group, _) in self.nodes.values() {
            let Leadership { term: now, leader: known, .. } = group.status().leadership;
            assert_eq!((now, known), (term, Some(leader.me)), "on {}", group.me);
        }
    }

    /// Stops a replica. Calls to it are refused if `is_refused` is set, and lost otherwise.
    pub(super) async fn kill(&mut self, node: NodeId, is_refused: bool) {
        self.net.nodes.lock().unwrap().remove(&node);
        self.net.refusing.lock().unwrap().extend(is_refused.then_some(node));
        self.nodes.remove(&node).unwrap().0.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_disks_elect_keep_and_replace_a_leader() {
    for (seed, latency) in (0..4).zip(SLOW.into_iter().cycle()) {
        let count = if seed < 3 { 3 } else { 5 };
        let mut replicas = Replicas::start(seed, &vec![latency; count]).await;
        let leader = replicas.leader_other_than(None).await;
        replicas.assert_leader_stays(&leader).await;
        let Term(term) = leader.status().leadership.term;
        replicas.kill(leader.me, seed < 2).await;
        let successor = replicas.leader_other_than(None).await;
        replicas.assert_leader_stays(&successor).await;
        // One more term allows for a split vote.
        assert!(successor.status().leadership.term <= Term(term + 2), "seed {seed}: {:?}", successor.status());
    }
}

#[tokio::test(start_paused = true)]
async fn leader_is_replaced_whichever_disks_have_turned_slow() {
    // Each bit of `slow` stands for one node.
    for slow in [0b001, 0b010, 0b100, 0b111] {
        let mut replicas = Replicas::start(slow, &[FAST; 3]).await;
        let leader = replicas.leader_other_than(None).await;
        for (_, (_, disk)) in replicas.nodes.iter().filter(|(node, _)| slow >> (node.0 - 1) & 1 == 1) {
            set_latency(disk, SLOW[1]);
        }
        replicas.kill(leader.me, true).await;
        replicas.leader_other_than(None).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_can_be_transferred_on_slow_disks() {
    for (seed, latency) in (0..).zip(SLOW) {
        let replicas = Replicas::start(seed, &[latency; 3]).await;
        let leader = replicas.leader_other_than(None).await;
        let Term(term) = leader.status().leadership.term;
        leader.transfer_leadership().await;
        let successor = replicas.leader_other_than(Some(leader.me)).await;
        replicas.assert_leader_stays(&successor).await;
        assert_eq!(successor.status().leadership.term, Term(term + 1));
    }
}

#[tokio::test(start_paused = true)]
async fn one_slow_or_hung_follower_delays_no_commit() {
    let replicas = Replicas::start(1, &[FAST; 3]).await;
    let leader = replicas.leader_other_than(None).await;
    let (_, disk) = replicas.nodes.values().find(|(group, _)| group.me != leader.me).unwrap();
    for latency in [SLOW[1], HUNG] {
        set_latency(disk, latency);
        replicas.assert_leader_stays(&leader).await;
        timeout(20 * FAST, propose(&leader)).await.expect("the fast disks are a quorum").unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn leader_whose_disk_hangs_is_replaced() {
    for latency in [FAST, SLOW[1]] {
        let replicas = Replicas::start(1, &[latency; 3]).await;
        let leader = replicas.leader_other_than(None).await;
        set_latency(&replicas.nodes[&leader.me].1, HUNG);
        propose(&leader).await.expect("the followers are a quorum");
        let mut current = leader.clone();
        // The hung node can store no vote, but must still send clients to each later leader.
        for _ in 0..2 {
            current = replicas.leader_other_than(Some(current.me)).await;
            sleep(SLOW[1]).await;
            assert_eq!(leader.status().leadership, Leadership { is_self: false, ..current.status().leadership });
            current.transfer_leadership().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_stall_does_not_delay_a_later_failover() {
    let mut replicas = Replicas::start(1, &[FAST; 3]).await;
    let stalled = replicas.leader_other_than(None).await;
    let disk = replicas.nodes[&stalled.me].1.clone();
    set_latency(&disk, Duration::from_secs(4));
    propose(&stalled).await.expect("the followers are a quorum");
    set_latency(&disk, FAST);
    stalled.transfer_leadership().await;
    let successor = replicas.leader_other_than(Some(stalled.me)).await;
    sleep(Duration::from_secs(5)).await;
    propose(&successor).await.unwrap();
    replicas.kill(successor.me, true).await;
    let killed = Instant::now();
    replicas.leader_other_than(None).await;
    assert!(killed.elapsed() < 2 * Settings::in_dir("/").raft.election_max, "{:?}", killed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn stall_in_the_sync_of_a_vote_holds_elections_only_until_the_disk_is_fast_again() {
    let (net, disk) = (FakeNetwork::default(), MemoryDisk::new(1));
    let follower = start(&net, 1, &disk).await;
    assert!(send_append(&net, 1, 0..2, None).await.is_success());
    set_latency(&disk, Duration::from_secs(4));
    // The new leader dies after this append, so no later one ends the hold.
    assert!(send_append(&net, 2, 2..2, None).await.is_success());
    set_latency(&disk, FAST);
    sleep(Duration::from_secs(2)).await;
    assert!(follower.hold().is_active());
    for _ in 0..caps::RECENT_SYNCS {
        follower.node_log().probe_sync();
        sleep(Duration::from_secs(1)).await;
    }
    assert!(!follower.hold().is_active());
}

#[tokio::test(start_paused = true)]
async fn disk_that_hangs_in_a_checkpoint_counts_as_hung() {
    let (net, disk) = (FakeNetwork::default(), MemoryDisk::new(1));
    let follower = start(&net, 1, &disk).await;
    assert!(send_append(&net, 1, 0..2, None).await.is_success());
    // Wait for the idle work, so that the checkpoint is the log's next operation.
    sleep(caps::LOG_MARK_INTERVAL / 2).await;
    set_latency(&disk, HUNG);
    sleep(caps::LOG_MARK_INTERVAL + caps::HUNG_SYNC_THRESHOLD).await;
    assert!(!follower.node_log().is_syncing());
    assert!(follower.node_log().is_hung());
}

#[tokio::test(start_paused = true)]
async fn dead_or_frozen_leader_is_replaced_right_after_the_vote_timeout() {
    let raft = Settings::in_dir("/").raft;
    for (seed, is_refused) in (0..8).zip([true, false].into_iter().cycle()) {
        let mut replicas = Replicas::start(seed, &[FAST; 3]).await;
        let leader = replicas.leader_other_than(None).await;
        sleep(Duration::from_millis(300 + 37 * seed)).await;
        let (last_append, Term(term)) = (Instant::now(), leader.status().leadership.term);
        propose(&leader).await.unwrap();
        replicas.kill(leader.me, is_refused).await;
        let successor = replicas.leader_other_than(None).await;
        let silence = last_append.elapsed();
        assert!((raft.election_max..raft.election_max + raft.heartbeat).contains(&silence), "{silence:?}");
        assert_eq!(successor.status().leadership.term, Term(term + 1));
    }
}

#[tokio::test(start_paused = true)]
async fn replica_that_may_not_lead_does_not_campaign_after_a_crash() {
    let mut replicas = Replicas::start(1, &[FAST; 3]).await;
    let leader = replicas.leader_other_than(None).await;
    let term = leader.status().leadership.term;
    replicas.kill(leader.me, true).await;
    for (group, _) in replicas.nodes.values() {
        group.set_electable(false).await;
    }
    sleep(Duration::from_secs(3)).await;
    assert!(replicas.nodes.values().all(|(group, _)| group.status().leadership.term == term));
}

/// Sends node 1 an append of blank entries from the leader of `term`, and returns a future for the response.
fn send_append(
    net: &FakeNetwork,
    term: u64,
    indexes: std::ops::Range<u64>,
    leader_commit: Option<LogId>,
) -> impl Future<Output = AppendEntriesResponse> + use<> {
    try_append(net, term, indexes, leader_commit).map(Result::unwrap)
}

fn try_append(
    net: &FakeNetwork,
    term: u64,
    indexes: std::ops::Range<u64>,
    leader_commit: Option<LogId>,
) -> impl Future<Output = Result<AppendEntriesResponse, String>> + use<> {
    let prev_log_id = indexes.start.checked_sub(1).map(|index| log_id(1, index));
    let entries = indexes.map(|index| RaftEntry::new_blank(log_id(1, index))).collect();
    let vote = Vote::new_committed(term, NodeId(2));
    let body = AppendEntriesRequest::<TypeConfig> { vote, prev_log_id, entries, leader_commit }.encode();
    let response = net.nodes.lock().unwrap()[&NodeId(1)].handle(Call { group: GROUP, kind: Kind::Append, body });
    response.map(|response| Ok(Appended::decode(response?).unwrap().response))
}

#[tokio::test(start_paused = true)]
async fn heartbeat_is_answered_during_a_sync_only_if_it_acknowledges_durable_state() {
    let (net, disk) = (FakeNetwork::default(), MemoryDisk::new(1));
    let _follower = start(&net, 1, &disk).await;
    assert!(send_append(&net, 1, 0..2, None).await.is_success());
    set_latency(&disk, HUNG);
    let response = async |term, indexes| timeout(SLOW[0], send_append(&net, term, indexes, None)).await.ok();
    assert_eq!(response(1, 2..3).await, None, "the entry is not synced");
    assert_eq!(response(1, 2..2).await, Some(AppendEntriesResponse::Success));
    assert_eq!(response(1, 3..3).await, None, "the heartbeat would acknowledge the entry");
    let current = Vote::new_committed(1, NodeId(2));
    assert_eq!(response(0, 2..2).await, Some(AppendEntriesResponse::HigherVote(current)));
    sleep(caps::HUNG_SYNC_THRESHOLD).await;
    let refusal = try_append(&net, 1, 2..2, None).await.expect_err("a hung follower must not count toward a quorum");
    assert!(refusal.contains("disk hangs"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn heartbeat_is_not_answered_while_a_newer_vote_is_being_synced() {
    let (net, disk) = (FakeNetwork::default(), MemoryDisk::new(1));
    let _follower = start(&net, 1, &disk).await;
    assert!(send_append(&net, 1, 0..2, None).await.is_success());
    set_latency(&disk, SLOW[1]);
    let (new, old) = (send_append(&net, 2, 2..2, None), send_append(&net, 1, 2..2, None));
    let (new, old) = tokio::join!(timeout(SLOW[0], new), old);
    assert!(new.is_err(), "the new leader's vote is not synced");
    assert_eq!(old, AppendEntriesResponse::HigherVote(Vote::new_committed(2, NodeId(2))));
}

#[tokio::test(start_paused = true)]
async fn follower_ignores_a_commit_index_from_a_later_term_than_the_append() {
    let net = FakeNetwork::default();
    let follower = start(&net, 1, &MemoryDisk::new(1)).await;
    assert!(send_append(&net, 1, 0..9, Some(log_id(1, 8))).await.is_success());
    assert!(send_append(&net, 1, 9..10, Some(log_id(3, 13))).await.is_success());
    sleep(SLOW[1]).await;
    let status = follower.status();
    assert_eq!((status.last, status.committed, status.applied), (Index(9), Index(8), Index(8)));
}

#[tokio::test(start_paused = true)]
async fn replication_resumes_with_the_first_heartbeat_that_a_follower_answers() {
    let replicas = Replicas::start(1, &[FAST; 3]).await;
    let leader = replicas.leader_other_than(None).await;
    let (away, _) = replicas.nodes.values().find(|(group, _)| group.me != leader.me).unwrap();
    let dispatch = Arc::clone(&replicas.net.nodes.lock().unwrap()[&away.me]);
    // The outages end at different points of the longest backoff.
    for outage in [5_000, 5_250, 5_500, 5_750].map(Duration::from_millis) {
        dispatch.remove(GROUP);
        propose(&leader).await.unwrap();
        sleep(outage).await;
        assert!(away.status().last < leader.status().last);
        dispatch.add(away);
        sleep(2 * Settings::in_dir("/").raft.heartbeat).await;
        assert_eq!(away.status().last, leader.status().last, "after {outage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_whose_transfer_fails_is_elected_again() {
    // The caller waits for the end of the transfer, or stops waiting before it.
    for wait in [LONG_TIMEOUT, caps::TRANSFER_ATTEMPT_TIMEOUT / 2] {
        let replicas = Replicas::start(1, &[FAST; 3]).await;
        let leader = replicas.leader_other_than(None).await;
        let term = leader.status().leadership.term;
        for (follower, _) in replicas.nodes.values().filter(|(group, _)| group.me != leader.me) {
            follower.set_electable(false).await;
        }
        replicas.net.drops_transfers.store(true, Ordering::Relaxed);
        let _ = timeout(wait, leader.transfer_leadership()).await;
        assert!(propose(&leader).await.is_err(), "a leader that has offered its leadership takes no proposals");

        let elected = replicas.leader_other_than(None).await;
        assert!(elected.me == leader.me && elected.status().leadership.term > term);
        replicas.assert_leader_stays(&elected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn idle_leader_stays_if_heartbeats_take_longer_than_their_interval() {
    for round_trip in [120, 250].map(Duration::from_millis) {
        let mut replicas = Replicas::start(1, &[FAST; 3]).await;
        let leader = replicas.leader_other_than(None).await;
        *replicas.net.round_trip.lock().unwrap() = round_trip;
        sleep(Duration::from_secs(10)).await;
        replicas.assert_leader_stays(&leader).await;
        replicas.kill(leader.me, false).await;
        replicas.leader_other_than(None).await;
    }
}
