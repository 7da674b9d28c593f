//! Applies a caller's rights to the frames of one stream, and audits their resets, adjustments and blocks.
//!
//! A frame carries the commands of many independent callers in one client, so a forbidden command is refused alone and
//! the others are decided. A frame of nothing but permitted checks costs one lookup per change of policy within it.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use quorate_core::{Answer, CommandResult, PolicyId};
use quorate_proto::convert::{CommandKind, FrameCommand, Outcome, frame_commands, operation_kind, unpack_answer};
use quorate_proto::v1::operation::Operation as WireOperation;
use quorate_proto::v1::{self, ErrorCode, place_answer};
use tonic::Status;

use super::forward::Relayed;
use crate::auth::{Access, Action, Permission, SessionCipher, block_detail, give_back_detail, reset_detail};
use crate::control::ControlState;
use crate::sequencer::Failure;

/// The rights of one stream's caller.
#[derive(Debug, Default)]
pub(super) struct FrameAuthorizer {
    access: Access,
    /// `None` until the first frame, and for callers whose session IDs are not encrypted.
    cipher: Option<SessionCipher>,
    /// Policies that are known to match the caller's patterns. A policy's name never changes.
    matching: BTreeSet<PolicyId>,
}

/// The commands of a frame that are refused or audited.
#[derive(Debug)]
pub(super) struct Findings {
    /// The answers to the refused commands, sorted by place.
    pub(super) refused: Vec<v1::PlaceAnswer>,
    pub(super) audit: PendingAudit,
}

/// The audited commands of a submitted frame. Those that remain when this is dropped are recorded with an unknown
/// outcome, so that a caller cannot escape the audit by disconnecting.
#[derive(Debug)]
pub(super) struct PendingAudit {
    access: Access,
    commands: Vec<AuditedCommand>,
}

#[derive(Debug)]
struct AuditedCommand {
    place: u32,
    action: Action,
    policy: PolicyId,
    key: Bytes,
    detail: String,
}

impl FrameAuthorizer {
    pub(super) fn new(access: Access) -> FrameAuthorizer {
        FrameAuthorizer { access, ..FrameAuthorizer::default() }
    }

    pub(super) fn access(&self) -> &Access {
        &self.access
    }

    /// Replaces the caller's session IDs in `frame` by the shard's, and returns the commands that need attention, if
    /// any. Fails with the error for the whole frame.
    pub(super) fn inspect(&mut self, frame: &mut v1::Frame) -> Result<Option<Box<Findings>>, v1::Error> {
        if self.access.has_own_sessions() {
            self.decrypt_sessions(frame)?;
        }
        if frame.operations.is_empty() && self.may_check_all(&frame.policies) {
            return Ok(None);
        }
        let refused = if self.access.is_authenticated() { self.refusals(frame)? } else { Vec::new() };
        let is_refused = |place: u32| refused.binary_search_by_key(&place, |answer| answer.place).is_ok();
        let operations = frame.operations.iter().filter(|one| !is_refused(one.place));
        let commands: Vec<AuditedCommand> = operations.filter_map(|one| audited(one, &self.access)).collect();
        if refused.is_empty() && commands.is_empty() {
            return Ok(None);
        }
        Ok(Some(Box::new(Findings { refused, audit: PendingAudit { access: self.access.clone(), commands } })))
    }

    /// Replaces the shard's session IDs in `answer` by the caller's.
    pub(super) fn encrypt_sessions(&self, answer: &mut v1::FrameAnswer) {
        let Some(cipher) = &self.cipher else { return };
        for other in &mut answer.others {
            if let Some(place_answer::Answer::Session(id)) = &mut other.answer {
                *id = cipher.encrypt(*id);
            }
        }
    }

    fn decrypt_sessions(&mut self, frame: &mut v1::Frame) -> Result<(), v1::Error> {
        if self.cipher.is_none() {
            self.cipher = self.access.session_cipher();
        }
        let cipher = self.cipher.as_ref().ok_or_else(starting)?;
        frame.session = cipher.decrypt(frame.session);
        for operation in &mut frame.operations {
            if let Some(WireOperation::CloseSession(close)) = &mut operation.operation {
                close.session = cipher.decrypt(close.session);
            }
        }
        Ok(())
    }

