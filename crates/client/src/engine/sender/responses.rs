//! Handles a node's responses for a shard sender. [`ShardSender::classify_error`] maps every protocol error code to an
//! action.

use quorate_core::{Answer, CommandResult, NodeId, SessionId};
use quorate_proto::convert::{Outcome, unpack_answer};
use quorate_proto::v1::{self, ErrorCode};

use super::internal_frame::InternalKind;
use super::last_failure::{LastFailure, outcome_unknown};
use super::{SendContext, ShardSender};
use crate::error::{Error, ErrorKind};
use crate::queue::outcome::Failure;

/// The action to take for the commands that an error applies to.
enum Action {
    /// Resend the frame. This attempt was not executed.
    Resend,
    /// Resend the frame. This attempt may have been executed.
    ResendMayHaveRun,
    /// The frame's session does not exist, or no longer belongs to this client.
    NoSession,
    /// Fail the commands.
    Fail(Failure),
}

/// Returns whether the shard has executed a command of the frame that `answer` is for.
fn has_result(answer: &v1::FrameAnswer) -> bool {
    unpack_answer(answer).is_ok_and(|results| results.iter().any(|result| matches!(result.outcome, Outcome::Answer(_))))
}

impl ShardSender {
    pub(crate) fn on_response(&mut self, node: NodeId, answer: &v1::FrameAnswer, ctx: &mut SendContext<'_>) {
        match answer.error.as_ref().map(v1::Error::code) {
            None => self.progress.record_result(node, ctx.now),
            // A node that commits nothing can answer in these ways forever. A redirect may come too late to be followed.
            Some(ErrorCode::Deadline | ErrorCode::Overloaded | ErrorCode::Unknown | ErrorCode::PoliciesBehind) => {}
            Some(ErrorCode::NotLeader | ErrorCode::Unavailable) => {}
            Some(_) => drop(self.progress.forget(node)),
        }
        if self.internal_frame.as_ref().is_some_and(|frame| frame.attempt.tag == answer.tag) {
            return self.on_internal_response(node, answer, ctx);
        }
        let Some(at) = self.frames.iter().position(|frame| frame.is_tagged(answer.tag)) else {
            // All callers of this frame have given up, but the response still counts for the circuit breaker.
            if let Some(attempt) = self.abandoned.take_if_timely(answer.tag, ctx.slow_call_threshold, ctx.now)
                && answer.error.is_none()
            {
                self.record_response(attempt, ctx);
            } else if self.breaker.is_open() && has_result(answer) {
                self.queue.gate.start_silence(ctx.now);
            }
            return;
        };
        match &answer.error {
            Some(error) => self.on_frame_error(at, node, answer.tag, error, ctx),
            None => self.on_results(at, node, answer, ctx),
        }
        self.frames.retain(|frame| frame.sealed.is_awaited());
    }

    fn on_internal_response(&mut self, node: NodeId, answer: &v1::FrameAnswer, ctx: &mut SendContext<'_>) {
        let Some(internal_frame) = self.internal_frame.take() else { return };
        if internal_frame.kind == InternalKind::Close {
            self.session = None;
            return;
        }
        let error = match &answer.error {
            Some(error) => Some(error.clone()),
            None => match unpack_answer(answer).ok().and_then(|mut all| all.pop()).map(|result| result.outcome) {
                Some(Outcome::Answer(Answer::SessionOpened(session))) if internal_frame.kind == InternalKind::Open => {
                    self.session_opened(session);
                    return self.record_response(internal_frame.attempt, ctx);
                }
                Some(Outcome::Answer(Answer::Done)) if internal_frame.kind == InternalKind::Probe => {
                    return self.record_response(internal_frame.attempt, ctx);
                }
                Some(Outcome::Error(error)) => Some(error),
                _ => None,
            },
        };
        let error = error.unwrap_or_else(|| v1::Error {
            code: ErrorCode::Unavailable.into(),
            message: "its response was malformed or of the wrong type".to_owned(),
            ..Default::default()
        });
        // The frame carried no caller's command, so it is safe to send again after any error.
        let kind = match self.classify_error(node, &error, false, ctx) {
            Action::Resend | Action::ResendMayHaveRun => return,
            Action::Fail(Failure::Overloaded(error)) => error.kind(),
            Action::Fail(Failure::Final(refusal)) if refusal.kind() == ErrorKind::Forbidden => {
                self.fail_waiting(&refusal);
                ErrorKind::Forbidden
            }
            Action::Fail(_) | Action::NoSession => ErrorKind::Unavailable,
        };
        self.last_failure = Some(LastFailure::new(
            kind,
            format!("cannot open a session with shard {} or probe it on node {node}: {}", self.shard, error.message),
        ));
        self.back_off(ctx);
    }

