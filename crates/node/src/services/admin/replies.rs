//! Converts the results of control commands to protobuf replies.

use quorate_core::PolicyVersion;
use quorate_proto::convert::def_to_wire;
use quorate_proto::v1;
use quorate_proto::v1::control_refusal::Kind as RefusalKind;
use quorate_proto::v1::control_reply::Reply;
use quorate_proto::v1::policy_change::Kind as WireKind;

use crate::control::{Change, ChangeKind, ControlAnswer, ControlRefusal};
use crate::raft::ProposeError;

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
    let before = |change: &Change| change.before.as_ref().map(def_to_wire);
    v1::PolicyApplyResponse {
        version: version.0,
        changes: changes.iter().map(change).collect(),
        warnings: changes.iter().filter_map(|change| change.warning.clone()).collect(),
        before: changes.iter().filter_map(before).collect(),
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
pub(in crate::services) fn reply_to_wire(answer: Result<ControlAnswer, ProposeError>) -> v1::ControlReply {
    let reply = match answer {
        Ok(ControlAnswer::Done) => Reply::Done(true),
        Ok(ControlAnswer::Node(node)) => Reply::Node(node.0),
        Ok(ControlAnswer::Token(id)) => Reply::Token(id),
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
