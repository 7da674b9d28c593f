//! The client-to-node transport on the simulated network. It stands in for the gRPC streams and calls.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, abortable};
use futures::{FutureExt as _, Stream, StreamExt as _};
use quorate_client::wire::{Incoming, ReportError, Wire, WireError};
use quorate_node::internals::node::Node;
use quorate_node::internals::services::{Frames, NO_CLUSTER};
use quorate_proto::v1::limits_batches_server::LimitsBatches as _;
use quorate_proto::{capabilities, trailers, v1};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::{UnboundedReceiverStream, WatchStream};
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::net::{ChannelId, Net};
use super::nodes::Nodes;
use super::tap::Tap;
use crate::common::layout::{MachineId, machine_of};

/// The timeout for opening a stream.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// A client's transport to the nodes.
#[derive(Clone)]
pub struct SimWire {
    /// The client's machine.
    pub machine_id: MachineId,
    /// The simulated network.
    pub net: Net,
    /// The running nodes, by machine.
    pub nodes: Nodes,
    /// Whether the client has died. Nothing that a dead client sends reaches a node.
    pub dead: Arc<AtomicBool>,
    /// The record of frames and their answers.
    pub tap: Tap,
}

/// The handle through which deliveries reach the receiving end of a stream. Closing it ends the stream.
struct Inbox<T>(Arc<Mutex<Option<mpsc::UnboundedSender<T>>>>);

impl<T> Clone for Inbox<T> {
    fn clone(&self) -> Self {
        Inbox(Arc::clone(&self.0))
    }
}

impl<T> Inbox<T> {
    fn new() -> (Inbox<T>, mpsc::UnboundedReceiver<T>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Inbox(Arc::new(Mutex::new(Some(sender)))), receiver)
    }

    fn push(&self, message: T) {
        if let Some(sender) = &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            // If the receiver has been dropped, the message is discarded.
            let _ = sender.send(message);
        }
    }

    fn close(&self) {
        let sender = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        drop(sender);
    }
}

/// The responses on a connection. Dropping the stream closes the connection.
struct ResponseStream<T> {
    response_channel: ChannelId,
    net: Net,
    stream: UnboundedReceiverStream<Result<T, WireError>>,
}

impl<T> Stream for ResponseStream<T> {
    type Item = Result<T, WireError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.stream.poll_next_unpin(context)
    }
}

impl<T> Drop for ResponseStream<T> {
    fn drop(&mut self) {
        self.net.hang_up(self.response_channel);
    }
}

/// The client's end of a connection to a node.
struct Connection<T> {
    to: MachineId,
    request_channel: ChannelId,
    response_channel: ChannelId,
    inbox: Inbox<Result<T, WireError>>,
    responses: ResponseStream<T>,
}

impl SimWire {
    /// Returns a copy of this transport for a new client, with its own `dead` flag.
    pub fn for_new_client(&self) -> SimWire {
        SimWire { dead: Arc::default(), tap: self.tap.for_new_client(), ..self.clone() }
    }

