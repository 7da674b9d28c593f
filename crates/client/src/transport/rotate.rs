//! Moves a frame stream to a new connection when the credentials change, so that revoking the old ones loses no frame.
//!
//! ```text
//!  old  ── frames ── barrier ─┤ remaining answers ─┤ dropped
//!  new       open ─┤ frames are held ─► barrier answered ─► frames ──►
//! ```
//!
//! Invariants:
//! - The old stream stays in use until the node has accepted the new credentials.
//! - The node receives the frames in order.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::StreamExt as _;
use futures::stream::BoxStream;
use quorate_proto::framing::WakeFlag;
use quorate_proto::v1;
use tokio::time::{Sleep, sleep};

use super::wire::{FrameStream, WireError};
use crate::caps;

/// The tag of the barrier: an empty frame, which a node rejects without delay. The engine's tags never get this high.
const BARRIER_TAG: u64 = u64::MAX;
/// Maximum number of held frames. They must fit into a new stream, which keeps one space for itself.
const HELD_FRAMES: usize = caps::STREAM_FRAMES - 1;

pub(super) struct RotatingStream {
    current: Box<dyn FrameStream>,
    /// Yields an open stream after each change of the credentials, and never ends.
    successors: BoxStream<'static, Box<dyn FrameStream>>,
    /// Keeps the poll of `successors` off the path of every answer.
    successors_woken: WakeFlag,
    previous: Option<Previous>,
}

/// The stream that is being replaced.
struct Previous {
    stream: Box<dyn FrameStream>,
    phase: Phase,
}

enum Phase {
    /// The node may not have all frames of the previous stream yet, so new ones are held.
    Barrier { is_sent: bool, held: Vec<v1::Frame> },
    /// The previous stream is read until this timer fires.
    Draining(Pin<Box<Sleep>>),
}

impl RotatingStream {
    pub(super) fn new(first: Box<dyn FrameStream>, successors: BoxStream<'static, Box<dyn FrameStream>>) -> Self {
        RotatingStream { current: first, successors, successors_woken: WakeFlag::default(), previous: None }
    }

    /// Advances the handover. Returns the previous stream's next answer, or its failure if frames may be lost.
    fn poll_previous(&mut self, cx: &mut Context<'_>) -> Option<Result<v1::FrameAnswer, WireError>> {
        loop {
            if self.previous.is_none() {
                let next = self.successors_woken.poll(cx, |cx| self.successors.poll_next_unpin(cx));
                let Poll::Ready(Some(next)) = next else { return None };
                let phase = Phase::Barrier { is_sent: false, held: Vec::new() };
                self.previous = Some(Previous { stream: std::mem::replace(&mut self.current, next), phase });
            }
            let Previous { stream, phase } = self.previous.as_mut()?;
            if let Phase::Barrier { is_sent, .. } = phase {
                *is_sent = *is_sent || stream.send(&v1::Frame { tag: BARRIER_TAG, ..v1::Frame::default() });
            }
            match (stream.poll_answer(cx), &mut *phase) {
                (Poll::Ready(Ok(answer)), Phase::Barrier { held, .. }) if answer.tag == BARRIER_TAG => {
                    if !held.iter().all(|frame| self.current.send(frame)) {
                        return Some(Err(WireError::new("the connection with the new credentials was closed")));
                    }
                    *phase = Phase::Draining(Box::pin(sleep(caps::ROTATION_DRAIN_TIMEOUT)));
                }
                (Poll::Ready(Ok(answer)), _) => return Some(Ok(answer)),
                (Poll::Ready(Err(why)), Phase::Barrier { .. }) => return Some(Err(why)),
                (Poll::Pending, Phase::Barrier { .. }) => return None,
                // The node ends the stream once the old credentials are revoked.
                (Poll::Ready(Err(_)), Phase::Draining(_)) => self.previous = None,
                (Poll::Pending, Phase::Draining(timer)) => match timer.as_mut().poll(cx) {
                    Poll::Ready(()) => self.previous = None,
                    Poll::Pending => return None,
                },
            }
        }
    }
}

