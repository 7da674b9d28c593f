//! A memory budget for remote callers. It covers open calls, partially received messages, and unsent responses.
//!
//! A request is buffered until it is complete, and a response until it has been sent. In both cases the remote side
//! controls how long that takes. These bytes, and a fixed amount per open call, are therefore reserved in a budget that
//! is [limited per address](PerAddressBudget). Calls from nodes and operators use a [privileged
//! budget](caps::CALL_BUDGET_BYTES), which clients cannot exhaust.
//!
//! A unary request is held here until its body ends, so that a slow sender cannot keep a decoded message in memory. In
//! a streaming call, tonic keeps a buffer the size of the longest message in each direction, so that size stays
//! reserved until the call ends. For a topology stream, that is the size of all policies. One address thus has budget
//! for about 500 clients of a cluster with 200 policies of the maximum size.
//!
//! ```text
//!  HTTP/2 ─► request bytes ─► this layer: complete? ─► tonic decodes ─► the service
//!    ▲                          └─ not yet: in the sender's allotment        │
//!    └─ response bytes ◄── this layer: held in that allotment until sent ◄───┘
//! ```

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{self, Context, Poll};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Extensions, HeaderMap, Request, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use quorate_http::unserved::{NotServed, Reason};
use quorate_proto::NODE;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use super::authorizer::Authorizer;
use super::connections::Caller;
use super::per_address::{Allotment, PerAddressBudget};
use crate::caps;
use crate::mutex::locked;

/// The method that carries a client's frames.
pub(super) const FRAMES_PATH: &str = "/quorate.v1.Checks/Frames";
/// The method that carries one node's calls to another.
pub(crate) const EXCHANGE_PATH: &str = "/quorate.v1.Peer/Exchange";
/// The methods whose requests are streams.
const STREAMING_PATHS: [&str; 5] = [
    FRAMES_PATH,
    EXCHANGE_PATH,
    "/quorate.v1.Peer/InstallSnapshot",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];
/// The methods between nodes that queue extra response data inside the node, and so reserve more bytes.
const PEER_PATHS: [&str; 2] = [EXCHANGE_PATH, "/quorate.v1.Peer/FetchSnapshot"];
/// Path prefixes of the calls from nodes, operators and health checkers, which use the privileged budget. So do client
/// calls that a node makes, marked with [`NODE`].
const PRIVILEGED_PATHS: [&str; 9] = [
    "/quorate.v1.Peer/",
    "/quorate.v1.Admin/",
    "/quorate.v1.Versions/",
    "/quorate.v1.Shards/",
    "/quorate.v1.Backups/",
    "/quorate.v1.Security/",
    "/quorate.v1.Certificates/",
    "/quorate.v1.PolicyHistory/",
    "/grpc.health.v1.Health/Check",
];
/// The size of a gRPC message's prefix: a compression flag and a four-byte length.
const PREFIX_BYTES: usize = 5;
/// The maximum size of the chunks in which a partial message is buffered. It equals HTTP/2's default maximum frame
/// size.
const CHUNK_BYTES: usize = 16 << 10;

/// A tower service that reserves bytes for the requests and responses of the inner service in a memory budget.
#[derive(Clone)]
pub(super) struct MemoryBudget<S> {
    services: S,
    common: PerAddressBudget,
    privileged: PerAddressBudget,
    /// Decides who may use the privileged budget and the reserved slots. If `None`, anyone who claims them may.
    privileges: Option<Arc<dyn Authorizer>>,
}

impl<S> MemoryBudget<S> {
    /// Wraps `services`. Calls from nodes and operators use `privileged`, and all others `common`.
    pub(super) fn new(services: S, common: PerAddressBudget, privileged: PerAddressBudget) -> MemoryBudget<S> {
        MemoryBudget { services, common, privileged, privileges: None }
    }

    /// Grants the privileged budget only to the callers that `authorizer` finds privileged.
    pub(super) fn with_privileges_from(self, authorizer: Option<Arc<dyn Authorizer>>) -> MemoryBudget<S> {
        MemoryBudget { privileges: authorizer, ..self }
    }
}

