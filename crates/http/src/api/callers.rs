//! [`Callers`]: one batching client for each token in use, in a bounded cache.
//!
//! - A token gets a client only after a node has accepted it, so a bad token costs no connection and no memory.
//! - A task verifies each cached token again and again, and evicts it on a refusal. The client's leases and cached
//!   denials go with it. An outage evicts nobody, so that `on_unavailable` can apply.
//! - A full cache evicts nobody either: it would reconnect all the time if more tokens than [`caps::CLIENTS`] took
//!   turns.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard, Weak};

use quorate_client::Client;
use quorate_client::layer::Responder;
use quorate_client::task;
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, sleep};

use super::caps;
use super::cluster::{Cluster, Rights};
use super::problem::{Code, Problem};

/// The hash of a token, so that a lookup's duration reveals nothing about the cached tokens. `None` is anonymous.
type TokenHash = Option<[u8; 32]>;
type Cache = HashMap<TokenHash, Arc<Caller>>;

pub(super) struct Callers {
    cluster: Arc<dyn Cluster>,
    responder: Responder,
    cache: Arc<RwLock<Cache>>,
}

/// A verified caller.
pub(super) struct Caller {
    pub(super) client: Client,
    pub(super) rights: Rights,
    /// Knows the policies from `client`, for the headers that state a window.
    pub(super) responder: Responder,
    /// Set by each request, and cleared by the task that watches this caller.
    was_used: AtomicBool,
}

impl Callers {
    pub(super) fn new(cluster: Arc<dyn Cluster>, responder: Responder) -> Callers {
        Callers { cluster, responder, cache: Arc::default() }
    }

    /// Returns the caller of `token`, if it is cached.
    pub(super) fn get(&self, token: Option<&str>) -> Option<Arc<Caller>> {
        let hash = hash(token);
        let caller = Arc::clone(self.cache.read().unwrap_or_else(PoisonError::into_inner).get(&hash)?);
        caller.was_used.store(true, Relaxed);
        Some(caller)
    }

    /// Returns the caller of `token`, which is verified first unless it is cached. Returns `None` if the cache is full.
    pub(super) async fn admit(&self, token: Option<&str>) -> Result<Option<Arc<Caller>>, Problem> {
        if let Some(caller) = self.get(token) {
            return Ok(Some(caller));
        }
        if write(&self.cache).len() >= caps::CLIENTS {
            return Ok(None);
        }
        let (rights, hash) = (self.cluster.verify(token).await?, hash(token));
        let mut cache = write(&self.cache);
        // Other requests may have been verified meanwhile.
        if cache.contains_key(&hash) || cache.len() >= caps::CLIENTS {
            return Ok(cache.get(&hash).cloned());
        }
        let client = self.cluster.connect(token)?;
        let responder = self.responder.clone().with_policies(client.clone());
        let caller = Arc::new(Caller { client, rights, responder, was_used: AtomicBool::new(true) });
        cache.insert(hash, Arc::clone(&caller));
        let (cluster, cache) = (Arc::clone(&self.cluster), Arc::downgrade(&self.cache));
        task::spawn(watch(cluster, token.map(str::to_owned), Arc::downgrade(&caller), cache));
        Ok(Some(caller))
    }

    /// Returns the `refusal` of a check that was in flight. A stream's end does not tell a bad token from missing rights.
    pub(super) async fn explain(&self, token: Option<&str>, mut refusal: Problem) -> Problem {
        if self.cluster.verify(token).await.is_err_and(|problem| problem.code == Code::Unauthenticated) {
            refusal.code = Code::Unauthenticated;
        }
        refusal
    }

    /// Drops the denials of a key that any caller's client has cached.
    pub(super) fn forget_denials(&self, policy: &str, key: &str) {
        for caller in self.cache.read().unwrap_or_else(PoisonError::into_inner).values() {
            caller.client.forget_denials(policy, key);
        }
    }

    pub(super) async fn close(&self) {
        let callers = std::mem::take(&mut *write(&self.cache));
        futures::future::join_all(callers.into_values().map(|caller| caller.client.clone().close())).await;
    }
}

/// Evicts a caller once it is idle or refused. Its client closes when its last request has finished.
async fn watch(cluster: Arc<dyn Cluster>, token: Option<String>, caller: Weak<Caller>, cache: Weak<RwLock<Cache>>) {
    let mut used_at = Instant::now();
    loop {
        sleep(caps::VERIFY_INTERVAL).await;
        match caller.upgrade().map(|caller| caller.was_used.swap(false, Relaxed)) {
            None => return,
            Some(true) => used_at = Instant::now(),
            Some(false) if used_at.elapsed() >= caps::CLIENT_IDLE_TIMEOUT => break,
            Some(false) => {}
        }
        let verified = cluster.verify(token.as_deref()).await;
        if verified.is_err_and(|problem| matches!(problem.code, Code::Unauthenticated | Code::Forbidden)) {
            break;
        }
    }
    if let Some(cache) = cache.upgrade() {
        write(&cache).remove(&hash(token.as_deref()));
    }
}

fn hash(token: Option<&str>) -> TokenHash {
    token.map(|token| Sha256::digest(token).into())
}

fn write(cache: &RwLock<Cache>) -> RwLockWriteGuard<'_, Cache> {
    cache.write().unwrap_or_else(PoisonError::into_inner)
}
