//! The task that keeps one topology stream open to any responsive node.
//!
//! It rotates through the configured endpoints and all nodes in the topology. It switches to the next one if the stream
//! ends, if no first update arrives in time, or if the engine suspects that another node knows a newer leader or newer
//! policies.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures::StreamExt as _;
use quorate_proto::v1;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::backoff::Jitter;
use crate::caps;
use crate::queue::routes::Routes;
use crate::transport::wire::{Incoming, Wire, WireError};

/// A topology update and the address of the node that sent it.
pub(crate) struct TopologyReport {
    pub(crate) address: String,
    pub(crate) update: v1::TopologyUpdate,
}

/// The last error of each address that failed to deliver a usable topology.
#[derive(Debug, Default)]
pub(crate) struct EndpointErrors(Mutex<BTreeMap<String, String>>);

impl EndpointErrors {
    /// Records `problem` for `address`. Returns whether it differs from the previous error of that address.
    pub(crate) fn record(&self, address: &str, problem: &str) -> bool {
        let before = self.lock().insert(address.to_owned(), problem.to_owned());
        before.is_none_or(|before| before != problem)
    }

    pub(crate) fn has(&self, address: &str) -> bool {
        self.lock().contains_key(address)
    }

    pub(crate) fn clear(&self) {
        self.lock().clear();
    }

    pub(crate) fn summary(&self) -> String {
        let all = self.lock();
        all.iter().map(|(address, problem)| format!("{address}: {problem}")).collect::<Vec<_>>().join("; ")
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The engine's reason for asking the watch to switch to another node.
pub(crate) enum SwitchNode {
    /// A shard has stopped responding, or the watched node's topology is stale.
    Stalled,
    /// The watched node sent an unusable topology.
    Unusable,
}

pub(crate) struct TopologyWatch {
    pub(crate) wire: Arc<dyn Wire>,
    pub(crate) endpoints: Vec<String>,
    pub(crate) routes: Arc<ArcSwapOption<Routes>>,
    pub(crate) reports: mpsc::Sender<TopologyReport>,
    pub(crate) switch_node: mpsc::Receiver<SwitchNode>,
    pub(crate) endpoint_errors: Arc<EndpointErrors>,
    pub(crate) jitter: Jitter,
}

/// The reason why the watch stopped reading a stream.
enum StreamExit {
    /// The engine has stopped.
    Shutdown,
    /// The engine asked for an immediate switch.
    Switch,
    Failed,
    /// The node sent an unusable topology.
    Unusable,
}

impl TopologyWatch {
    /// Runs the watch until the engine stops.
    pub(crate) async fn run(mut self) {
        let mut at = self.jitter.below(self.endpoints.len().max(1));
        let mut failures: u32 = 0;
        loop {
            let address = self.candidate(at);
            at = at.wrapping_add(1);
            let before = failures;
            match self.read_stream(&address, &mut failures).await {
                StreamExit::Shutdown => return,
                StreamExit::Switch => continue,
                StreamExit::Failed => {}
                // An unusable topology counts as a failure, so undo the reset of the backoff that its arrival caused.
                StreamExit::Unusable => failures = before,
            }
            failures = failures.saturating_add(1);
            let wait = self.backoff(failures);
            tokio::select! {
                biased;
                () = sleep(wait) => {}
                request = self.switch_node.recv() => if request.is_none() { return },
            }
        }
    }

    /// Returns the backoff before the next node. It grows with each full round over the endpoints, not with each
    /// failure.
    fn backoff(&mut self, failures: u32) -> Duration {
        let rounds = failures / self.endpoints.len().max(1) as u32;
        self.jitter.backoff(rounds + 1)
    }

    fn candidate(&self, at: usize) -> String {
        let mut all = self.endpoints.clone();
        if let Some(routes) = self.routes.load().as_ref() {
            all.extend(
                routes
                    .topology
                    .nodes
                    .iter()
                    .map(|node| node.address.clone())
                    .filter(|one| !self.endpoints.contains(one)),
            );
        }
        let at = at % all.len().max(1);
        all.into_iter().nth(at).unwrap_or_default()
    }

    async fn read_stream(&mut self, address: &str, failures: &mut u32) -> StreamExit {
        let mut updates = match self.open(address).await {
            Ok(updates) => updates,
            Err(why) => return self.failed(address, &why),
        };
        // Discard switch requests that were meant for the previous stream.
        while self.switch_node.try_recv().is_ok() {}
        let mut first = true;
        loop {
            let next = async {
                if first { timeout(caps::DIAL_TIMEOUT, updates.next()).await.ok() } else { Some(updates.next().await) }
            };
            tokio::select! {
                biased;
                request = self.switch_node.recv() => match request {
                    None => return StreamExit::Shutdown,
                    Some(SwitchNode::Stalled) => return StreamExit::Switch,
                    Some(SwitchNode::Unusable) => return StreamExit::Unusable,
                },
                next = next => match next {
                    Some(Some(Ok(update))) => {
                        (first, *failures) = (false, 0);
                        if self.reports.send(TopologyReport { address: address.to_owned(), update }).await.is_err() {
                            return StreamExit::Shutdown;
                        }
                    }
                    Some(Some(Err(why))) => return self.failed(address, &why),
                    Some(None) => return self.failed(address, &WireError::new("the node closed the topology stream")),
                    None => return self.failed(address, &WireError::new(format!("no topology within {:?}", caps::DIAL_TIMEOUT))),
                },
            }
        }
    }

    async fn open(&self, address: &str) -> Result<Incoming<v1::TopologyUpdate>, WireError> {
        let routes = self.routes.load_full().filter(|routes| routes.topology.live_clients > 0);
        let request = routes.map(|routes| v1::WatchTopologyRequest {
            counted_by: routes.topology.cluster_id.clone().into(),
            policy_version: routes.policies.set.version.0,
        });
        match timeout(caps::DIAL_TIMEOUT, self.wire.watch(address, request.unwrap_or_default())).await {
            Ok(opened) => opened,
            Err(_) => Err(WireError::new(format!("no response within {:?}", caps::DIAL_TIMEOUT))),
        }
    }

    fn failed(&self, address: &str, why: &WireError) -> StreamExit {
        tracing::debug!(address, %why, "no topology from this node; trying the next");
        self.endpoint_errors.record(address, &why.0);
        StreamExit::Failed
    }
}
