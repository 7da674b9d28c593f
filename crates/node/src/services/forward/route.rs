//! Sends the parts of a call to the nodes that can answer them.

use std::collections::VecDeque;
use std::time::Duration;

use futures::future::join_all;
use prost::Message as _;
use quorate_core::{NodeId, ShardId};
use quorate_proto::v1::peer_request::Kind;
use quorate_proto::v1::{self, ErrorCode, keys_call};
use tokio::time::Instant;
use tonic::Status;

use super::ServiceCall;
use super::errors::refusal;
use crate::caps;
use crate::transport::CallError;

/// Whether a request may be sent again if the outcome of an attempt is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repeat {
    Allowed,
    Never,
}

/// The outcome of a request to a shard's leader.
pub(crate) struct Routed {
    pub(crate) reply: Result<v1::KeysReply, Status>,
    /// True if an attempt that got no answer may have taken effect.
    pub(crate) had_lost_attempt: bool,
}

impl ServiceCall {
    /// Returns the request for `call`, without a shard and a budget.
    pub(crate) fn request(&self, call: keys_call::Call) -> v1::KeysCall {
        v1::KeysCall {
            policy_version: self.state.policy_defs().version().0,
            call: Some(call),
            ..v1::KeysCall::default()
        }
    }

    pub(crate) fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Sends `request` to the leader of the shard that owns `hash`, and follows redirects and splits until the call's
    /// deadline.
    pub(crate) async fn ask_leader(&self, hash: u64, mut request: v1::KeysCall, repeat: Repeat) -> Routed {
        let (mut nodes, mut leader, mut had_lost_attempt) = (VecDeque::new(), None, false);
        let mut problem = "the deadline has passed".to_owned();
        let mut last_asked = None;
        request.ring_hash = Some(hash);
        loop {
            let newest = self.forwarder.cluster.state();
            let owner = newest.as_ref().unwrap_or(&self.state).owner(hash);
            if let Some(owner) = owner.filter(|owner| owner.id.0 != request.shard) {
                let mut holders: Vec<NodeId> = owner.holders().collect();
                // A local replica knows the leader, and costs no round trip.
                let cluster = &self.forwarder.cluster;
                holders.sort_by_cached_key(|node| (Some(*node) != cluster.me(), !cluster.is_responsive(*node)));
                (nodes, leader, request.shard) = (holders.into(), None, owner.id.0);
            }
            if self.time_left().is_zero() || (repeat == Repeat::Never && had_lost_attempt) {
                break;
            }
            if had_lost_attempt
                && let Some(keys_call::Call::Command(v1::NodeCommand { options: Some(options), .. })) =
                    &mut request.call
            {
                // The lost attempt may still arrive, and must not be charged after this one was denied.
                options.skips_denial = false;
            }
            request.is_resend |= had_lost_attempt;
            let was_redirected = leader.is_some();
            let Some(node) = leader.take().or(nodes.front().copied()) else { break };
            if !was_redirected {
                nodes.rotate_left(1);
            }
            let longest = if repeat == Repeat::Allowed { caps::KEYS_ATTEMPT_TIMEOUT } else { Duration::MAX };
            let witness = if was_redirected { last_asked } else { nodes.front().copied() };
            let reply = tokio::select! {
                biased;
                reply = self.ask(node, request.clone(), self.time_left().min(longest)) => reply,
                next = self.next_leader(request.shard, node, witness), if repeat == Repeat::Allowed => {
                    (leader, last_asked, had_lost_attempt) = (Some(next), witness, true);
                    problem = format!("node {node} has stopped responding");
                    continue;
                }
            };
            last_asked = Some(node);
            match reply {
                Ok(v1::KeysReply { error: Some(error), .. }) => {
                    if !is_temporary(error.code()) {
                        return Routed { reply: Err(refusal(&error)), had_lost_attempt };
                    }
                    had_lost_attempt |= error.code() == ErrorCode::Unknown;
                    leader = Some(NodeId(error.leader)).filter(|leader| leader.0 != 0 && *leader != node);
                    problem = error.message;
                }
                Ok(reply) => {
                    if reply.is_stale {
                        self.label_stale();
                    }
                    return Routed { reply: Ok(reply), had_lost_attempt };
                }
                Err(error) => {
                    had_lost_attempt |= matches!(error, CallError::Lost { .. });
                    problem = error.to_string();
                }
            }
            if leader.is_none() || was_redirected {
                tokio::time::sleep(caps::ADMIN_RETRY_DELAY.min(self.time_left())).await;
            }
        }
        let (shard, cause) = (ShardId(request.shard), problem.split(';').next().unwrap_or_default());
        let status = if had_lost_attempt && repeat == Repeat::Never {
            Status::unknown(format!(
                "{shard} did not confirm the change ({cause}); it may have been made, so look at the key before you \
                 retry"
            ))
        } else {
            Status::unavailable(format!("{shard} is unavailable ({cause}); retry, or check the cluster's status"))
        };
        Routed { reply: Err(status), had_lost_attempt }
    }

