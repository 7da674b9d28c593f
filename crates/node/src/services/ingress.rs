//! Ingress: decodes and validates a frame, hashes its keys, and submits it to the shard's sequencer.
//!
//! The code behind ingress sees no protobuf. The text of keys goes only to key tracking, and to the policies that record
//! usage. Nothing is logged per frame.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use quorate_core::{CommandList, Epoch, Fingerprint, Micros, NodeId, PolicyId, RingSecret, ShardId, TableSecret};
use quorate_core::{Shard, ShardCommand, ShardVersion};
use quorate_http::unserved::Unserved;
use quorate_proto::convert::limits::with_recorded_keys;
use quorate_proto::convert::{UnpackError, unpack_commands, unpack_head};
use quorate_proto::v1::{self, ErrorCode};
use tokio::sync::mpsc;

use super::admin::Cluster;
use super::forward::{Relay, Remainders, SplitWatch};
use super::node_command::{self, Commands};
use super::request_id::{Requester, refuse_repeats};
use crate::auth::Access;
use crate::caps;
use crate::clock::{Clock, Monotonic};
use crate::hot_keys::{HotKeys, KeyCollector};
use crate::metrics::{DecisionLatency, Refusals, reason_of_error};
use crate::sequencer::{Failure, QueuedFrame, Reply, ReplySlot, Sequencer};

/// The part of the control state that ingress needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterView {
    /// The topology's version.
    pub epoch: Epoch,
    /// The hash key that maps keys to the ring.
    pub ring_secret: RingSecret,
    /// The hash key that maps keys into a shard's key table.
    pub table_secret: TableSecret,
    /// The IDs of all shards in the cluster.
    pub shards: BTreeSet<ShardId>,
}

/// Ingress's handle to a shard that has a replica on this node.
pub struct ShardHandle {
    /// The shard's sequencer.
    pub sequencer: Sequencer,
    /// The range of the ring whose keys go to the shard. It includes what splits have given away: the shard may have
    /// stored answers for those keys, and refuses them otherwise.
    pub arc: quorate_core::HashRange,
}

impl fmt::Debug for ShardHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardHandle")
            .field("sequencer", &self.sequencer)
            .field("arc", &self.arc)
            .finish_non_exhaustive()
    }
}

/// Validates frames and passes them to the sequencers of this node's shards.
#[derive(Debug)]
pub struct Ingress {
    view: ArcSwapOption<ClusterView>,
    handles: ArcSwap<BTreeMap<ShardId, Arc<ShardHandle>>>,
    clock: Arc<dyn Clock>,
    refusals: Refusals,
    unserved: Arc<Unserved>,
    hot_keys: Arc<HotKeys>,
    latency: Arc<DecisionLatency>,
    remainders: OnceLock<Remainders>,
    relay: OnceLock<Relay>,
}

/// The reason why ingress rejects a key in a frame.
enum KeyRejection {
    /// Another shard owns the key.
    WrongShard,
    /// The shard has not received the key's policy yet.
    PolicyNotReceived,
}

impl Ingress {
    /// Creates an ingress that rejects all frames until [`Ingress::set_view`] is called.
    pub fn new(clock: Arc<dyn Clock>) -> Ingress {
        let (view, handles) = (ArcSwapOption::empty(), ArcSwap::default());
        let latency = DecisionLatency::new(Arc::clone(&clock));
        let (refusals, unserved, hot_keys, remainders, relay) = Default::default();
        Ingress { view, handles, clock, latency, refusals, unserved, hot_keys, remainders, relay }
    }

    /// Lets ingress reach other nodes through `cluster`, to relay frames and to complete divided corrections.
    pub(crate) fn forward_through<C: Cluster>(self: &Arc<Self>, cluster: &Arc<C>) {
        self.remainders.get_or_init(|| Remainders::new(Arc::<C>::downgrade(cluster), Arc::downgrade(self)));
        self.relay.get_or_init(|| Relay(Arc::<C>::downgrade(cluster)));
    }