    /// Returns whether the caller is already known to be allowed any check or peek under `policies`.
    fn may_check_all(&self, policies: &[u32]) -> bool {
        let is_matching = |run: &[u32]| self.matching.contains(&PolicyId(run[0]));
        self.access.may(Permission::Check)
            && self.access.may(Permission::Peek)
            && (!self.access.has_patterns() || policies.chunk_by(u32::eq).all(is_matching))
    }

    fn refusals(&mut self, frame: &v1::Frame) -> Result<Vec<v1::PlaceAnswer>, v1::Error> {
        let mut refused = Vec::new();
        // Ingress rejects a frame with more commands than this yields.
        for command in frame_commands(frame) {
            match self.permit(&command, frame.policy_version) {
                Ok(()) => {}
                Err(error) if matches!(error.code(), ErrorCode::Forbidden | ErrorCode::UnknownPolicy) => {
                    let answer = Some(place_answer::Answer::Error(error));
                    refused.push(v1::PlaceAnswer { place: command.place, receipt_place: 0, answer });
                }
                Err(error) => return Err(error),
            }
        }
        refused.sort_by_key(|answer| answer.place);
        Ok(refused)
    }

    fn permit(&mut self, command: &FrameCommand, policy_version: u64) -> Result<(), v1::Error> {
        let unknown = || error(ErrorCode::Invalid, "operation: missing, or of an unknown kind".to_owned());
        self.access.require(Permission::of(command.kind).ok_or_else(unknown)?).map_err(forbidden)?;
        for policy in &command.policies {
            if self.access.has_patterns() && !self.matching.contains(policy) {
                self.match_policy(*policy, policy_version)?;
            }
        }
        Ok(())
    }

    /// Checks a policy against the caller's patterns, and caches a match.
    fn match_policy(&mut self, policy: PolicyId, policy_version: u64) -> Result<(), v1::Error> {
        let state = self.access.state().ok_or_else(starting)?;
        match policy_name(&state, policy) {
            Some(name) => self.access.permit_policy(name).map_err(forbidden)?,
            None if policy > state.last_policy && policy_version > state.policy_defs().version().0 => {
                let text = "this node has not received the client's policy set yet; retry shortly";
                return Err(error(ErrorCode::PoliciesBehind, text.to_owned()));
            }
            None => {
                let text =
                    format!("there is no policy with ID {}; nothing was charged: refresh the policies", policy.0);
                return Err(error(ErrorCode::UnknownPolicy, text));
            }
        }
        if self.matching.len() >= quorate_core::caps::POLICIES {
            self.matching.clear();
        }
        self.matching.insert(policy);
        Ok(())
    }
}

fn policy_name(state: &ControlState, id: PolicyId) -> Option<&str> {
    state.policy_defs().get(id).map(|policy| &*policy.name)
}

fn error(code: ErrorCode, message: String) -> v1::Error {
    v1::Error { code: code.into(), message, ..v1::Error::default() }
}

fn forbidden(refusal: Status) -> v1::Error {
    error(ErrorCode::Forbidden, refusal.message().to_owned())
}

fn starting() -> v1::Error {
    error(ErrorCode::Unavailable, "the node is starting; nothing was charged: try another node".to_owned())
}

/// Returns the audit record of `operation`, if it restores allowance without a receipt, or is a block that is long
/// or an operator's.
fn audited(operation: &v1::Operation, caller: &Access) -> Option<AuditedCommand> {
    let (action, policy, key, detail) = match operation.operation.as_ref()? {
        WireOperation::Reset(reset) => (Action::KeyReset, reset.policy, &reset.key, String::new()),
        WireOperation::Adjust(adjust) if operation_kind(operation) == CommandKind::GiveBack => {
            (Action::KeyGiveBack, adjust.policy, &adjust.key, give_back_detail(adjust.units))
        }
        WireOperation::Block(block) if caller.is_operator() || operation_kind(operation) == CommandKind::LongBlock => {
            (Action::KeyBlock, block.policy, &block.key, block_detail(block.duration_us))
        }
        _ => return None,
    };
    // The key is copied, because a slice would keep the whole frame in memory.
    let key = Bytes::copy_from_slice(&key[..key.len().min(quorate_core::caps::KEY_BYTES)]);
    Some(AuditedCommand { place: operation.place, action, policy: PolicyId(policy), key, detail })
}

