//! The receiving side of a peer link. Each peer's calls are dispatched in order, and answered as they complete. Calls
//! are read one at a time, and not at all while the peer does not read its responses, because the peer may not
//! be authenticated.
//!
//! A Raft group can be slow to respond: a follower with a hung disk acknowledges nothing, while its leaders keep
//! sending. Such calls time out here, as they already have at the sender, so that they do not block the peer's other
//! calls on the same stream. A timed-out append still waits in its group's queue, however. The total size of these is
//! limited per peer, and beyond the limit all appends except heartbeats are dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use futures::stream::{self, BoxStream, FuturesUnordered, Stream, StreamExt};
use prost::Message as _;
use quorate_client::task;
use quorate_core::{GroupId, Index};
use quorate_proto::v1;
use quorate_proto::v1::peer_request::Kind;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::connection::{TO, cluster_of, metadata_value};
use super::framed::FramedCalls;
use super::snapshot::{next_part, snapshot_from_wire, snapshot_to_wire};
use crate::caps;
use crate::identity::Identity;
use crate::server::framed::Upgrade;
use crate::transport::{Call, Handler};

/// The future response to a call.
type InFlight = BoxFuture<'static, v1::PeerResponse>;

/// Serves the three streaming RPCs between cluster members. The bootstrap and join RPCs are served by the node itself.
pub(crate) struct PeerService {
    me: Identity,
    handler: Arc<dyn Handler>,
}

impl PeerService {
    /// Creates the service for node `me`, which passes calls to `handler`.
    pub(crate) fn new(me: Identity, handler: Arc<dyn Handler>) -> Self {
        PeerService { me, handler }
    }

    /// Accepts a peer's stream of calls, and returns the stream of responses.
    pub(crate) fn exchange(
        &self,
        request: Request<Streaming<v1::PeerRequests>>,
    ) -> Result<Response<ReceiverStream<Result<v1::PeerResponses, Status>>>, Status> {
        self.admit(request.metadata())?;
        let (outgoing, responses) = mpsc::channel(caps::LINK_MESSAGES);
        let (handler, mut response) = (Arc::clone(&self.handler), Response::new(ReceiverStream::new(responses)));
        let framed = move |_| {
            Box::new(FramedCalls::new(|incoming, outgoing| serve(Arc::clone(&handler), incoming, outgoing))) as _
        };
        Upgrade { call: request.extensions().clone(), handler: Arc::new(framed) }.offer(&mut response);
        task::spawn(serve(self.handler.clone(), request.into_inner(), outgoing));
        Ok(response)
    }

    /// Receives a snapshot from a peer and installs it.
    pub(crate) async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotPart>>,
    ) -> Result<Response<v1::PeerResponse>, Status> {
        self.admit(request.metadata())?;
        let mut parts = request.into_inner();
        let first = next_part(&mut parts).await?.unwrap_or_default();
        let snapshot = snapshot_from_wire(first, parts)
            .ok_or_else(|| Status::invalid_argument("the snapshot stream does not start with a header"))?;
        let answer = self.handler.install(snapshot).await;
        Ok(Response::new(response(0, answer)))
    }

    /// Streams a snapshot to a peer. The stream is empty if no snapshot covers the requested index yet.
    pub(crate) async fn fetch_snapshot(
        &self,
        request: Request<v1::FetchSnapshotRequest>,
    ) -> Result<Response<BoxStream<'static, Result<v1::SnapshotPart, Status>>>, Status> {
        self.admit(request.metadata())?;
        let v1::FetchSnapshotRequest { group, at_least } = request.into_inner();
        let snapshot = self.handler.snapshot(GroupId(group), Index(at_least)).await.map_err(Status::unavailable)?;
        let parts = snapshot.map(|snapshot| snapshot_to_wire(snapshot).map(Ok).boxed());
        Ok(Response::new(parts.unwrap_or_else(|| stream::empty().boxed())))
    }

    /// Checks that the caller claims to belong to this cluster, and that it meant to call this node.
    fn admit(&self, metadata: &MetadataMap) -> Result<(), Status> {
        if cluster_of(metadata) != self.me.cluster.to_string() {
            // Released tools match the prefix "this is node " of both messages.
            return Err(Status::permission_denied(format!(
                "this is {}, but the caller belongs to cluster {}: an address is misconfigured in one of the two clusters",
                self.me,
                cluster_of(metadata)
            )));
        }
        if metadata_value(metadata, TO) != self.me.node.0.to_string() {
            return Err(Status::permission_denied(format!(
                "this is {}, but the caller expected node {}: the address now belongs to a different node",
                self.me,
                metadata_value(metadata, TO)
            )));
        }
        Ok(())
    }
}

/// Flattens incoming messages into single requests. The stream ends at a message that is undecodable, or that has more
/// calls than a node ever sends.
fn flatten_requests(
    incoming: impl Stream<Item = Result<v1::PeerRequests, Status>> + Unpin,
) -> impl Stream<Item = v1::PeerRequest> + Unpin {
    let requests = incoming.scan((), |(), message| {
        let requests = message.ok().map(|message| message.requests);
        ready(requests.filter(|requests| requests.len() <= caps::LINK_MESSAGE_CALLS).map(stream::iter))
    });
    requests.flatten()
}

