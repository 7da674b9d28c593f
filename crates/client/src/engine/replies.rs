//! Handles a node's responses for a shard sender. [`ShardSender::classify_error`] maps every protocol error code to an
//! action.

use quorate_core::{Answer, NodeId, PlaceAnswer, SessionId};
use quorate_proto::convert::{Outcome, unpack_answer};
use quorate_proto::v1::{self, ErrorCode};

use super::errand::Kind;
use super::lane::{Lane, Turn};
use super::trouble::{Trouble, unknown};
use crate::error::{Error, ErrorKind};
use crate::queue::Failure;

/// The action to take for the commands that an error applies to.
enum Verdict {
    /// Resend the frame. This attempt was not executed.
    Again,
    /// Resend the frame. This attempt may have been executed.
    AgainAfterRun,
    /// The frame's session does not exist, or no longer belongs to this client.
    NoSession,
    /// Fail the commands.
    Answer(Failure),
}

impl Lane {
    pub(crate) fn hear(&mut self, node: NodeId, answer: &v1::FrameAnswer, turn: &mut Turn<'_>) {
        if self.errand.as_ref().is_some_and(|errand| errand.sent.tag == answer.tag) {
            return self.errand_done(node, answer, turn);
        }
        let Some(at) = self.flights.iter().position(|flight| flight.is_tagged(answer.tag)) else {
            // All callers of this frame have given up, but the response still counts for the circuit breaker.
            if let Some(attempt) = self.gone.answered(answer.tag, turn.patience, turn.now)
                && answer.error.is_none()
            {
                self.proved(attempt, turn);
            }
            return;
        };
        match &answer.error {
            Some(error) => self.frame_refused(at, node, answer.tag, error, turn),
            None => self.places_answered(at, node, answer, turn),
        }
        self.flights.retain(|flight| flight.sealed.is_awaited());
    }

    fn errand_done(&mut self, node: NodeId, answer: &v1::FrameAnswer, turn: &mut Turn<'_>) {
        let Some(errand) = self.errand.take() else { return };
        if errand.kind == Kind::Close {
            self.session = None;
            return;
        }
        let refused = match &answer.error {
            Some(error) => Some(error.clone()),
            None => match unpack_answer(answer).ok().and_then(|mut all| all.pop()).map(|one| one.outcome) {
                Some(Outcome::Answer(Answer::SessionOpened(session))) if errand.kind == Kind::Open => {
                    self.session_opened(session);
                    return self.proved(errand.sent, turn);
                }
                Some(Outcome::Answer(Answer::Done)) if errand.kind == Kind::Probe => {
                    return self.proved(errand.sent, turn);
                }
                Some(Outcome::Error(error)) => Some(error),
                _ => None,
            },
        };
        let refused = refused.unwrap_or_else(|| v1::Error {
            code: ErrorCode::Unavailable.into(),
            message: "wrong type of response to a session request or a probe".to_owned(),
            ..Default::default()
        });
        // The frame carried no caller's command, so it is safe to send again after any error.
        let kind = match self.judge(node, &refused, false, turn) {
            Verdict::Again | Verdict::AgainAfterRun => return,
            Verdict::Answer(Failure::Refused(error)) => error.kind(),
            Verdict::Answer(_) | Verdict::NoSession => ErrorKind::Unavailable,
        };
        self.trouble =
            Some(Trouble::new(kind, format!("node {node} rejected a session request or a probe: {}", refused.message)));
        self.back_off(turn);
    }

    fn session_opened(&mut self, session: SessionId) {
        self.session = Some(session);
        self.restart_numbers();
        self.worked();
    }

    fn frame_refused(&mut self, at: usize, node: NodeId, tag: u64, error: &v1::Error, turn: &mut Turn<'_>) {
        let Some(flight) = self.flights.get(at).filter(|flight| flight.awaits(tag)) else { return };
        let may_have_run = flight.may_have_run;
        let sent = flight.sent;
        let verdict = self.judge(node, error, may_have_run, turn);
        if let (Verdict::Answer(Failure::Refused(_)), Some(sent)) = (&verdict, sent) {
            self.queue.refused(sent.at, turn.now);
        }
        let number = self.flights.get(at).and_then(|flight| flight.number);
        let Some(flight) = self.flights.get_mut(at) else { return };
        match verdict {
            Verdict::Again => flight.refused(),
            Verdict::AgainAfterRun if quorate_core::planted!(UnknownTakenForRefused) => flight.refused(),
            Verdict::AgainAfterRun => flight.lost(),
            Verdict::NoSession => {
                flight.refused();
                if may_have_run {
                    let error = || Failure::Final(unknown(self.shard, "the session was lost"));
                    flight.sealed.fail(error);
                }
                self.session_gone(number.map(|(session, _)| session));
            }
            Verdict::Answer(failure) => flight.sealed.fail(|| failure.again()),
        }
    }

