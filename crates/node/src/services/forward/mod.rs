//! Takes the calls of `Keys`, `Limits` and `Plans` from the node that receives them to the nodes that can answer them.
//!
//! ```text
//!  caller ─► any node: authorize, validate ─► send, route ─► the shard's leader, or every node: local ─► sequencer
//!                      audit ◄──────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Invariants: the node that receives a call checks the caller's rights before it forwards anything, and writes the
//! audit entry. An audited change runs in a task of its own, so a caller cannot avoid the entry by hanging up.
//!
//! A request is addressed to a ring hash, not to a shard, so that it follows a split.

pub(super) mod errors;
mod leader;
mod local;
mod relay;
mod remainder;
mod resend;
mod route;
mod send;
mod time;

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures::FutureExt as _;
use prost::Message;
use quorate_client::{DeniedKeys, task};
use quorate_core::{PolicyDef, ShardId, Stamp};
use quorate_proto::convert::keys;
use quorate_proto::{trailers, v1};
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Extensions, Request, Response, Status};

pub(super) use self::leader::{Served, ShardLeader};
pub(super) use self::relay::{Relay, Relayed};
pub(super) use self::remainder::{Remainders, SplitWatch};
pub(super) use self::resend::{Attempt, Changed};
pub(super) use self::route::Repeat;
pub(super) use self::send::{Denials, Executed, Outgoing, RecordState, RetrySafety, UNCONFIRMED};
use super::admin::catch_up::Freshness;
use super::admin::{Cluster, audit, catch_up};
use super::errors::{JOINING, NO_CLUSTER, UPGRADING, check_cluster_id};
use super::ingress::Ingress;
use super::timeout::handler_timeout;
use crate::auth::Access;
use crate::caps;
use crate::control::{ControlCommand, ControlState, ShardInfo};
use crate::server::memory_budget;
use crate::server::per_address::Allotment;

/// One node's part in forwarding: it starts calls, and answers those that reach it.
pub(super) struct Forwarder {
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) ingress: Arc<Ingress>,
    /// The number of changes that have come without an ID.
    pub(super) changes: AtomicU64,
    /// The keys that have denied a call on several shards, by their table hashes.
    denied_keys: DeniedKeys,
}

/// One call of `Keys`, `Limits` or `Plans`, on the node that received it.
#[derive(Clone)]
pub(super) struct ServiceCall {
    forwarder: Arc<Forwarder>,
    pub(super) state: Arc<ControlState>,
    pub(super) access: Access,
    pub(super) deadline: Instant,
    pub(super) attempt: Attempt,
    /// Set if the answer rests on a state that may lack recent changes.
    is_stale: Arc<AtomicBool>,
    /// The call's part of its caller's memory budget, which the last clone releases.
    _allotment: Option<Arc<Allotment>>,
}

impl fmt::Debug for Forwarder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Forwarder").field("ingress", &self.ingress).finish_non_exhaustive()
    }
}

impl Forwarder {
    pub(super) fn new(cluster: Arc<dyn Cluster>, ingress: Arc<Ingress>) -> Forwarder {
        // Table hashes are keyed already, so they need no seed.
        Forwarder { cluster, ingress, changes: 0.into(), denied_keys: DeniedKeys::new(0) }
    }

    /// Starts a call of the node's own, which has every right.
    pub(super) fn own_call(self: &Arc<Self>, state: Arc<ControlState>, deadline: Instant) -> ServiceCall {
        let (access, attempt, is_stale) = Default::default();
        ServiceCall { forwarder: Arc::clone(self), state, access, deadline, attempt, is_stale, _allotment: None }
    }

