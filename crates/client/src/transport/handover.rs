//! Moves a frame stream to a new connection, without losing or reordering a frame. There are two triggers: an
//! [`Upgrade`] to the framing, and a [`Rotation`] of the credentials. A rotation's streams may each be upgraded.
//!
//! ```text
//!  old  ── frames ──── barrier ─┤ remaining answers ─┤ closed
//!  new       open ─┤ frames wait ─► barrier answered ─► frames ──►
//! ```
//!
//! Invariants:
//! - The old connection stays in use until the node has accepted the new one, which may never happen.
//! - The node receives the frames in order. None is written to the new connection before an answer has shown that the
//!   node has the last frame of the old one. The barrier asks for that answer: it is an empty frame, which a node
//!   rejects without delay.

use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use quorate_proto::framing::{Framed, FramingError, WakeFlag};
use quorate_proto::v1;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc::OwnedPermit;
use tokio::time::sleep;

use super::grpc::KEEPALIVE_INTERVAL;
use super::wire::{ChannelStream, FrameStream, Incoming, WireError, closed_by_node};
use crate::caps;

/// Maximum number of held frames. They must fit into a new stream, which keeps one space for its own barrier.
const HELD_FRAMES: usize = caps::STREAM_FRAMES - 1;

/// A frame stream that decides when to change its connection.
pub(super) trait Trigger: FrameStream {
    /// The tag of the barrier. Neither the engine nor another trigger uses it.
    const BARRIER_TAG: u64;
    /// Whether the new connection writes only when it is polled, so that frames can wait in its own buffer.
    const WRITES_WHEN_POLLED: bool;