    /// Waits until the replica on `witness` knows of another leader of `shard` than `asked`. That replica has named
    /// `asked` if any has, so that an outdated view cannot end attempt after attempt.
    async fn next_leader(&self, shard: u32, asked: NodeId, witness: Option<NodeId>) -> NodeId {
        let me = self.forwarder.cluster.me();
        // This node's own replica replies as soon as it stops leading.
        let Some(witness) = witness.filter(|witness| *witness != asked && Some(asked) != me) else {
            return std::future::pending().await;
        };
        tokio::time::sleep(caps::FORWARD_STALL_TIMEOUT).await;
        let is_local = Some(witness) == me;
        loop {
            // This is the cheapest call that only a leader answers.
            let call = Some(keys_call::Call::Time(v1::TimeRequest::default()));
            let question = v1::KeysCall { shard, call, ..Default::default() };
            if let Ok(reply) = Box::pin(self.ask(witness, question, caps::STATUS_TIMEOUT)).await {
                let leader = reply.error.map_or(witness, |error| NodeId(error.leader));
                if leader.0 != 0 && leader != asked {
                    return leader;
                }
            }
            tokio::time::sleep(if is_local { caps::LEADER_POLL_INTERVAL } else { caps::FORWARD_STALL_TIMEOUT }).await;
        }
    }

    /// Sends `request` to each of `nodes` at once. Returns the replies, and the addresses of the nodes that gave none.
    pub(crate) async fn ask_each(
        &self,
        nodes: Vec<NodeId>,
        request: v1::KeysCall,
    ) -> (Vec<v1::KeysReply>, Vec<String>) {
        let timeout = caps::STATUS_TIMEOUT.min(self.time_left() / 2);
        let results = join_all(nodes.iter().map(|node| self.ask(*node, request.clone(), timeout))).await;
        let (mut replies, mut unreachable) = (Vec::new(), Vec::new());
        for (node, result) in nodes.iter().zip(results) {
            match result {
                Ok(reply) if reply.error.is_none() => replies.push(reply),
                _ => unreachable.extend(self.state.nodes.get(node).map(|node| node.address.clone())),
            }
        }
        (replies, unreachable)
    }

    async fn ask(
        &self,
        node: NodeId,
        mut request: v1::KeysCall,
        timeout: Duration,
    ) -> Result<v1::KeysReply, CallError> {
        // Leave time for the reply to arrive.
        request.budget_us = (timeout - timeout / 8).as_micros() as u64;
        if Some(node) == self.forwarder.cluster.me() {
            return Ok(self.forwarder.serve(request).await);
        }
        let body = self.forwarder.cluster.call(node, Kind::Keys, request.encode_to_vec().into(), timeout).await?;
        v1::KeysReply::decode(body).map_err(|error| CallError::Lost { node, problem: error.to_string() })
    }
}

fn is_temporary(code: ErrorCode) -> bool {
    use ErrorCode::{Deadline, NotLeader, Overloaded, PoliciesBehind, Unavailable, Unknown, WrongShard};
    matches!(code, NotLeader | WrongShard | PoliciesBehind | Overloaded | Deadline | Unknown | Unavailable)
}