    /// Fails every command at once because the node refuses this caller a session. Letting them time out instead would
    /// look like an outage, and open the circuit breaker.
    fn fail_waiting(&mut self, refusal: &Error) {
        for mut frame in self.frames.drain(..) {
            let may_have_run = frame.may_have_run;
            frame.sealed.fail(|| Failure::Final(refusal.duplicate().charged(may_have_run)));
        }
        while let Some(frame) = self.queue.take() {
            frame.seal().fail(|| Failure::Final(refusal.duplicate()));
        }
    }

    fn session_opened(&mut self, session: SessionId) {
        self.session = Some(session);
        self.is_slow = false;
        self.reset_sequence();
        self.record_success();
    }

    fn on_frame_error(&mut self, at: usize, node: NodeId, tag: u64, error: &v1::Error, ctx: &mut SendContext<'_>) {
        let Some(frame) = self.frames.get(at).filter(|frame| frame.awaits(tag)) else { return };
        let may_have_run = frame.may_have_run;
        let attempt = frame.attempt;
        let action = self.classify_error(node, error, may_have_run, ctx);
        if let (Action::Fail(Failure::Overloaded(_)), Some(attempt)) = (&action, attempt) {
            self.queue.on_overload(attempt.at, ctx.now);
        }
        let number = self.frames.get(at).and_then(|frame| frame.number);
        let Some(frame) = self.frames.get_mut(at) else { return };
        if quorate_core::planted!(UnknownOutcomeAssumedRefused) && matches!(action, Action::ResendMayHaveRun) {
            return frame.mark_rejected();
        }
        match action {
            Action::Resend => frame.mark_rejected(),
            Action::ResendMayHaveRun => frame.mark_lost(),
            Action::NoSession => {
                frame.mark_rejected();
                if may_have_run {
                    let error = || Failure::Final(outcome_unknown(self.shard, "the client's session was lost"));
                    frame.sealed.fail(error);
                }
                self.on_session_lost(number.map(|(session, _)| session));
            }
            Action::Fail(failure) => frame.sealed.fail(|| failure.duplicate()),
        }
    }

    fn on_results(&mut self, at: usize, node: NodeId, answer: &v1::FrameAnswer, ctx: &mut SendContext<'_>) {
        let outcomes = match unpack_answer(answer) {
            Ok(outcomes) => outcomes,
            Err(malformed) => {
                let text = format!(
                    "node {node} sent a malformed response ({malformed}); the call may have been executed; check the node's version"
                );
                let error = || Failure::Final(Error::new(ErrorKind::Protocol, text.clone()).charged(true));
                if let Some(frame) = self.frames.get_mut(at) {
                    frame.sealed.fail(error);
                }
                return;
            }
        };
        let attempt = self.frames.get(at).and_then(|frame| frame.attempt).filter(|attempt| attempt.tag == answer.tag);
        let (mut answered, mut session_rejected) = (0, Vec::new());
        for result in outcomes {
            match result.outcome {
                Outcome::Answer(decided) => {
                    if answered == 0 {
                        // All results in one response have the same timestamp, so the first is enough.
                        ctx.time.observe(result.receipt.stamp, ctx.now);
                    }
                    answered += 1;
                    let Some(frame) = self.frames.get_mut(at) else { return };
                    // A denial that was not written to the log is not binding. If the frame has been resent since, the
                    // newer attempt may allow and charge the check, so wait for that response instead.
                    let is_superseded = !result.receipt.is_logged() && !frame.is_last(answer.tag);
                    let answer = CommandResult { place: result.place, receipt: result.receipt, answer: decided };
                    if quorate_core::planted!(StaleDenialAccepted) {
                        frame.sealed.answer(result.place, Ok(Box::new(answer)));
                        continue;
                    }
                    if !is_superseded {
                        frame.sealed.answer(result.place, Ok(Box::new(answer)));
                    }
                }
                Outcome::Error(error) => {
                    let is_session_rejected = self.on_command_error(at, node, answer.tag, result.place, &error, ctx);
                    session_rejected.extend(is_session_rejected.then_some(result.place));
                }
            }
        }
        if !session_rejected.is_empty() {
            self.on_session_rejections(at, session_rejected);
        }
        if answered > 0 {
            self.queue.on_answered(answered);
            self.record_success();
            if let Some(attempt) = attempt {
                self.record_response(attempt, ctx);
            }
        }
    }

