//! Moves a frame stream from gRPC to [the framing](quorate_proto::framing), if the node offers it.
//!
//! ```text
//!  gRPC     ── frames ──── frames ── barrier ─┤ remaining answers ─┤ closed
//!  framing        dial, handshake ─┤ frames wait ─► barrier answered ─► frames ──►
//! ```
//!
//! Invariants:
//! - Frames use gRPC until the second connection has completed its handshake. If it never does, for example because an
//!   HTTP/2 proxy is in between, the stream stays as it is.
//! - The node receives the frames in order. Nothing is written to the second connection before an answer has shown that
//!   the node has the last frame of the first.

use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use quorate_proto::framing::{Framed, FramingError};
use quorate_proto::v1;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc::OwnedPermit;

use super::wire::{ChannelStream, FrameStream, Incoming, WireError, closed_by_node};
use crate::caps;

/// The tag of the barrier: an empty frame, which a node rejects without delay. The engine's tags start at 1.
const BARRIER_TAG: u64 = 0;

/// A frame stream that starts on gRPC, and continues on a framed connection once there is one.
pub(super) struct UpgradingStream<T> {
    /// `None` only during a change of state.
    state: Option<State<T>>,
    /// The tag of the last frame sent over gRPC, until it is answered.
    last_grpc_tag: Option<u64>,
}

