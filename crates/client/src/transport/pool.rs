//! One lasting gRPC connection per node, shared by all unary calls, and the order in which a call tries them.
//!
//! A dial runs in a task of its own, so callers share it, and one with a short deadline does not cancel it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use tokio::time::{Instant, timeout};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;

use super::credentials::{Credentials, Version};
use super::grpc::{cluster_header, responsive_channel};
use super::wire::WireError;
use crate::caps;
use crate::task::Runtime;

/// A connection that may still be opening. It resolves once the node has responded on it.
pub(crate) type Dial = Shared<BoxFuture<'static, Result<Channel, WireError>>>;

/// The connections to a cluster's endpoints, and to the nodes that its topology adds to them.
pub(crate) struct Pool {
    pub(crate) credentials: Credentials,
    /// Runs the connections.
    pub(crate) runtime: Runtime,
    endpoints: Vec<Arc<Peer>>,
    /// The index of the endpoint that calls try before the others.
    preferred: AtomicUsize,
    discovered: ArcSwap<Discovered>,
}

/// The nodes of one topology whose addresses are no endpoints.
#[derive(Default)]
struct Discovered {
    cluster_id: Vec<u8>,
    epoch: u64,
    peers: Vec<Arc<Peer>>,
}

/// An endpoint or a discovered node.
pub(crate) struct Peer {
    pub(crate) address: String,
    /// For a discovered node, its cluster. The address may pass to a node of another one.
    pub(crate) cluster: Option<AsciiMetadataValue>,
    state: Mutex<PeerState>,
}

