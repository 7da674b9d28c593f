//! Handles peer calls that are addressed to the node itself and not to one of its Raft groups: reading its clock or
//! status, proposing a control command, changing a group's membership or leader, draining the node, and announcing the
//! number of clients.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use prost::Message;
use quorate_core::{GroupId, NodeId};
use quorate_proto::v1;
use quorate_proto::v1::control_reply::Reply;
use quorate_proto::v1::peer_request::Kind;

use super::admin::drain::stop;
use super::admin::evidence::{self, PROBE_DISK};
use super::admin::replies::reply_to_wire;
use super::admin::{Cluster, catch_up};
use crate::clock::{Clock, clock_to_wire};
use crate::control::ControlCommand;

/// Handles one call from another node. The returned future resolves to the response body or an error message.
pub(crate) fn answer<C: Cluster>(
    cluster: &Arc<C>,
    clock: &dyn Clock,
    supported_version: u32,
    kind: Kind,
    body: Bytes,
) -> BoxFuture<'static, Result<Bytes, String>> {
    match kind {
        Kind::Clock => ready(Ok(clock_to_wire(clock))).boxed(),
        Kind::Status if body.is_empty() => ready(Ok(cluster.status().encode_to_vec().into())).boxed(),
        Kind::Status if body == PROBE_DISK => {
            let cluster = Arc::clone(cluster);
            async move { Ok(evidence::answer(&*cluster).await) }.boxed()
        }
        Kind::Status => {
            let cluster = Arc::clone(cluster);
            let not_leader = || "this node does not lead the control group".to_owned();
            async move { catch_up::answer(&*cluster).await.ok_or_else(not_leader) }.boxed()
        }
        Kind::Control => {
            let command = match ControlCommand::decode(&body, supported_version) {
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
            async move {
                drop(stop(&*cluster, force).await.map_err(|error| error.to_string())?);
                Ok(Bytes::new())
            }
            .boxed()
        }
        Kind::Clients => {
            let counts = body.split_first_chunk().and_then(|(total, rest)| {
                Some((u64::from_le_bytes(*total), v1::ClientGroups::decode(rest).ok()?.groups))
            });
            let recorded = counts.map(|(total, groups)| cluster.record_clients(total, groups)).map(|()| Bytes::new());
            ready(recorded.ok_or_else(|| "invalid client count: expected 8 bytes, and then groups".to_owned())).boxed()
        }
        other => {
            ready(Err(format!("a call of kind {other:?} must be addressed to a Raft group, not to the node"))).boxed()
        }
    }
}