    /// Handles an error for the command at `position`. Returns true if the session is lost and the command was
    /// certainly not executed.
    fn on_command_error(
        &mut self,
        at: usize,
        node: NodeId,
        tag: u64,
        position: u32,
        error: &v1::Error,
        ctx: &mut SendContext<'_>,
    ) -> bool {
        let Some(frame) = self.frames.get(at) else { return false };
        let (may_have_run, current, number) = (frame.may_have_run, frame.awaits(tag), frame.number);
        if !frame.sealed.awaits(position) {
            return false;
        }
        // A shard looks for a stored answer before it refuses a command's key, so no attempt has executed that command.
        let action = self.classify_error(node, error, may_have_run && error.code() != ErrorCode::WrongShard, ctx);
        let Some(frame) = self.frames.get_mut(at) else { return false };
        match action {
            Action::Fail(failure) => frame.sealed.answer(position, Err(failure)),
            // The rest of the frame may still be executed, so treat the attempt as lost.
            Action::Resend | Action::ResendMayHaveRun if current => frame.mark_lost(),
            Action::Resend | Action::ResendMayHaveRun => {}
            Action::NoSession if !current => {} // Wait for the response to the current attempt.
            Action::NoSession if may_have_run => {
                let error = outcome_unknown(self.shard, "the client's session was lost");
                frame.sealed.answer(position, Err(Failure::Final(error)));
                self.on_session_lost(number.map(|(session, _)| session));
            }
            Action::NoSession => return true,
        }
        false
    }

    fn on_session_rejections(&mut self, at: usize, positions: Vec<u32>) {
        let Some(frame) = self.frames.get_mut(at) else { return };
        frame.reject_for_session(positions);
        let lost_session = frame.number.map(|(session, _)| session);
        self.on_session_lost(lost_session);
    }

    /// Forgets a lost session. The next send opens a new one, which takes over the frames that were certainly not
    /// executed.
    fn on_session_lost(&mut self, lost_session: Option<SessionId>) {
        let Some(lost_session) = lost_session else { return };
        if self.session == Some(lost_session) {
            self.session = None;
        }
        for frame in &mut self.frames {
            frame.renumber(lost_session);
        }
    }

    /// Clears the backoff and the last failure after a successful response.
    pub(super) fn record_success(&mut self) {
        self.failures = 0;
        self.redirected = false;
        self.backoff_until = None;
        self.last_failure = None;
    }

