//! A transport to the fake nodes, with delays and failures that a test configures.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use quorate_client::wire::{Incoming, ReportError, Wire, WireError};
use quorate_proto::v1;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use crate::fake::{Nodes, address};

type Opening<T> = BoxFuture<'static, Result<Incoming<T>, WireError>>;

#[derive(Default)]
pub(crate) struct Faults {
    /// The time that opening a stream to each node takes.
    pub(crate) dial_delays: [Duration; 3],
    /// Whether those delays are reported as name lookups.
    pub(crate) is_resolving: bool,
    /// The reading of the clock that includes suspension.
    pub(crate) boot_time: Option<Duration>,
    /// Another cluster, and how many of the first addresses lead to it.
    pub(crate) other_cluster: Option<(Nodes, usize)>,
}

pub(crate) struct FaultyWire {
    pub(crate) nodes: Nodes,
    faults: Mutex<Faults>,
    is_revoked: watch::Sender<bool>,
    watch_requests: Mutex<Vec<v1::WatchTopologyRequest>>,
    dials: AtomicUsize,
}

impl FaultyWire {
    pub(crate) fn new(nodes: &Nodes, faults: Faults) -> Arc<FaultyWire> {
        let (is_revoked, watch_requests, dials) = Default::default();
        Arc::new(FaultyWire { nodes: nodes.clone(), faults: Mutex::new(faults), is_revoked, watch_requests, dials })
    }

    pub(crate) fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap()
    }

    /// Ends every frame stream with a denial. New ones never open.
    pub(crate) fn revoke(&self) {
        self.is_revoked.send_replace(true);
    }

    /// Returns the client's topology requests so far.
    pub(crate) fn watch_requests(&self) -> Vec<v1::WatchTopologyRequest> {
        self.watch_requests.lock().unwrap().clone()
    }

    /// Returns the number of connections that the client has tried to open.
    pub(crate) fn dials(&self) -> usize {
        self.dials.load(Ordering::Relaxed)
    }

    /// Makes `call` on the cluster behind the address `to`, and delays its result.
    fn dial<T: 'static>(&self, to: &str, call: impl FnOnce(&Nodes) -> BoxFuture<'static, T>) -> BoxFuture<'static, T> {
        self.dials.fetch_add(1, Ordering::Relaxed);
        let (faults, index) = (self.faults(), (1..=3).position(|node| address(node) == to).unwrap());
        let other = faults.other_cluster.as_ref().filter(|(_, addresses)| index < *addresses);
        let called = call(other.map_or(&self.nodes, |(nodes, _)| nodes));
        match faults.dial_delays[index] {
            Duration::ZERO => called,
            delay => sleep(delay).then(|()| called).boxed(),
        }
    }
}

impl Wire for FaultyWire {
    fn watch(&self, address: &str, request: v1::WatchTopologyRequest) -> Opening<v1::TopologyUpdate> {
        self.watch_requests.lock().unwrap().push(request.clone());
        self.dial(address, |nodes| nodes.watch(address, request))
    }

    fn frames(&self, address: &str, cluster: &[u8], frames: mpsc::Receiver<v1::Frame>) -> Opening<v1::FrameAnswer> {
        let mut is_revoked = self.is_revoked.subscribe();
        if *is_revoked.borrow() {
            return std::future::pending().boxed();
        }
        let opening = self.dial(address, |nodes| Wire::frames(nodes, address, cluster, frames));
        let denial = futures::stream::iter([Err(WireError("access refused: revoked".into()))]);
        let revocation = async move { drop(is_revoked.changed().await) };
        async move { Ok(opening.await?.take_until(revocation).chain(denial).boxed()) }.boxed()
    }

    fn report(&self, address: &str, report: v1::FalsePositiveReport) -> BoxFuture<'static, Result<(), ReportError>> {
        self.dial(address, |nodes| nodes.report(address, report))
    }

    fn is_resolving(&self, _: &str) -> bool {
        self.faults().is_resolving
    }

    fn boot_time(&self) -> Option<Duration> {
        self.faults().boot_time
    }
}