    /// Runs `call` on the node of machine `to`. The receiver fails or stays pending if a message is lost.
    pub fn unary<F>(
        &self,
        to: MachineId,
        call: impl FnOnce(Arc<Node>) -> F + Send + 'static,
    ) -> oneshot::Receiver<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (answer, answered) = oneshot::channel();
        let SimWire { machine_id, net, nodes, .. } = self.clone();
        let serve = async move {
            let Some(node) = nodes.get(to) else { return };
            let response = call(node).await;
            net.send(to, machine_id, Box::new(move || _ = answer.send(response)), || None);
        };
        self.net.send(machine_id, to, Box::new(move || drop(tokio::spawn(serve))), || None);
        answered
    }

    fn is_dead(&self) -> bool {
        self.dead.load(Ordering::Relaxed)
    }

    fn connect<T: Send + 'static>(&self, address: &str) -> Result<Connection<T>, WireError> {
        if self.is_dead() {
            return Err(WireError::new("the client has died"));
        }
        let to = machine_of(address).ok_or_else(|| WireError::new("unknown address"))?;
        let (request_channel, response_channel) =
            self.net.connect(self.machine_id, to).ok_or_else(|| WireError::new("connection refused"))?;
        let (inbox, incoming) = Inbox::new();
        let broken = inbox.clone();
        let delivery = move || {
            broken.push(Err(WireError::new("the stream broke")));
            broken.close();
        };
        self.net.on_break(response_channel, Box::new(delivery));
        let responses =
            ResponseStream { response_channel, net: self.net.clone(), stream: UnboundedReceiverStream::new(incoming) };
        Ok(Connection { to, request_channel, response_channel, inbox, responses })
    }

    /// Calls `answers` on the node to open the response stream, and waits for the node's confirmation.
    async fn open_stream<T: Send + 'static, S>(
        &self,
        connection: &Connection<T>,
        answers: impl FnOnce(Arc<Node>) -> Result<S, &'static str> + Send + 'static,
    ) -> Result<(), WireError>
    where
        S: Stream<Item = T> + Send + Unpin + 'static,
    {
        let (confirm, confirmed) = oneshot::channel();
        let (net, nodes) = (self.net.clone(), self.nodes.clone());
        let (to, response_channel, inbox) = (connection.to, connection.response_channel, connection.inbox.clone());
        let open = move || {
            let answers = nodes.get(to).ok_or("the node is still starting").and_then(answers);
            let opened = answers.as_ref().map(|_| ()).map_err(|problem| *problem);
            net.stream(response_channel, Box::new(move || _ = confirm.send(opened)));
            if let Ok(answers) = answers {
                tokio::spawn(forward(net, response_channel, inbox, answers));
            }
        };
        self.net.stream(connection.request_channel, Box::new(open));
        match tokio::time::timeout(STREAM_OPEN_TIMEOUT, confirmed).await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Ok(Err(problem))) => Err(WireError::new(problem)),
            Ok(Err(_)) | Err(_) => Err(WireError::new("the node did not open the stream")),
        }
    }
}

/// Runs one attempt of a unary call on `node`, as a batch of one.
async fn run_call(node: Option<Arc<Node>>, call: v1::BatchedCall) -> Result<v1::BatchedResult, Status> {
    let node = node.ok_or_else(|| Status::unavailable("the node is still starting"))?;
    let mut request = with_capabilities(v1::LimitsBatch { calls: vec![call] });
    request.metadata_mut().insert(trailers::ATTEMPT_ONLY, MetadataValue::from_static("true"));
    let mut results = node.limits().run(request).await?.into_inner();
    results.next().await.expect("each call of a batch has a result")
}

/// Forwards the node's responses to the client until the connection closes.
async fn forward<T: Send + 'static>(
    net: Net,
    response_channel: ChannelId,
    inbox: Inbox<Result<T, WireError>>,
    mut answers: impl Stream<Item = T> + Unpin,
) {
    while let Some(answer) = answers.next().await {
        if !net.is_open(response_channel) {
            return;
        }
        let inbox = inbox.clone();
        net.stream(response_channel, Box::new(move || inbox.push(Ok(answer))));
    }
    net.stream(response_channel, Box::new(move || inbox.close()));
}

