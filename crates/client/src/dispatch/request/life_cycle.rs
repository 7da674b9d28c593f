//! The life cycle of a call that charges under a request ID or an idempotency key. It does no I/O and reads no clock.
//!
//! ```text
//!            Start         Skipped          Skipped, Failure
//!  Idle ───────► Precheck ───────► Frame ───────────────────► Unary ◄─┐ Failure that other
//!   ▲               │                │                          │  └──┘ terms avoid
//!   └───────────────┴────────────────┴──── Grant, Denial, Failure: return, fail, or move on and start again
//! ```
//!
//! `Finish` then says what the caller gets, after any fallback. A waiting call starts again afterward.
//!
//! Invariants:
//! - A call that fails without `may_have_charged` holds nothing.
//! - If a call [gives up late grants](Terms::gives_up_late_grants), each possible charge ends as served or given up.

use super::terms::Terms;
use crate::{Error, ErrorKind};

/// The ways to an answer, in the order in which a call tries them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Path {
    Precheck,
    Frame,
    Unary,
}

/// The earlier attempts that may have reached the cluster under an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Earlier {
    None,
    /// Another call, which may have reached the ID's successors too.
    Call,
    /// Something has, because a frame was refused as a repeat. The attempt may then hold the grant.
    Record,
    /// This call's frame, which has failed with this kind of error.
    Frame(ErrorKind),
}

impl Earlier {
    /// Returns the `error` of an attempt as that of the whole call.
    pub(super) fn cover(self, error: Error) -> Error {
        match self {
            Earlier::None => error,
            Earlier::Call | Earlier::Record => error.after_earlier_attempt(),
            Earlier::Frame(kind) if error.kind().is_unavailable() => {
                let advice = "it may have been executed; repeat it with the same request ID as a retry";
                Error::new(kind, format!("no node completed the call in time; {advice}")).charged(true)
            }
            Earlier::Frame(_) => error.charged(true),
        }
    }
}

/// What the caller gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Served,
    Denied,
    Failed { may_have_charged: bool },
}

#[derive(Debug)]
pub(super) enum Event {
    Start(Terms),
    /// The path does not suit the call, or a precheck has found no denial. Nothing was charged.
    Skipped,
    Grant {
        is_refunded_in_full: bool,
    },
    Denial {
        is_replayed: bool,
        may_lack_rollback: bool,
    },
    /// An error, or the deadline.
    Failure(Error),
    Finish(Ending),
    Drop,
}

#[derive(Debug)]
pub(super) enum Action {
    Send(Path),
    /// Start again with the ID's successor.
    MoveOn,
    /// Return the answer.
    Return,
    Fail(Error),
    GiveUp,
    Nothing,
}

/// What the call may have left charged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Hold {
    #[default]
    None,
    /// An attempt is in flight, or has failed after it may have been executed.
    Possible,
    /// A denial's parts may not all be rolled back.
    Rollback,
    /// The caller is served on it.
    Kept,
}

#[derive(Clone, Debug)]
pub(super) struct LifeCycle {
    terms: Terms,
    /// The path on which an attempt is in flight. `None` is the state `Idle`.
    path: Option<Path>,
    earlier: Earlier,
    hold: Hold,
}

impl LifeCycle {
    pub(super) fn new(is_retry: bool) -> LifeCycle {
        let earlier = if is_retry { Earlier::Call } else { Earlier::None };
        LifeCycle { terms: Terms::Unnamed, path: None, earlier, hold: Hold::None }
    }

    pub(super) fn terms(&self) -> Terms {
        self.terms
    }

    pub(super) fn earlier(&self) -> Earlier {
        self.earlier
    }

    /// Returns whether the next attempt must have its denial stored, so that another one is not charged if it arrives late.
    pub(super) fn stores_denial(&self) -> bool {
        matches!(self.earlier, Earlier::Call | Earlier::Frame(_)) || self.terms == Terms::Provisional
    }

