//! Tests of ingress and the frame stream, against a fake shard that commits immediately.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::{StreamExt, stream};
use quorate_core::*;
use quorate_proto::convert::{FrameHead, FramePacker, LimitRef, Outcome, unpack_answer};
use quorate_proto::v1::{self, ErrorCode};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::*;
use crate::caps;
use crate::clock::{ClusterClock, ManualClock, Wall};
use crate::raft::{Leadership, ProposeError};
use crate::sequencer::{DenialCandidate, Proposer, QueueCaps, Sequencer};
use crate::server::per_address::PerAddressBudget;

const ME: NodeId = NodeId(1);
const SECRET: RingSecret = RingSecret([7; 16]);

/// A shard that applies proposals immediately, or holds them while it is paused.
#[derive(Clone)]
pub(super) struct InstantShard {
    id: ShardId,
    state: Arc<Mutex<(Shard, u64)>>,
    leadership: watch::Receiver<Leadership>,
    paused: watch::Receiver<bool>,
}

fn newest_shard(id: ShardId, arc: quorate_core::HashRange) -> Shard {
    let mut shard = Shard::new(id, arc);
    shard.apply_log_entry(Term(1), Index(0), &ShardEntry::Upgrade(ShardVersion::NEWEST), false).unwrap();
    shard
}

impl InstantShard {
    /// Creates a shard that this node leads for as long as the returned sender lives.
    pub(super) fn new(id: ShardId, arc: quorate_core::HashRange) -> (InstantShard, watch::Sender<Leadership>) {
        let (sender, leadership) = watch::channel(led_by(ME));
        let state = Arc::new(Mutex::new((newest_shard(id, arc), 0)));
        (InstantShard { id, state, leadership, paused: watch::channel(false).1 }, sender)
    }
}

impl Proposer for InstantShard {
    type Ticket = std::pin::Pin<Box<dyn Future<Output = std::result::Result<Applied, ProposeError>> + Send>>;

    fn id(&self) -> ShardId {
        self.id
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    async fn propose(&self, batch: Bytes) -> std::result::Result<Self::Ticket, ProposeError> {
        let (state, mut paused) = (Arc::clone(&self.state), self.paused.clone());
        Ok(Box::pin(async move {
            let _ = paused.wait_for(|paused| !paused).await;
            let mut state = state.lock().unwrap();
            state.1 += 1;
            let index = Index(state.1);
            Ok(state.0.apply_log_entry(Term(1), index, &ShardEntry::decode(&batch).unwrap(), true).unwrap())
        }))
    }

    fn stamp(&self) -> Stamp {
        self.state.lock().unwrap().0.stamp()
    }

    fn policy_defs(&self) -> PolicyDefs {
        self.state.lock().unwrap().0.policy_defs().clone()
    }

    fn bounds(&self) -> Bounds {
        *self.state.lock().unwrap().0.bounds()
    }

    fn deny(&self, _: Term, _: Stamp, _: u64, suspects: &[DenialCandidate<'_>]) -> Vec<Option<CommandResult>> {
        vec![None; suspects.len()]
    }

    fn expires_at(&self) -> Option<Stamp> {
        None
    }

    fn version(&self) -> ShardVersion {
        self.state.lock().unwrap().0.version()
    }

    fn allowed_version(&self) -> watch::Receiver<ShardVersion> {
        watch::channel(self.version()).1
    }

    fn read<R>(&self, read: impl FnOnce(&Shard, Index) -> R) -> Option<R> {
        let state = self.state.lock().unwrap();
        Some(read(&state.0, Index(state.1)))
    }
}

struct Harness {
    ingress: Arc<Ingress>,
    leadership: watch::Sender<Leadership>,
    paused: watch::Sender<bool>,
    state: Arc<Mutex<(Shard, u64)>>,
    _policies: watch::Sender<PolicyDefs>,
}

fn led_by(node: NodeId) -> Leadership {
    Leadership { term: Term(node.0), leader: Some(node), is_self: node == ME }
}

/// Returns a node that leads shard 1, the lower half of the ring. Shard 2 has no replica on it.
async fn harness() -> Harness {
    let clock = Arc::new(ManualClock::at(Wall(5_000_000)));
    let cluster = ClusterClock::new(ME, Arc::clone(&clock) as _);
    cluster.set_voters(vec![ME]);
    let mut policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: 3, window: Micros(60_000_000) });
    policy.id = PolicyId(1);
    let set = PolicyDefs::new(PolicyVersion(4), [policy]);
    let (policies, follow) = watch::channel(set);
    let arc = Ring::even(2).arcs()[0].0;
    let state = Arc::new(Mutex::new((newest_shard(ShardId(1), arc), 0)));
    let (leadership, watched) = watch::channel(led_by(ME));
    let (paused, pausing) = watch::channel(false);
    let shard = InstantShard { id: ShardId(1), state: Arc::clone(&state), leadership: watched, paused: pausing };
    let queue = QueueCaps { commands: 4096, bytes: 1 << 20 };
    let (sequencer, _) = Sequencer::spawn(shard.clone(), cluster, follow, Bounds::default(), queue);
    let ingress = Arc::new(Ingress::new(clock));
    ingress.add_shard(ShardHandle { sequencer, arc });
    ingress.set_view(ClusterView {
        epoch: Epoch(6),
        ring_secret: SECRET,
        table_secret: TableSecret([8; 16]),
        shards: BTreeSet::from([ShardId(1), ShardId(2)]),
    });
    while state.lock().unwrap().0.policy_defs().version() < PolicyVersion(4) {
        tokio::task::yield_now().await;
    }
    Harness { ingress, leadership, paused, state, _policies: policies }
}