/// Dispatches incoming calls and sends their responses, until the peer disconnects.
async fn serve(
    handler: Arc<dyn Handler>,
    incoming: impl Stream<Item = Result<v1::PeerRequests, Status>> + Unpin,
    outgoing: mpsc::Sender<Result<v1::PeerResponses, Status>>,
) {
    let mut flatten_requests = flatten_requests(incoming);
    let mut in_flight: FuturesUnordered<InFlight> = FuturesUnordered::new();
    let abandoned_bytes = Arc::new(AtomicUsize::new(0));
    loop {
        tokio::select! {
            biased;
            Some(done) = in_flight.next(), if !in_flight.is_empty() => {
                // Let this peer's other in-flight calls complete, so that their responses are sent in one message.
                tokio::task::yield_now().await;
                let mut bytes = done.encoded_len();
                let mut responses = vec![done];
                while bytes < caps::SNAPSHOT_BLOCK_BYTES
                    && responses.len() < caps::LINK_MESSAGE_CALLS
                    && let Some(Some(done)) = in_flight.next().now_or_never()
                {
                    bytes += done.encoded_len();
                    responses.push(done);
                }
                if outgoing.send(Ok(v1::PeerResponses { responses })).await.is_err() {
                    return;
                }
            }
            // Read only one call per iteration. Its response may be ready at once, and ready responses are not charged
            // to any memory budget.
            request = flatten_requests.next(), if in_flight.len() < caps::LINK_IN_FLIGHT => match request {
                Some(request) => in_flight.push(dispatch(&*handler, request, &abandoned_bytes)),
                None => return,
            },
        }
    }
}

/// Passes a request to `handler`, and returns its future response. `abandoned_bytes` is the total size of this peer's
/// appends that have timed out but are still queued.
fn dispatch(handler: &dyn Handler, request: v1::PeerRequest, abandoned_bytes: &Arc<AtomicUsize>) -> InFlight {
    let (id, bytes) = (request.id, request.body.len());
    let kind = Kind::try_from(request.kind).unwrap_or_default();
    let call = Call { group: GroupId(request.group), kind, body: request.body };
    let timed_out =
        move || response(id, Err(format!("the Raft group did not respond within {:?}", caps::APPEND_TIMEOUT)));
    let is_large = kind == Kind::Append && !call.is_heartbeat();
    if is_large && abandoned_bytes.load(Ordering::Relaxed) >= caps::APPEND_BYTES as usize {
        // Delay the error, because the peer would resend the append as soon as it fails.
        return sleep(caps::APPEND_TIMEOUT).map(move |()| timed_out()).boxed();
    }
    let mut answer = handler.handle(call);
    if !matches!(kind, Kind::Append | Kind::Vote | Kind::PreVote | Kind::TransferLeader) {
        return answer.map(move |answer| response(id, answer)).boxed();
    }
    let abandoned_bytes = Arc::clone(abandoned_bytes);
    async move {
        if let Ok(answer) = timeout(caps::APPEND_TIMEOUT, &mut answer).await {
            return response(id, answer);
        }
        if is_large {
            abandoned_bytes.fetch_add(bytes, Ordering::Relaxed);
            task::spawn(async move {
                // The result is not needed; wait only to release the bytes.
                let _ = answer.await;
                abandoned_bytes.fetch_sub(bytes, Ordering::Relaxed);
            });
        }
        timed_out()
    }
    .boxed()
}