    /// Updates the sender's target and backoff for `error`, and returns the action to take for the affected commands.
    fn classify_error(
        &mut self,
        node: NodeId,
        error: &v1::Error,
        may_have_run: bool,
        ctx: &mut SendContext<'_>,
    ) -> Action {
        let shard = self.shard;
        let fail = |kind| Action::Fail(Failure::Final(Error::new(kind, error.message.clone())));
        let unknown = |why: &str| Action::Fail(Failure::Final(outcome_unknown(shard, why)));
        match error.code() {
            ErrorCode::NotLeader => {
                self.not_leader(node, NodeId(error.leader), ctx);
                Action::Resend
            }
            ErrorCode::WrongShard if may_have_run => unknown("the key moved to another shard before the retry"),
            ErrorCode::WrongShard => Action::Fail(Failure::StaleRoute(Error::new(
                ErrorKind::Unavailable,
                format!("the key has moved to another shard, and no newer topology has arrived: {}", error.message),
            ))),
            ErrorCode::PoliciesBehind => {
                self.retry_later(ctx, ErrorKind::Unavailable, "has an outdated policy set", node, error)
            }
            ErrorCode::Overloaded if may_have_run => {
                self.retry_later(ctx, ErrorKind::Overloaded, "is overloaded", node, error)
            }
            ErrorCode::Overloaded => {
                let text = format!(
                    "node {node} at {} rejected the call as overloaded: {}",
                    ctx.connections.address(node),
                    error.message
                );
                Action::Fail(Failure::Overloaded(Error::new(ErrorKind::Overloaded, text)))
            }
            ErrorCode::Deadline => {
                self.retry_later(ctx, ErrorKind::Deadline, "could not start the call before its deadline", node, error)
            }
            ErrorCode::SessionSpan => self.retry_later(
                ctx,
                ErrorKind::Overloaded,
                "has too many unanswered calls of this client",
                node,
                error,
            ),
            ErrorCode::Unavailable => {
                if self.target() == Some(node) {
                    self.try_next_replica(node, ctx.connections);
                }
                self.retry_later(ctx, ErrorKind::Unavailable, "is not serving the shard", node, error)
            }
            ErrorCode::Unknown => {
                self.retry_later(
                    ctx,
                    ErrorKind::Unknown,
                    "does not know yet whether the call was applied",
                    node,
                    error,
                );
                Action::ResendMayHaveRun
            }
            // This client never acknowledges a frame that it still awaits. So `Acknowledged` means that a copy of it
            // uses the same session, for example after a virtual machine was resumed from an older image.
            ErrorCode::UnknownSession | ErrorCode::Acknowledged => Action::NoSession,
            ErrorCode::UnknownPolicy => {
                Action::Fail(Failure::StaleRoute(Error::new(ErrorKind::UnknownPolicy, error.message.clone())))
            }
            ErrorCode::Invalid if error.reason == quorate_proto::trailers::NEEDS_FORCE => fail(ErrorKind::NeedsForce),
            ErrorCode::Invalid => fail(ErrorKind::Invalid),
            ErrorCode::CostAboveMax => fail(ErrorKind::CostAboveMax),
            ErrorCode::TableFull => fail(ErrorKind::TableFull),
            ErrorCode::Forbidden => {
                let refusal = Error::new(ErrorKind::Forbidden, error.message.clone());
                Action::Fail(Failure::Final(refusal.charged(may_have_run)))
            }
            ErrorCode::Unspecified => {
                let text = format!(
                    "node {node} returned an unknown error code ({}): {}; the call may have been executed; update the client",
                    error.code, error.message
                );
                Action::Fail(Failure::Final(Error::new(ErrorKind::Protocol, text).charged(true)))
            }
        }
    }

    /// Records the failure and starts a backoff, after which the frame is resent. `what` completes the sentence "node N
    /// ...".
    fn retry_later(
        &mut self,
        ctx: &mut SendContext<'_>,
        kind: ErrorKind,
        what: &str,
        node: NodeId,
        error: &v1::Error,
    ) -> Action {
        let text = format!("node {node} at {} {what} ({})", ctx.connections.address(node), error.message);
        self.last_failure = Some(LastFailure::new(kind, text));
        self.back_off(ctx);
        Action::Resend
    }

    /// Follows a leader redirect. The first redirect since the last backoff is followed immediately. Further ones back
    /// off first, because two nodes may each name the other as the leader.
    fn not_leader(&mut self, node: NodeId, leader: NodeId, ctx: &mut SendContext<'_>) {
        if self.target() != Some(node) {
            return; // The sender has already switched to another node.
        }
        if leader == NodeId(0) || leader == node {
            let text = format!("shard {} has no leader, according to node {node}", self.shard);
            self.last_failure = Some(LastFailure::new(ErrorKind::NoLeader, text));
            self.try_next_replica(node, ctx.connections);
            return self.back_off_for_election(ctx);
        }
        self.target = Some(leader);
        self.named_leader = Some(leader);
        if std::mem::replace(&mut self.redirected, true) {
            self.back_off_for_election(ctx);
        }
    }
}