/// Returns an endless sequence of keys that shard 1 owns or, if `owned` is false, does not own.
fn keys(owned: bool) -> impl Iterator<Item = String> {
    let arc = Ring::even(2).arcs()[0].0;
    (0..).map(|i| format!("key-{i}")).filter(move |key| arc.contains(SECRET.hash(key.as_bytes())) == owned)
}

fn head(tag: u64) -> FrameHead {
    FrameHead { tag, shard: ShardId(1), policy_version: PolicyVersion(4), ..FrameHead::default() }
}

fn frame(head: &FrameHead, keys: impl IntoIterator<Item = String>) -> v1::Frame {
    let mut packer = FramePacker::default();
    for (place, key) in keys.into_iter().enumerate() {
        let limit = LimitRef { policy: PolicyId(1), key: key.as_bytes(), cost: Cost::ONE };
        packer.check(place as u32, &[limit], false, None);
    }
    packer.pack(head)
}

async fn ask(harness: &Harness, frames: Vec<v1::Frame>) -> Vec<v1::FrameAnswer> {
    Frames::new(Arc::clone(&harness.ingress), stream::iter(frames)).collect().await
}

fn code(answer: &v1::FrameAnswer) -> ErrorCode {
    answer.error.as_ref().map_or(ErrorCode::Unspecified, v1::Error::code)
}