    fn places_answered(&mut self, at: usize, node: NodeId, answer: &v1::FrameAnswer, turn: &mut Turn<'_>) {
        let outcomes = match unpack_answer(answer) {
            Ok(outcomes) => outcomes,
            Err(malformed) => {
                let text = format!(
                    "node {node} sent a malformed response ({malformed}); the call may have been executed; check the node's version"
                );
                let error = || Failure::Final(Error::new(ErrorKind::Protocol, text.clone()).charged(true));
                if let Some(flight) = self.flights.get_mut(at) {
                    flight.sealed.fail(error);
                }
                return;
            }
        };
        let attempt = self.flights.get(at).and_then(|flight| flight.sent).filter(|sent| sent.tag == answer.tag);
        let (mut worked, mut turned_down) = (0, Vec::new());
        for one in outcomes {
            match one.outcome {
                Outcome::Answer(decided) => {
                    if worked == 0 {
                        // All results in one response have the same timestamp, so the first is enough.
                        turn.time.saw(one.receipt.stamp, turn.now);
                    }
                    worked += 1;
                    let Some(flight) = self.flights.get_mut(at) else { return };
                    // A denial that was not written to the log is not binding. If the frame has been resent since, the
                    // newer attempt may allow and charge the check, so wait for that response instead.
                    if !one.receipt.is_logged()
                        && !flight.is_last(answer.tag)
                        && !quorate_core::planted!(OvertakenDenialTaken)
                    {
                        continue;
                    }
                    let answer = PlaceAnswer { place: one.place, receipt: one.receipt, answer: decided };
                    flight.sealed.answer(one.place, Ok(Box::new(answer)));
                }
                Outcome::Error(error) => {
                    let is_turned_down = self.place_refused(at, node, answer.tag, one.place, &error, turn);
                    turned_down.extend(is_turned_down.then_some(one.place));
                }
            }
        }
        if !turned_down.is_empty() {
            self.turned_down(at, turned_down);
        }
        if worked > 0 {
            self.queue.answered(worked);
            self.worked();
            if let Some(attempt) = attempt {
                self.proved(attempt, turn);
            }
        }
    }

    /// Handles an error for the command at `position`. Returns true if the session is lost and the command was
    /// certainly not executed.
    fn place_refused(
        &mut self,
        at: usize,
        node: NodeId,
        tag: u64,
        place: u32,
        error: &v1::Error,
        turn: &mut Turn<'_>,
    ) -> bool {
        let Some(flight) = self.flights.get(at) else { return false };
        let (may_have_run, current, number) = (flight.may_have_run, flight.awaits(tag), flight.number);
        if !flight.sealed.awaits(place) {
            return false;
        }
        let verdict = self.judge(node, error, may_have_run, turn);
        let Some(flight) = self.flights.get_mut(at) else { return false };
        match verdict {
            Verdict::Answer(failure) => flight.sealed.answer(place, Err(failure)),
            // The rest of the frame may still be executed, so treat the attempt as lost.
            Verdict::Again | Verdict::AgainAfterRun if current => flight.lost(),
            Verdict::Again | Verdict::AgainAfterRun => {}
            Verdict::NoSession if !current => {} // Wait for the response to the current attempt.
            Verdict::NoSession if may_have_run => {
                let error = unknown(self.shard, "the session was lost");
                flight.sealed.answer(place, Err(Failure::Final(error)));
                self.session_gone(number.map(|(session, _)| session));
            }
            Verdict::NoSession => return true,
        }
        false
    }

    fn turned_down(&mut self, at: usize, places: Vec<u32>) {
        let Some(flight) = self.flights.get_mut(at) else { return };
        flight.turned_down(places);
        let gone = flight.number.map(|(session, _)| session);
        self.session_gone(gone);
    }

    /// Forgets a lost session. The next send opens a new one, which takes over the frames that were certainly not
    /// executed.
    fn session_gone(&mut self, gone: Option<SessionId>) {
        let Some(gone) = gone else { return };
        if self.session == Some(gone) {
            self.session = None;
        }
        for flight in &mut self.flights {
            flight.renumber(gone);
        }
    }

    /// Clears the backoff and the last failure after a successful response.
    pub(super) fn worked(&mut self) {
        self.failures = 0;
        self.redirected = false;
        self.pause = None;
        self.trouble = None;
    }

