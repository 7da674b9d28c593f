//! The node-to-node transport on the simulated network. It stands in for the gRPC streams between real nodes.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, TryFutureExt as _, ready};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use quorate_core::{GroupId, Index, NodeId};
use quorate_node::internals::identity::Identity;
use quorate_node::internals::node::Node;
use quorate_node::internals::services::NO_CLUSTER;
use quorate_node::internals::transport::{
    Call, CallError, Directory, JoinError, JoinTransport, SnapshotOut, Transport,
};
use quorate_proto::v1;
use quorate_proto::v1::peer_request::Kind;
use tokio::sync::oneshot;

use crate::check::observer::Observer;
use crate::common::coverage::{Coverage, Fault};
use crate::common::layout::{MachineId, machine_of};
use crate::environment::net::{Delivery, Net};
use crate::environment::nodes::Nodes;

/// The number of keys from which a snapshot counts as large.
const LARGE_SNAPSHOT_KEYS: u64 = 3_000;
/// The timeout for sending or fetching a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for a bootstrap or join call, in which one side is not a cluster member yet.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// One machine's access to the other nodes. Implements the bootstrap and join calls.
#[derive(Clone)]
pub struct Peers {
    /// The local machine.
    pub machine_id: MachineId,
    /// The simulated network.
    pub net: Net,
    /// The running nodes, by machine.
    pub nodes: Nodes,
    /// The observer, which sees every outgoing append.
    pub observer: Observer,
    /// The fault counters.
    pub coverage: Coverage,
}

/// The transport of a cluster member, which looks up the other members' addresses in a [`Directory`].
#[derive(Clone)]
pub struct Links {
    me: Identity,
    directory: Directory,
    peers: Peers,
}

impl std::fmt::Debug for Links {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Links of {}", self.me.node)
    }
}

impl std::fmt::Debug for Peers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Peers of machine {}", self.machine_id)
    }
}

type Work<T> = BoxFuture<'static, Result<T, String>>;
type PendingResponse<T> = oneshot::Receiver<Result<T, String>>;

fn fail<T: Send + 'static>(problem: &str) -> Work<T> {
    ready(Err(problem.to_owned())).boxed()
}

impl Peers {
    /// Returns the transport for the member `me`.
    pub fn links(self, me: Identity, directory: Directory) -> Links {
        Links { me, directory, peers: self }
    }

    /// Returns the machine to which `address` leads from here.
    fn resolve(&self, address: &str) -> Option<MachineId> {
        self.net.resolve(self.machine_id, machine_of(address)?)
    }

    /// Sends `work` to run on machine `destination`, in order with earlier calls, and returns the receiver for its
    /// result. Returns `None` if the machine is down or firewalled.
    fn send_call<T: Send + 'static>(
        &self,
        destination: MachineId,
        work: impl FnOnce(&Nodes) -> Work<T> + Send + 'static,
        copy: impl FnOnce() -> Option<Delivery>,
    ) -> Option<PendingResponse<T>> {
        if destination != self.machine_id && self.net.is_firewalled(destination) {
            self.coverage.count(Fault::CallsRefused);
            return None;
        }
        let (answer, answered) = oneshot::channel();
        let delivery = self.delivery(destination, work, Some(answer));
        self.net.send(self.machine_id, destination, delivery, copy).then_some(answered)
    }

    /// Returns the delivery that starts `work` on arrival and, if `answer` is set, sends the result back when it is
    /// ready.
    fn delivery<T: Send + 'static>(
        &self,
        destination: MachineId,
        work: impl FnOnce(&Nodes) -> Work<T> + Send + 'static,
        answer: Option<oneshot::Sender<Result<T, String>>>,
    ) -> Delivery {
        let peers = self.clone();
        Box::new(move || {
            let work = work(&peers.nodes);
            tokio::spawn(async move {
                let done = work.await;
                let Some(answer) = answer else { return };
                peers.net.send(destination, peers.machine_id, Box::new(move || _ = answer.send(done)), || None);
            });
        })
    }

    async fn join_call<T: Send + 'static>(
        &self,
        address: &str,
        work: impl FnOnce(Arc<Node>) -> Work<T> + Send + 'static,
    ) -> Result<T, String> {
        let destination = self.resolve(address).ok_or_else(|| format!("{address}: unknown address"))?;
        let work = move |nodes: &Nodes| match nodes.get(destination) {
            Some(node) => work(node),
            None => fail("the node is still starting"),
        };
        let pending =
            self.send_call(destination, work, || None).ok_or_else(|| format!("{address}: connection refused"))?;
        let answer = tokio::time::timeout(JOIN_TIMEOUT, pending).await;
        answer.ok().and_then(Result::ok).ok_or_else(|| format!("{address}: no response"))?
    }
}

