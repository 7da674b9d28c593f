//! The in-memory transport through which clients connect to the fake nodes.

use std::collections::HashSet;
use std::future::ready;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use quorate_core::Stamp;
use quorate_proto::v1;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::{ReceiverStream, WatchStream};

use super::Nodes;
use crate::transport::wire::{Incoming, ReportError, Wire, WireError};

/// The capacity of each stream's response channel.
const RESPONSE_CAPACITY: usize = 64;

impl Wire for Nodes {
    fn watch(
        &self,
        address: &str,
        client: v1::WatchTopologyRequest,
    ) -> BoxFuture<'static, Result<Incoming<v1::TopologyUpdate>, WireError>> {
        let (nodes, address) = (self.clone(), address.to_owned());
        async move {
            let (node, cut) = nodes.resolve(&address)?;
            nodes.accept_connection(node).await;
            if nodes.lock().hung.contains(&node) {
                return Ok(futures::stream::pending().boxed());
            }
            let is_same_cluster = client.counted_by[..] == [nodes.lock().cluster_id; 16];
            let mut known = is_same_cluster.then_some(client.policy_version);
            let updates = WatchStream::new(nodes.topology.subscribe()).map(move |update| {
                let mut update = nodes.lock().stale.get(&node).cloned().unwrap_or(update);
                // Omit the policies if the client already has this version.
                update.policies.take_if(|set| known.replace(set.version) == Some(set.version));
                Ok(update)
            });
            Ok(updates.take_until(cut).boxed())
        }
        .boxed()
    }

    fn frames(
        &self,
        address: &str,
        cluster: &[u8],
        mut frames: mpsc::Receiver<v1::Frame>,
    ) -> BoxFuture<'static, Result<Incoming<v1::FrameAnswer>, WireError>> {
        let (nodes, address, cluster) = (self.clone(), address.to_owned(), cluster.to_vec());
        async move {
            let (node, cut) = nodes.resolve(&address)?;
            nodes.accept_connection(node).await;
            if cluster != [nodes.lock().cluster_id; 16] {
                return Err(WireError::new("the stream is addressed to a different cluster"));
            }
            let (answers, received) = mpsc::channel(RESPONSE_CAPACITY);
            tokio::spawn(async move {
                let serve = async {
                    let mut tags = HashSet::new();
                    while let Some(frame) = frames.recv().await {
                        if !tags.insert(frame.tag) {
                            nodes.lock().violations.push(format!("tag {} is used twice on a stream", frame.tag));
                            break;
                        }
                        if !nodes.handle_frame(node, frame, &answers) {
                            break;
                        }
                    }
                };
                // As on a real node, delayed executions continue after the stream is cut.
                tokio::select! { biased; () = cut => {}, () = serve => {} }
                drop(answers.try_send(Err(WireError::new("the stream was cut"))));
            });
            Ok(ReceiverStream::new(received).boxed())
        }
        .boxed()
    }

    fn report(&self, address: &str, report: v1::FalsePositiveReport) -> BoxFuture<'static, Result<(), ReportError>> {
        let refused = |status: tonic::Status| ReportError::Refused(WireError::new(status.message()));
        let result = self.resolve(address).map(|_| self.lock().take_report(&report).map(drop).map_err(refused));
        ready(result.map_err(ReportError::from).flatten()).boxed()
    }

    fn at(&self, now: Instant) -> Instant {
        self.clock.at(now)
    }

    fn wall(&self) -> Stamp {
        self.clock.stamp()
    }
}

impl Nodes {
    /// Resolves an address to a running node. Also returns a future that completes when the node's streams are cut.
    pub(super) fn resolve(&self, address: &str) -> Result<(u64, impl Future<Output = ()> + Send + use<>), WireError> {
        let number = address.strip_prefix("node-").and_then(|rest| rest.strip_suffix(":7600"));
        let node = number.and_then(|number| number.parse().ok()).unwrap_or(0);
        let state = self.lock();
        match state.cuts.get(&node).filter(|_| !state.down.contains(&node)) {
            Some(cuts) => {
                let mut cuts = cuts.subscribe();
                Ok((node, async move { drop(cuts.changed().await) }))
            }
            None => Err(WireError::new("connection refused")),
        }
    }

    /// Completes immediately, or never if connections to the node are stalled.
    async fn accept_connection(&self, node: u64) {
        let stalled = self.lock().stalled.contains(&node);
        if stalled {
            std::future::pending().await
        }
    }
}