impl<S> Service<Request<Body>> for MemoryBudget<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.services.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let path = request.uri().path();
        let min_bytes = if PEER_PATHS.contains(&path) { caps::PEER_CALL_BYTES } else { caps::CALL_BYTES };
        let is_stream = STREAMING_PATHS.contains(&path);
        let claims_privilege =
            PRIVILEGED_PATHS.iter().any(|prefix| path.starts_with(prefix)) || request.headers().contains_key(NODE);
        let is_privileged =
            claims_privilege && self.privileges.as_ref().is_none_or(|only| only.is_privileged(&request));
        let (from, budget) =
            (remote_address(request.extensions()), if is_privileged { &self.privileged } else { &self.common });
        let mut allotment = budget.empty_allotment(from);
        let slot_permits = request.extensions().get::<Caller>().is_none_or(|caller| caller.may_call(is_privileged));
        let taken = if slot_permits { reserve(&mut allotment, min_bytes) } else { Err(connection_limit_reached()) };
        if let Err(refused) = taken {
            let caller = request.extensions().get::<Caller>().cloned();
            return async move {
                // Mark the connection only now that the response is ready: it is closed soon afterward, and the client
                // must receive the error first.
                if let Some(caller) = caller {
                    caller.note_rejection();
                }
                let mut response = refused.into_http();
                let reason = if slot_permits { Reason::Overloaded } else { Reason::ConnectionLimit };
                NotServed::mark(&mut response, reason, format!("from {from}"));
                Ok(response)
            }
            .boxed();
        }
        request.extensions_mut().insert(budget.clone());
        let call = Arc::new(Mutex::new(CallBytes { allotment, min_bytes, unsent: 0 }));
        let allotment = budget.empty_allotment(from);
        let response = self.services.call(request.map(|body| match is_stream {
            true => Body::new(StreamingBody { body, message: MessageProgress::default(), longest: 0, allotment }),
            false => Body::new(UnaryBody { body, chunks: VecDeque::new(), received: 0, is_complete: false, allotment }),
        }));
        async move { Ok(response.await?.map(|body| Body::new(ResponseBody { body, call }))) }.boxed()
    }
}

/// Returns an empty allotment of the caller's memory budget, in which a handler can reserve bytes for its responses.
/// Returns `None` if the request did not pass through [`MemoryBudget`].
pub(crate) fn allotment(call: &Extensions) -> Option<Allotment> {
    call.get::<PerAddressBudget>().map(|budget| budget.empty_allotment(remote_address(call)))
}

/// Returns the address that a request came from, or the unspecified address if it is unknown.
pub(crate) fn remote_address(call: &Extensions) -> IpAddr {
    call.get::<Caller>().map_or(Ipv6Addr::UNSPECIFIED.into(), |caller| caller.address)
}

/// Returns the error for a client call on a connection slot that is reserved for nodes and operators.
fn connection_limit_reached() -> Status {
    Status::failed_precondition(
        "this node's client connection limit is reached; ask another node, or raise `connections`",
    )
}

/// Resizes `allotment` to `bytes`, or fails if that exceeds the budget.
pub(super) fn reserve(allotment: &mut Allotment, bytes: usize) -> Result<(), Status> {
    let refused = || {
        Status::resource_exhausted(
            "call refused: open calls, partial requests and unread responses have exhausted the per-address memory \
            budget; reduce concurrency, or ask another node",
        )
    };
    allotment.resize(bytes).then_some(()).ok_or_else(refused)
}

/// The bytes reserved for one call, until its whole response has been sent.
#[derive(Debug)]
struct CallBytes {
    allotment: Allotment,
    /// The fewest bytes to reserve: the base size, or the size of the longest response message if that is larger,
    /// because tonic keeps its buffer until the response ends.
    min_bytes: usize,
    /// The number of response bytes that have not been sent yet.
    unsent: usize,
}

impl CallBytes {
    /// Reserves `bytes` more bytes of response, or fails if they exceed the budget.
    fn reserve_response(&mut self, bytes: usize) -> Result<(), Status> {
        self.min_bytes = self.min_bytes.max(bytes);
        reserve(&mut self.allotment, self.min_bytes.max(self.unsent + bytes))?;
        self.unsent += bytes;
        Ok(())
    }

    /// Releases `bytes` bytes of response that have been sent.
    fn release_sent(&mut self, bytes: usize) {
        self.unsent -= bytes;
        self.allotment.resize(self.min_bytes.max(self.unsent));
    }
}

/// Response bytes that stay reserved until they are dropped: after they are sent, or when the connection closes.
struct UnsentBytes {
    bytes: Bytes,
    call: Arc<Mutex<CallBytes>>,
}

