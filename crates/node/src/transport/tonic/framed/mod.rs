//! Both ends of a link that uses [the framing](quorate_proto::framing). It carries the messages of `Peer/Exchange` without
//! the tasks and the flow control of HTTP/2.
//!
//! Invariant: no call is sent before the link has chosen between the framing and gRPC, so the calls keep their order.

#[cfg(test)]
mod tests;

use std::task::{Context, Poll, ready};

use futures::future::{BoxFuture, Fuse};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use http::HeaderValue;
use quorate_client::wire::error_chain;
use quorate_proto::framing::{self, Framed, FramingError};
use quorate_proto::v1;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::caps;
use crate::server::framed::FrameHandler;
use crate::server::memory_budget::EXCHANGE_PATH;
use crate::tls::{Chain, NodeTls};

type Requests = Result<v1::PeerRequests, Status>;
type Responses = Result<v1::PeerResponses, Status>;

/// The failure to open a framed link.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    #[error("{}", error_chain(&**.0))]
    Connect(Box<dyn std::error::Error + Send + Sync>),
    #[error("the second connection has another certificate than the first")]
    OtherCertificate,
    #[error(transparent)]
    Handshake(#[from] FramingError),
    #[error("no response within {:?}", caps::LINK_FRAMING_TIMEOUT)]
    Timeout,
}

/// Opens a link to `address`, where a node with the verified `chain` has accepted a call with `metadata`. The requests
/// are written while the stream of responses is polled.
pub(super) async fn open(
    address: &str,
    metadata: MetadataMap,
    tls: &NodeTls,
    chain: &Option<Chain>,
) -> Result<(mpsc::Sender<v1::PeerRequests>, BoxStream<'static, Responses>), OpenError> {
    let mut headers = metadata.into_headers();
    headers.insert(framing::CALL, HeaderValue::from_static(EXCHANGE_PATH));
    let opening = async {
        let connection =
            tls.connector(caps::LINK_FRAMING_TIMEOUT).connect(address).await.map_err(OpenError::Connect)?;
        if connection.certificates() != *chain {
            return Err(OpenError::OtherCertificate);
        }
        let mut framed = Framed::new(connection, caps::PEER_MESSAGE_BYTES, caps::LINK_KEEPALIVE_INTERVAL);
        framed.request(&headers).await?;
        Ok(framed)
    };
    let mut framed = tokio::time::timeout(caps::LINK_FRAMING_TIMEOUT, opening).await.or(Err(OpenError::Timeout))??;
    let (outgoing, mut requests) = mpsc::channel(caps::LINK_MESSAGES);
    let responses = stream::poll_fn(move |cx| {
        let polled = poll_link(&mut framed, &mut requests, cx);
        polled.map(|response| response.map_err(|error| Status::unavailable(error.to_string())).transpose())
    });
    Ok((outgoing, responses.boxed()))
}

/// Writes the `requests` that the connection takes, and returns the next responses.
fn poll_link<T: AsyncRead + AsyncWrite + Unpin>(
    framed: &mut Framed<T>,
    requests: &mut mpsc::Receiver<v1::PeerRequests>,
    cx: &mut Context<'_>,
) -> Poll<Result<Option<v1::PeerResponses>, FramingError>> {
    // Reading first keeps the peer from blocking on its responses, and a pause of this process from ending the link.
    if let Poll::Ready(responses) = framed.poll_receive(cx) {
        return Poll::Ready(responses);
    }
    framed.poll_keepalive(cx)?;
    loop {
        // Calls wait in the link's queue rather than in the buffer, because there they can still be dropped.
        ready!(framed.poll_flush(cx))?;
        let Some(message) = ready!(requests.poll_recv(cx)) else { return Poll::Ready(Ok(None)) };
        framed.send(&message);
    }
}

/// The receiving end: it runs the future that serves a link within the task of its connection.
pub(super) struct FramedCalls {
    incoming: mpsc::Sender<Requests>,
    serving: Fuse<BoxFuture<'static, ()>>,
    outgoing: mpsc::Receiver<Responses>,
    /// Resolves when `serving` has refused a message.
    refused: BoxFuture<'static, ()>,
    unanswered: usize,
}

impl FramedCalls {
    /// Creates the handler. `serve` must answer each call once.
    pub(super) fn new<F: Future<Output = ()> + Send + 'static>(
        serve: impl FnOnce(ReceiverStream<Requests>, mpsc::Sender<Responses>) -> F,
    ) -> FramedCalls {
        let ((incoming, requests), (responses, outgoing)) = (mpsc::channel(1), mpsc::channel(caps::LINK_MESSAGES));
        let (serving, sender) = (serve(ReceiverStream::new(requests), responses).boxed().fuse(), incoming.clone());
        let refused = async move { sender.closed().await }.boxed();
        FramedCalls { incoming, serving, outgoing, refused, unanswered: 0 }
    }
}

impl FrameHandler<v1::PeerRequests, v1::PeerResponses> for FramedCalls {
    fn has_space(&self) -> bool {
        self.incoming.capacity() > 0
    }

    fn submit(&mut self, message: &mut v1::PeerRequests) {
        let calls = message.requests.len();
        if self.incoming.try_send(Ok(std::mem::take(message))).is_ok() {
            self.unanswered += calls;
        }
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Option<v1::PeerResponses>> {
        let _ = self.serving.poll_unpin(cx);
        if self.unanswered == 0 {
            return Poll::Ready(None);
        }
        let message = ready!(self.outgoing.poll_recv(cx)).and_then(Result::ok);
        self.unanswered -= message.as_ref().map_or(0, |message| message.responses.len());
        Poll::Ready(message)
    }

    fn poll_refusal(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        self.refused.poll_unpin(cx).map(|()| Status::out_of_range("a message has too many calls"))
    }
}