#[tokio::test(start_paused = true)]
async fn each_command_of_a_frame_is_answered() {
    let harness = harness().await;
    let key = keys(true).next().unwrap();
    let frames = vec![frame(&head(1), vec![key.clone(); 2]), frame(&head(2), vec![key; 2])];
    let answers = ask(&harness, frames).await;
    let mut allowed = Vec::new();
    for answer in &answers {
        for outcome in unpack_answer(answer).unwrap() {
            match outcome.outcome {
                Outcome::Answer(Answer::Decision(decision)) => allowed.push((answer.tag, decision.allowed)),
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!(allowed, [(1, true), (1, true), (2, true), (2, false)]);
}

#[tokio::test(start_paused = true)]
async fn frame_of_repeats_is_refused_without_a_commit_unless_it_is_resent() {
    let harness = harness().await;
    let key = keys(true).next().unwrap();
    let opened =
        harness.state.lock().unwrap().0.apply_command(Term(1), Index(1), Stamp(0), &ShardCommand::OpenNextSession);
    let Answer::SessionOpened(session) = opened.answer else { panic!("{opened:?}") };
    let send = async |sequence, first, ids: &[&str]| {
        let mut packer = FramePacker::default();
        for (place, id) in (0..).zip(ids) {
            packer.check(place, &[LimitRef { policy: PolicyId(1), key: key.as_bytes(), cost: Cost::ONE }], false, None);
            packer.identify(place, v1::RequestId { id: (*id).into(), ..Default::default() });
        }
        let frame = Some(FrameId { session, sequence: Sequence(sequence), lowest_unanswered: Sequence(1) });
        let answers = ask(&harness, vec![packer.pack(&FrameHead { frame, first, ..head(1) })]).await;
        let mut results: Vec<_> = answers.iter().flat_map(|answer| unpack_answer(answer).unwrap()).collect();
        results.sort_by_key(|result| result.place);
        results.into_iter().map(|result| result.outcome).collect::<Vec<_>>()
    };
    let granted = send(1, true, &["a"]).await;
    assert_eq!(send(1, false, &["a"]).await, granted);
    let mixed = send(2, true, &["a", "b"]).await;
    assert!(matches!(mixed[..], [Outcome::Error(_), Outcome::Answer(_)]), "{mixed:?}");
    harness.paused.send_replace(true);
    let refused = tokio::time::timeout(std::time::Duration::from_secs(1), send(3, true, &["b"])).await;
    assert_eq!(refused.unwrap(), mixed[..1]);
}

#[tokio::test(start_paused = true)]
async fn invalid_frames_get_specific_errors_and_the_stream_continues() {
    let harness = harness().await;
    let key = || keys(true).take(1);
    let good = frame(&head(9), key());
    let cases = [
        (frame(&head(1), []), ErrorCode::Invalid, "1 to 1024"),
        (v1::Frame { costs: vec![u64::MAX], ..good.clone() }, ErrorCode::Invalid, "costs[0]"),
        (v1::Frame { keys: Bytes::new(), ..good.clone() }, ErrorCode::Invalid, "keys: 0 bytes"),
        (v1::Frame { shard: 0, ..good.clone() }, ErrorCode::Invalid, "shard: got 0"),
        (v1::Frame { session: 3, ..good.clone() }, ErrorCode::Invalid, "sequence: got 0"),
        (frame(&FrameHead { shard: ShardId(2), ..head(1) }, key()), ErrorCode::NotLeader, "does not lead s2"),
        (frame(&FrameHead { shard: ShardId(3), ..head(1) }, key()), ErrorCode::WrongShard, "no shard s3"),
        (frame(&head(1), key().chain(keys(false).take(1))), ErrorCode::WrongShard, "position 1"),
        (
            v1::Frame { policy_version: 5, policies: vec![2], ..good.clone() },
            ErrorCode::PoliciesBehind,
            "but the client uses v5",
        ),
        (
            frame(&head(1), (0..1025).map(|i| format!("{{{}}}{i}", key().next().unwrap()))),
            ErrorCode::Invalid,
            "1025 commands",
        ),
    ];
    let frames = cases.iter().map(|(frame, ..)| frame.clone()).chain([good]).collect();
    let mut answers = ask(&harness, frames).await;
    let last = answers.pop().unwrap();
    assert_eq!((last.tag, code(&last), last.verdicts), (9, ErrorCode::Unspecified, vec![1]));
    assert_eq!(answers.len(), cases.len());
    for ((_, expected, text), answer) in cases.iter().zip(&answers) {
        let error = answer.error.as_ref().unwrap();
        assert_eq!((error.code(), error.epoch), (*expected, 6), "{error:?}");
        assert!(error.message.contains(text), "{error:?}");
    }
    assert_eq!(harness.state.lock().unwrap().0.keys(), 1);
}

#[tokio::test(start_paused = true)]
async fn unknown_policy_fails_only_its_own_command() {
    let harness = harness().await;
    let mut frame = frame(&head(1), keys(true).take(2));
    frame.policies[1] = 77;
    let answers = ask(&harness, vec![frame]).await;
    let outcomes: Vec<_> = answers.iter().flat_map(|answer| unpack_answer(answer).unwrap()).collect();
    let refused = outcomes.iter().find(|outcome| outcome.place == 1).unwrap();
    assert!(matches!(&refused.outcome, Outcome::Error(error) if error.code() == ErrorCode::UnknownPolicy));
    assert_eq!(outcomes.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn known_policies_are_evaluated_while_the_shard_lags_behind_the_client() {
    let harness = harness().await;
    let ahead = FrameHead { policy_version: PolicyVersion(5), ..head(1) };
    let answers = ask(&harness, vec![frame(&ahead, keys(true).take(1))]).await;
    assert_eq!((code(&answers[0]), answers[0].policy_version), (ErrorCode::Unspecified, 4));
}

#[tokio::test(start_paused = true)]
async fn refusals_are_counted_per_command_and_error_code() {
    let harness = harness().await;
    let mut unknown = frame(&head(1), keys(true).take(3));
    unknown.policies[1] = 77;
    let elsewhere = frame(&FrameHead { shard: ShardId(2), ..head(2) }, keys(true).take(5));
    assert!(!ask(&harness, vec![unknown, elsewhere]).await.is_empty());
    let counts = harness.ingress.refusals().counts();
    let refused: Vec<_> = counts.into_iter().filter(|(_, count)| *count > 0).collect();
    assert_eq!(refused, [(ErrorCode::UnknownPolicy, 1), (ErrorCode::NotLeader, 5)]);
}

#[tokio::test(start_paused = true)]
async fn not_leader_error_names_the_leader() {
    let harness = harness().await;
    harness.leadership.send_replace(led_by(NodeId(2)));
    while harness.ingress.submit(&frame(&head(1), keys(true).take(1)), None, &mpsc::unbounded_channel().0).is_ok() {
        tokio::task::yield_now().await;
    }
    let answers = ask(&harness, vec![frame(&head(1), keys(true).take(1))]).await;
    assert_eq!((code(&answers[0]), answers[0].error.as_ref().unwrap().leader), (ErrorCode::NotLeader, 2));
}

#[tokio::test(start_paused = true)]
async fn node_in_no_cluster_rejects_frames() {
    let ingress = Arc::new(Ingress::new(Arc::new(ManualClock::default())));
    let frames = stream::iter([frame(&head(3), keys(true).take(1))]);
    let answers: Vec<_> = Frames::new(ingress, frames).collect().await;
    assert_eq!((answers[0].tag, code(&answers[0])), (3, ErrorCode::Unavailable));
}

#[tokio::test(start_paused = true)]
async fn reading_stops_at_the_limit_of_frames_in_flight() {
    let harness = harness().await;
    harness.paused.send_replace(true);
    let (sender, input) = mpsc::unbounded_channel();
    let key = keys(true).next().unwrap();
    let max = caps::FRAMES_IN_FLIGHT;
    for tag in 0..max as u64 + 10 {
        sender.send(frame(&head(tag), [key.clone()])).unwrap();
    }
    drop(sender);
    let read = std::cell::Cell::new(0);
    let input = UnboundedReceiverStream::new(input).inspect(|_| read.set(read.get() + 1));
    let mut frames = Frames::new(Arc::clone(&harness.ingress), input);
    // tokio's cooperative budget limits the work per poll, so poll repeatedly until no more frames are read.
    for _ in 0..max {
        assert!(futures::poll!(frames.next()).is_pending());
        tokio::task::yield_now().await;
    }
    assert_eq!(read.get(), max);
    harness.paused.send_replace(false);
    let answers: Vec<_> = frames.collect().await;
    assert_eq!(answers.len(), max + 10);
    assert!(answers.iter().all(|answer| code(answer) == ErrorCode::Unspecified));
    let allowed = answers.iter().filter(|answer| answer.verdicts == [1]).count();
    assert_eq!(allowed, 3);
}

#[tokio::test(start_paused = true)]
async fn answers_are_reserved_in_the_memory_budget_until_read() {
    let harness = harness().await;
    harness.paused.send_replace(true);
    let key = keys(true).next().unwrap();
    let (budget, address) = (PerAddressBudget::new(8 * caps::ANSWER_BYTES), "192.0.2.1".parse().unwrap());
    let input = stream::iter((0..9).map(|tag| frame(&head(tag), [key.clone()])));
    let mut frames =
        Frames::new(Arc::clone(&harness.ingress), input).with_allotment(Some(budget.empty_allotment(address)));
    for _ in 0..5 {
        assert_eq!(code(&frames.next().await.unwrap()), ErrorCode::Overloaded);
    }
    harness.paused.send_replace(false);
    for _ in 0..4 {
        assert!(
            !budget.empty_allotment(address).resize(4 * caps::ANSWER_BYTES),
            "unread answers must still be charged"
        );
        assert_eq!(code(&frames.next().await.unwrap()), ErrorCode::Unspecified);
    }
    assert!(frames.next().await.is_none());
    assert!(
        budget.empty_allotment(address).resize(4 * caps::ANSWER_BYTES),
        "the whole charge must be released at the end"
    );
}
