//! Sends a call to a node through a third one, around a broken link.
//!
//! Invariants: a call is relayed at most once, and Raft's messages never are, because their order matters.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, ready};
use prost::Message as _;
use quorate_core::{GroupId, NodeId};
use quorate_proto::v1::{self, peer_request::Kind};

use super::{Call, CallError, Directory, Transport};

/// Like [`Transport::call`], through the node `via`.
pub(crate) fn call_via(
    transport: &dyn Transport,
    via: NodeId,
    node: NodeId,
    call: Call,
    timeout: Duration,
) -> BoxFuture<'static, Result<Bytes, CallError>> {
    let timeout_us = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
    let body = v1::RelayedCall { to: node.0, kind: call.kind.into(), body: call.body, timeout_us }.encode_to_vec();
    let sent = transport.call(via, Call { group: GroupId::CONTROL, kind: Kind::Relay, body: body.into() }, timeout);
    async move {
        // The failure may have come after `node` handled the call.
        let lost = |problem: String| CallError::Lost { node, problem: format!("through {via}: {problem}") };
        let body = sent.await.map_err(|error| lost(error.into_problem()))?;
        let response = v1::PeerResponse::decode(body).map_err(|error| lost(error.to_string()))?;
        match response.error.is_empty() {
            true => Ok(response.body),
            false => Err(CallError::Remote { node, problem: response.error }),
        }
    }
    .boxed()
}

/// Passes on the call that [`call_via`] has sent to this node.
pub(crate) fn pass_on(
    transport: &dyn Transport,
    directory: &Directory,
    body: Bytes,
) -> BoxFuture<'static, Result<Bytes, String>> {
    let relayed = match v1::RelayedCall::decode(body) {
        Ok(relayed) => relayed,
        Err(error) => return ready(Err(error.to_string())).boxed(),
    };
    let kind = relayed.kind();
    if matches!(kind, Kind::Relay | Kind::Append | Kind::Vote | Kind::PreVote | Kind::TransferLeader) {
        return ready(Err(format!("a call of kind {kind:?} cannot be relayed"))).boxed();
    }
    if directory.address(NodeId(relayed.to)).is_none() {
        return ready(Err("no address is known for the node".to_owned())).boxed();
    }
    let call = Call { group: GroupId::CONTROL, kind, body: relayed.body };
    let sent = transport.call(NodeId(relayed.to), call, Duration::from_micros(relayed.timeout_us));
    async move {
        let response = match sent.await {
            Ok(body) => v1::PeerResponse { body, ..Default::default() },
            Err(CallError::Remote { problem, .. }) => v1::PeerResponse { error: problem, ..Default::default() },
            Err(error) => return Err(error.into_problem()),
        };
        Ok(response.encode_to_vec().into())
    }
    .boxed()
}