impl Wire for SimWire {
    fn watch(
        &self,
        address: &str,
        client: v1::WatchTopologyRequest,
    ) -> BoxFuture<'static, Result<Incoming<v1::TopologyUpdate>, WireError>> {
        let (wire, address) = (self.clone(), address.to_owned());
        async move {
            let connection = wire.connect(&address)?;
            let answers = move |node: Arc<Node>| {
                let topology = node.topology();
                let known = topology.borrow().as_ref().map(|snapshot| snapshot.client_policy_version(&client));
                let Some(mut known) = known else { return Err(NO_CLUSTER) };
                let updates = WatchStream::new(topology);
                Ok(updates.filter_map(move |snapshot| {
                    std::future::ready(snapshot.map(|snapshot| snapshot.message(&mut known)))
                }))
            };
            wire.open_stream(&connection, answers).await?;
            Ok(connection.responses.boxed())
        }
        .boxed()
    }

    /// Gives each call a connection of its own, so that calls overtake each other, and can arrive after they have failed.
    fn call(
        &self,
        address: &str,
        call: v1::BatchedCall,
    ) -> Option<BoxFuture<'static, Result<v1::BatchedResult, Status>>> {
        let (wire, address) = (self.clone(), address.to_owned());
        let attempt = async move {
            let Connection { to, request_channel, response_channel, inbox, mut responses } =
                wire.connect(&address).map_err(|problem| Status::unavailable(problem.to_string()))?;
            // gRPC drops the handler of a call whose caller has gone, unless the call shares a batch with others.
            let is_alone = wire.tap.record_call(&call).is_multiple_of(2);
            let (net, nodes) = (wire.net.clone(), wire.nodes.clone());
            let (serve, handler) = abortable(async move {
                let result = run_call(nodes.get(to), call).await;
                net.stream(response_channel, Box::new(move || inbox.push(Ok(result))));
            });
            if is_alone {
                wire.net.on_break(request_channel, Box::new(move || handler.abort()));
            }
            wire.net.stream(request_channel, Box::new(move || drop(tokio::spawn(serve))));
            match responses.next().await {
                Some(Ok(result)) => result,
                _ => Err(Status::unknown("the connection broke")),
            }
        };
        Some(attempt.boxed())
    }

    fn report(&self, address: &str, _: v1::FalsePositiveReport) -> BoxFuture<'static, Result<(), ReportError>> {
        // False-positive reports affect no limit, so the workload never sends one.
        let problem =
            WireError::new(format!("cannot send a report to {address}: the simulator does not support reports"));
        std::future::ready(Err(ReportError::NotReached(problem))).boxed()
    }

    fn frames(
        &self,
        address: &str,
        _: &[u8],
        mut frames: mpsc::Receiver<v1::Frame>,
    ) -> BoxFuture<'static, Result<Incoming<v1::FrameAnswer>, WireError>> {
        let (wire, address) = (self.clone(), address.to_owned());
        async move {
            let connection = wire.connect(&address)?;
            let (node_inbox, arriving) = Inbox::new();
            let broken = node_inbox.clone();
            wire.net.on_break(connection.request_channel, Box::new(move || broken.close()));
            let (tap, response_channel) = (wire.tap.clone(), connection.response_channel);
            let answers = move |node: Arc<Node>| {
                if node.topology().borrow().is_none() {
                    return Err(NO_CLUSTER);
                }
                let answers = Frames::new(Arc::clone(node.ingress()), UnboundedReceiverStream::new(arriving));
                Ok(answers.inspect(move |answer| tap.record_answer(response_channel, answer)))
            };
            wire.open_stream(&connection, answers).await?;
            let (net, request_channel) = (wire.net.clone(), connection.request_channel);
            tokio::spawn(async move {
                while let Some(frame) = frames.recv().await {
                    wire.tap.record_frame(response_channel, &frame);
                    if wire.is_dead() || !net.is_open(request_channel) {
                        return;
                    }
                    let inbox = node_inbox.clone();
                    net.stream(request_channel, Box::new(move || inbox.push(frame)));
                }
                net.stream(request_channel, Box::new(move || node_inbox.close()));
            });
            Ok(connection.responses.boxed())
        }
        .boxed()
    }
}

/// Wraps `message` in a request that announces this release's capabilities, as the CLI does.
pub fn with_capabilities<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(capabilities::HEADER, MetadataValue::from_static(capabilities::CURRENT));
    request
}
