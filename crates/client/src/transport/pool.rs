//! One lasting gRPC connection per endpoint, shared by all unary calls.
//!
//! A dial runs in a task of its own, so callers share it, and one with a short deadline does not cancel it.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use tokio::time::timeout;
use tonic::transport::Channel;

use super::credentials::{Credentials, Version};
use super::grpc::responsive_channel;
use super::wire::WireError;
use crate::caps;
use crate::task;

/// A connection that may still be opening. It resolves once the node has responded on it.
pub(crate) type Dial = Shared<BoxFuture<'static, Result<Channel, WireError>>>;

/// The connections to a cluster's endpoints.
pub(crate) struct Pool {
    pub(crate) credentials: Credentials,
    endpoints: Vec<Endpoint>,
    /// The index of the endpoint that calls try first.
    preferred: AtomicUsize,
}

struct Endpoint {
    address: String,
    /// The current connection, and the version of the credentials that it was opened with.
    dial: Mutex<Option<(Dial, Version)>>,
}

impl Endpoint {
    fn dial(&self) -> MutexGuard<'_, Option<(Dial, Version)>> {
        self.dial.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pool {
    /// Creates a pool of at least one address. `seed` chooses the first endpoint, so that clients spread out.
    pub(crate) fn new(addresses: Vec<String>, credentials: Credentials, seed: u64) -> Pool {
        let preferred = AtomicUsize::new((seed % addresses.len().max(1) as u64) as usize);
        let endpoints = addresses.into_iter().map(|address| Endpoint { address, dial: Mutex::default() }).collect();
        Pool { credentials, endpoints, preferred }
    }

    /// Returns one turn for each [endpoint](Self::endpoint), starting with the preferred one.
    pub(crate) fn round(&self) -> Range<usize> {
        let first = self.preferred.load(Ordering::Relaxed);
        first..first + self.endpoints.len()
    }

    /// Returns the index and the address of the endpoint whose `turn` it is.
    pub(crate) fn endpoint(&self, turn: usize) -> (usize, &String) {
        let index = turn % self.endpoints.len();
        (index, &self.endpoints[index].address)
    }

    /// Makes later calls start at another endpoint than the one at `index`.
    pub(crate) fn avoid(&self, index: usize) {
        let next = (index + 1) % self.endpoints.len();
        // If the exchange fails, another call has already moved on.
        let _ = self.preferred.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Returns the connection to the endpoint at `index`. Opens one if there is none, or if the credentials have
    /// changed.
    pub(crate) fn connect(&self, index: usize) -> Dial {
        let (endpoint, version) = (&self.endpoints[index], self.credentials.version());
        let mut current = endpoint.dial();
        match &*current {
            Some((dial, known)) if *known == version && !matches!(dial.peek(), Some(Err(_))) => dial.clone(),
            _ => current.insert((self.start_dial(endpoint.address.clone()), version)).0.clone(),
        }
    }

    /// Forgets a connection that has broken, unless it has already been replaced.
    pub(crate) fn discard(&self, index: usize, broken: &Dial) {
        self.endpoints[index].dial().take_if(|(dial, _)| dial.ptr_eq(broken));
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
        let dial = dial.boxed().shared();
        task::spawn(dial.clone());
        dial
    }
}