fn response(id: u64, answer: Result<Bytes, String>) -> v1::PeerResponse {
    match answer {
        Ok(body) => v1::PeerResponse { id, body, error: String::new() },
        Err(error) if error.is_empty() => {
            v1::PeerResponse { id, body: Bytes::new(), error: "unspecified error".to_owned() }
        }
        Err(error) => v1::PeerResponse { id, body: Bytes::new(), error },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::SnapshotOut;

    /// A handler for a node whose log hangs: appends never complete.
    #[derive(Default)]
    struct HungNode {
        /// The total size of the appends received.
        waiting: AtomicUsize,
        /// The total size of the responses produced for all calls except appends.
        answered: Arc<AtomicUsize>,
    }

    /// The size of each response, about that of the status of a node with many shards.
    const RESPONSE_BYTES: usize = 20_000;

    impl Handler for HungNode {
        fn handle(&self, call: Call) -> BoxFuture<'static, Result<Bytes, String>> {
            let answered = Arc::clone(&self.answered);
            let answer = move || -> Result<Bytes, String> {
                answered.fetch_add(RESPONSE_BYTES, Ordering::Relaxed);
                Ok(vec![0; RESPONSE_BYTES].into())
            };
            match call.kind {
                Kind::Append => {
                    self.waiting.fetch_add(call.body.len(), Ordering::Relaxed);
                    std::future::pending().boxed()
                }
                Kind::Status => ready(answer()).boxed(),
                _ => tokio::task::yield_now().map(move |()| answer()).boxed(),
            }
        }

        fn install(&self, _: SnapshotOut) -> BoxFuture<'static, Result<Bytes, String>> {
            std::future::pending().boxed()
        }

        fn snapshot(&self, _: GroupId, _: Index) -> BoxFuture<'static, Result<Option<SnapshotOut>, String>> {
            std::future::pending().boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hung_appends_do_not_block_other_calls_for_long() {
        let ask = |id, kind: Kind| v1::PeerRequest { id, kind: kind.into(), ..v1::PeerRequest::default() };
        let appends: Vec<_> = (1..=caps::LINK_IN_FLIGHT as u64).map(|id| ask(id, Kind::Append)).collect();
        let messages = appends.chunks(caps::LINK_MESSAGE_CALLS).map(<[_]>::to_vec).chain([vec![ask(0, Kind::Status)]]);
        let asked: Vec<_> = messages.map(|requests| Ok(v1::PeerRequests { requests })).collect();
        let incoming = stream::iter(asked).chain(stream::pending());
        let (outgoing, mut answers) = mpsc::channel(caps::LINK_MESSAGES);
        tokio::spawn(serve(Arc::new(HungNode::default()), incoming, outgoing));
        let status = async {
            while let Some(Ok(message)) = answers.recv().await {
                if message.responses.iter().any(|response| response.id == 0 && response.error.is_empty()) {
                    return;
                }
            }
            panic!("the stream ended before the status response");
        };
        timeout(2 * caps::APPEND_TIMEOUT, status).await.expect("the status call should be answered");
    }

    /// Sends endless messages of `at_once` calls each, and reads no responses. Returns the total size of the responses
    /// produced, and whether the server ended the stream.
    async fn answered_unread(kind: Kind, at_once: usize) -> (usize, bool) {
        let node = Arc::new(HungNode::default());
        let ask = v1::PeerRequest { kind: kind.into(), ..v1::PeerRequest::default() };
        let message = v1::PeerRequests { requests: vec![ask; at_once] };
        let incoming = stream::iter(std::iter::repeat_with(move || Ok(message.clone())));
        let (outgoing, _answers) = mpsc::channel(caps::LINK_MESSAGES);
        // Paused time advances only when all tasks are idle, so the timeout fires once the server has stopped reading.
        let served = timeout(caps::APPEND_TIMEOUT, serve(node.clone(), incoming, outgoing)).await;
        (node.answered.load(Ordering::Relaxed), served.is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn peer_that_reads_no_responses_gets_a_bounded_number() {
        // `Status` calls complete immediately; `Control` calls complete later, all at once.
        for kind in [Kind::Status, Kind::Control] {
            let (answered, has_ended) = answered_unread(kind, caps::LINK_MESSAGE_CALLS).await;
            let max = (caps::LINK_MESSAGES + 1) * (caps::SNAPSHOT_BLOCK_BYTES + RESPONSE_BYTES);
            assert!((1..=max).contains(&answered) && !has_ended, "{kind:?}: {answered} bytes");
        }
        let too_many = answered_unread(Kind::Status, caps::LINK_MESSAGE_CALLS + 1).await;
        assert_eq!(too_many, (0, true), "a message with too many calls must end the stream");
    }

    #[tokio::test(start_paused = true)]
    async fn appends_queued_on_a_hung_node_are_bounded() {
        let hung = Arc::new(HungNode::default());
        let (requests, incoming) = mpsc::channel(1);
        let (outgoing, mut answers) = mpsc::channel(caps::LINK_MESSAGES);
        tokio::spawn(serve(hung.clone(), ReceiverStream::new(incoming), outgoing));
        let mut ask = async |kind: Kind, bytes: usize| {
            let request =
                v1::PeerRequest { kind: kind.into(), body: vec![0; bytes].into(), ..v1::PeerRequest::default() };
            requests.send(Ok(v1::PeerRequests { requests: vec![request] })).await.unwrap();
            let message = answers.recv().await.unwrap().unwrap();
            message.responses[0].error.is_empty()
        };
        let (large, max) = (1 << 20, caps::APPEND_BYTES as usize);
        let began = tokio::time::Instant::now();
        for _ in 0..20 {
            assert!(!ask(Kind::Append, large).await);
        }
        assert_eq!(
            began.elapsed().as_secs(),
            20 * caps::APPEND_TIMEOUT.as_secs(),
            "dropped appends must fail as slowly as timed-out ones"
        );
        let waiting = hung.waiting.load(Ordering::Relaxed);
        assert!((max..=max + large).contains(&waiting), "{waiting} bytes");
        assert!(!ask(Kind::Append, 100).await);
        assert_eq!(hung.waiting.load(Ordering::Relaxed), waiting + 100, "heartbeats must still reach their group");
        assert!(ask(Kind::Status, 0).await, "the status call should be answered");
    }
}
