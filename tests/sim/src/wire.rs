//! The client-to-node transport on the simulated network. It stands in for the gRPC streams.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use quorate_client::wire::{Incoming, ReportError, Wire, WireError};
use quorate_node::node::Node;
use quorate_node::services::{Frames, NO_CLUSTER};
use quorate_proto::v1;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::{UnboundedReceiverStream, WatchStream};

use crate::net::{LaneId, Machine, Net};
use crate::peers::{Nodes, machine_of};

/// The timeout for opening a stream.
const OPEN: Duration = Duration::from_secs(2);

/// A client's transport to the nodes.
#[derive(Clone)]
pub struct SimWire {
    /// The client's machine.
    pub here: Machine,
    /// The simulated network.
    pub net: Net,
    /// The running nodes, by machine.
    pub nodes: Nodes,
    /// Whether the client has died. Nothing that a dead client sends reaches a node.
    pub dead: Arc<AtomicBool>,
}

/// The handle through which deliveries reach the receiving end of a stream. Closing it ends the stream.
struct Ear<T>(Arc<Mutex<Option<mpsc::UnboundedSender<T>>>>);

impl<T> Clone for Ear<T> {
    fn clone(&self) -> Self {
        Ear(Arc::clone(&self.0))
    }
}

impl<T> Ear<T> {
    fn new() -> (Ear<T>, mpsc::UnboundedReceiver<T>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Ear(Arc::new(Mutex::new(Some(sender)))), receiver)
    }

    fn tell(&self, what: T) {
        if let Some(sender) = &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            // If the receiver has been dropped, the message is discarded.
            let _ = sender.send(what);
        }
    }

    fn close(&self) {
        let sender = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        drop(sender);
    }
}

/// The responses on a connection. Dropping the stream closes the connection.
struct Coming<T> {
    back: LaneId,
    net: Net,
    stream: UnboundedReceiverStream<Result<T, WireError>>,
}

impl<T> Stream for Coming<T> {
    type Item = Result<T, WireError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.stream.poll_next_unpin(context)
    }
}

impl<T> Drop for Coming<T> {
    fn drop(&mut self) {
        self.net.hang_up(self.back);
    }
}

/// The client's end of a connection to a node.
struct Connection<T> {
    to: Machine,
    there: LaneId,
    back: LaneId,
    ear: Ear<Result<T, WireError>>,
    coming: Coming<T>,
}

impl SimWire {
    /// Returns a copy of this transport for a new client, with its own `dead` flag.
    pub fn anew(&self) -> SimWire {
        SimWire { dead: Arc::default(), ..self.clone() }
    }

    fn is_dead(&self) -> bool {
        self.dead.load(Ordering::Relaxed)
    }

    fn connect<T: Send + 'static>(&self, address: &str) -> Result<Connection<T>, WireError> {
        if self.is_dead() {
            return Err(WireError::new("the client has died"));
        }
        let to = machine_of(address).ok_or_else(|| WireError::new("unknown address"))?;
        let (there, back) = self.net.connect(self.here, to).ok_or_else(|| WireError::new("connection refused"))?;
        let (ear, incoming) = Ear::new();
        let broken = ear.clone();
        let deed = move || {
            broken.tell(Err(WireError::new("the stream broke")));
            broken.close();
        };
        self.net.on_break(back, Box::new(deed));
        let coming = Coming { back, net: self.net.clone(), stream: UnboundedReceiverStream::new(incoming) };
        Ok(Connection { to, there, back, ear, coming })
    }

    /// Calls `answers` on the node to open the response stream, and waits for the node's confirmation.
    async fn begin<T: Send + 'static, S>(
        &self,
        connection: &Connection<T>,
        answers: impl FnOnce(Arc<Node>) -> Result<S, &'static str> + Send + 'static,
    ) -> Result<(), WireError>
    where
        S: Stream<Item = T> + Send + Unpin + 'static,
    {
        let (told, begun) = oneshot::channel();
        let (net, nodes) = (self.net.clone(), self.nodes.clone());
        let (to, back, ear) = (connection.to, connection.back, connection.ear.clone());
        let begin = move || {
            let answers = nodes.get(to).ok_or("the node is still starting").and_then(answers);
            let begins = answers.as_ref().map(|_| ()).map_err(|problem| *problem);
            net.stream(back, Box::new(move || _ = told.send(begins)));
            if let Ok(answers) = answers {
                tokio::spawn(forward(net, back, ear, answers));
            }
        };
        self.net.stream(connection.there, Box::new(begin));
        match tokio::time::timeout(OPEN, begun).await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Ok(Err(problem))) => Err(WireError::new(problem)),
            Ok(Err(_)) | Err(_) => Err(WireError::new("the node did not open the stream")),
        }
    }
}

/// Forwards the node's responses to the client until the connection closes.
async fn forward<T: Send + 'static>(
    net: Net,
    back: LaneId,
    ear: Ear<Result<T, WireError>>,
    mut answers: impl Stream<Item = T> + Unpin,
) {
    while let Some(answer) = answers.next().await {
        if !net.is_open(back) {
            return;
        }
        let ear = ear.clone();
        net.stream(back, Box::new(move || ear.tell(Ok(answer))));
    }
    net.stream(back, Box::new(move || ear.close()));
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
                let newest = node.topology();
                let known = newest.borrow().as_ref().map(|news| news.known_to(&client));
                let Some(mut known) = known else { return Err(NO_CLUSTER) };
                let updates = WatchStream::new(newest);
                Ok(updates.filter_map(move |news| std::future::ready(news.map(|news| news.message(&mut known)))))
            };
            wire.begin(&connection, answers).await?;
            Ok(connection.coming.boxed())
        }
        .boxed()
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
            let (node_ear, arriving) = Ear::new();
            let broken = node_ear.clone();
            wire.net.on_break(connection.there, Box::new(move || broken.close()));
            let answers = |node: Arc<Node>| {
                if node.topology().borrow().is_none() {
                    return Err(NO_CLUSTER);
                }
                Ok(Frames::new(Arc::clone(node.ingress()), UnboundedReceiverStream::new(arriving)))
            };
            wire.begin(&connection, answers).await?;
            let (net, there) = (wire.net.clone(), connection.there);
            tokio::spawn(async move {
                while let Some(frame) = frames.recv().await {
                    if wire.is_dead() || !net.is_open(there) {
                        return;
                    }
                    let ear = node_ear.clone();
                    net.stream(there, Box::new(move || ear.tell(frame)));
                }
                net.stream(there, Box::new(move || node_ear.close()));
            });
            Ok(connection.coming.boxed())
        }
        .boxed()
    }
}
