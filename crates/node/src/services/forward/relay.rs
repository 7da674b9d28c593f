//! Passes the frame of a client that cannot reach a shard's leader on to that leader.
//!
//! ```text
//!  client ──✗──────────────────────────────────► leader
//!     └──► follower: authorize, audit ── link ──► ingress
//! ```
//!
//! The frame keeps its session and sequence number, so the shard executes it once, whichever ways its copies take.
//!
//! Invariants: the follower sends a frame once, and the leader never passes it on. The client is told that it was not
//! executed only if that is certain.

use std::sync::{Arc, Weak};
use std::time::Duration;

use prost::Message as _;
use quorate_core::{Micros, NodeId, ShardId};
use quorate_proto::convert::pack_answers;
use quorate_proto::v1::{self, ErrorCode, keys_call, peer_request::Kind};
use tokio::sync::mpsc;

use super::Forwarder;
use crate::caps;
use crate::sequencer::Failure;
use crate::services::admin::Cluster;
use crate::services::ingress::Ingress;
use crate::transport::CallError;

/// The answers to a frame, or the error of the whole frame.
pub(crate) type Relayed = Result<Vec<v1::FrameAnswer>, v1::Error>;

/// Sends frames to their leaders.
#[derive(Debug)]
pub(crate) struct Relay(pub(crate) Weak<dyn Cluster>);

impl Relay {
    /// Sends `relayed` to the leader of `shard` that the `refusal` of `ingress` names. Returns `None` if there is none.
    pub(crate) fn send(
        &self,
        ingress: Arc<Ingress>,
        shard: ShardId,
        relayed: v1::RelayedFrame,
        refusal: v1::Error,
    ) -> Option<impl Future<Output = Relayed> + use<>> {
        if quorate_core::planted!(FrameNotRelayed) {
            return None;
        }
        let (cluster, leader) = (self.0.upgrade()?, NodeId(refusal.leader));
        if refusal.code() != ErrorCode::NotLeader || leader.0 == 0 || Some(leader) == cluster.me() {
            return None;
        }
        let longest = caps::FRAME_TIMEOUT.0.unsigned_abs();
        let own_budget = Some(relayed.frame.as_ref()?.budget_us).filter(|budget| *budget != 0);
        // The client also needs a late answer, to tell a slow shard from a dead one.
        let timeout = Duration::from_micros(own_budget.unwrap_or(longest).min(longest)) + caps::PROBE_TIMEOUT;
        let call = Some(keys_call::Call::Relayed(relayed));
        let call = v1::KeysCall { shard: shard.0, budget_us: timeout.as_micros() as u64, call, ..Default::default() };
        let sent = cluster.call(leader, Kind::Keys, call.encode_to_vec().into(), timeout);
        Some(async move {
            let unknown = || ingress.failure_to_wire(shard, Failure::Unknown);
            let body = tokio::select! {
                biased;
                body = sent => body,
                () = replaced(&ingress, shard, leader) => return Err(unknown()),
            };
            match body.map(v1::KeysReply::decode) {
                Err(CallError::Unreachable { .. } | CallError::WrongPeer { .. }) => Err(refusal),
                Err(_) | Ok(Err(_)) => Err(unknown()),
                // The leader has not looked at the frame.
                Ok(Ok(v1::KeysReply { error: Some(_), .. })) => Err(refusal),
                Ok(Ok(mut reply)) => match reply.answers.first_mut().and_then(|answer| answer.error.take()) {
                    Some(error) => Err(error),
                    None => Ok(reply.answers),
                },
            }
        })
    }
}

/// Waits until this node's replica of `shard` no longer follows `leader`.
async fn replaced(ingress: &Ingress, shard: ShardId, leader: NodeId) {
    loop {
        tokio::time::sleep(caps::LEADER_POLL_INTERVAL).await;
        if !ingress.led_shard(shard).is_err_and(|error| error.leader == leader.0) {
            return;
        }
    }
}

impl Forwarder {
    /// Answers a frame that another node has authorized and passed on.
    pub(super) async fn serve_relayed(&self, relayed: v1::RelayedFrame, budget: Micros) -> v1::KeysReply {
        let frame = relayed.frame.unwrap_or_default();
        let (shard, (to, replies)) = (ShardId(frame.shard), mpsc::unbounded_channel());
        let answers = match self.ingress.submit_as(&relayed.principal, &frame, None, &to, &relayed.refused) {
            Ok(()) => self.answers(shard, replies, budget).await,
            Err(error) => Err(error),
        };
        let answers = match answers {
            Ok(answers) => pack_answers(0, shard, &answers).into_vec(),
            Err(error) => vec![v1::FrameAnswer { error: Some(error), ..Default::default() }],
        };
        v1::KeysReply { answers, ..Default::default() }
    }
}