    /// Starts a call whose request has `bytes` bytes, unless it is for another cluster or over its caller's budget.
    fn admit(
        self: &Arc<Self>,
        metadata: &MetadataMap,
        extensions: &Extensions,
        bytes: usize,
    ) -> Result<ServiceCall, Status> {
        let state = match (self.cluster.state(), self.cluster.me()) {
            (Some(state), _) => state,
            (None, None) => return Err(Status::failed_precondition(NO_CLUSTER)),
            (None, Some(_)) => return Err(Status::unavailable(JOINING)),
        };
        check_cluster_id(&state.name, state.cluster(), metadata)?;
        if !state.is_served() {
            return Err(Status::unavailable(UPGRADING));
        }
        let deadline = Instant::now() + handler_timeout(metadata, caps::ADMIN_TIMEOUT);
        let mut allotment = memory_budget::allotment(extensions);
        if !allotment.as_mut().is_none_or(|allotment| allotment.resize(caps::CALL_BYTES + bytes)) {
            let problem = "too many calls from your address are in progress; nothing was changed: retry with backoff";
            return Err(Status::resource_exhausted(problem));
        }
        let (forwarder, access, attempt) = (Arc::clone(self), Access::of(extensions), Attempt::default());
        let (is_stale, _allotment) = (Arc::default(), allotment.map(Arc::new));
        Ok(ServiceCall { forwarder, state, access, deadline, attempt, is_stale, _allotment })
    }

    /// Runs `handler` to its end, even if the caller goes away. Until then the request counts against the caller's
    /// memory budget.
    pub(super) async fn handle<Q: Message, A: Send + 'static, F>(
        self: &Arc<Self>,
        request: Request<Q>,
        handler: impl FnOnce(ServiceCall, Q) -> F,
    ) -> Result<Response<A>, Status>
    where
        F: Future<Output = Result<A, Status>> + Send + 'static,
    {
        let (metadata, extensions, message) = request.into_parts();
        let mut call = self.admit(&metadata, &extensions, message.encoded_len())?;
        let cluster = call.state.cluster();
        if call.access.is_authenticated() && self.cluster.is_starting() {
            call.catch_up().boxed().await?;
        }
        drop((metadata, extensions));
        let is_stale = Arc::clone(&call.is_stale);
        // tokio would compile its task harness again for each type of output.
        let task = task::spawn(handler(call, message).map(|result| Box::new(result) as Box<dyn Any + Send>));
        let output = task.await.map_err(|_| Status::unknown("the node stopped during the call"))?;
        let result: Result<A, Status> = *output.downcast().expect("the task returns the handler's result");
        let mut response = Response::new(result?);
        if let Ok(cluster) = cluster.to_string().parse() {
            response.metadata_mut().insert(quorate_proto::CLUSTER, cluster);
        }
        response.metadata_mut().insert(trailers::REQUEST_IDS, MetadataValue::from_static("true"));
        let freshness = if is_stale.load(Ordering::Relaxed) { Freshness::Stale } else { Freshness::Current };
        freshness.label(Ok(response))
    }
}

impl ServiceCall {
    /// Returns what `validate` makes of the control state. Before it fails, it waits briefly for a newer state: the
    /// caller may just have applied a policy through another node. If this node's state may be
    /// stale, the error is `UNAVAILABLE`, so that the caller asks another node.
    pub(super) async fn validated<T>(
        &mut self,
        validate: impl Fn(&ControlState) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let now = Instant::now();
        let give_up = now + caps::KEYS_CATCH_UP_TIMEOUT.min(self.deadline.saturating_duration_since(now) / 2);
        let mut problem = match validate(&self.state) {
            Ok(valid) => return Ok(valid),
            Err(problem) => problem,
        };
        let mut was_up_to_date = false;
        loop {
            // This is read before the state, so that it holds for that state.
            was_up_to_date |= self.forwarder.cluster.is_up_to_date();
            if let Some(newer) = self.forwarder.cluster.state().filter(|newer| !Arc::ptr_eq(newer, &self.state)) {
                self.state = newer;
                problem = match validate(&self.state) {
                    Ok(valid) => return Ok(valid),
                    Err(problem) => problem,
                };
            }
            if Instant::now() + caps::ADMIN_RETRY_DELAY > give_up {
                break;
            }
            tokio::time::sleep(caps::ADMIN_RETRY_DELAY).await;
        }
        // A node that replays the control log from before its own admission knows only earlier policies.
        if self.forwarder.cluster.me().is_some_and(|me| me > self.state.last_node) {
            return Err(Status::unavailable(JOINING));
        }
        Err(if was_up_to_date { problem } else { catch_up::unconfirmed(&problem) })
    }