    /// Updates the sender's target and backoff for `error`, and returns the action to take for the affected commands.
    fn judge(&mut self, node: NodeId, error: &v1::Error, may_have_run: bool, turn: &mut Turn<'_>) -> Verdict {
        let shard = self.shard;
        let final_ = |kind| Verdict::Answer(Failure::Final(Error::new(kind, error.message.clone())));
        let unknown = |why: &str| Verdict::Answer(Failure::Final(unknown(shard, why)));
        match error.code() {
            ErrorCode::NotLeader => {
                self.not_leader(node, NodeId(error.leader), turn);
                Verdict::Again
            }
            ErrorCode::WrongShard if may_have_run => unknown("the key moved to another shard before the retry"),
            ErrorCode::WrongShard => Verdict::Answer(Failure::Moved(Error::new(
                ErrorKind::Unavailable,
                format!("the key has moved to another shard, and no newer topology has arrived: {}", error.message),
            ))),
            ErrorCode::PoliciesBehind => {
                self.again(turn, ErrorKind::Unavailable, "has an outdated policy set", node, error)
            }
            ErrorCode::Overloaded if may_have_run => {
                self.again(turn, ErrorKind::Overloaded, "is overloaded", node, error)
            }
            ErrorCode::Overloaded => {
                let text = format!(
                    "node {node} at {} rejected the call as overloaded: {}",
                    turn.links.address(node),
                    error.message
                );
                Verdict::Answer(Failure::Refused(Error::new(ErrorKind::Overloaded, text)))
            }
            ErrorCode::Deadline => {
                self.again(turn, ErrorKind::Deadline, "could not propose the frame before its deadline", node, error)
            }
            ErrorCode::SessionSpan => self.again(
                turn,
                ErrorKind::Overloaded,
                "has too many unacknowledged frames in this session",
                node,
                error,
            ),
            ErrorCode::Unavailable => {
                if self.target() == Some(node) {
                    self.turn_away(node, turn.links);
                }
                self.again(turn, ErrorKind::Unavailable, "is not serving the shard", node, error)
            }
            ErrorCode::Unknown => {
                self.again(turn, ErrorKind::Unknown, "does not know yet whether the frame was executed", node, error);
                Verdict::AgainAfterRun
            }
            // This client never acknowledges a frame that it still awaits. So `Acknowledged` means that a copy of it
            // uses the same session, for example after a virtual machine was resumed from an older image.
            ErrorCode::UnknownSession | ErrorCode::Acknowledged => Verdict::NoSession,
            ErrorCode::UnknownPolicy => {
                Verdict::Answer(Failure::Moved(Error::new(ErrorKind::UnknownPolicy, error.message.clone())))
            }
            ErrorCode::Invalid => final_(ErrorKind::Invalid),
            ErrorCode::CostAboveMax => final_(ErrorKind::CostAboveMax),
            ErrorCode::TableFull => final_(ErrorKind::TableFull),
            ErrorCode::Unspecified => {
                let text = format!(
                    "node {node} returned an unknown error code ({}): {}; the call may have been executed; update the client",
                    error.code, error.message
                );
                Verdict::Answer(Failure::Final(Error::new(ErrorKind::Protocol, text).charged(true)))
            }
        }
    }

    /// Records the failure and starts a backoff, after which the frame is resent. `what` completes the sentence "node N
    /// ...".
    fn again(&mut self, turn: &mut Turn<'_>, kind: ErrorKind, what: &str, node: NodeId, error: &v1::Error) -> Verdict {
        let text = format!("node {node} at {} {what} ({})", turn.links.address(node), error.message);
        self.trouble = Some(Trouble::new(kind, text));
        self.back_off(turn);
        Verdict::Again
    }

    /// Follows a leader redirect. The first redirect since the last backoff is followed immediately. Further ones back
    /// off first, because two nodes may each name the other as the leader.
    fn not_leader(&mut self, node: NodeId, leader: NodeId, turn: &mut Turn<'_>) {
        if self.target() != Some(node) {
            return; // The sender has already switched to another node.
        }
        if leader == NodeId(0) || leader == node {
            let text = format!("shard {} has no leader, according to node {node}", self.shard);
            self.trouble = Some(Trouble::new(ErrorKind::NoLeader, text));
            self.turn_away(node, turn.links);
            return self.back_off(turn);
        }
        self.target = Some(leader);
        if std::mem::replace(&mut self.redirected, true) {
            self.back_off(turn);
        }
    }
}
