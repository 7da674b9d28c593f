//! One client's frame stream: frames are submitted as they arrive, and answered as they are decided.
//!
//! A pipeline has no task of its own (polling the answers drives it) and does not depend on the transport. A framed
//! connection uses it directly, and gRPC through the stream adapter [`Frames`].
//!
//! Invariants:
//!
//! - Every frame is answered, either with one error or per command.
//! - At most [`caps::FRAMES_IN_FLIGHT`] frames are unanswered. Beyond that no more are read, which applies backpressure
//!   to a client that does not read its answers.
//! - If the stream has an allotment of the memory budget, it reserves bytes for answers until they are read. A frame whose
//!   answers would exceed the budget is rejected.
//! - Every frame passes the caller's `FrameAuthorizer` before ingress. Once the caller's token has ended, no frame is
//!   read.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, Stream, StreamExt as _};
use prost::Message as _;
use quorate_client::task;
use quorate_core::ShardId;
use quorate_core::caps::LIMITS_PER_CHECK;
use quorate_proto::convert::{checks, pack_answers};
use quorate_proto::v1;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tonic::Status;

use super::forward::Relayed;
use super::frame_authorizer::{Findings, FrameAuthorizer};
use super::ingress::Ingress;
use crate::auth::Access;
use crate::caps;
use crate::sequencer::{Failure, Reply};
use crate::server::framed::FrameHandler;
use crate::server::per_address::Allotment;

/// The stream of answers to a stream of frames.
#[derive(Debug)]
pub struct Frames<S> {
    input: Option<S>,
    pipeline: Pipeline,
}

/// The frames of one stream, from their submission until their answers are read.
#[derive(Debug)]
pub(super) struct Pipeline {
    ingress: Arc<Ingress>,
    to: mpsc::UnboundedSender<Reply>,
    replies: mpsc::UnboundedReceiver<Reply>,
    in_flight: Vec<Unanswered>,
    /// The outcomes of those frames in flight that have been passed on to their leader, with each frame's ID and shard.
    relayed: FuturesUnordered<JoinHandle<(u64, ShardId, Relayed)>>,
    /// The number of frames submitted so far.
    submitted: u64,
    answers: VecDeque<v1::FrameAnswer>,
    /// The bytes still reserved for answers that are ready but that the consumer may not have encoded yet.
    unread: usize,
    /// The total bytes reserved in `allotment`: for frames in flight, plus `unread`.
    bytes: usize,
    allotment: Option<Allotment>,
    authorizer: FrameAuthorizer,
    credentials: Credentials,
}

/// A future refusal. It is `Sync` because the public [`Frames`] is.
type Refusal = Pin<Box<dyn Future<Output = Status> + Send + Sync>>;

/// The state of the credentials with which a stream was opened.
enum Credentials {
    /// The caller has no token.
    Lasting,
    /// The token is valid until the future resolves.
    Valid(Refusal),
    /// The token has ended. The frames in flight are answered until the future resolves.
    Ending(Refusal),
    Ended(Status),
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials")
    }
}

/// A frame that has been submitted and awaits its reply.
#[derive(Debug, Default)]
struct Unanswered {
    /// The tag under which ingress knows the frame. Unlike the client's it is unique, so that each frame is audited by
    /// its own outcome.
    id: u64,
    /// The client's tag.
    tag: u64,
    commands: usize,
    /// The bytes reserved for the frame's answers.
    bytes: usize,
    findings: Option<Box<Findings>>,
}

impl<S: Stream<Item = v1::Frame> + Unpin> Frames<S> {
    /// Creates the stream of answers to `input`. It ends when `input` has ended and every frame is answered.
    pub fn new(ingress: Arc<Ingress>, input: S) -> Frames<S> {
        Frames { input: Some(input), pipeline: Pipeline::new(ingress, None) }
    }

    /// Reserves bytes for answers in `allotment` until they are read.
    pub(super) fn with_allotment(mut self, allotment: Option<Allotment>) -> Frames<S> {
        self.pipeline.allotment = allotment;
        self
    }

    /// Applies the caller's rights to the frames.
    pub(super) fn with_access(self, access: Access) -> Frames<S> {
        Frames { pipeline: self.pipeline.with_access(access), ..self }
    }
}

