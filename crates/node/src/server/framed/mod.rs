//! Serves a connection that uses [the framing](quorate_proto::framing) instead of HTTP/2.
//!
//! The handshake becomes a call of `Checks/Frames` or `Peer/Exchange`, with the caller's headers and no messages. It
//! passes through the same layers and handler as a gRPC call, so both are admitted by the same rules. The handler
//! returns an [`Upgrade`], which then receives the frames. On a link between nodes, a frame is a batch of calls.
//!
//! Invariants:
//! - One task reads the frames, submits them and writes the answers. Answers that are ready together share a write.
//! - No frame is read while [`caps::FRAMED_UNSENT_BYTES`] of answers are unsent. A client that stays in that state
//!   fails the keepalive.
//! - The buffers are reserved in the caller's memory budget.

#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Extensions, HeaderMap, Method, Request, Response, Uri};
use prost::Message;
use quorate_proto::codec::Shaped;
use quorate_proto::framing::{self, Framed, FramingError, WakeFlag};
use quorate_proto::v1;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tower::{Service, ServiceExt as _};

use super::connections::Caller;
use super::memory_budget::{self, EXCHANGE_PATH, FRAMES_PATH};
use super::per_address::Allotment;
use crate::caps;

/// Answers the frames of one connection.
pub(crate) trait FrameHandler<Frame = v1::Frame, Answer = v1::FrameAnswer>: Send {
    /// Returns whether another frame may be submitted.
    fn has_space(&self) -> bool;

    /// Starts handling `frame`, which it may modify.
    fn submit(&mut self, frame: &mut Frame);

    /// Returns the next answer, or `None` if every submitted frame has been answered.
    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Option<Answer>>;

    /// Resolves when the caller has lost the right to send frames. The connection is then closed with this reason.
    fn poll_refusal(&mut self, _: &mut Context<'_>) -> Poll<Status> {
        Poll::Pending
    }
}

/// A response extension with which a service accepts a framed connection.
#[derive(Clone)]
pub(crate) struct Upgrade<Frame = v1::Frame, Answer = v1::FrameAnswer> {
    /// The extensions of the request, which identify the caller's memory budget.
    pub(crate) call: Extensions,
    /// Creates the connection's handler, given an allotment of that budget.
    pub(crate) handler: Arc<dyn Fn(Allotment) -> Box<dyn FrameHandler<Frame, Answer>> + Send + Sync>,
}

impl<Frame: Clone + 'static, Answer: Clone + 'static> Upgrade<Frame, Answer> {
    /// Adds the upgrade to `response`. A gRPC caller then sees the offer of the framing. If the call is the handshake of
    /// a framed connection, the server takes the upgrade instead.
    pub(crate) fn offer<T>(self, response: &mut tonic::Response<T>) {
        response.metadata_mut().insert(framing::OFFER, MetadataValue::from_static(framing::VERSION));
        response.extensions_mut().insert(self);
    }
}

/// Serves the framed connection `io` until it ends. If `ended` resolves first, it reads no more frames, answers the
/// accepted ones, and closes the connection with that reason.
pub(super) async fn serve<T, S>(io: T, caller: Caller, services: S, ended: BoxFuture<'static, Status>)
where
    T: AsyncRead + AsyncWrite + Unpin,
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    let mut framed = Framed::new(io, caps::CLIENT_MESSAGE_BYTES, caps::KEEPALIVE_INTERVAL);
    let from = caller.address;
    let Err(reason) = run(&mut framed, caller, services, ended).await else { return };
    tracing::debug!(%from, %reason, "closing a framed connection");
    framed.send_close(&reason.to_string());
    // The buffers are no longer reserved, so do not wait for a client that is not reading.
    let _ = poll_fn(|cx| Poll::Ready(framed.poll_flush(cx))).await;
}

/// The reason why the node closes a framed connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum CloseReason {
    #[error(transparent)]
    Framing(#[from] FramingError),
    #[error("{}{}", refusal_prefix(.0), .0.message())]
    Refused(#[from] Status),
}

/// Returns the start of the text by which a client tells a refusal of its credentials from an outage.
fn refusal_prefix(status: &Status) -> &'static str {
    if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) { "access refused: " } else { "" }
}

/// Performs the node's side of the handshake, and then serves the call.
async fn run<T, S>(
    framed: &mut Framed<T>,
    caller: Caller,
    services: S,
    ended: BoxFuture<'static, Status>,
) -> Result<(), CloseReason>
where
    T: AsyncRead + AsyncWrite + Unpin,
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    let received = timeout(caps::PREFACE_TIMEOUT, framed.receive_request()).await;
    let mut headers = received.map_err(|_| Status::deadline_exceeded("timed out waiting for the handshake"))??;
    let path = match headers.remove(framing::CALL) {
        None => FRAMES_PATH,
        Some(path) if path == EXCHANGE_PATH => EXCHANGE_PATH,
        Some(_) => return Err(Status::unimplemented("this call is served only by gRPC").into()),
    };
    let Ok(response) = services.oneshot(handshake(path, headers, caller)).await;
    if path == EXCHANGE_PATH {
        framed.set_max_data_bytes(caps::PEER_MESSAGE_BYTES);
        upgrade::<T, v1::PeerRequests, v1::PeerResponses>(framed, response, ended).await
    } else {
        upgrade::<T, v1::Frame, v1::FrameAnswer>(framed, response, ended).await
    }
}