    /// Replaces the call's control state by the newest, so that a caller reads its own changes of the policies.
    pub(super) async fn catch_up(&mut self) -> Result<Freshness, Status> {
        let limit = caps::CATCH_UP_TIMEOUT.min(self.time_left() / 2);
        let freshness = catch_up::before_read(&*self.forwarder.cluster, &self.access, limit).await?;
        if let Some(newest) = self.forwarder.cluster.state() {
            self.state = newest;
        }
        Ok(freshness)
    }

    /// Labels the call's response as stale, so that the caller prefers another node's.
    pub(super) fn label_stale(&self) {
        self.is_stale.store(true, Ordering::Relaxed);
    }

    /// Fails unless the control group confirms that the caller of an audited change is not revoked. A client's calls are in
    /// the data path, which must work without the control group.
    pub(super) async fn confirm_caller(&self) -> Result<(), Status> {
        if self.access.is_client() {
            return Ok(());
        }
        Box::pin(catch_up::before_change(&*self.forwarder.cluster, &self.access, self.time_left() / 2)).await
    }

    /// Commits a control command that is safe to repeat, together with its audit `entry`.
    pub(super) async fn commit(&self, command: ControlCommand, entry: &v1::AuditEntry) -> Result<(), Status> {
        Box::pin(audit::commit_audited(&*self.forwarder.cluster, command, entry, true, self.deadline)).await.map(drop)
    }

    pub(super) fn denied_keys(&self) -> &DeniedKeys {
        &self.forwarder.denied_keys
    }

    /// Returns the ring hash of `key`.
    pub(super) fn hash_of(&self, key: &str) -> u64 {
        self.state.ring_secret().hash(key.as_bytes())
    }

    /// Returns the shard that owns `key`.
    pub(super) fn shard_of(&self, key: &str) -> Result<&ShardInfo, Status> {
        self.state.owner(self.hash_of(key)).ok_or_else(no_owner)
    }

    /// Returns the shard that owned `hash` in `layout`, which this node must know.
    pub(super) fn shard_in(&self, layout: u32, hash: u64) -> Result<ShardId, Status> {
        self.state.owner_in(layout, hash).ok_or_else(no_owner)
    }

    /// Replaces the call's control state by one that has `layout`, as soon as this node has heard of it.
    pub(super) async fn await_layout(&mut self, layout: u32) -> Result<(), Status> {
        while self.state.layout() < layout {
            match self.forwarder.cluster.state().filter(|state| state.layout() >= layout) {
                Some(state) => self.state = state,
                None if self.time_left().is_zero() => {
                    return Err(Status::unavailable(
                        "a shard is being split, and this node has not heard the result; retry",
                    ));
                }
                None => tokio::time::sleep(caps::SPLIT_POLL_INTERVAL.min(self.time_left())).await,
            }
        }
        Ok(())
    }

    /// Returns this node's estimate of the cluster clock. Expiry goes by [`shard_time`](Self::shard_time).
    pub(super) fn now(&self) -> Stamp {
        self.forwarder.cluster.now()
    }
}

fn no_owner() -> Status {
    Status::internal("no shard owns the key")
}

/// Returns the policy with this name.
pub(super) fn policy_named<'s>(state: &'s ControlState, name: &str) -> Result<&'s PolicyDef, Status> {
    keys::policy_named(state.policy_defs(), name)
}