impl Pipeline {
    /// Creates an empty pipeline, which reserves bytes for answers in `allotment` until they are read.
    pub(super) fn new(ingress: Arc<Ingress>, allotment: Option<Allotment>) -> Pipeline {
        let (to, replies) = mpsc::unbounded_channel();
        let (in_flight, answers) = (Vec::new(), VecDeque::new());
        let (authorizer, credentials) = (FrameAuthorizer::default(), Credentials::Lasting);
        Pipeline {
            ingress,
            to,
            replies,
            in_flight,
            relayed: FuturesUnordered::new(),
            submitted: 0,
            answers,
            unread: 0,
            bytes: 0,
            allotment,
            authorizer,
            credentials,
        }
    }

    /// Applies the caller's rights to the frames.
    pub(super) fn with_access(self, access: Access) -> Pipeline {
        let credentials = access.ended().map_or(Credentials::Lasting, |ended| Credentials::Valid(Box::pin(ended)));
        Pipeline { authorizer: FrameAuthorizer::new(access), credentials, ..self }
    }

    /// Passes `frame` on to its leader, if the client has asked for that. Otherwise fails with the `refusal` of ingress.
    fn relay(&self, frame: &v1::Frame, refused: Vec<u32>, refusal: v1::Error) -> Result<(), v1::Error> {
        let (true, Some(relay)) = (frame.relay, self.ingress.relay()) else { return Err(refusal) };
        let (id, shard) = (frame.tag, ShardId(frame.shard));
        let principal = self.authorizer.access().name().to_owned();
        let relayed = v1::RelayedFrame { frame: Some(frame.clone()), principal, refused };
        let sent = relay.send(Arc::clone(&self.ingress), shard, relayed, refusal.clone()).ok_or(refusal)?;
        self.relayed.push(task::spawn(sent.map(move |outcome| (id, shard, outcome))));
        Ok(())
    }

    fn take_in_flight(&mut self, id: u64) -> Unanswered {
        let index = self.in_flight.iter().position(|frame| frame.id == id);
        let frame = index.map(|index| self.in_flight.swap_remove(index)).unwrap_or_default();
        self.unread += frame.bytes;
        frame
    }

    fn answer_relayed(&mut self, id: u64, shard: ShardId, outcome: Relayed) {
        let frame = self.take_in_flight(id);
        let refused = frame.findings.map_or_else(Vec::new, |findings| {
            findings.audit.finish_relayed(&outcome);
            findings.refused
        });
        match outcome {
            Ok(answers) => {
                self.ingress.unserved().add_served(frame.commands);
                self.refuse(frame.tag, shard.0, refused);
                answers.into_iter().for_each(|answer| self.queue(v1::FrameAnswer { tag: frame.tag, ..answer }));
            }
            Err(error) => self.reject(frame.tag, shard.0, error, frame.commands),
        }
    }

    fn answer(&mut self, reply: Reply) {
        let frame = self.take_in_flight(reply.tag);
        let refused = frame.findings.map_or_else(Vec::new, |findings| {
            findings.audit.finish(reply.outcome.as_deref());
            findings.refused
        });
        match reply.outcome {
            Ok(answers) => {
                self.ingress.unserved().add_served(answers.len());
                self.refuse(frame.tag, reply.shard.0, refused);
                pack_answers(frame.tag, reply.shard, &answers).into_iter().for_each(|answer| self.queue(answer));
            }
            Err(failure) => {
                let error = self.ingress.failure_to_wire(reply.shard, failure);
                self.reject(frame.tag, reply.shard.0, error, frame.commands);
            }
        }
    }

    fn queue(&mut self, mut answer: v1::FrameAnswer) {
        for other in &answer.others {
            if let Some(v1::place_answer::Answer::Error(error)) = &other.answer {
                self.ingress.count_refusal(error, 1);
            }
        }
        self.authorizer.encrypt_sessions(&mut answer);
        self.answers.push_back(answer);
    }

    /// Answers the commands that the authorizer has refused, if there are any.
    fn refuse(&mut self, tag: u64, shard: u32, others: Vec<v1::PlaceAnswer>) {
        if !others.is_empty() {
            self.queue(v1::FrameAnswer { tag, shard, others, ..v1::FrameAnswer::default() });
        }
    }