impl Links {
    fn machine(&self, node: NodeId) -> Result<MachineId, CallError> {
        let destination = self.directory.address(node).and_then(|address| self.peers.resolve(&address));
        destination.ok_or_else(|| CallError::Unreachable { node, problem: "unknown address".to_owned() })
    }
}

/// Waits up to `timeout` for the response of `node`.
async fn await_response<T>(
    node: NodeId,
    pending: Option<PendingResponse<T>>,
    timeout: Duration,
) -> Result<T, CallError> {
    let Some(pending) = pending else {
        return Err(CallError::Unreachable { node, problem: "connection refused".to_owned() });
    };
    match tokio::time::timeout(timeout, pending).await {
        Ok(Ok(Ok(answer))) => Ok(answer),
        Ok(Ok(Err(problem))) => Err(CallError::Remote { node, problem }),
        Ok(Err(_)) => Err(CallError::Lost { node, problem: "the stream broke".to_owned() }),
        Err(_) => Err(CallError::Lost { node, problem: "timed out".to_owned() }),
    }
}

/// Returns whether the network may duplicate `call`. A stream never does. A command that skips the record of its denial
/// depends on that, and so does the first attempt of a change: a node marks either when it resends it. So does a relayed
/// frame, which its client marks. A frame without a session, such as a reset, is sent at most once.
fn may_be_copied(call: &Call) -> bool {
    if call.kind == Kind::Relay {
        let relayed = v1::RelayedCall::decode(&call.body[..]).expect("a node has encoded it");
        return may_be_copied(&Call { group: call.group, kind: relayed.kind(), body: relayed.body });
    }
    if call.kind != Kind::Keys {
        return true;
    }
    let keys = v1::KeysCall::decode(&call.body[..]).expect("a node has encoded it");
    match keys.call {
        Some(v1::keys_call::Call::Command(command)) => !command.options.is_some_and(|options| options.skips_denial),
        Some(v1::keys_call::Call::Relayed(_) | v1::keys_call::Call::Frame(_)) => false,
        _ => keys.change_id.is_empty() || keys.is_resend,
    }
}

fn handle(nodes: &Nodes, destination: MachineId, from: Identity, to: NodeId, call: Call) -> Work<Bytes> {
    match (nodes.handler(destination, Identity { node: to, ..from }), nodes.get(destination)) {
        (Ok(handler), _) => handler.handle(call),
        (Err(NO_CLUSTER), Some(node)) => async move {
            node.called_by_member_of(from.cluster).await;
            Err(NO_CLUSTER.to_owned())
        }
        .boxed(),
        (Err(problem), _) => fail(problem),
    }
}

#[async_trait]
impl Transport for Links {
    fn call(&self, to: NodeId, call: Call, timeout: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let destination = match self.machine(to) {
            Ok(destination) => destination,
            Err(error) => return ready(Err(error)).boxed(),
        };
        if call.kind == Kind::Append {
            self.peers.observer.record_append(self.peers.machine_id, call.group, &call.body);
        }
        let (from, copied) = (self.me, call.clone());
        let copy = || {
            may_be_copied(&copied).then(|| {
                self.peers.delivery(destination, move |nodes| handle(nodes, destination, from, to, copied), None)
            })
        };
        let check = self.peers.observer.response_check(destination, to, call.group, call.kind);
        let work = move |nodes: &Nodes| handle(nodes, destination, from, to, call).inspect_ok(check).boxed();
        let pending = self.peers.send_call(destination, work, copy);
        await_response(to, pending, timeout).boxed()
    }

