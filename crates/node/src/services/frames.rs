//! One client's frame stream: frames are submitted as they arrive, and answered as they are decided.
//!
//! [`Frames`] is a stream adapter. It has no task of its own (polling the answers drives it) and does not depend on
//! tonic.
//!
//! Invariants:
//!
//! - Every frame is answered, either with one error or per command.
//! - At most [`caps::FRAMES_IN_FLIGHT`] frames are unanswered. Beyond that no more are read, which applies backpressure
//!   to a client that does not read its answers.
//! - If the stream has a share of the memory budget, answers are charged to it until they are read. A frame whose
//!   answers would exceed the budget is rejected.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::Stream;
use quorate_core::ShardId;
use quorate_core::caps::LIMITS_PER_CHECK;
use quorate_proto::convert::{checks, pack_answers};
use quorate_proto::v1;
use tokio::sync::mpsc;

use super::ingress::Ingress;
use crate::caps;
use crate::sequencer::{Failure, Reply};
use crate::server::per_address::Share;

/// The stream of answers to a stream of frames.
#[derive(Debug)]
pub struct Frames<S> {
    ingress: Arc<Ingress>,
    input: Option<S>,
    to: mpsc::UnboundedSender<Reply>,
    replies: mpsc::UnboundedReceiver<Reply>,
    in_flight: Vec<Unanswered>,
    answers: VecDeque<v1::FrameAnswer>,
    /// The bytes still charged for answers that are ready but that the consumer may not have encoded yet.
    unread: usize,
    /// The total bytes charged to `share`: for frames in flight, plus `unread`.
    bytes: usize,
    share: Option<Share>,
}

/// A frame that has been submitted and awaits its reply.
#[derive(Clone, Copy, Debug, Default)]
struct Unanswered {
    tag: u64,
    commands: usize,
    /// The bytes charged for the frame's answers.
    bytes: usize,
}

impl<S: Stream<Item = v1::Frame> + Unpin> Frames<S> {
    /// Creates the stream of answers to `input`. It ends when `input` has ended and every frame is answered.
    pub fn new(ingress: Arc<Ingress>, input: S) -> Frames<S> {
        let (to, replies) = mpsc::unbounded_channel();
        let (in_flight, answers) = (Vec::new(), VecDeque::new());
        Frames { ingress, input: Some(input), to, replies, in_flight, answers, unread: 0, bytes: 0, share: None }
    }

    /// Charges answers to `share` until they are read.
    pub(super) fn with_share(mut self, share: Option<Share>) -> Frames<S> {
        self.share = share;
        self
    }

    fn answer(&mut self, reply: Reply) {
        // If a client reuses a tag, it does not matter which of the frames with that tag is matched.
        let index = self.in_flight.iter().position(|frame| frame.tag == reply.tag);
        let frame = index.map(|index| self.in_flight.swap_remove(index)).unwrap_or_default();
        self.unread += frame.bytes;
        match reply.outcome {
            Ok(answers) => {
                let answers = pack_answers(reply.tag, reply.shard, &answers);
                for other in answers.iter().flat_map(|answer| &answer.others) {
                    if let Some(v1::place_answer::Answer::Error(error)) = &other.answer {
                        self.ingress.refusals().add(error, 1);
                    }
                }
                self.answers.extend(answers);
            }
            Err(failure) => {
                let error = self.ingress.failure_to_wire(reply.shard, failure);
                self.reject(reply.tag, reply.shard.0, error, frame.commands);
            }
        }
    }

    /// Answers a whole frame of `commands` commands with `error`.
    fn reject(&mut self, tag: u64, shard: u32, error: v1::Error, commands: usize) {
        self.ingress.refusals().add(&error, commands);
        self.answers.push_back(v1::FrameAnswer { tag, shard, error: Some(error), ..v1::FrameAnswer::default() });
    }

    fn submit_frame(&mut self, frame: &v1::Frame) {
        let (tag, shard) = (frame.tag, frame.shard);
        let commands = checks(frame) + frame.operations.len();
        let bytes = (frame.policies.len() + frame.operations.len() * LIMITS_PER_CHECK) * caps::ANSWER_BYTES;
        if !self.set_charge(self.bytes + bytes) {
            let error = self.ingress.failure_to_wire(ShardId(shard), Failure::Overloaded);
            return self.reject(tag, shard, error, commands);
        }
        match self.ingress.submit(frame, self.share.as_ref().map(Share::address), &self.to) {
            Ok(()) => self.in_flight.push(Unanswered { tag, commands, bytes }),
            Err(error) => {
                self.set_charge(self.bytes - bytes);
                self.reject(tag, shard, error, commands);
            }
        }
    }

    /// Sets the total charge to `bytes`. Returns false, and changes nothing, if that exceeds the budget.
    fn set_charge(&mut self, bytes: usize) -> bool {
        let fits = self.share.as_mut().is_none_or(|share| share.resize(bytes));
        if fits {
            self.bytes = bytes;
        }
        fits
    }
}

impl<S: Stream<Item = v1::Frame> + Unpin> Stream for Frames<S> {
    type Item = v1::FrameAnswer;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<v1::FrameAnswer>> {
        let this = &mut *self;
        loop {
            if let Some(answer) = this.answers.pop_front() {
                return Poll::Ready(Some(answer));
            }
            // The consumer is polling again, so it has encoded the previous answers. The server charges the encoded
            // bytes from here on, so release this stream's charge.
            let unread = std::mem::take(&mut this.unread);
            this.set_charge(this.bytes - unread);
            if !this.in_flight.is_empty()
                && let Poll::Ready(Some(reply)) = this.replies.poll_recv(context)
            {
                this.answer(reply);
                continue;
            }
            let Some(input) = &mut this.input else {
                return if this.in_flight.is_empty() { Poll::Ready(None) } else { Poll::Pending };
            };
            if this.in_flight.len() >= caps::FRAMES_IN_FLIGHT {
                return Poll::Pending;
            }
            match Pin::new(input).poll_next(context) {
                Poll::Ready(Some(frame)) => this.submit_frame(&frame),
                Poll::Ready(None) => this.input = None,
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}