#[derive(Default)]
struct PeerState {
    /// The current connection, and the version of the credentials that it was opened with.
    dial: Option<(Dial, Version)>,
    health: Health,
    answers: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Health {
    #[default]
    Healthy,
    Failed(Instant),
    /// A new connection will show whether the node responds again.
    Redialing,
}

impl Peer {
    fn new(address: String, cluster: Option<AsciiMetadataValue>) -> Arc<Peer> {
        Arc::new(Peer { address, cluster, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, PeerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a call should wait for a connection. The network may hide a discovered node for good.
    pub(crate) fn is_worth_waiting_for(&self) -> bool {
        self.cluster.is_none() || self.state().health == Health::Healthy
    }

    pub(crate) fn record_answer(&self) {
        let mut state = self.state();
        state.health = Health::Healthy;
        state.answers += 1;
    }

    /// Returns the number of calls that the node has answered.
    pub(crate) fn answers(&self) -> u64 {
        self.state().answers
    }

    /// Forgets a connection that has broken, unless it has already been replaced.
    pub(crate) fn discard(&self, broken: &Dial) {
        self.state().dial.take_if(|(dial, _)| dial.ptr_eq(broken));
    }
}

impl Pool {
    /// Creates a pool of at least one address. `seed` chooses the first endpoint, so that clients spread out.
    pub(crate) fn new(addresses: Vec<String>, credentials: Credentials, runtime: Runtime, seed: u64) -> Pool {
        let preferred = AtomicUsize::new((seed % addresses.len().max(1) as u64) as usize);
        let endpoints = addresses.into_iter().map(|address| Peer::new(address, None)).collect();
        Pool { credentials, runtime, endpoints, preferred, discovered: ArcSwap::default() }
    }

    /// Replaces the discovered nodes by those of a newer topology.
    pub(crate) fn discover<'a>(&self, cluster_id: &[u8], epoch: u64, addresses: impl Iterator<Item = &'a String>) {
        let known = self.discovered.load();
        if known.cluster_id == cluster_id && known.epoch >= epoch {
            return;
        }
        let cluster = cluster_header(cluster_id);
        let peer = |address: &String| {
            let kept = known.peers.iter().find(|peer| peer.address == *address && peer.cluster == cluster);
            kept.cloned().unwrap_or_else(|| Peer::new(address.clone(), cluster.clone()))
        };
        let others = addresses.filter(|address| self.endpoints.iter().all(|peer| peer.address != **address));
        let peers = others.take(caps::NODES).map(peer).collect();
        self.discovered.store(Arc::new(Discovered { cluster_id: cluster_id.to_vec(), epoch, peers }));
    }

    /// Returns the nodes in the order in which to try them: the one at the address `leader`, the endpoints, and the
    /// discovered nodes. Those that have failed come last.
    pub(crate) fn round(&self, leader: Option<&str>) -> Vec<Arc<Peer>> {
        let (later, first) = self.endpoints.split_at(self.preferred.load(Ordering::Relaxed));
        let mut peers = [first, later, &self.discovered.load().peers].concat();
        peers.sort_by_cached_key(|peer| (!self.refresh_health(peer), Some(&*peer.address) != leader));
        peers
    }

    /// Returns whether `peer` is healthy. Dials it again if it has failed a while ago.
    fn refresh_health(&self, peer: &Peer) -> bool {
        let mut state = peer.state();
        let dialed = state.dial.as_ref().map_or(Some(false), |(dial, _)| dial.peek().map(Result::is_ok));
        match (state.health, dialed) {
            (Health::Failed(at), Some(_)) if at.elapsed() >= caps::LIMITS_REDIAL_INTERVAL => {
                state.dial = Some((self.start_dial(peer.address.clone()), self.credentials.version()));
                state.health = Health::Redialing;
            }
            (Health::Redialing, Some(true)) => state.health = Health::Healthy,
            (Health::Redialing, Some(false)) => state.health = Health::Failed(Instant::now()),
            _ => {}
        }
        state.health == Health::Healthy
    }

    /// Makes later calls start at another node than `peer`.
    pub(crate) fn avoid(&self, peer: &Arc<Peer>) {
        peer.state().health = Health::Failed(Instant::now());
        if let Some(index) = self.endpoints.iter().position(|endpoint| Arc::ptr_eq(endpoint, peer)) {
            let next = (index + 1) % self.endpoints.len();
            // If the exchange fails, another call has already moved on.
            let _ = self.preferred.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Returns the connection to `peer`. Opens one if there is none, or if the credentials have changed.
    pub(crate) fn connect(&self, peer: &Peer) -> Dial {
        let version = self.credentials.version();
        let current = &mut peer.state().dial;
        match &*current {
            Some((dial, known)) if *known == version && !matches!(dial.peek(), Some(Err(_))) => dial.clone(),
            _ => current.insert((self.start_dial(peer.address.clone()), version)).0.clone(),
        }
    }

    fn start_dial(&self, address: String) -> Dial {
        let credentials = self.credentials.clone();
        let dial = async move {
            let connect = async {
                credentials.refresh().await;
                responsive_channel(&address, &credentials).await
            };
            let silent = |_| WireError::new(format!("no response within {:?}", caps::DIAL_TIMEOUT_MAX));
            timeout(caps::DIAL_TIMEOUT_MAX, connect).await.map_err(silent)?
        };
        // A connection belongs to the runtime that polls its dial, so callers await only the task.
        let stopped = |_| Err(WireError::new("the runtime has shut down"));
        let dial = self.runtime.spawn(dial).map(move |joined| joined.unwrap_or_else(stopped)).boxed().shared();
        self.runtime.spawn(dial.clone());
        dial
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn round_starts_at_the_leader_and_ends_with_failed_nodes() {
        let pool = Pool::new(vec!["a".into(), "b".into()], Credentials::default(), Runtime::default(), 1);
        let order = |leader| pool.round(leader).iter().map(|peer| peer.address.clone()).collect::<String>();
        pool.discover(&[1], 2, ["b".into(), "c".into(), "d".into()].iter());
        pool.discover(&[1], 1, ["e".into()].iter());
        assert_eq!([order(None), order(Some("a")), order(Some("d"))], ["bacd", "abcd", "dbac"]);

        let leader = pool.round(Some("d")).remove(0);
        pool.avoid(&leader);
        assert_eq!(order(Some("d")), "bacd");
        assert!(!leader.is_worth_waiting_for());
        leader.record_answer();
        assert_eq!(order(Some("d")), "dbac");

        pool.discover(&[2], 1, ["e".into()].iter());
        assert_eq!(order(None), "bae", "another cluster replaces the nodes");
    }
}
