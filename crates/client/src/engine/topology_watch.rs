//! The task that keeps one topology stream open to any responsive node.
//!
//! It rotates through the configured endpoints and all nodes in the topology. It switches to the next one if the stream
//! ends, or if the engine suspects that another node knows a newer leader or newer policies.
//!
//! Nodes are dialed concurrently, a short delay apart, and the first that sends a topology wins. The delay doubles with
//! each quick switch, so that a node that is fast but stale, or of another cluster, cannot keep beating the others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorate_proto::v1;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

use super::endpoint_errors::EndpointErrors;
use crate::backoff::Jitter;
use crate::caps;
use crate::queue::routes::Routes;
use crate::transport::grpc::STILL_RESOLVING;
use crate::transport::wire::{Incoming, Wire, WireError};

const STREAM_CLOSED: &str = "the node closed the topology stream";
const CLUSTER_TOO_OLD: &str =
    "the cluster version is too low for this client; upgrade the nodes, and run `quorate cluster upgrade`";

/// A topology update and the address of the node that sent it.
pub(crate) struct TopologyReport {
    pub(crate) address: String,
    pub(crate) update: v1::TopologyUpdate,
}

/// The engine's reason for asking the watch to switch to another node.
pub(crate) enum SwitchNode {
    /// A shard has stopped responding, or the watched node's topology is stale. The node at this address is silent, so it
    /// is asked last.
    Stalled(Option<String>),
    /// The watched node sent an unusable topology.
    Unusable,
}

pub(crate) struct TopologyWatch {
    pub(crate) wire: Arc<dyn Wire>,
    pub(crate) endpoints: Vec<String>,
    pub(crate) routes: Arc<ArcSwapOption<Routes>>,
    /// Timeout of one attempt, from the name lookup to the first update.
    pub(crate) dial_timeout: Duration,
    /// How long to wait for one node before also dialing the next.
    pub(crate) stagger: Duration,
    pub(crate) reports: mpsc::Sender<TopologyReport>,
    pub(crate) switch_node: mpsc::Receiver<SwitchNode>,
    pub(crate) endpoint_errors: Arc<EndpointErrors>,
    pub(crate) jitter: Jitter,
}

/// The reason why the watch stopped reading a stream.
enum StreamExit {
    /// The engine has stopped.
    Shutdown,
    /// The engine asked for an immediate switch, preferably not to this address.
    Switch(Option<String>),
    Failed,
    /// The node sent an unusable topology.
    Unusable,
}

/// The watch's position in its rotation through the nodes.
struct Rotation {
    /// The index of the next node to dial.
    at: usize,
    /// Consecutive failures, over all nodes.
    failures: u32,
    /// The time at which to dial the next node.
    next_dial: Instant,
}

/// A topology stream that has delivered its first update.
struct Opened {
    first: v1::TopologyUpdate,
    rest: Incoming<v1::TopologyUpdate>,
}

impl TopologyWatch {
    /// Runs the watch until the engine stops.
    pub(crate) async fn run(mut self) {
        let at = self.jitter.below(self.endpoints.len().max(1));
        let mut rotation = Rotation { at, failures: 0, next_dial: Instant::now() };
        let mut stagger = self.stagger;
        while let Some((address, opened)) = self.dial(&mut rotation, stagger).await {
            let opened_at = Instant::now();
            let exit = self.read_stream(&address, opened).await;
            stagger = match exit {
                StreamExit::Switch(_) | StreamExit::Unusable
                    if opened_at.elapsed() < caps::DIAL_STAGGER_RESET_TIMEOUT =>
                {
                    // At the maximum, a silent node is recorded as unresponsive before the next one can win.
                    (2 * stagger).clamp(caps::DIAL_STAGGER_DELAY, caps::DIAL_TIMEOUT + caps::DIAL_STAGGER_DELAY)
                }
                _ => self.stagger,
            };
            match exit {
                StreamExit::Shutdown => return,
                StreamExit::Switch(silent) => {
                    if let Some((at, _)) = self.candidate(rotation.at, &BTreeSet::from_iter(silent)) {
                        rotation.at = at;
                    }
                    (rotation.failures, rotation.next_dial) = (0, Instant::now());
                }
                StreamExit::Failed => {
                    rotation.failures = 0;
                    self.back_off(&mut rotation);
                }
                StreamExit::Unusable => self.back_off(&mut rotation),
            }
        }
    }