    /// Answers a whole frame of `commands` commands with `error`.
    fn reject(&mut self, tag: u64, shard: u32, error: v1::Error, commands: usize) {
        self.ingress.count_refusal(&error, commands);
        self.answers.push_back(v1::FrameAnswer { tag, shard, error: Some(error), ..v1::FrameAnswer::default() });
    }

    /// Sets the reserved total to `bytes`. Returns false, and changes nothing, if that exceeds the budget.
    fn set_reserved(&mut self, bytes: usize) -> bool {
        let fits = self.allotment.as_mut().is_none_or(|allotment| allotment.resize(bytes));
        if fits {
            self.bytes = bytes;
        }
        fits
    }
}

impl FrameHandler for Pipeline {
    fn has_space(&self) -> bool {
        self.in_flight.len() + self.answers.len() < caps::FRAMES_IN_FLIGHT
            && matches!(self.credentials, Credentials::Lasting | Credentials::Valid(_))
    }

    fn submit(&mut self, frame: &mut v1::Frame) {
        self.submitted += 1;
        let (tag, shard) = (std::mem::replace(&mut frame.tag, self.submitted), frame.shard);
        let commands = checks(frame) + frame.operations.len();
        let findings = match self.authorizer.inspect(frame) {
            Ok(findings) => findings,
            Err(error) => return self.reject(tag, shard, error, commands),
        };
        let refused: Vec<u32> = findings.iter().flat_map(|found| &found.refused).map(|answer| answer.place).collect();
        let bytes = (frame.policies.len() + frame.operations.len() * LIMITS_PER_CHECK) * caps::ANSWER_BYTES
            + findings.as_ref().map_or(0, |findings| findings.bytes())
            + if frame.relay { frame.encoded_len() } else { 0 };
        let submitted = if !self.set_reserved(self.bytes + bytes) {
            Err(self.ingress.failure_to_wire(ShardId(shard), Failure::Overloaded))
        } else if refused.len() >= commands
            && let Some(findings) = findings
        {
            self.unread += bytes;
            findings.audit.cancel();
            return self.refuse(tag, shard, findings.refused);
        } else {
            let from = self.allotment.as_ref().map(Allotment::address);
            let submitted = self.ingress.submit_as(self.authorizer.access().name(), frame, from, &self.to, &refused);
            submitted.or_else(|refusal| self.relay(frame, refused, refusal)).inspect_err(|_| {
                self.set_reserved(self.bytes - bytes);
            })
        };
        match submitted {
            Ok(()) => self.in_flight.push(Unanswered { id: self.submitted, tag, commands, bytes, findings }),
            Err(error) => {
                findings.into_iter().for_each(|findings| findings.audit.cancel());
                self.reject(tag, shard, error, commands);
            }
        }
    }

    fn poll_refusal(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        loop {
            self.credentials = match &mut self.credentials {
                Credentials::Lasting => return Poll::Pending,
                Credentials::Valid(ended) => {
                    let refusal = ready!(ended.poll_unpin(context));
                    Credentials::Ending(Box::pin(sleep(caps::TOKEN_END_GRACE).map(|()| refusal)))
                }
                Credentials::Ending(grace) => Credentials::Ended(ready!(grace.poll_unpin(context))),
                Credentials::Ended(refusal) => return Poll::Ready(refusal.clone()),
            };
        }
    }

    fn poll_answer(&mut self, context: &mut Context<'_>) -> Poll<Option<v1::FrameAnswer>> {
        loop {
            if let Some(answer) = self.answers.pop_front() {
                return Poll::Ready(Some(answer));
            }
            // The consumer is polling again, so it has encoded the previous answers. The server reserves the encoded
            // bytes from here on, so release this stream's bytes.
            let unread = std::mem::take(&mut self.unread);
            self.set_reserved(self.bytes - unread);
            if self.in_flight.is_empty() {
                return Poll::Ready(None);
            }
            if !self.relayed.is_empty()
                && let Poll::Ready(Some(Ok((id, shard, outcome)))) = self.relayed.poll_next_unpin(context)
            {
                self.answer_relayed(id, shard, outcome);
                continue;
            }
            let Some(reply) = ready!(self.replies.poll_recv(context)) else { return Poll::Ready(None) };
            self.answer(reply);
        }
    }
}