/// Returns the call of `path` that stands for a handshake.
pub(super) fn handshake(path: &'static str, headers: HeaderMap, caller: Caller) -> Request<Body> {
    let mut request = Request::new(Body::empty());
    (*request.method_mut(), *request.uri_mut()) = (Method::POST, Uri::from_static(path));
    *request.headers_mut() = headers;
    request.extensions_mut().insert(caller);
    request
}

/// Serves the connection with the [`Upgrade`] in the `response` to its handshake. Fails if that is a refusal.
async fn upgrade<
    T: AsyncRead + AsyncWrite + Unpin,
    Frame: Message + Default + Shaped + 'static,
    Answer: Message + 'static,
>(
    framed: &mut Framed<T>,
    response: Response<Body>,
    ended: BoxFuture<'static, Status>,
) -> Result<(), CloseReason> {
    let (response, call) = response.into_parts();
    let upgrade = response.extensions.get::<Upgrade<Frame, Answer>>();
    let allotment = || memory_budget::allotment(&upgrade?.call);
    let (Some(upgrade), Some(answers), Some(buffers)) = (upgrade, allotment(), allotment()) else {
        let refusal = Status::from_header_map(&response.headers);
        return Err(refusal.unwrap_or_else(|| Status::unimplemented("this server accepts only gRPC")).into());
    };
    framed.send_headers(&HeaderMap::new());
    let (handler, refusals_woken) = ((upgrade.handler)(answers), WakeFlag::default());
    let mut connection = OpenConnection { handler, buffers, ended, refusals_woken, input_end: None, _call: call };
    drop(response);
    poll_fn(|cx| connection.poll(framed, cx)).await
}

/// The state of a connection after its handshake.
struct OpenConnection<Frame, Answer> {
    handler: Box<dyn FrameHandler<Frame, Answer>>,
    /// The bytes reserved for the connection's buffers.
    buffers: Allotment,
    /// Resolves when the connection's certificate is no longer accepted.
    ended: BoxFuture<'static, Status>,
    /// Keeps the polls for refusals off the path of every frame.
    refusals_woken: WakeFlag,
    /// The reason why no more frames are read, once there is one. Those accepted before are still answered.
    input_end: Option<Result<(), CloseReason>>,
    /// The body of the handshake's response, which holds the bytes reserved for an open call.
    _call: Body,
}

impl<Frame: Message + Default + Shaped, Answer: Message> OpenConnection<Frame, Answer> {
    fn poll<T>(&mut self, framed: &mut Framed<T>, cx: &mut Context<'_>) -> Poll<Result<(), CloseReason>>
    where
        T: AsyncRead + AsyncWrite + Unpin,
    {
        framed.poll_keepalive(cx)?;
        loop {
            let input = self.poll_frames(framed, cx);
            let answers = self.poll_answers(framed, cx);
            self.poll_refusals(cx);
            memory_budget::reserve(&mut self.buffers, framed.buffer_bytes())?;
            ready!(framed.poll_flush(cx))?;
            if answers == Poll::Ready(Answers::AllQueued)
                && let Some(end) = self.input_end.take()
            {
                return Poll::Ready(end);
            }
            let may_read = input.is_ready() && self.input_end.is_none() && self.handler.has_space();
            if !may_read && answers != Poll::Ready(Answers::BufferFull) {
                return Poll::Pending;
            }
        }
    }

    /// Ends the input if the caller's certificate or token is no longer accepted.
    fn poll_refusals(&mut self, cx: &mut Context<'_>) {
        if self.input_end.is_some() {
            return;
        }
        let refusal = self.refusals_woken.poll(cx, |cx| match self.ended.poll_unpin(cx) {
            Poll::Pending => self.handler.poll_refusal(cx),
            ended => ended,
        });
        if let Poll::Ready(refusal) = refusal {
            self.input_end = Some(Err(refusal.into()));
        }
    }

    /// Submits the frames that have arrived. Returns `Pending` if it stops because there are no more.
    fn poll_frames<T: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        framed: &mut Framed<T>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        for _ in 0..caps::FRAMED_READ_BATCH {
            if self.input_end.is_some() || !self.handler.has_space() || is_full(framed) {
                break;
            }
            match ready!(framed.poll_receive(cx)) {
                Ok(Some(mut frame)) => self.handler.submit(&mut frame),
                end => self.input_end = Some(end.map(drop).map_err(CloseReason::from)),
            }
        }
        Poll::Ready(())
    }

    /// Queues the answers that are ready. Returns `Pending` if others are still to come.
    fn poll_answers<T>(&mut self, framed: &mut Framed<T>, cx: &mut Context<'_>) -> Poll<Answers>
    where
        T: AsyncRead + AsyncWrite + Unpin,
    {
        while !is_full(framed) {
            match ready!(self.handler.poll_answer(cx)) {
                Some(answer) => framed.send(&answer),
                None => return Poll::Ready(Answers::AllQueued),
            }
        }
        Poll::Ready(Answers::BufferFull)
    }
}

/// The reason why no more answers were queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answers {
    AllQueued,
    BufferFull,
}

fn is_full<T: AsyncRead + AsyncWrite + Unpin>(framed: &Framed<T>) -> bool {
    framed.unsent_bytes() >= caps::FRAMED_UNSENT_BYTES
}