    /// Dials nodes, `stagger` apart, until one sends a topology. Returns `None` if the engine stops first.
    async fn dial(&mut self, rotation: &mut Rotation, stagger: Duration) -> Option<(String, Opened)> {
        let (mut attempts, mut pending) = (FuturesUnordered::new(), BTreeSet::new());
        let mut is_due = rotation.next_dial <= Instant::now();
        let mut may_dial = true;
        loop {
            if std::mem::take(&mut is_due) {
                let candidate = self.candidate(rotation.at, &pending);
                may_dial = candidate.is_some();
                if let Some((at, address)) = candidate {
                    (rotation.at, rotation.next_dial) = (at + 1, Instant::now() + stagger);
                    pending.insert(address.clone());
                    let attempt = self.attempt(address.clone());
                    attempts.push(async move { (at, address, attempt.await) });
                }
            }
            tokio::select! {
                biased;
                Some((at, address, result)) = attempts.next() => match result {
                    Ok(opened) => {
                        self.endpoint_errors.forget_refusals();
                        rotation.at = at + 1;
                        return Some((address, opened));
                    }
                    Err(why) => {
                        self.record_failure(&address, &why);
                        pending.remove(&address);
                        self.back_off(rotation);
                        // Once every endpoint has been tried, a refused client need not hurry.
                        if why.is_refusal() && self.endpoint_errors.is_refused() {
                            rotation.next_dial += caps::REFUSED_REDIAL_INTERVAL;
                        }
                        may_dial = true;
                    }
                },
                () = sleep_until(rotation.next_dial), if may_dial => is_due = true,
                request = self.switch_node.recv() => {
                    request?;
                    is_due = attempts.is_empty();
                }
            }
        }
    }

    /// Counts a failure and delays the next dial. The backoff grows with each full round over the endpoints, not with
    /// each failure.
    fn back_off(&mut self, rotation: &mut Rotation) {
        rotation.failures = rotation.failures.saturating_add(1);
        let rounds = rotation.failures / self.endpoints.len().max(1) as u32;
        rotation.next_dial = Instant::now() + self.jitter.backoff(rounds.saturating_add(1));
    }

    /// Returns the index and address of the first node from index `from` on that is not `pending`, or `None` if no
    /// further node can be dialed.
    fn candidate(&self, from: usize, pending: &BTreeSet<String>) -> Option<(usize, String)> {
        if pending.len() >= caps::ENDPOINTS {
            return None;
        }
        let routes = self.routes.load();
        let nodes = routes.iter().flat_map(|routes| &routes.topology.nodes).map(|node| &node.address);
        let all: Vec<_> = self.endpoints.iter().chain(nodes.filter(|one| !self.endpoints.contains(one))).collect();
        let at = (from..from + all.len()).map(|at| at % all.len()).find(|at| !pending.contains(all[*at]))?;
        Some((at, all[at].clone()))
    }

    /// Opens a stream to `address` and waits for its first update. A node that takes longer than
    /// [`caps::DIAL_TIMEOUT`] is recorded as unresponsive, while the attempt goes on.
    fn attempt(&self, address: String) -> impl Future<Output = Result<Opened, WireError>> + use<> {
        let routes = self.routes.load_full().filter(|routes| routes.topology.live_clients > 0);
        let mut request = v1::WatchTopologyRequest { accepts_differences: true, ..Default::default() };
        if let Some(routes) = routes {
            request.counted_by = routes.topology.cluster_id.clone().into();
            request.policy_version = routes.policies.set.version().0;
        }
        let watch = self.wire.watch(&address, request);
        let (wire, endpoint_errors, dial_timeout) =
            (self.wire.clone(), self.endpoint_errors.clone(), self.dial_timeout);
        async move {
            let mut open = std::pin::pin!(async {
                let mut rest = watch.await?;
                let first = rest.next().await.unwrap_or_else(|| Err(WireError::new(STREAM_CLOSED)))?;
                if first.cluster_version < caps::CLUSTER_VERSION_MIN {
                    return Err(WireError::new(CLUSTER_TOO_OLD));
                }
                Ok(Opened { first, rest })
            });
            let silent = |waited: Duration| match wire.is_resolving(&address) {
                true => WireError::new(STILL_RESOLVING),
                false => WireError::new(format!("no topology within {waited:?}")),
            };
            if let Ok(result) = timeout(caps::DIAL_TIMEOUT, &mut open).await {
                return result;
            }
            endpoint_errors.record(&address, &silent(caps::DIAL_TIMEOUT).0);
            let left = dial_timeout.saturating_sub(caps::DIAL_TIMEOUT);
            timeout(left, open).await.unwrap_or_else(|_| Err(silent(dial_timeout)))
        }
    }

    async fn read_stream(&mut self, address: &str, opened: Opened) -> StreamExit {
        // Discard switch requests that were meant for the previous stream.
        while self.switch_node.try_recv().is_ok() {}
        let Opened { first: mut update, mut rest } = opened;
        loop {
            if self.reports.send(TopologyReport { address: address.to_owned(), update }).await.is_err() {
                return StreamExit::Shutdown;
            }
            let next = tokio::select! {
                biased;
                request = self.switch_node.recv() => return match request {
                    None => StreamExit::Shutdown,
                    Some(SwitchNode::Stalled(silent)) => StreamExit::Switch(silent),
                    Some(SwitchNode::Unusable) => StreamExit::Unusable,
                },
                next = rest.next() => next.unwrap_or_else(|| Err(WireError::new(STREAM_CLOSED))),
            };
            update = match next {
                Ok(update) => update,
                Err(why) => {
                    self.record_failure(address, &why);
                    return StreamExit::Failed;
                }
            };
        }
    }

    fn record_failure(&self, address: &str, why: &WireError) {
        tracing::debug!(address, %why, "received no topology from this node; trying the next");
        self.endpoint_errors.record_failure(address, why);
    }
}