    pub(super) fn on(&mut self, event: Event) -> Action {
        let (is_numbered, skips) = (self.terms.is_numbered(), self.terms.skips());
        let is_awaited = !matches!(event, Event::Start(_) | Event::Finish(_));
        debug_assert!(matches!(event, Event::Drop) || is_awaited == self.path.is_some(), "{event:?} in {self:?}");
        match event {
            Event::Start(terms) => {
                self.terms = terms;
                self.set_unless_rollback(Hold::Possible);
                // Neither a precheck nor a frame finds the grant of an earlier call.
                self.send(if self.earlier == Earlier::Call { Path::Unary } else { Path::Precheck })
            }
            Event::Skipped if self.path == Some(Path::Precheck) => self.send(Path::Frame),
            Event::Skipped => self.send(Path::Unary),
            Event::Grant { is_refunded_in_full: true } if skips.refunds => self.end(Hold::None, Action::MoveOn),
            Event::Grant { .. } => self.end(Hold::Kept, Action::Return),
            // The node knows when the rollback is complete. A client could wait in vain for a part that a split has divided.
            Event::Denial { may_lack_rollback: true, .. } if is_numbered => self.end(Hold::Rollback, Action::Return),
            Event::Denial { is_replayed: true, .. } if skips.denials => self.end(Hold::None, Action::MoveOn),
            Event::Denial { .. } => self.end(Hold::None, Action::Return),
            Event::Failure(error) if self.path == Some(Path::Frame) => {
                if error.may_have_charged() {
                    self.earlier = Earlier::Frame(error.kind());
                } else if is_numbered && error.kind() == ErrorKind::Invalid {
                    self.earlier = Earlier::Record;
                }
                self.send(Path::Unary)
            }
            Event::Failure(error) => self.on_unary_failure(error),
            Event::Finish(ending) => match (self.hold, ending) {
                // A request that a fallback serves keeps whatever the cluster still charges.
                (Hold::Possible, Ending::Served) => self.end(Hold::Kept, Action::Nothing),
                (Hold::Possible | Hold::Rollback, _) if self.terms.gives_up_late_grants() => {
                    self.end(Hold::None, Action::GiveUp)
                }
                (Hold::Possible, _) => {
                    debug_assert!(ending != Ending::Failed { may_have_charged: false }, "the error hides a charge");
                    self.earlier = Earlier::Call;
                    Action::Nothing
                }
                _ => Action::Nothing,
            },
            Event::Drop => match self.hold {
                Hold::Possible if self.terms.gives_up_late_grants() => self.end(Hold::None, Action::GiveUp),
                Hold::Rollback if self.terms.gives_up_rollback() => self.end(Hold::None, Action::GiveUp),
                _ => Action::Nothing,
            },
        }
    }

    fn on_unary_failure(&mut self, error: Error) -> Action {
        let is_only_attempt = !error.may_have_charged() && !matches!(self.earlier, Earlier::Frame(_) | Earlier::Call);
        match (self.terms, error.kind()) {
            // The quota of stored denials may be full. This error is not stored either, so it is no safer than a denial
            // without a record.
            (Terms::Provisional, ErrorKind::IdempotencyFull) if is_only_attempt => {
                self.terms = Terms::Pinned;
                return self.send(Path::Unary);
            }
            (_, ErrorKind::Superseded) if self.terms.moves_on_if_superseded() => {
                return self.end(Hold::None, Action::MoveOn);
            }
            _ => {}
        }
        if quorate_core::planted!(LostFrameNotGivenUp)
            && self.terms.gives_up_late_grants()
            && matches!(self.earlier, Earlier::Frame(_))
            && !error.may_have_charged()
        {
            self.set_unless_rollback(Hold::None);
            return self.end(self.hold, Action::Fail(self.earlier.cover(error)));
        }
        let error = self.earlier.cover(error);
        self.set_unless_rollback(if error.may_have_charged() { Hold::Possible } else { Hold::None });
        self.end(self.hold, Action::Fail(error))
    }

    /// Only an answer shows that the rollback of an earlier denial is complete.
    fn set_unless_rollback(&mut self, hold: Hold) {
        if self.hold != Hold::Rollback {
            self.hold = hold;
        }
    }

    fn send(&mut self, path: Path) -> Action {
        self.path = Some(path);
        Action::Send(path)
    }

    /// Returns to `Idle`. Only an earlier call can have reached the ID's successors too.
    fn end(&mut self, hold: Hold, action: Action) -> Action {
        (self.path, self.hold) = (None, hold);
        if self.earlier != Earlier::Call {
            self.earlier = Earlier::None;
        }
        action
    }
}

#[cfg(test)]
mod tests;