impl Findings {
    /// Returns the approximate memory that the findings take.
    pub(super) fn bytes(&self) -> usize {
        let refused = self.refused.iter().map(|answer| size_of_val(answer) + answer.encoded_len());
        refused.chain(self.audit.commands.iter().map(|command| size_of_val(command) + command.key.len())).sum()
    }
}

impl PendingAudit {
    /// Records the commands that the frame's `outcome` shows to have been applied.
    pub(super) fn finish(mut self, outcome: Result<&[CommandResult], &Failure>) {
        match outcome {
            Ok(answers) => {
                let refused = answers.iter().filter(|result| matches!(result.answer, Answer::Refused(_)));
                let refused: BTreeSet<u32> = refused.map(|result| result.place).collect();
                self.commands.retain(|command| !refused.contains(&command.place));
                for command in self.commands.iter_mut().filter(|command| command.action == Action::KeyReset) {
                    let result = answers.iter().find(|result| result.place == command.place);
                    command.detail = reset_detail(result.and_then(|result| result.answer.cleared()));
                }
                self.record(None);
            }
            Err(Failure::Unknown) => {}
            Err(_) => self.cancel(),
        }
    }

    /// Like [`finish`](Self::finish), for a frame that another node has answered.
    pub(super) fn finish_relayed(mut self, outcome: &Relayed) {
        let answers = match outcome {
            Ok(answers) => answers,
            Err(error) if error.code() == ErrorCode::Unknown => return,
            Err(_) => return self.cancel(),
        };
        let mut results = Vec::new();
        for one in answers.iter().flat_map(unpack_answer).flatten() {
            match one.outcome {
                Outcome::Answer(answer) => {
                    results.push(CommandResult { place: one.place, receipt: one.receipt, answer })
                }
                Outcome::Error(_) => self.commands.retain(|command| command.place != one.place),
            }
        }
        self.finish(Ok(&results));
    }

    /// Records nothing, because the frame was not proposed.
    pub(super) fn cancel(mut self) {
        self.commands.clear();
    }

    fn record(&mut self, remark: Option<&str>) {
        let state = self.access.state();
        for AuditedCommand { action, policy, key, detail, .. } in self.commands.drain(..) {
            let name = state.as_ref().and_then(|state| policy_name(state, policy));
            let name = name.map_or_else(|| format!("#{}", policy.0), str::to_owned);
            let detail: Vec<&str> = [&*detail].into_iter().chain(remark).filter(|text| !text.is_empty()).collect();
            self.access.audit(action, &name, &key, &detail.join(", "));
        }
    }
}

impl Drop for PendingAudit {
    fn drop(&mut self) {
        self.record(Some("outcome unknown"));
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::{Micros, Stamp};
    use quorate_proto::convert::{FrameHead, FramePacker};
    use quorate_tls::{Identity, Role};

    use super::*;
    use crate::auth::{AuthMode, Gate};

    #[test]
    fn short_block_is_audited_only_if_it_is_an_operators() {
        let gate = Gate::new(AuthMode::Optional, || None, || Stamp(0));
        let is_audited = |caller: &Access, seconds: i64| {
            let mut packer = FramePacker::default();
            packer.block(0, PolicyId(1), b"alice", Micros(seconds * 1_000_000));
            audited(&packer.pack(&FrameHead::default()).operations[0], caller).is_some()
        };
        let [client, operator, admin] =
            [Role::Client, Role::Operator, Role::Admin].map(|role| gate.certified(&Identity::new("x", role)));
        let callers = [gate.anonymous(), client, operator, admin];
        assert_eq!(callers.each_ref().map(|caller| is_audited(caller, 60)), [false, false, true, true]);
        assert!(is_audited(&callers[0], 3_601));
    }
}
