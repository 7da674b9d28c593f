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
    let body = request(node, call.kind, call.body, timeout);
    let sent = transport.call(via, Call { group: GroupId::CONTROL, kind: Kind::Relay, body }, timeout);
    sent.map(move |relayed| response(via, node, relayed)).boxed()
}

/// Returns the body of a [`Kind::Relay`] call whose receiver calls `node`, and waits `timeout` for it.
pub(crate) fn request(node: NodeId, kind: Kind, body: Bytes, timeout: Duration) -> Bytes {
    let timeout_us = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
    v1::RelayedCall { to: node.0, kind: kind.into(), body, timeout_us }.encode_to_vec().into()
}

/// Returns the response of `node` within what `via` has `relayed`.
pub(crate) fn response(via: NodeId, node: NodeId, relayed: Result<Bytes, CallError>) -> Result<Bytes, CallError> {
    // The failure may have come after `node` handled the call.
    let lost = |problem: String| CallError::Lost { node, problem: format!("through {via}: {problem}") };
    let body = relayed.map_err(|error| lost(error.into_problem()))?;
    let response = v1::PeerResponse::decode(body).map_err(|error| lost(error.to_string()))?;
    match response.error.is_empty() {
        true => Ok(response.body),
        false => Err(CallError::Remote { node, problem: response.error }),
    }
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