impl<S: Stream<Item = v1::Frame> + Unpin> Stream for Frames<S> {
    type Item = v1::FrameAnswer;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<v1::FrameAnswer>> {
        let this = &mut *self;
        // This only stops the reading of frames. The gate ends the response, with the reason.
        let _ = this.pipeline.poll_refusal(context);
        loop {
            let answer = this.pipeline.poll_answer(context);
            let (Poll::Pending | Poll::Ready(None), Some(input)) = (&answer, &mut this.input) else { return answer };
            if !this.pipeline.has_space() {
                return Poll::Pending;
            }
            match ready!(Pin::new(input).poll_next(context)) {
                Some(mut frame) => this.pipeline.submit(&mut frame),
                None => this.input = None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::stream;
    use quorate_core::{
        AlgorithmDef, Bounds, Cost, Epoch, Micros, NodeId, PolicyDef, PolicyDefs, PolicyId, PolicyVersion, Ring,
        RingSecret, Stamp, TableSecret,
    };
    use quorate_proto::convert::{FrameHead, FramePacker, LimitRef};
    use tokio::sync::watch;

    use super::*;
    use crate::auth::{AuthMode, Gate};
    use crate::clock::{ClusterClock, ManualClock, Wall};
    use crate::sequencer::{Proposer as _, QueueCaps, Sequencer};
    use crate::services::ingress::{ClusterView, ShardHandle};
    use crate::services::tests::InstantShard;

    #[tokio::test(start_paused = true)]
    async fn reset_is_audited_although_another_frame_with_its_tag_fails() {
        let (id, arc, version) = (ShardId(1), Ring::even(1).arcs()[0].0, PolicyVersion(1));
        let clock = Arc::new(ManualClock::at(Wall(5_000_000)));
        let cluster = ClusterClock::new(NodeId(1), Arc::clone(&clock) as _);
        cluster.set_voters(vec![NodeId(1)]);
        let window = AlgorithmDef::FixedWindow { limit: 3, window: Micros(60_000_000) };
        let policies = [PolicyDef::new("p", window).with_id(PolicyId(1))];
        let (_policies, follow) = watch::channel(PolicyDefs::new(version, policies));
        let ((shard, _leadership), queue) = (InstantShard::new(id, arc), QueueCaps { commands: 8, bytes: 1 << 20 });
        let (sequencer, _) = Sequencer::spawn(shard.clone(), cluster, follow, Bounds::default(), queue);
        while shard.policy_defs().version() < version {
            tokio::task::yield_now().await;
        }
        let ingress = Arc::new(Ingress::new(clock));
        ingress.add_shard(ShardHandle { sequencer, arc });
        let (ring_secret, table_secret) = (RingSecret([7; 16]), TableSecret([8; 16]));
        ingress.set_view(ClusterView { epoch: Epoch(1), ring_secret, table_secret, shards: BTreeSet::from([id]) });

        let (mut reset, mut too_many) = (FramePacker::default(), FramePacker::default());
        reset.reset(0, PolicyId(1), b"alice", false);
        let limit = [LimitRef { policy: PolicyId(1), key: b"bob", cost: Cost::ONE }];
        (0..100).for_each(|place| too_many.check(place, &limit, false, None));
        let head = FrameHead { tag: 7, shard: id, policy_version: version, ..FrameHead::default() };
        let gate = Gate::new(AuthMode::Off, || None, || Stamp(0));
        let frames = Frames::new(ingress, stream::iter([reset.pack(&head), too_many.pack(&head)]));
        let answers = frames.with_access(gate.anonymous()).map(|answer| (answer.tag, answer.error.is_some()));
        assert_eq!(answers.collect::<Vec<_>>().await, [(7, true), (7, false)]);
        let entries = gate.take_audit_entries().now_or_never().expect("the reset is audited");
        assert!(matches!(&entries[..], [only] if only.key == "alice" && only.detail.is_empty()), "{entries:?}");
    }
}