    pub(super) fn relay(&self) -> Option<&Relay> {
        self.relay.get()
    }

    /// Sets whether the log names each key whose denials start. By default it has only a sample, without keys.
    pub fn log_denied_keys(&self, enabled: bool) {
        self.hot_keys.log_keys(enabled);
    }

    /// Returns the counts of the keys that this node has decided.
    pub(crate) fn hot_keys(&self) -> &HotKeys {
        &self.hot_keys
    }

    /// Returns the latencies of the decisions that this node has answered.
    pub(crate) fn latency(&self) -> &DecisionLatency {
        &self.latency
    }

    /// Returns the node's monotonic time.
    pub(super) fn now(&self) -> Monotonic {
        self.clock.monotonic()
    }

    /// Returns the handle of a shard that this node leads.
    pub(super) fn led_shard(&self, shard: ShardId) -> Result<Arc<ShardHandle>, v1::Error> {
        let handle = self.handles.load().get(&shard).cloned().ok_or_else(|| not_leader(shard, None))?;
        handle.sequencer.leads().map_err(|leader| not_leader(shard, leader))?;
        Ok(handle)
    }

    /// Returns the counts of rejected commands, including those of frames that were rejected whole.
    pub fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    /// Returns the count of what the callers of this node's port did not get.
    pub(crate) fn unserved(&self) -> &Arc<Unserved> {
        &self.unserved
    }

    /// Counts `commands` that were answered with `error`.
    pub(super) fn count_refusal(&self, error: &v1::Error, commands: usize) {
        self.refusals.add(error, commands);
        self.unserved.add(reason_of_error(error), commands, &error.message);
    }

    /// Replaces the view of the cluster.
    pub fn set_view(&self, view: ClusterView) {
        self.view.store(Some(Arc::new(view)));
    }

    /// Starts passing a shard's frames to `handle`.
    pub fn add_shard(&self, handle: ShardHandle) {
        let handle = Arc::new(handle);
        self.handles.rcu(|handles| {
            let mut handles = BTreeMap::clone(handles);
            handles.insert(handle.sequencer.shard(), Arc::clone(&handle));
            handles
        });
    }

    /// Stops accepting frames for `shard`.
    pub fn remove_shard(&self, shard: ShardId) {
        self.handles.rcu(|handles| {
            let mut handles = BTreeMap::clone(handles);
            handles.remove(&shard);
            handles
        });
    }

    /// Returns whether ingress has a view of the cluster.
    pub fn is_open(&self) -> bool {
        self.view.load().is_some()
    }

    /// Validates a frame and submits it to its shard's sequencer. `from` is the sender's address, if known. On success,
    /// exactly one reply is sent to `to`.
    ///
    /// # Errors
    /// Fails if the frame is invalid or cannot be handled by this node now. No reply is sent in that case.
    pub fn submit(
        &self,
        frame: &v1::Frame,
        from: Option<IpAddr>,
        to: &mpsc::UnboundedSender<Reply>,
    ) -> Result<(), v1::Error> {
        self.submit_as(Access::default().name(), frame, from, to, &[])
    }

    /// Like [`submit`](Self::submit), for the caller that the frame's request IDs belong to. It leaves out the commands
    /// whose places are in `refused`, and the reply has no answers for them. An invalid one still fails the frame.
    pub(super) fn submit_as(
        &self,
        principal: &str,
        frame: &v1::Frame,
        from: Option<IpAddr>,
        to: &mpsc::UnboundedSender<Reply>,
        refused: &[u32],
    ) -> Result<(), v1::Error> {
        self.submit_edited(principal, frame, from, to, self.remainders.get(), |mut commands| {
            if !refused.is_empty() {
                let refused: BTreeSet<u32> = refused.iter().copied().collect();
                commands.retain(|(place, _)| !refused.contains(place));
            }
            Ok(commands)
        })
    }