/// A framed connection that is being opened, and the space for the barrier in the gRPC stream's channel.
type Dial<T> = (BoxFuture<'static, Result<Framed<T>, WireError>>, OwnedPermit<v1::Frame>);

enum State<T> {
    Grpc(ChannelStream, Option<Dial<T>>),
    /// Holds the answers of the gRPC stream until that ends.
    Framed(Framed<T>, Option<Incoming<v1::FrameAnswer>>),
}

impl<T> UpgradingStream<T> {
    /// Creates a stream that moves from the unused stream `grpc` to the connection that `dial` opens.
    pub(super) fn new(grpc: ChannelStream, dial: BoxFuture<'static, Result<Framed<T>, WireError>>) -> Self {
        let dial = grpc.frames.clone().try_reserve_owned().ok().map(|barrier| (dial, barrier));
        UpgradingStream { state: Some(State::Grpc(grpc, dial)), last_grpc_tag: None }
    }

    /// Advances the dial, and switches to its connection if it has succeeded.
    fn poll_dial(&mut self, cx: &mut Context<'_>) {
        let Some(State::Grpc(_, Some((dial, _)))) = &mut self.state else { return };
        let Poll::Ready(dialed) = dial.poll_unpin(cx) else { return };
        let Some(State::Grpc(grpc, Some((_, barrier)))) = self.state.take() else { return };
        self.state = Some(match dialed {
            Ok(framed) => {
                // The last frame may wait for a commit, or for a shard that is stuck.
                if self.last_grpc_tag.is_some() {
                    barrier.send(v1::Frame { tag: BARRIER_TAG, ..v1::Frame::default() });
                    self.last_grpc_tag = Some(BARRIER_TAG);
                }
                // Dropping the sender ends the request. The node answers its frames, and then ends the response.
                State::Framed(framed, Some(grpc.answers))
            }
            Err(why) => {
                tracing::debug!(%why, "cannot open a framed connection to this node; staying on gRPC");
                State::Grpc(grpc, None)
            }
        });
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> FrameStream for UpgradingStream<T> {
    fn send(&mut self, frame: &v1::Frame) -> bool {
        match &mut self.state {
            Some(State::Framed(framed, _)) if framed.unsent_bytes() < caps::STREAM_BYTES => framed.send(frame),
            Some(State::Grpc(grpc, _)) => {
                if !grpc.send(frame) {
                    return false;
                }
                self.last_grpc_tag = Some(frame.tag);
            }
            Some(State::Framed(..)) | None => return false,
        }
        true
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<v1::FrameAnswer, WireError>> {
        self.poll_dial(cx);
        let (framed, grpc_answers) = match &mut self.state {
            Some(State::Framed(framed, grpc_answers)) => (framed, grpc_answers),
            Some(State::Grpc(grpc, _)) => {
                let answer = ready!(grpc.poll_answer(cx))?;
                self.last_grpc_tag.take_if(|tag| *tag == answer.tag);
                return Poll::Ready(Ok(answer));
            }
            None => return Poll::Ready(Err(closed_by_node())),
        };
        while let Some(answers) = grpc_answers {
            match answers.poll_next_unpin(cx)? {
                Poll::Ready(Some(answer)) if answer.tag == BARRIER_TAG => self.last_grpc_tag = None,
                Poll::Ready(Some(answer)) => return Poll::Ready(Ok(answer)),
                Poll::Ready(None) if self.last_grpc_tag.is_some() => return Poll::Ready(Err(closed_by_node())),
                Poll::Ready(None) => *grpc_answers = None,
                Poll::Pending if self.last_grpc_tag.is_some() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        let answer = ready!(poll_framed(framed, cx)).map_err(|error| match error {
            FramingError::Closed(reason) => WireError::closed(&reason),
            error => WireError::new(error.to_string()),
        })?;
        Poll::Ready(answer.ok_or_else(closed_by_node))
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

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use tokio::io::{DuplexStream, duplex};
    use tokio::sync::{mpsc, oneshot};
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;

    const KEEPALIVE: Duration = Duration::from_secs(2);

    /// A stream, and the node's ends of its gRPC call.
    struct Harness {
        stream: UpgradingStream<DuplexStream>,
        grpc_frames: mpsc::Receiver<v1::Frame>,
        grpc_answers: mpsc::UnboundedSender<Result<v1::FrameAnswer, WireError>>,
        dialed: Option<oneshot::Sender<Framed<DuplexStream>>>,
    }

    impl Harness {
        fn new() -> Harness {
            let ((frames, grpc_frames), (grpc_answers, answers)) = (mpsc::channel(3), mpsc::unbounded_channel());
            let (dialed, dial) = oneshot::channel();
            let grpc = ChannelStream { frames, answers: UnboundedReceiverStream::new(answers).boxed() };
            let stream = UpgradingStream::new(grpc, dial.map(|end| end.map_err(|_| WireError::new("no"))).boxed());
            Harness { stream, grpc_frames, grpc_answers, dialed: Some(dialed) }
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

        fn answer_over_grpc(&self, tag: u64) {
            self.grpc_answers.send(Ok(v1::FrameAnswer { tag, ..v1::FrameAnswer::default() })).unwrap();
        }

        fn answered(&mut self) -> Option<u64> {
            poll_fn(|cx| self.stream.poll_answer(cx)).now_or_never().map(|answer| answer.unwrap().tag)
        }

        fn grpc_tags(&mut self) -> Vec<u64> {
            std::iter::from_fn(|| self.grpc_frames.try_recv().ok()).map(|frame| frame.tag).collect()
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
        let mut harness = Harness::new();
        assert!(harness.send(1) && harness.send(2) && !harness.send(9), "the last space is kept for the barrier");
        let mut node = harness.connect();
        assert!(harness.send(3));
        assert_eq!((harness.answered(), received(&mut node)), (None, None), "frame 3 must not overtake");
        assert_eq!(harness.grpc_tags(), [1, 2, BARRIER_TAG]);
        assert!(harness.grpc_frames.is_closed());

        harness.answer_over_grpc(BARRIER_TAG);
        assert_eq!((harness.answered(), received(&mut node)), (None, Some(3)));
        node.send(&v1::FrameAnswer { tag: 3, ..v1::FrameAnswer::default() });
        poll_fn(|cx| node.poll_flush(cx)).await.unwrap();
        assert_eq!(harness.answered(), Some(3));
        harness.answer_over_grpc(1);
        harness.answer_over_grpc(2);
        harness.grpc_answers = mpsc::unbounded_channel().0;
        assert_eq!([harness.answered(), harness.answered(), harness.answered()], [Some(1), Some(2), None]);
        drop(node);
        assert_eq!(harness.error().await, "the node closed the stream");
    }

    #[tokio::test(start_paused = true)]
    async fn idle_stream_needs_no_barrier() {
        let mut harness = Harness::new();
        assert!(harness.send(1));
        harness.answer_over_grpc(1);
        assert_eq!(harness.answered(), Some(1));
        let mut node = harness.connect();
        assert!(harness.send(2));
        assert_eq!((harness.answered(), received(&mut node), harness.grpc_tags()), (None, Some(2), vec![1]));
    }

    #[tokio::test(start_paused = true)]
    async fn stream_stays_on_grpc_while_the_dial_hangs_and_after_it_fails() {
        let mut harness = Harness::new();
        for tag in 1..=4 {
            harness.dialed.take_if(|_| tag == 3);
            assert!(harness.send(tag));
            harness.answer_over_grpc(tag);
            assert_eq!((harness.answered(), harness.grpc_tags()), (Some(tag), vec![tag]));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_breaks_if_grpc_breaks_with_frames_on_it() {
        let mut harness = Harness::new();
        assert!(harness.send(1));
        let _node = harness.connect();
        harness.answer_over_grpc(BARRIER_TAG);
        harness.grpc_answers.send(Err(WireError::new("reset"))).unwrap();
        assert_eq!(harness.error().await, "reset");
    }

    #[tokio::test(start_paused = true)]
    async fn close_is_a_refusal_only_if_the_node_says_so() {
        for (reason, is_refusal) in [("access refused: revoked", true), ("TLS handshake failed: quoted", false)] {
            let mut harness = Harness::new();
            let mut node = harness.connect();
            node.send_close(reason);
            poll_fn(|cx| node.poll_flush(cx)).await.unwrap();
            assert_eq!(poll_fn(|cx| harness.stream.poll_answer(cx)).await.unwrap_err().is_refusal(), is_refusal);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hung_node_fills_a_bounded_buffer_and_times_out() {
        let mut harness = Harness::new();
        let _node = harness.connect();
        let frame = v1::Frame { keys: vec![0; caps::FRAME_BYTES].into(), ..v1::Frame::default() };
        let accepted = (0..1_000).take_while(|_| harness.stream.send(&frame)).count();
        assert_eq!(accepted, caps::STREAM_BYTES / caps::FRAME_BYTES);
        assert!(harness.error().await.starts_with("keepalive timed out"));
    }
}
