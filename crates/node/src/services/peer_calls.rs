//! Handles peer calls that are addressed to the node itself and not to one of its Raft groups: reading its clock or
//! status, proposing a control command, changing a group's membership or leader, draining the node, and announcing the
//! number of clients.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use prost::Message;
use quorate_core::{GroupId, NodeId, PolicyVersion};
use quorate_proto::convert::policy_to_wire;
use quorate_proto::v1;
use quorate_proto::v1::control_refusal::Kind as RefusalKind;
use quorate_proto::v1::control_reply::Reply;
use quorate_proto::v1::peer_request::Kind;
use quorate_proto::v1::policy_change::Kind as WireKind;

use super::admin::Cluster;
use crate::clock::{Clock, clock_to_wire};
use crate::control::{COMMANDS_VERSION, Change, ChangeKind, ControlAnswer, ControlCommand, ControlRefusal};
use crate::raft::ProposeError;
use crate::services::admin::members::stop;

/// Handles one call from another node. The returned future resolves to the response body or an error message.
pub fn answer<C: Cluster>(
    cluster: &Arc<C>,
    clock: &dyn Clock,
    kind: Kind,
    body: Bytes,
) -> BoxFuture<'static, Result<Bytes, String>> {
    match kind {
        Kind::Clock => ready(Ok(clock_to_wire(clock))).boxed(),
        Kind::Status => ready(Ok(cluster.status().encode_to_vec().into())).boxed(),
        Kind::Control => {
            let command = match ControlCommand::decode(&body, COMMANDS_VERSION) {
                Ok(command) => command,
                Err(error) => return ready(Err(error.to_string())).boxed(),
            };
            let cluster = Arc::clone(cluster);
            async move { Ok(reply_to_wire(cluster.propose(command).await).encode_to_vec().into()) }.boxed()
        }
        Kind::Replicas | Kind::HandOver => {
            let request = match v1::GroupReplicas::decode(body) {
                Ok(request) => request,
                Err(error) => return ready(Err(error.to_string())).boxed(),
            };
            let (group, nodes) = (GroupId(request.group), request.nodes.into_iter().map(NodeId).collect::<Vec<_>>());
            let cluster = Arc::clone(cluster);
            async move {
                let done = match (kind, group.shard(), nodes.first()) {
                    (Kind::Replicas, Some(shard), _) => cluster.go_over(shard, &nodes).await?,
                    (Kind::HandOver, _, Some(target)) => cluster.hand_over_to(group, *target).await.map(|()| true)?,
                    _ => return Err(
                        "invalid request: a membership change needs a shard, and a leadership transfer needs a node"
                            .to_owned(),
                    ),
                };
                Ok(v1::ControlReply { reply: Some(Reply::Done(done)) }.encode_to_vec().into())
            }
            .boxed()
        }
        Kind::Drain => {
            let (cluster, force) = (Arc::clone(cluster), body.first() == Some(&1));
            async move { stop(&*cluster, force).await.map(|()| Bytes::new()) }.boxed()
        }
        Kind::Clients => {
            let recorded = body.as_ref().try_into().map(|total| cluster.hear_of_clients(u64::from_le_bytes(total)));
            ready(recorded.map(|()| Bytes::new()).map_err(|_| "invalid client count: expected 8 bytes".to_owned()))
                .boxed()
        }
        other => {
            ready(Err(format!("a call of kind {other:?} must be addressed to a Raft group, not to the node"))).boxed()
        }
    }
}

/// Converts the result of a policy change to its protobuf form.
pub(super) fn change_to_wire(version: PolicyVersion, changes: &[Change]) -> v1::PolicyApplyResponse {
    let change = |change: &Change| {
        let kind = match change.kind {
            ChangeKind::Unchanged => WireKind::Unchanged,
            ChangeKind::Added => WireKind::Added,
            ChangeKind::Changed => WireKind::Changed,
            ChangeKind::Removed => WireKind::Removed,
        };
        v1::PolicyChange { name: change.name.clone(), kind: kind.into() }
    };
    v1::PolicyApplyResponse {
        version: version.0,
        changes: changes.iter().map(change).collect(),
        warnings: changes.iter().filter_map(|change| change.warning.clone()).collect(),
        before: changes.iter().filter_map(|change| change.before.as_ref()).map(policy_to_wire).collect(),
    }
}

/// Returns a refusal's protobuf kind and its message.
pub(super) fn refusal_to_wire(refusal: &ControlRefusal) -> (RefusalKind, String) {
    let kind = match refusal {
        ControlRefusal::Invalid(_) => RefusalKind::Invalid,
        ControlRefusal::NotFound(_) => RefusalKind::NotFound,
        ControlRefusal::Conflict(_) => RefusalKind::Conflict,
    };
    (kind, refusal.to_string())
}

/// Converts the result of a control command to its protobuf form. Local proposals are converted too, so that callers
/// handle both cases alike.
pub(super) fn reply_to_wire(answer: Result<ControlAnswer, ProposeError>) -> v1::ControlReply {
    let reply = match answer {
        Ok(ControlAnswer::Done) => Reply::Done(true),
        Ok(ControlAnswer::Node(node)) => Reply::Node(node.0),
        Ok(ControlAnswer::Policies { version, changes }) => Reply::Policies(change_to_wire(version, &changes)),
        Ok(ControlAnswer::Refused(refusal)) => {
            let (kind, message) = refusal_to_wire(&refusal);
            Reply::Refused(v1::ControlRefusal { kind: kind.into(), message })
        }
        Err(ProposeError::NotLeader { leader }) => {
            Reply::NotLeader(v1::NotControlLeader { leader: leader.map_or(0, |leader| leader.0) })
        }
        Err(ProposeError::Stopped(_)) => Reply::NotLeader(v1::NotControlLeader { leader: 0 }),
        Err(ProposeError::Unknown) => Reply::Unknown(true),
    };
    v1::ControlReply { reply: Some(reply) }
}
