//! The sending side of the link to one peer. Queued calls are batched into messages, and responses are matched to them
//! by ID.
//!
//! ```text
//!    ┌───────────────── wait for the next call ◄──────────────────┐
//!    ▼                                                            │
//!  queue ─► connect ── failed ──► fail calls during the backoff ──┤
//!            │ ok                                                 │ stream broke: pending calls fail as `Lost`
//!            └─► pump: send batches, deliver responses ───────────┘
//! ```
//!
//! During the backoff after a failure, calls fail immediately instead of piling up. A stream that breaks before its
//! first response also counts as a failure, because the next one may break just as quickly.
//!
//! Queued calls whose caller has stopped waiting are dropped, except for heartbeats: an operator's command must not be
//! carried out after the operator has given up on it.

use std::collections::HashMap;

use bytes::Bytes;
use futures::future::OptionFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, Stream, StreamExt};
use quorate_client::wire::WireError;
use quorate_core::NodeId;
use quorate_proto::{framing, v1};
use quorate_tls::Tls;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Duration, Instant};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::connection::{add_identity, client, connect, status_message};
use super::framed;
use crate::caps;
use crate::identity::Identity;
use crate::tls::NodeTls;
use crate::transport::{Call, CallError, Directory};

const STREAM_ENDED: &str = "the peer ended the stream";

/// A queued call, and the channel for its response.
pub(super) struct QueuedCall {
    pub(super) call: Call,
    pub(super) answer: oneshot::Sender<Result<Bytes, CallError>>,
}

impl QueuedCall {
    /// Returns whether the call is still worth sending: it is a heartbeat, or its caller is still waiting.
    fn is_wanted(&self) -> bool {
        self.call.is_heartbeat() || !self.answer.is_closed()
    }
}

/// The response channels of the calls in flight, by request ID.
type Pending = HashMap<u64, oneshot::Sender<Result<Bytes, CallError>>>;

/// Runs the link until its queue is closed.
pub(super) async fn run(
    me: Identity,
    to: NodeId,
    directory: Directory,
    tls: NodeTls,
    queue: mpsc::Receiver<QueuedCall>,
) {
    run_with(me.node, to, queue, move || open(me, to, directory.clone(), tls.clone())).await;
}

/// Like [`run`], but opens each stream with `open`, which tests can replace.
async fn run_with<S, F>(me: NodeId, to: NodeId, mut queue: mpsc::Receiver<QueuedCall>, open: impl Fn() -> F)
where
    S: Stream<Item = Result<v1::PeerResponses, Status>> + Unpin,
    F: Future<Output = Result<(mpsc::Sender<v1::PeerRequests>, S), CallError>>,
{
    let mut backoff = caps::RECONNECT_MIN_BACKOFF;
    while let Some(first) = queue.recv().await {
        let error = match open().await {
            Ok((outgoing, incoming)) => {
                tracing::info!(node = me.0, to = to.0, "peer link established");
                let (mut pending, mut is_answered) = (Pending::new(), false);
                let incoming = incoming.inspect(|message| is_answered |= message.is_ok());
                let problem = pump(to, first, &mut queue, outgoing, incoming, &mut pending).await;
                tracing::warn!(node = me.0, to = to.0, problem, "peer link lost");
                for answer in pending.into_values() {
                    let _ = answer.send(Err(CallError::Lost { node: to, problem: problem.clone() }));
                }
                if is_answered {
                    backoff = caps::RECONNECT_MIN_BACKOFF;
                    continue;
                }
                CallError::Unreachable { node: to, problem }
            }
            Err(error) => {
                tracing::debug!(node = me.0, to = to.0, %error, "failed to connect to a peer");
                let _ = first.answer.send(Err(error.clone()));
                error
            }
        };
        fail_calls_for(backoff, &error, &mut queue).await;
        backoff = (backoff * 2).min(caps::RECONNECT_MAX_BACKOFF);
    }
}