impl AsRef<[u8]> for UnsentBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for UnsentBytes {
    fn drop(&mut self) {
        locked(&self.call).release_sent(self.bytes.len());
    }
}

/// Returns `bytes` as a data frame, and reserves them. If they exceed the budget, returns trailers that end the
/// response with an error.
fn reserve_response(call: &Arc<Mutex<CallBytes>>, bytes: Bytes) -> Result<Frame<Bytes>, Status> {
    let reserved = locked(call).reserve_response(bytes.len());
    if let Err(refused) = reserved {
        let mut end = HeaderMap::new();
        refused.add_header(&mut end)?;
        return Ok(Frame::trailers(end));
    }
    Ok(Frame::data(Bytes::from_owner(UnsentBytes { bytes, call: Arc::clone(call) })))
}

/// A response body that reserves bytes for its frames. Dropping it ends the call.
struct ResponseBody {
    body: Body,
    call: Arc<Mutex<CallBytes>>,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let frame = task::ready!(Pin::new(&mut this.body).poll_frame(context)?);
        Poll::Ready(frame.map(|frame| match frame.into_data() {
            Ok(bytes) => reserve_response(&this.call, bytes),
            Err(end) => Ok(end),
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The body of a unary request. It is buffered in full, with its bytes reserved, before any of it is passed on.
struct UnaryBody {
    body: Body,
    chunks: VecDeque<Vec<u8>>,
    received: usize,
    is_complete: bool,
    allotment: Allotment,
}

impl UnaryBody {
    /// Buffers `data`, merging small frames. Stored separately, they could take a hundred times the memory that is
    /// reserved for them.
    fn buffer(&mut self, data: &[u8]) {
        match self.chunks.back_mut() {
            Some(last) if last.len() + data.len() <= CHUNK_BYTES => last.extend_from_slice(data),
            _ => self.chunks.push_back(data.to_vec()),
        }
    }
}

impl HttpBody for UnaryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        while !this.is_complete {
            match task::ready!(Pin::new(&mut this.body).poll_frame(context)?) {
                Some(frame) => {
                    // gRPC does not use request trailers.
                    let Some(data) = frame.data_ref() else { continue };
                    this.received += data.len();
                    if this.received > PREFIX_BYTES + caps::MAX_MESSAGE_BYTES {
                        let message =
                            format!("the request is too long: the limit is {} bytes", caps::MAX_MESSAGE_BYTES);
                        return Poll::Ready(Some(Err(Status::out_of_range(message))));
                    }
                    reserve(&mut this.allotment, this.received)?;
                    this.buffer(data);
                }
                None => this.is_complete = true,
            }
        }
        Poll::Ready(this.chunks.pop_front().map(|chunk| Ok(Frame::data(chunk.into()))))
    }
}

/// The body of a streaming request. Frames are passed on at once, and the longest partial message is reserved.
struct StreamingBody {
    body: Body,
    message: MessageProgress,
    /// The largest number of bytes seen of any partial message. tonic keeps a buffer of that size for later messages.
    longest: usize,
    allotment: Allotment,
}

impl HttpBody for StreamingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let frame = task::ready!(Pin::new(&mut this.body).poll_frame(context)?);
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            this.message.advance(data);
            this.longest = this.longest.max(this.message.received);
            reserve(&mut this.allotment, this.longest)?;
        }
        Poll::Ready(frame.map(Ok))
    }
}

/// Tracks how much of the current gRPC message has been received.
#[derive(Debug, Default)]
struct MessageProgress {
    /// The bytes received, including the prefix. Returns to 0 when the message is complete.
    received: usize,
    length: u32,
}

impl MessageProgress {
    /// Consumes `bytes`, which may cross message boundaries.
    fn advance(&mut self, mut bytes: &[u8]) {
        while let Some((first, rest)) = bytes.split_first() {
            if self.received < PREFIX_BYTES {
                // The prefix's first byte, the compression flag, is shifted out by the four length bytes.
                (self.length, self.received, bytes) = (self.length << 8 | u32::from(*first), self.received + 1, rest);
            }
            if self.received >= PREFIX_BYTES {
                let missing = PREFIX_BYTES + self.length as usize - self.received;
                let taken = missing.min(bytes.len());
                bytes = &bytes[taken..];
                self.received = if taken == missing { 0 } else { self.received + taken };
            }
        }
    }
}

#[cfg(test)]
mod tests;