    /// Like [`submit`](Self::submit), for a node's own frame of one command, whose answer is stored under `record`.
    pub(super) fn submit_once(
        &self,
        frame: &v1::Frame,
        record: node_command::Record,
        to: &mpsc::UnboundedSender<Reply>,
    ) -> Result<(), v1::Error> {
        self.submit_edited(Access::default().name(), frame, None, to, None, |commands| record.wrap(commands))
    }

    /// Validates a frame, and submits what `edit` makes of its commands.
    fn submit_edited(
        &self,
        principal: &str,
        frame: &v1::Frame,
        from: Option<IpAddr>,
        to: &mpsc::UnboundedSender<Reply>,
        remainders: Option<&Remainders>,
        edit: impl FnOnce(Commands) -> Result<Commands, v1::Error>,
    ) -> Result<(), v1::Error> {
        let view = self.view.load();
        let Some(view) = &*view else {
            return Err(error(
                ErrorCode::Unavailable,
                "this node is in no cluster yet; try another node, or initialize the cluster",
            ));
        };
        let with_epoch = |error: v1::Error| v1::Error { epoch: view.epoch.0, ..error };
        let head = unpack_head(frame).map_err(|problem| with_epoch(error(ErrorCode::Invalid, problem.to_string())))?;
        let handles = self.handles.load();
        let Some(handle) = handles.get(&head.shard) else {
            return Err(with_epoch(if view.shards.contains(&head.shard) {
                not_leader(head.shard, None)
            } else {
                let text = format!("there is no shard {}; refresh the topology", head.shard);
                error(ErrorCode::WrongShard, text)
            }));
        };
        handle.sequencer.accepts().map_err(|leader| with_epoch(not_leader(head.shard, leader)))?;
        let policies = handle.sequencer.reader().policies();
        // Policy IDs only increase, so only an ID above the shard's highest can be a policy that is still to arrive.
        // Known policies are evaluated in the shard's version, which the answer reports, because an update may take
        // long to arrive.
        let newest = policies.as_slice().last().map(|policy| policy.id);
        let is_behind = head.policy_version > policies.version();
        let mut keys = KeyCollector::new(frame);
        let commands = unpack_commands(frame, |policy: PolicyId, key| {
            if is_behind && Some(policy) > newest {
                return Err(KeyRejection::PolicyNotReceived);
            }
            let ring = view.ring_secret.hash(key);
            if !handle.arc.contains(ring) {
                return Err(KeyRejection::WrongShard);
            }
            let table = view.table_secret.hash(policy, key);
            keys.push(table, key);
            Ok(Fingerprint { ring, table })
        });
        let commands = commands.map_err(|problem| {
            with_epoch(match problem {
                UnpackError::Malformed(problem) => error(ErrorCode::Invalid, problem.to_string()),
                UnpackError::Key { place, error: KeyRejection::WrongShard } => {
                    let shard = head.shard;
                    let text = format!("the key at position {place} does not belong to {shard}; refresh the topology");
                    error(ErrorCode::WrongShard, text)
                }
                UnpackError::Key { place, error: KeyRejection::PolicyNotReceived } => {
                    let text = format!(
                        "the shard has policy set {} but the client uses {}, and the command at position {place} names \
                         a new policy; retry shortly",
                        policies.version(),
                        head.policy_version
                    );
                    error(ErrorCode::PoliciesBehind, text)
                }
            })
        })?;
        let needs_texts = policies.records_usage() || !frame.requests.is_empty();
        let texts = if needs_texts { keys.texts().collect() } else { BTreeMap::new() };
        let mut commands = with_recorded_keys(commands, &texts, &policies);
        if !frame.operations.is_empty() {
            drop_needless_force(&mut commands, &handle.sequencer);
        }
        if !frame.requests.is_empty() {
            let requester = Requester { principal, secret: view.table_secret };
            requester.wrap(&frame.requests, &mut commands, &texts, &policies).map_err(with_epoch)?;
        }
        let group = CommandList::new(head.frame, edit(commands)?);
        self.hot_keys.follow_policies(policies.version(), || policies.clone());
        let timeout = head.budget.map_or(caps::FRAME_TIMEOUT, |budget| budget.min(caps::FRAME_TIMEOUT));
        let arrived = self.clock.monotonic();
        let deadline = Monotonic(arrived.0.saturating_add(timeout.0));
        let shard = handle.sequencer.reader();
        let to = match remainders.and_then(|remainders| SplitWatch::of(frame, &group.commands, shard, remainders)) {
            Some(watch) => watch.relay(to.clone(), Duration::from_micros(timeout.0 as u64)),
            None => to.clone(),
        };
        let reply = ReplySlot::new(head.tag, head.shard, to);
        if group.commands.is_empty() {
            reply.reply(Ok(Vec::new()));
            return Ok(());
        }
        if head.first
            && !frame.requests.is_empty()
            && let Some(refusals) =
                handle.sequencer.reader().read(|shard| refuse_repeats(shard, &group.commands)).flatten()
        {
            reply.reply(Ok(refusals));
            return Ok(());
        }
        let reply = reply.counting(keys.finish(frame, &policies, &self.hot_keys, arrived));
        let reply = reply.timed(self.latency.start(arrived, policies).with_deadline(&group, timeout));
        let first = head.first || head.frame.is_none();
        handle.sequencer.enqueue(QueuedFrame { group, from, arrived, deadline, first, reply });
        Ok(())
    }

