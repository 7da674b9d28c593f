//! [`LocalPort`]: streams of frames for the clients in the node's own process, which are those of its HTTP API.
//!
//! Invariant: a stream is admitted like a [framed](super::framed) connection from loopback without a client certificate. So
//! it has the rights of its token, and none of the node's. Its frames are submitted on the client's thread.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};

use http::HeaderMap;
use quorate_client::wire::{FrameStream, WireError};
use quorate_http::unserved::Unserved;
use quorate_proto::framing::WakeFlag;
use quorate_proto::v1;
use tonic::body::Body;
use tonic::service::Routes;
use tower::ServiceExt as _;

use super::authorizer::Authorizer;
use super::connections::Caller;
use super::framed::{CloseReason, FrameHandler, Upgrade, handshake};
use super::grpc::{Services, layered};
use super::memory_budget::{self, FRAMES_PATH};
use crate::caps;
use crate::tls::NodeTls;

#[derive(Clone)]
pub(crate) struct LocalPort {
    services: Services,
    /// Whether the clients would use TLS on a connection.
    is_tls: bool,
}

impl LocalPort {
    pub(crate) fn new(routes: Routes, tls: &NodeTls, authorizer: Arc<dyn Authorizer>, unserved: Arc<Unserved>) -> Self {
        LocalPort { services: layered(0, routes, tls, Some(authorizer), unserved), is_tls: tls.is_enabled() }
    }

    /// Opens a stream for a call of `Checks/Frames` with `headers`, unless that is refused.
    pub(crate) async fn open(self, headers: HeaderMap) -> Option<Box<dyn FrameStream>> {
        let (remote, is_tls) = (SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), self.is_tls);
        let caller = Caller { address: remote.ip(), remote, is_tls, certificate: None, key: None, reserved: None };
        let Ok(response) = self.services.oneshot(handshake(FRAMES_PATH, headers, caller)).await;
        let (response, call) = response.into_parts();
        let upgrade = response.extensions.get::<Upgrade>()?;
        let handler = (upgrade.handler)(memory_budget::allotment(&upgrade.call)?);
        let (unsent, refusals_woken) = (VecDeque::new(), WakeFlag::default());
        Some(Box::new(LocalStream { handler, unsent, refusals_woken, refusal: None, _call: call }))
    }
}

struct LocalStream {
    handler: Box<dyn FrameHandler>,
    /// The frames for which the handler has had no space.
    unsent: VecDeque<v1::Frame>,
    refusals_woken: WakeFlag,
    /// Set once the caller's token has ended. The submitted frames are still answered.
    refusal: Option<WireError>,
    /// Holds the bytes that are reserved for an open call.
    _call: Body,
}

impl FrameStream for LocalStream {
    fn send(&mut self, frame: &v1::Frame) -> bool {
        let has_space = self.unsent.len() < caps::FRAMES_IN_FLIGHT;
        if has_space {
            self.unsent.push_back(frame.clone());
        }
        has_space
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<v1::FrameAnswer, WireError>> {
        if self.refusal.is_none()
            && let Poll::Ready(status) = self.refusals_woken.poll(cx, |cx| self.handler.poll_refusal(cx))
        {
            self.refusal = Some(WireError::closed(&CloseReason::from(status).to_string()));
        }
        while self.handler.has_space()
            && let Some(mut frame) = self.unsent.pop_front()
        {
            self.handler.submit(&mut frame);
        }
        match (self.handler.poll_answer(cx), &self.refusal) {
            (Poll::Ready(Some(answer)), _) => Poll::Ready(Ok(answer)),
            (Poll::Ready(None), Some(refusal)) => Poll::Ready(Err(refusal.clone())),
            // The client polls again after it has sent a frame.
            (Poll::Ready(None), None) | (Poll::Pending, _) => Poll::Pending,
        }
    }
}
