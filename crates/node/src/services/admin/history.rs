//! The `PolicyHistory` gRPC service: policy changes with a message, and earlier versions of the policies.

use prost::Message as _;
use quorate_core::PolicyVersion;
use quorate_proto::capabilities::Capabilities;
use quorate_proto::v1::policy_commit_request::Change;
use quorate_proto::v1::{self, policy_history_server};
use tonic::{Request, Response, Status};

use super::{Admin, Cluster};
use crate::auth::{Access, Scope};
use crate::caps;
use crate::control::ControlState;
use crate::control::parts::record_to_wire;

#[tonic::async_trait]
impl<C: Cluster> policy_history_server::PolicyHistory for Admin<C> {
    async fn commit(
        &self,
        request: Request<v1::PolicyCommitRequest>,
    ) -> Result<Response<v1::PolicyApplyResponse>, Status> {
        let (metadata, extensions, v1::PolicyCommitRequest { change, message }) = request.into_parts();
        if message.len() > caps::POLICY_MESSAGE_BYTES {
            let (length, max) = (message.len(), caps::POLICY_MESSAGE_BYTES);
            return Err(Status::invalid_argument(format!(
                "the message has {length} bytes, but the limit is {max}; nothing was changed: shorten it"
            )));
        }
        match change {
            Some(Change::Apply(apply)) => self.apply(Request::from_parts(metadata, extensions, apply), message).await,
            Some(Change::Remove(names)) => self.remove(Request::from_parts(metadata, extensions, names), message).await,
            None => Err(Status::invalid_argument("the request has no change; set `apply` or `remove`")),
        }
    }

    async fn list(
        &self,
        request: Request<v1::PolicyHistoryRequest>,
    ) -> Result<Response<v1::PolicyHistoryResponse>, Status> {
        let (state, freshness) = self.read_state(&request).await?;
        let scope = Access::of(request.extensions()).scope();
        let revisions = revisions(&state, &Capabilities::of(request.metadata()), &scope);
        freshness.label(Ok(self.respond(v1::PolicyHistoryResponse { revisions })))
    }

    async fn get(&self, request: Request<v1::PolicyVersionRequest>) -> Result<Response<v1::PolicySet>, Status> {
        let (state, freshness) = self.read_state(&request).await?;
        let set = set_at(&state, PolicyVersion(request.get_ref().version));
        let set = set.map(|set| Access::of(request.extensions()).scope().restrict(set));
        freshness.label(set.map(|set| self.respond(Capabilities::of(request.metadata()).adapt_set(set))))
    }
}

/// Returns the changes that concern `scope`, newest first, without what they did to other policies.
fn changes<'a>(state: &'a ControlState, scope: &'a Scope) -> impl Iterator<Item = v1::PolicyRevision> + 'a {
    let mut rewind = state.revisions.rewind(state.policy_defs());
    state.history.iter().rev().filter_map(move |record| {
        let undone = if rewind.version() == record.version { rewind.undo() } else { None };
        let (mut revision, mut record) = (undone.unwrap_or_default(), record_to_wire(record));
        if scope.is_limited() {
            revision.edits.retain(|edit| scope.covers(&edit.name));
            let mut listed = 0;
            for names in [&mut record.added, &mut record.changed, &mut record.removed] {
                names.retain(|name| scope.covers(name));
                listed += names.len();
            }
            record.unlisted = revision.edits.len().saturating_sub(listed) as u32;
            if listed == 0 && revision.edits.is_empty() {
                return None;
            }
        }
        Some(v1::PolicyRevision { record: Some(record), ..revision })
    })
}

/// Returns the summaries of the changes that concern `scope`, oldest first.
pub(super) fn records(state: &ControlState, scope: &Scope) -> Vec<v1::PolicyRecord> {
    let mut records: Vec<_> = changes(state, scope).filter_map(|revision| revision.record).collect();
    records.reverse();
    records
}

/// Returns the history, newest first. A change whose edits do not fit into the response is listed without them.
fn revisions(state: &ControlState, caller: &Capabilities, scope: &Scope) -> Vec<v1::PolicyRevision> {
    let (mut bytes_left, mut edits_left) = (caps::POLICY_EDITS_BYTES, caps::POLICY_EDITS);
    let mut revisions = Vec::new();
    for mut revision in changes(state, scope) {
        match bytes_left.checked_sub(revision.encoded_len()).zip(edits_left.checked_sub(revision.edits.len())) {
            Some(left) => (bytes_left, edits_left) = left,
            None => revision.edits = Vec::new(),
        }
        for policy in revision.edits.iter_mut().flat_map(|edit| edit.before.iter_mut().chain(&mut edit.after)) {
            *policy = caller.adapt(std::mem::take(policy));
        }
        revisions.push(revision);
    }
    revisions
}

/// Rebuilds the policy set at `version`.
fn set_at(state: &ControlState, version: PolicyVersion) -> Result<v1::PolicySet, Status> {
    let current = state.policy_defs().version();
    if version > current {
        return Err(Status::not_found(format!(
            "there is no version {} of the policies; the current one is {}",
            version.0, current.0
        )));
    }
    let mut rewind = state.revisions.rewind(state.policy_defs());
    while rewind.version() > version {
        if rewind.undo().is_none() {
            return Err(Status::not_found(format!(
                "version {} of the policies is not kept; the oldest one in the history is {}",
                version.0,
                rewind.version().0
            )));
        }
    }
    Ok(rewind.into_set())
}