impl FrameStream for RotatingStream {
    fn send(&mut self, frame: &v1::Frame) -> bool {
        match &mut self.previous {
            Some(Previous { phase: Phase::Barrier { held, .. }, .. }) => {
                let has_space = held.len() < HELD_FRAMES;
                held.extend(has_space.then(|| frame.clone()));
                has_space
            }
            _ => self.current.send(frame),
        }
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<v1::FrameAnswer, WireError>> {
        self.poll_previous(cx).map_or_else(|| self.current.poll_answer(cx), Poll::Ready)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::FutureExt as _;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;
    use crate::transport::wire::ChannelStream;

    /// The node's end of one stream.
    struct Node {
        frames: mpsc::Receiver<v1::Frame>,
        answers: mpsc::UnboundedSender<Result<v1::FrameAnswer, WireError>>,
    }

    impl Node {
        fn new() -> (Node, Box<dyn FrameStream>) {
            let ((sender, frames), (answers, receiver)) =
                (mpsc::channel(caps::STREAM_FRAMES), mpsc::unbounded_channel());
            let stream = ChannelStream { frames: sender, answers: UnboundedReceiverStream::new(receiver).boxed() };
            (Node { frames, answers }, Box::new(stream))
        }

        fn tags(&mut self) -> Vec<u64> {
            std::iter::from_fn(|| self.frames.try_recv().ok()).map(|frame| frame.tag).collect()
        }

        fn answer(&self, tag: u64) {
            self.answers.send(Ok(v1::FrameAnswer { tag, ..v1::FrameAnswer::default() })).unwrap();
        }
    }

    /// Returns a stream that has sent frame 1 and has started its handover, with the old and the new node's ends.
    fn rotating() -> (RotatingStream, Node, Node) {
        let ((old, first), (new, second)) = (Node::new(), Node::new());
        let successors = futures::stream::iter([second]).chain(futures::stream::pending());
        let mut stream = RotatingStream::new(first, successors.boxed());
        assert!(send(&mut stream, 1));
        assert_eq!(answered(&mut stream), None);
        (stream, old, new)
    }

    fn send(stream: &mut RotatingStream, tag: u64) -> bool {
        stream.send(&v1::Frame { tag, ..v1::Frame::default() })
    }

    fn answered(stream: &mut RotatingStream) -> Option<Result<u64, String>> {
        let answer = poll_fn(|cx| stream.poll_answer(cx)).now_or_never()?;
        Some(answer.map(|answer| answer.tag).map_err(|why| why.to_string()))
    }

    #[tokio::test(start_paused = true)]
    async fn frames_keep_their_order_and_answers_across_a_rotation() {
        let (mut stream, mut old, mut new) = rotating();
        assert!(send(&mut stream, 2));
        assert_eq!((answered(&mut stream), old.tags(), new.tags()), (None, vec![1, BARRIER_TAG], vec![]));
        old.answer(BARRIER_TAG);
        assert_eq!((answered(&mut stream), new.tags()), (None, vec![2]));
        old.answer(1);
        new.answer(2);
        assert_eq!([answered(&mut stream), answered(&mut stream)], [Some(Ok(1)), Some(Ok(2))]);
        tokio::time::advance(caps::ROTATION_DRAIN_TIMEOUT).await;
        assert_eq!((answered(&mut stream), old.frames.is_closed()), (None, true));
    }

    #[tokio::test(start_paused = true)]
    async fn end_of_the_old_stream_matters_only_before_the_barrier_is_answered() {
        for is_answered in [false, true] {
            let (mut stream, old, _new) = rotating();
            assert_eq!((2..1_000).take_while(|tag| send(&mut stream, *tag)).count(), HELD_FRAMES);
            if is_answered {
                old.answer(BARRIER_TAG);
            }
            old.answers.send(Err(WireError::new("revoked"))).unwrap();
            assert_eq!(answered(&mut stream), (!is_answered).then(|| Err("revoked".to_owned())));
        }
    }
}