/// Fails every queued or arriving call with `error` until `backoff` has passed.
async fn fail_calls_for(backoff: Duration, error: &CallError, queue: &mut mpsc::Receiver<QueuedCall>) {
    let until = Instant::now() + backoff;
    while let Ok(Some(item)) = tokio::time::timeout_at(until, queue.recv()).await {
        let _ = item.answer.send(Err(error.clone()));
    }
}

async fn open(
    me: Identity,
    to: NodeId,
    directory: Directory,
    tls: NodeTls,
) -> Result<(mpsc::Sender<v1::PeerRequests>, BoxStream<'static, Result<v1::PeerResponses, Status>>), CallError> {
    let (channel, chain) = connect(&directory, to, &tls).await?;
    let (outgoing, requests) = mpsc::channel(caps::LINK_MESSAGES);
    let mut request = tonic::Request::new(ReceiverStream::new(requests));
    add_identity(request.metadata_mut(), me, to);
    let unreachable = |problem: String| CallError::Unreachable { node: to, problem };
    let (mut client, metadata) = (client(channel), request.metadata().clone());
    let response = tokio::time::timeout(caps::PEER_CONNECT_TIMEOUT, client.exchange(request)).await;
    let response = response.map_err(|_| {
        unreachable(format!(
            "the node accepted the connection but did not respond within {:?}, so it may be hung or overloaded",
            caps::PEER_CONNECT_TIMEOUT
        ))
    })?;
    let response = response.map_err(|status| {
        // Peers of every release reject a stream with these codes: see `PeerService::admit` and `node::peer`.
        let wrong_peer = |is_member| CallError::WrongPeer { node: to, is_member, problem: status_message(&status) };
        match status.code() {
            // Other messages with this code come from the check of this node's role.
            Code::PermissionDenied if status.message().starts_with("this is node ") => wrong_peer(true),
            Code::FailedPrecondition => wrong_peer(false),
            Code::Unauthenticated | Code::PermissionDenied => {
                unreachable(WireError::denied(status_message(&status)).to_string())
            }
            _ => unreachable(status_message(&status)),
        }
    })?;
    let address = directory.address(to).filter(|_| framing::is_offered(response.metadata()));
    let framed = OptionFuture::from(address.as_deref().map(|address| framed::open(address, metadata, &tls, &chain)));
    let log = |problem| tracing::debug!(to = to.0, %problem, "cannot open a framed link; staying on gRPC");
    let (outgoing, responses) = match framed.await.and_then(|opened| opened.map_err(log).ok()) {
        Some(framed) => framed,
        None => (outgoing, response.into_inner().boxed()),
    };
    let end = |problem: &str| Err(Status::unavailable(problem));
    let responses = responses.chain(stream::iter([end(STREAM_ENDED)]));
    let distrusted = tls.distrusted(chain, Tls::trusts_server).boxed();
    let after_distrust =
        stream::iter([end("the peer's certificate has expired or been revoked, or its CA is no longer trusted")]);
    // `pump` stops at the first error, so it sees the second one only if the certificate ends the stream.
    Ok((outgoing, responses.take_until(distrusted).chain(after_distrust).boxed()))
}

/// Sends calls and delivers responses until the stream breaks. Returns the cause.
async fn pump(
    to: NodeId,
    first: QueuedCall,
    queue: &mut mpsc::Receiver<QueuedCall>,
    outgoing: mpsc::Sender<v1::PeerRequests>,
    mut incoming: impl Stream<Item = Result<v1::PeerResponses, Status>> + Unpin,
    pending: &mut Pending,
) -> String {
    let mut next_id = 0;
    let mut waiting = Some(first);
    loop {
        tokio::select! {
            biased;
            message = incoming.next() => match message {
                Some(Ok(message)) => deliver_responses(to, message, pending),
                Some(Err(status)) => return status_message(&status),
                None => return STREAM_ENDED.to_owned(),
            },
            permit = outgoing.reserve(), if waiting.is_some() => match permit {
                Ok(permit) => {
                    // Let other tasks queue their calls to this peer, so that they share the message.
                    tokio::task::yield_now().await;
                    let first = waiting.take().expect("this branch is enabled only if `waiting` is set");
                    let message = build_message(first, queue, pending, &mut next_id);
                    if !message.requests.is_empty() {
                        permit.send(message);
                    }
                }
                Err(_) => return "the stream to the peer was closed".to_owned(),
            },
            item = queue.recv(), if waiting.is_none() => match item {
                Some(item) => waiting = Some(item),
                None => return "this node is stopping".to_owned(),
            },
        }
    }
}