    /// Changes to a new connection if one is open, and returns the old one.
    fn poll_switch(&mut self, cx: &mut Context<'_>) -> Option<Previous>;
}

/// The connection that is being replaced.
pub(super) struct Previous {
    /// The remaining answers. An error breaks the whole stream.
    answers: Incoming<v1::FrameAnswer>,
    /// The frames that wait for the barrier's answer. `None` once the node has all frames of this connection.
    held: Option<Vec<v1::Frame>>,
}

pub(super) struct Handover<T> {
    current: T,
    previous: Option<Previous>,
}

impl<T: Trigger> FrameStream for Handover<T> {
    fn send(&mut self, frame: &v1::Frame) -> bool {
        match &mut self.previous {
            Some(Previous { held: Some(held), .. }) if !T::WRITES_WHEN_POLLED => {
                (held.len() < HELD_FRAMES).then(|| held.push(frame.clone())).is_some()
            }
            _ => self.current.send(frame),
        }
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<v1::FrameAnswer, WireError>> {
        loop {
            if self.previous.is_none() {
                self.previous = self.current.poll_switch(cx);
            }
            let Some(Previous { answers, held }) = &mut self.previous else { break };
            match answers.poll_next_unpin(cx)? {
                Poll::Ready(Some(answer)) if answer.tag == T::BARRIER_TAG => {
                    if !held.take().iter().flatten().all(|frame| self.current.send(frame)) {
                        return Poll::Ready(Err(WireError::new("the connection with the new credentials was closed")));
                    }
                }
                Poll::Ready(Some(answer)) => return Poll::Ready(Ok(answer)),
                Poll::Ready(None) if held.is_some() => return Poll::Ready(Err(closed_by_node())),
                Poll::Ready(None) => self.previous = None,
                Poll::Pending if held.is_some() && T::WRITES_WHEN_POLLED => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        self.current.poll_answer(cx)
    }
}

/// A framed connection that is being opened. The dial fails if an HTTP/2 proxy is in between, for example.
type Dial<T> = BoxFuture<'static, Result<Framed<T>, WireError>>;

/// A stream that starts on gRPC, and continues on [the framing](quorate_proto::framing) once that is connected.
pub(super) enum Upgrade<T> {
    Grpc {
        stream: ChannelStream,
        /// The dial, and the space for the barrier in the stream's channel.
        dial: Option<(Dial<T>, OwnedPermit<v1::Frame>)>,
        /// The tag of the last frame, until it is answered.
        last_tag: Option<u64>,
    },
    Framed(Framed<T>),
}

/// Returns a stream that moves from the unused gRPC `stream` to the connection that `dial` opens.
pub(super) fn upgrading<T>(stream: ChannelStream, dial: Dial<T>) -> Handover<Upgrade<T>> {
    let dial = stream.frames.clone().try_reserve_owned().ok().map(|barrier| (dial, barrier));
    Handover { current: Upgrade::Grpc { stream, dial, last_tag: None }, previous: None }
}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Trigger for Upgrade<T> {
    const BARRIER_TAG: u64 = 0;
    const WRITES_WHEN_POLLED: bool = true;

    fn poll_switch(&mut self, cx: &mut Context<'_>) -> Option<Previous> {
        let Upgrade::Grpc { dial, .. } = self else { return None };
        let Poll::Ready(dialed) = dial.as_mut()?.0.poll_unpin(cx) else { return None };
        let (_, barrier) = dial.take()?;
        let log = |why| tracing::debug!(%why, "cannot open a framed connection to this node; staying on gRPC");
        let framed = Upgrade::Framed(dialed.map_err(log).ok()?);
        let Upgrade::Grpc { stream, last_tag, .. } = std::mem::replace(self, framed) else { return None };
        // The last frame may wait for a commit, or for a shard that is stuck.
        if last_tag.is_some() {
            barrier.send(v1::Frame { tag: Self::BARRIER_TAG, ..v1::Frame::default() });
        }
        // Dropping the sender ends the request. The node answers its frames, and then ends the response.
        Some(Previous { answers: stream.answers, held: last_tag.map(|_| Vec::new()) })
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> FrameStream for Upgrade<T> {
    fn send(&mut self, frame: &v1::Frame) -> bool {
        match self {
            Upgrade::Grpc { stream, last_tag, .. } => stream.send(frame).then(|| *last_tag = Some(frame.tag)),
            Upgrade::Framed(framed) => {
                framed.set_keepalive_interval(KEEPALIVE_INTERVAL);
                (framed.unsent_bytes() < caps::STREAM_BYTES).then(|| framed.send(frame))
            }
        }
        .is_some()
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<v1::FrameAnswer, WireError>> {
        match self {
            Upgrade::Grpc { stream, last_tag, .. } => {
                let answer = ready!(stream.poll_answer(cx))?;
                last_tag.take_if(|tag| *tag == answer.tag);
                Poll::Ready(Ok(answer))
            }
            Upgrade::Framed(framed) => poll_framed(framed, cx).map(|answer| match answer {
                Ok(answer) => answer.ok_or_else(closed_by_node),
                Err(FramingError::Closed(reason)) => Err(WireError::closed(&reason)),
                Err(error) => Err(WireError::new(error.to_string())),
            }),
        }
    }
}

/// Returns the next answer. If none has arrived, writes the queued frames.
fn poll_framed<T: AsyncRead + AsyncWrite + Unpin>(
    framed: &mut Framed<T>,
    cx: &mut Context<'_>,
) -> Poll<Result<Option<v1::FrameAnswer>, FramingError>> {
    if let Poll::Ready(answer) = framed.poll_receive(cx) {
        return Poll::Ready(answer);
    }
    framed.poll_keepalive(cx)?;
    ready!(framed.poll_flush(cx))?;
    Poll::Pending
}

/// Yields an open stream after each change of the credentials, and never ends.
type Successors = BoxStream<'static, Box<dyn FrameStream>>;

/// A stream that follows the credentials, so that revoking the old ones loses no frame.
pub(super) struct Rotation {
    stream: Box<dyn FrameStream>,
    successors: Successors,
    /// Keeps the poll of `successors` off the path of every answer.
    successors_woken: WakeFlag,
}

/// Returns a stream that moves from `stream` to each of its `successors`.
pub(super) fn rotating(stream: Box<dyn FrameStream>, successors: Successors) -> Handover<Rotation> {
    Handover { current: Rotation { stream, successors, successors_woken: WakeFlag::default() }, previous: None }
}

impl Trigger for Rotation {
    const BARRIER_TAG: u64 = u64::MAX;
    const WRITES_WHEN_POLLED: bool = false;

    fn poll_switch(&mut self, cx: &mut Context<'_>) -> Option<Previous> {
        let next = self.successors_woken.poll(cx, |cx| self.successors.poll_next_unpin(cx));
        let Poll::Ready(Some(next)) = next else { return None };
        let (mut old, mut is_sent, mut drain_timer) = (std::mem::replace(&mut self.stream, next), false, None);
        let answers = futures::stream::poll_fn(move |cx| {
            is_sent = is_sent || old.send(&v1::Frame { tag: Self::BARRIER_TAG, ..v1::Frame::default() });
            let answer = old.poll_answer(cx);
            if matches!(&answer, Poll::Ready(Ok(answer)) if answer.tag == Self::BARRIER_TAG) {
                drain_timer = Some(sleep(caps::ROTATION_DRAIN_TIMEOUT).boxed());
            }
            match (answer, &mut drain_timer) {
                // The node ends the stream once the old credentials are revoked.
                (Poll::Ready(Err(_)), Some(_)) => Poll::Ready(None),
                (Poll::Pending, Some(timer)) => timer.poll_unpin(cx).map(|()| None),
                (answer, _) => answer.map(Some),
            }
        });
        Some(Previous { answers: answers.boxed(), held: Some(Vec::new()) })
    }
}

impl FrameStream for Rotation {
    fn send(&mut self, frame: &v1::Frame) -> bool {
        self.stream.send(frame)
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<v1::FrameAnswer, WireError>> {
        self.stream.poll_answer(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use tokio::io::{DuplexStream, duplex};
    use tokio::sync::{mpsc, oneshot};
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;

    const KEEPALIVE: Duration = Duration::from_secs(2);
    const BARRIER_TAG: u64 = Upgrade::<DuplexStream>::BARRIER_TAG;

    /// The node's end of a gRPC stream.
    struct Grpc {
        frames: mpsc::Receiver<v1::Frame>,
        answers: mpsc::UnboundedSender<Result<v1::FrameAnswer, WireError>>,
    }

    impl Grpc {
        fn open(capacity: usize) -> (Grpc, ChannelStream) {
            let ((sender, frames), (answers, receiver)) = (mpsc::channel(capacity), mpsc::unbounded_channel());
            let stream = ChannelStream { frames: sender, answers: UnboundedReceiverStream::new(receiver).boxed() };
            (Grpc { frames, answers }, stream)
        }

        fn tags(&mut self) -> Vec<u64> {
            std::iter::from_fn(|| self.frames.try_recv().ok()).map(|frame| frame.tag).collect()
        }

        fn answer(&self, tag: u64) {
            self.answers.send(Ok(v1::FrameAnswer { tag, ..v1::FrameAnswer::default() })).unwrap();
        }
    }

    /// A stream, and the node's end of its first connection.
    struct Harness {
        stream: Box<dyn FrameStream>,
        grpc: Grpc,
        dialed: Option<oneshot::Sender<Framed<DuplexStream>>>,
    }

    impl Harness {
        fn upgrading() -> Harness {
            let ((grpc, first), (dialed, dial)) = (Grpc::open(3), oneshot::channel());
            let stream = upgrading(first, dial.map(|end| end.map_err(|_| WireError::new("no"))).boxed());
            Harness { stream: Box::new(stream), grpc, dialed: Some(dialed) }
        }

        /// Returns a stream that has sent frame 1 and has started its handover, and the end of its new connection.
        fn rotating() -> (Harness, Grpc) {
            let ((grpc, first), (new, second)) = (Grpc::open(caps::STREAM_FRAMES), Grpc::open(caps::STREAM_FRAMES));
            let successors = futures::stream::iter([Box::new(second) as Box<dyn FrameStream>]);
            let stream = rotating(Box::new(first), successors.chain(futures::stream::pending()).boxed());
            let mut harness = Harness { stream: Box::new(stream), grpc, dialed: None };
            assert!(harness.send(1));
            assert_eq!(harness.answered(), None);
            (harness, new)
        }

        /// Completes the dial, and returns the node's end of the connection.
        fn connect(&mut self) -> Framed<DuplexStream> {
            let (client, node) = duplex(1024);
            self.dialed.take().unwrap().send(Framed::new(client, 1024, KEEPALIVE)).unwrap();
            assert_eq!(self.answered(), None);
            Framed::new(node, 1024, KEEPALIVE)
        }

        fn send(&mut self, tag: u64) -> bool {
            self.stream.send(&v1::Frame { tag, ..v1::Frame::default() })
        }

        fn answered(&mut self) -> Option<u64> {
            poll_fn(|cx| self.stream.poll_answer(cx)).now_or_never().map(|answer| answer.unwrap().tag)
        }

        async fn error(&mut self) -> String {
            poll_fn(|cx| self.stream.poll_answer(cx)).await.unwrap_err().to_string()
        }
    }

    fn received(node: &mut Framed<DuplexStream>) -> Option<u64> {
        poll_fn(|cx| node.poll_receive::<v1::Frame>(cx)).now_or_never().map(|frame| frame.unwrap().unwrap().tag)
    }

    #[tokio::test(start_paused = true)]
    async fn frames_keep_their_order_and_answers_across_the_upgrade() {
        let mut harness = Harness::upgrading();
        assert!(harness.send(1) && harness.send(2) && !harness.send(9), "the last space is kept for the barrier");
        let mut node = harness.connect();
        assert!(harness.send(3));
        assert_eq!((harness.answered(), received(&mut node)), (None, None), "frame 3 must not overtake");
        assert_eq!(harness.grpc.tags(), [1, 2, BARRIER_TAG]);
        assert!(harness.grpc.frames.is_closed());

        harness.grpc.answer(BARRIER_TAG);
        assert_eq!((harness.answered(), received(&mut node)), (None, Some(3)));
        node.send(&v1::FrameAnswer { tag: 3, ..v1::FrameAnswer::default() });
        poll_fn(|cx| node.poll_flush(cx)).await.unwrap();
        assert_eq!(harness.answered(), Some(3));
        harness.grpc.answer(1);
        harness.grpc.answer(2);
        harness.grpc.answers = mpsc::unbounded_channel().0;
        assert_eq!([harness.answered(), harness.answered(), harness.answered()], [Some(1), Some(2), None]);
        drop(node);
        assert_eq!(harness.error().await, "the node closed the stream");
    }

    #[tokio::test(start_paused = true)]
    async fn idle_stream_needs_no_barrier() {
        let mut harness = Harness::upgrading();
        assert!(harness.send(1));
        harness.grpc.answer(1);
        assert_eq!(harness.answered(), Some(1));
        let mut node = harness.connect();
        assert!(harness.send(2));
        assert_eq!((harness.answered(), received(&mut node), harness.grpc.tags()), (None, Some(2), vec![1]));
    }

    #[tokio::test(start_paused = true)]
    async fn stream_stays_on_grpc_while_the_dial_hangs_and_after_it_fails() {
        let mut harness = Harness::upgrading();
        for tag in 1..=4 {
            harness.dialed.take_if(|_| tag == 3);
            assert!(harness.send(tag));
            harness.grpc.answer(tag);
            assert_eq!((harness.answered(), harness.grpc.tags()), (Some(tag), vec![tag]));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_breaks_if_grpc_breaks_with_frames_on_it() {
        let mut harness = Harness::upgrading();
        assert!(harness.send(1));
        let _node = harness.connect();
        harness.grpc.answer(BARRIER_TAG);
        harness.grpc.answers.send(Err(WireError::new("reset"))).unwrap();
        assert_eq!(harness.error().await, "reset");
    }

    #[tokio::test(start_paused = true)]
    async fn close_is_a_refusal_only_if_the_node_says_so() {
        for (reason, is_refusal) in [("access refused: revoked", true), ("TLS handshake failed: quoted", false)] {
            let mut harness = Harness::upgrading();
            let mut node = harness.connect();
            node.send_close(reason);
            poll_fn(|cx| node.poll_flush(cx)).await.unwrap();
            assert_eq!(poll_fn(|cx| harness.stream.poll_answer(cx)).await.unwrap_err().is_refusal(), is_refusal);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hung_node_fills_a_bounded_buffer_and_times_out() {
        let mut harness = Harness::upgrading();
        let _node = harness.connect();
        let frame = v1::Frame { keys: vec![0; caps::FRAME_BYTES].into(), ..v1::Frame::default() };
        let accepted = (0..1_000).take_while(|_| harness.stream.send(&frame)).count();
        assert_eq!(accepted, caps::STREAM_BYTES / caps::FRAME_BYTES);
        assert!(harness.error().await.starts_with("keepalive timed out"));
    }

    #[tokio::test(start_paused = true)]
    async fn frames_keep_their_order_and_answers_across_a_rotation() {
        let (mut harness, mut new) = Harness::rotating();
        assert!(harness.send(2));
        assert_eq!(
            (harness.answered(), harness.grpc.tags(), new.tags()),
            (None, vec![1, Rotation::BARRIER_TAG], vec![])
        );
        harness.grpc.answer(Rotation::BARRIER_TAG);
        assert_eq!((harness.answered(), new.tags()), (None, vec![2]));
        harness.grpc.answer(1);
        new.answer(2);
        assert_eq!([harness.answered(), harness.answered()], [Some(1), Some(2)]);
        tokio::time::advance(caps::ROTATION_DRAIN_TIMEOUT).await;
        assert_eq!((harness.answered(), harness.grpc.frames.is_closed()), (None, true));
    }

    #[tokio::test(start_paused = true)]
    async fn revocation_breaks_a_rotation_only_before_the_barrier_is_answered() {
        for is_answered in [false, true] {
            let (mut harness, _new) = Harness::rotating();
            assert_eq!((2..1_000).take_while(|tag| harness.send(*tag)).count(), HELD_FRAMES);
            if is_answered {
                harness.grpc.answer(Rotation::BARRIER_TAG);
            }
            harness.grpc.answers.send(Err(WireError::new("revoked"))).unwrap();
            assert_eq!(harness.error().now_or_never().as_deref(), (!is_answered).then_some("revoked"));
        }
    }
}