    /// Submits commands of the node's own, outside any session. Exactly one reply is sent to `to`.
    pub(super) fn submit_own(
        &self,
        handle: &ShardHandle,
        commands: Commands,
        timeout: Micros,
        to: mpsc::UnboundedSender<Reply>,
    ) {
        let (arrived, group) = (self.now(), CommandList::new(None, commands));
        let deadline = Monotonic(arrived.0.saturating_add(timeout.0));
        let reply = ReplySlot::new(0, handle.sequencer.shard(), to);
        handle.sequencer.enqueue(QueuedFrame { group, from: None, arrived, deadline, first: true, reply });
    }

    /// Converts the failure of a whole frame to its protobuf error.
    pub(super) fn failure_to_wire(&self, shard: ShardId, failure: Failure) -> v1::Error {
        let epoch = self.view.load().as_ref().map_or(0, |view| view.epoch.0);
        let error = match failure {
            Failure::NotLeader { leader } => not_leader(shard, leader),
            Failure::Overloaded => error(
                ErrorCode::Overloaded,
                "the shard is overloaded; nothing was charged: reduce the load, or retry with backoff",
            ),
            Failure::Deadline => error(
                ErrorCode::Deadline,
                "the deadline passed while the call was queued; nothing was charged: raise the deadline, or reduce \
                 the load",
            ),
            Failure::Unknown => error(
                ErrorCode::Unknown,
                "the call is not committed yet, and may still be charged; with a request ID, a retry is charged once",
            ),
            Failure::Stopped => {
                error(ErrorCode::Unavailable, "the node is stopping; nothing was charged: try another node")
            }
        };
        v1::Error { epoch, ..error }
    }
}

/// Takes `force` off the resets for a shard whose version has no such command, and clears a total without it.
fn drop_needless_force(commands: &mut Commands, sequencer: &Sequencer) {
    for (_, command) in commands {
        if let ShardCommand::Clear { policy, key, force: true, .. } = *command {
            let version = sequencer.reader().read(Shard::version).unwrap_or(ShardVersion::SERVING);
            *command = ShardCommand::forced_clear(policy, key, version);
        }
    }
}

pub(super) fn error(code: ErrorCode, message: impl Into<String>) -> v1::Error {
    v1::Error { code: code.into(), message: message.into(), ..v1::Error::default() }
}

fn not_leader(shard: ShardId, leader: Option<NodeId>) -> v1::Error {
    let message = match leader {
        Some(leader) => format!("this node does not lead {shard}; the leader is {leader}"),
        None => format!("this node does not lead {shard} and knows of no leader; retry shortly"),
    };
    v1::Error { leader: leader.map_or(0, |leader| leader.0), ..error(ErrorCode::NotLeader, message) }
}