/// Builds a message from `first` and the queued calls, up to the message size limits, and adds the calls to `pending`.
fn build_message(
    first: QueuedCall,
    queue: &mut mpsc::Receiver<QueuedCall>,
    pending: &mut Pending,
    next_id: &mut u64,
) -> v1::PeerRequests {
    let mut requests = Vec::new();
    let mut bytes = 0;
    let mut next = Some(first);
    while let Some(item) = next {
        if item.is_wanted() {
            let QueuedCall { call, answer } = item;
            *next_id += 1;
            bytes += call.body.len();
            pending.insert(*next_id, answer);
            let (group, kind) = (call.group.0, call.kind.into());
            requests.push(v1::PeerRequest { id: *next_id, group, kind, body: call.body });
        }
        let has_capacity = bytes < caps::LINK_MESSAGE_BYTES && requests.len() < caps::LINK_MESSAGE_CALLS;
        next = if has_capacity { queue.try_recv().ok() } else { None };
    }
    v1::PeerRequests { requests }
}

/// Passes each response in `message` to its waiting caller.
fn deliver_responses(from: NodeId, message: v1::PeerResponses, pending: &mut Pending) {
    for response in message.responses {
        let Some(answer) = pending.remove(&response.id) else { continue };
        let result = match response.error.is_empty() {
            true => Ok(response.body),
            false => Err(response.error),
        };
        let _ = answer.send(result.map_err(|problem| CallError::Remote { node: from, problem }));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future::ready;
    use quorate_core::GroupId;
    use quorate_proto::v1::peer_request::Kind;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stream_that_ends_before_any_response_triggers_backoff() {
        let (sender, queue) = mpsc::channel(1);
        let opened = Arc::<AtomicUsize>::default();
        let count = Arc::clone(&opened);
        let open = move || {
            count.fetch_add(1, Ordering::Relaxed);
            ready(Ok((mpsc::channel(1).0, stream::empty())))
        };
        tokio::spawn(run_with(NodeId(1), NodeId(2), queue, open));
        // Paused time advances only when all tasks are idle, so all these calls fall within the first backoff.
        for _ in 0..100 {
            let (answer, answered) = oneshot::channel();
            let call = Call { group: GroupId(1), kind: Kind::Append, body: Bytes::new() };
            assert!(sender.send(QueuedCall { call, answer }).await.is_ok());
            assert!(!matches!(answered.await, Ok(Ok(_))));
        }
        assert_eq!(opened.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn abandoned_calls_are_dropped_except_heartbeats() {
        let (sender, mut queue) = mpsc::channel(8);
        let mut awaited = Vec::new();
        let calls = [
            (Kind::Append, 9_000, false),
            (Kind::Append, 60, false),
            (Kind::Append, 5_000, true),
            (Kind::Drain, 1, false),
            (Kind::Append, 7_000, false),
            (Kind::Drain, 1, true),
        ];
        for (kind, len, is_awaited) in calls {
            let (answer, answered) = oneshot::channel();
            let call = Call { group: GroupId(1), kind, body: vec![0; len].into() };
            assert!(sender.try_send(QueuedCall { call, answer }).is_ok());
            awaited.extend(is_awaited.then_some(answered));
        }
        let (first, mut pending, mut next_id) = (queue.try_recv().unwrap(), Pending::new(), 0);
        let message = build_message(first, &mut queue, &mut pending, &mut next_id);
        let sent: Vec<usize> = message.requests.iter().map(|request| request.body.len()).collect();
        assert_eq!(sent, [60, 5_000, 1], "only the heartbeat and the awaited calls must be sent");
        assert_eq!(pending.len(), 3);
    }
}