    async fn send_snapshot(&self, to: NodeId, snapshot: SnapshotOut) -> Result<Bytes, CallError> {
        let destination = self.machine(to)?;
        let SnapshotOut { group, vote, meta, length, blocks } = snapshot;
        let lost = |error: std::io::Error| CallError::Lost { node: to, problem: error.to_string() };
        let blocks: Vec<Bytes> = blocks.try_collect().await.map_err(lost)?;
        let keys = self.peers.observer.observations().keys.get(&(group, self.peers.machine_id)).copied().unwrap_or(0);
        let coverage = self.peers.coverage.clone();
        let expected = Identity { node: to, ..self.me };
        let work = move |nodes: &Nodes| -> Work<Bytes> {
            let handler = match nodes.handler(destination, expected) {
                Ok(handler) => handler,
                Err(problem) => return fail(problem),
            };
            let blocks = stream::iter(blocks.into_iter().map(Ok)).boxed();
            let installed = handler.install(SnapshotOut { group, vote, meta, length, blocks });
            let count = move |installed: Result<Bytes, String>| {
                if installed.is_ok() && group != GroupId::CONTROL {
                    coverage.count(Fault::SnapshotInstalled);
                    coverage.add(Fault::LargeSnapshotInstalled, u64::from(keys >= LARGE_SNAPSHOT_KEYS));
                }
                installed
            };
            installed.map(count).boxed()
        };
        await_response(to, self.peers.send_call(destination, work, || None), SNAPSHOT_TIMEOUT).await
    }

    async fn fetch_snapshot(
        &self,
        from: NodeId,
        group: GroupId,
        at_least: Index,
    ) -> Result<Option<SnapshotOut>, CallError> {
        let (destination, expected) = (self.machine(from)?, Identity { node: from, ..self.me });
        let work = move |nodes: &Nodes| -> Work<Option<(Bytes, u64, Vec<Bytes>)>> {
            let handler = match nodes.handler(destination, expected) {
                Ok(handler) => handler,
                Err(problem) => return fail(problem),
            };
            let found = handler.snapshot(group, at_least);
            async move {
                let Some(SnapshotOut { meta, length, blocks, .. }) = found.await? else { return Ok(None) };
                let blocks = blocks.try_collect().await.map_err(|error: std::io::Error| error.to_string())?;
                Ok(Some((meta, length, blocks)))
            }
            .boxed()
        };
        let found = await_response(from, self.peers.send_call(destination, work, || None), SNAPSHOT_TIMEOUT).await?;
        Ok(found.map(|(meta, length, blocks)| {
            let blocks = stream::iter(blocks.into_iter().map(Ok)).boxed();
            SnapshotOut { group, vote: Bytes::new(), meta, length, blocks }
        }))
    }
}

#[async_trait]
impl JoinTransport for Peers {
    async fn identify(&self, address: &str) -> Result<v1::IdentifyResponse, String> {
        self.join_call(address, |node| ready(Ok(node.identify())).boxed()).await
    }

    async fn announce(&self, address: &str, announcement: v1::Announcement) {
        let announce = move |node: Arc<Node>| {
            node.announced(&announcement);
            ready(Ok(())).boxed()
        };
        // The caller repeats its announcements.
        let _ = self.join_call(address, announce).await;
    }

    async fn assign(&self, address: &str, request: v1::AssignRequest) -> Result<(), String> {
        let assign =
            |node: Arc<Node>| async move { node.assign(request).await.map_err(|error| error.to_string()) }.boxed();
        self.join_call(address, assign).await
    }

    async fn join(&self, address: &str, request: v1::JoinRequest) -> Result<v1::JoinResponse, JoinError> {
        let admit = |node: Arc<Node>| async move { Ok(node.admit(request).await) }.boxed();
        let admitted = self.join_call(address, admit).await.map_err(JoinError::NotNow)?;
        admitted.map_err(|status| JoinError::from_status(address, &status))
    }
}
