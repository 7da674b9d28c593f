//! Brings this node's control state up to date for a call.
//!
//! A node that was down or cut off does not know of recent changes, revocations among them. Each of those has an audit
//! entry, so the node asks the control group's leader for the newest entry, and waits until it has applied that one.
//! The leader answers only after a quorum has confirmed its leadership, as in Raft's ReadIndex.
//!
//! Invariant: a node that cannot catch up does not answer with authority. It labels a read as stale, and turns a refusal
//! into `UNAVAILABLE`.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::trailers;
use quorate_proto::v1::{self, peer_request::Kind};
use tokio::time::{sleep, timeout};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Response, Status};

use super::Cluster;
use crate::auth::Access;
use crate::caps;

const UNCONFIRMED: &str = "cannot confirm that the credentials are not revoked, because this node has no contact with a \
    majority of the control group; nothing was changed: retry, or ask another node";

/// Returns the error that a node with a stale control state gives in place of `refusal`, which a newer state may lift.
pub(crate) fn unconfirmed(refusal: &Status) -> Status {
    let mut status = Status::unavailable(format!(
        "this node has no contact with a majority of the control group, or lags behind it, so it may lack recent \
         changes; nothing was changed: retry, or ask another node (by its own state: {})",
        refusal.message()
    ));
    label_stale(status.metadata_mut());
    status
}

/// Whether a node has caught up for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    Current,
    Stale,
}

impl Freshness {
    /// Judges a report to which `answered` of `all` nodes have contributed. A node that reaches only a minority may be the
    /// one that is cut off.
    pub(crate) fn of_answers(answered: usize, all: usize) -> Freshness {
        if answered * 2 < all { Freshness::Stale } else { Freshness::Current }
    }

    /// Judges the `status` that `cluster` has assembled. Its members and placement are those of this node's control state.
    pub(crate) fn of_status(cluster: &dyn Cluster, status: &v1::ClusterStatusResponse) -> Freshness {
        let replicas = || status.control.iter().flat_map(|control| &control.replicas);
        let own = replicas().find(|replica| Some(replica.node) == cluster.me().map(|me| me.0));
        let is_behind = own.is_some_and(|own| replicas().any(|other| other.applied_index > own.applied_index));
        if is_behind && !cluster.is_up_to_date() {
            return Freshness::Stale;
        }
        Freshness::of_answers(status.nodes.iter().filter(|node| node.reachable).count(), status.nodes.len())
    }

    /// Labels the outcome of a stale read, so that the caller prefers another node's.
    pub(crate) fn label<A>(self, mut outcome: Result<Response<A>, Status>) -> Result<Response<A>, Status> {
        if self == Freshness::Stale {
            label_stale(outcome.as_mut().map_or_else(Status::metadata_mut, Response::metadata_mut));
        }
        outcome
    }
}

fn label_stale(metadata: &mut MetadataMap) {
    metadata.insert(trailers::STALE, MetadataValue::from_static("true"));
}

/// Prepares a read: tries for up to `limit` to catch up, so that the caller reads what it wrote through another node.
/// Fails only if that shows the caller to be revoked: reads must stay possible without a majority.
pub(crate) async fn before_read(cluster: &dyn Cluster, access: &Access, limit: Duration) -> Result<Freshness, Status> {
    let is_current = if access.is_authenticated() && cluster.is_starting() {
        timeout(limit, catch_up(cluster)).await.is_ok()
    } else if cluster.leadership().is_self && cluster.is_up_to_date() {
        true
    } else {
        matches!(timeout(limit, try_catch_up(cluster)).await, Ok(Some(())))
    };
    access.ensure_still_valid()?;
    Ok(if is_current { Freshness::Current } else { Freshness::Stale })
}

/// Prepares a change: fails unless the control group confirms within `limit` that the caller is not revoked.
pub(crate) async fn before_change(cluster: &dyn Cluster, access: &Access, limit: Duration) -> Result<(), Status> {
    if access.is_authenticated() {
        timeout(limit.min(caps::CONFIRM_TIMEOUT), catch_up(cluster))
            .await
            .map_err(|_| Status::unavailable(UNCONFIRMED))?;
    }
    access.ensure_still_valid()
}

async fn catch_up(cluster: &dyn Cluster) {
    while try_catch_up(cluster).await.is_none() {
        sleep(caps::ADMIN_RETRY_DELAY).await;
    }
}

async fn try_catch_up(cluster: &dyn Cluster) -> Option<()> {
    let leader = cluster.leadership().leader?;
    if Some(leader) == cluster.me() {
        return cluster.confirm_leadership().await.then_some(());
    }
    let body = cluster.call(leader, Kind::Status, Bytes::from_static(&[1]), caps::CATCH_UP_TIMEOUT).await.ok()?;
    let target = v1::NodeStatus::decode(body).ok()?.security.unwrap_or_default().last_audit_entry;
    while cluster.state()?.audit_sequence() < target {
        sleep(caps::CATCH_UP_INTERVAL).await;
    }
    Some(())
}

/// Returns the leader's answer to a node that catches up, or `None` if this node does not lead the control group.
pub(in crate::services) async fn answer(cluster: &dyn Cluster) -> Option<Bytes> {
    if !cluster.confirm_leadership().await {
        return None;
    }
    let security = v1::SecurityStatus { last_audit_entry: cluster.state()?.audit_sequence(), ..Default::default() };
    Some(v1::NodeStatus { security: Some(security), ..Default::default() }.encode_to_vec().into())
}
