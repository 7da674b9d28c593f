//! Connects a unary call with its client: the topology gives it a leader, and a correction ends cached denials.
//!
//! A handle hides its keys, so the client remembers those of the handles that it has received. A call with any other handle
//! goes to the node that leads the most shards, and ends all cached denials.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex, PoisonError};

use quorate_core::NodeId;
use quorate_proto::v1::{self, batched_call::Method, give_up_request::Call};
use tokio::time::sleep;
use tonic::metadata::AsciiMetadataValue;

use crate::caps;
use crate::dispatch::Dispatcher;
use crate::queue::routes::Routes;
use crate::transport::grpc::cluster_header;
use crate::transport::pool::{Peer, Pool};

type Keys = Arc<[String]>;

/// The keys of the latest handles, by a hash of their text.
#[derive(Default)]
pub(crate) struct KnownHandles {
    hasher: RandomState,
    /// The generation that is filling, and the one before.
    generations: Mutex<[HashMap<u64, Keys>; 2]>,
}

impl KnownHandles {
    pub(super) fn insert(&self, handle: &str, limits: &[v1::CallerLimit]) {
        if limits.iter().map(|limit| limit.key.len()).sum::<usize>() > caps::KNOWN_HANDLE_KEY_BYTES {
            return;
        }
        let [current, previous] = &mut *self.generations.lock().unwrap_or_else(PoisonError::into_inner);
        if current.len() >= caps::KNOWN_HANDLES {
            *previous = std::mem::take(current);
        }
        current.insert(self.hasher.hash_one(handle), keys_of(limits));
    }

    fn get(&self, handle: &str) -> Option<Keys> {
        let hash = self.hasher.hash_one(handle);
        let generations = self.generations.lock().unwrap_or_else(PoisonError::into_inner);
        generations.iter().find_map(|generation| generation.get(&hash).cloned())
    }
}

fn keys_of(limits: &[v1::CallerLimit]) -> Keys {
    limits.iter().map(|limit| limit.key.clone()).collect()
}

/// The keys of one call. Dropping it ends their cached denials if the call can change those.
pub(super) struct Route<'a> {
    dispatcher: &'a Dispatcher,
    /// `None` if they are unknown.
    keys: Option<Keys>,
    changes_denials: bool,
}

impl<'a> Route<'a> {
    pub(super) fn new(dispatcher: &'a Dispatcher, method: Option<&Method>) -> Route<'a> {
        let of_handle = |handle: &str| dispatcher.known_handles.get(handle);
        let (keys, changes_denials) = match method {
            None => (None, false),
            Some(Method::Check(call)) => (Some(keys_of(&call.limits)), false),
            Some(Method::Reserve(call)) => (Some(keys_of(&call.limits)), false),
            Some(Method::CheckWithId(with_id)) => (with_id.call.as_ref().map(|call| keys_of(&call.limits)), false),
            Some(Method::ReserveWithId(with_id)) => (with_id.call.as_ref().map(|call| keys_of(&call.limits)), false),
            // The lack of a permit is never cached.
            Some(Method::Renew(call) | Method::Release(call)) => (of_handle(&call.handle), false),
            Some(Method::Refund(call)) => (of_handle(&call.handle), true),
            Some(Method::Settle(call)) => (of_handle(&call.handle), true),
            Some(Method::RefundCheck(with_id)) => (with_id.call.as_ref().map(|call| keys_of(&call.limits)), true),
            Some(Method::GiveUp(give_up)) => {
                let limits = match &give_up.call {
                    Some(Call::Check(with_id)) => with_id.call.as_ref().map(|call| &call.limits),
                    Some(Call::Reserve(with_id)) => with_id.call.as_ref().map(|call| &call.limits),
                    None => None,
                };
                (limits.map(|limits| keys_of(limits)), true)
            }
            Some(Method::Adjust(call)) => (Some([call.key.clone()].into()), true),
            Some(Method::AdjustWithId(with_id)) => (with_id.call.as_ref().map(|call| [call.key.clone()].into()), true),
            Some(Method::Block(call)) => (Some([call.key.clone()].into()), true),
        };
        Route { dispatcher, keys, changes_denials }
    }

    /// Returns the call's keys, if they are known.
    pub(super) fn keys(&self) -> Option<impl Iterator<Item = &[u8]>> {
        Some(self.keys.as_deref()?.iter().map(String::as_bytes))
    }

    /// Records that the cluster has answered the call.
    pub(super) fn record_answer(&self) {
        self.dispatcher.record_unary_answer(self.keys().into_iter().flatten());
    }

    /// Returns the nodes in the order in which to try them.
    pub(super) fn round(&self, pool: &Pool) -> Vec<Arc<Peer>> {
        let routes = self.dispatcher.engine.routes.load();
        let Some(routes) = routes.as_ref() else { return pool.round(None) };
        let topology = &routes.topology;
        pool.discover(&topology.cluster_id, topology.epoch.0, topology.nodes.iter().map(|node| &node.address));
        pool.round(self.leader(routes))
    }

    /// Returns the header that names the client's cluster, once that is known. An endpoint may belong to another one.
    pub(super) fn cluster(&self) -> Option<AsciiMetadataValue> {
        cluster_header(&self.dispatcher.engine.routes.load().as_ref()?.topology.cluster_id)
    }

    /// Returns the address of the node that leads the first key's shard.
    fn leader<'r>(&self, routes: &'r Routes) -> Option<&'r str> {
        let leader = match self.keys.as_deref() {
            Some([first, ..]) => routes.topology.shard(routes.shard_of(first.as_bytes()))?.leader?,
            _ => busiest_leader(routes)?,
        };
        Some(&routes.topology.node(leader)?.address)
    }

    /// Returns whether `peer` is the leader, or `None` if there is no known leader.
    fn is_leader(&self, peer: &Peer) -> Option<bool> {
        Some(self.leader(self.dispatcher.engine.routes.load().as_ref()?)? == peer.address)
    }

    /// Resolves to true once the leader `peer` has fallen silent and has a successor. Resolves to false if it is no leader,
    /// since a node that forwards a call follows a new leader by itself.
    pub(super) async fn is_superseded(&self, peer: &Peer) -> bool {
        let engine = &self.dispatcher.engine;
        if self.is_leader(peer) != Some(true) {
            return false;
        }
        let mut answers = None;
        while answers != Some(peer.answers()) {
            answers = Some(peer.answers());
            sleep(caps::STALL_TIMEOUT).await;
        }
        let report = async {
            sleep(engine.switch_timeout - caps::STALL_TIMEOUT).await;
            engine.report_stalled(&peer.address);
            std::future::pending().await
        };
        let mut changes = engine.changes.clone();
        tokio::select! {
            biased;
            changed = changes.wait_for(|_| self.is_leader(peer) == Some(false)) => changed.is_ok(),
            never = report => never,
        }
    }
}

impl Drop for Route<'_> {
    fn drop(&mut self) {
        if let (Some(cache), true) = (&self.dispatcher.denial_cache, self.changes_denials) {
            match &self.keys {
                Some(keys) => keys.iter().for_each(|key| cache.invalidate(key.as_bytes())),
                None => cache.clear(),
            }
        }
    }
}

fn busiest_leader(routes: &Routes) -> Option<NodeId> {
    let mut led = BTreeMap::<NodeId, usize>::new();
    for leader in routes.topology.shards.iter().filter_map(|shard| shard.leader) {
        *led.entry(leader).or_default() += 1;
    }
    led.into_iter().max_by_key(|(_, shards)| *shards).map(|(node, _)| node)
}
