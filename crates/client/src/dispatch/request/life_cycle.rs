//! The life cycle of a call that charges under a request ID or an idempotency key. It does no I/O and reads no clock.
//!
//! ```text
//!            Start         Skipped          Skipped, Failure
//!  Idle ───────► Precheck ───────► Frame ───────────────────► Unary ◄─┐ Failure that another
//!   ▲               │                │                          │  └──┘ name avoids
//!   └───────────────┴────────────────┴──── Grant, Denial, Failure: return, fail, or move on and start again
//! ```
//!
//! `Finish` then says what the caller gets, after any fallback. A waiting call starts again afterward.
//!
//! Invariants:
//! - A call that fails without `may_have_charged` holds nothing.
//! - Under [`Cleanup::LateGrants`], each possible charge ends as served or given up.

use crate::types::request::Earlier;
use crate::{Error, ErrorKind};

/// The ways to an answer, in the order in which a call tries them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Path {
    #[default]
    Precheck,
    Frame,
    Unary,
}

/// The name by which the cluster recognizes the repeats of a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Name {
    /// An idempotency key, or no name at all.
    #[default]
    Key,
    /// The caller's request ID.
    Supplied,
    Generated,
    /// A generated ID whose denial is stored while there is memory for it, because a proxy may deliver a copy later.
    GeneratedWithDenial,
}

impl Name {
    fn is_generated(self) -> bool {
        matches!(self, Name::Generated | Name::GeneratedWithDenial)
    }
}

/// The charges that a call gives up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Cleanup {
    /// None. A charge stays for the repeat.
    #[default]
    Never,
    /// Only the parts of its last denial that are not rolled back, when the call is dropped.
    Rollback,
    /// All that the caller is not served on.
    LateGrants,
}

/// The stored answers from which a call moves on to its ID's successor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MovesOn {
    pub(super) if_superseded: bool,
    /// Under an idempotency key, only the client can tell this and the next.
    pub(super) after_refund: bool,
    pub(super) after_denial: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Terms {
    pub(super) name: Name,
    pub(super) first: Path,
    /// Whether the call has an attempt number, with which it holds a grant.
    pub(super) is_numbered: bool,
    pub(super) cleanup: Cleanup,
    pub(super) moves_on: MovesOn,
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
    pub(super) fn new(earlier: Earlier) -> LifeCycle {
        LifeCycle { terms: Terms::default(), path: None, earlier, hold: Hold::None }
    }

    pub(super) fn name(&self) -> Name {
        self.terms.name
    }

    pub(super) fn earlier(&self) -> Earlier {
        self.earlier
    }

    /// Returns whether the next attempt must have its denial stored, so that another one is not charged if it arrives late.
    pub(super) fn stores_denial(&self) -> bool {
        matches!(self.earlier, Earlier::Call | Earlier::Frame(_)) || self.terms.name == Name::GeneratedWithDenial
    }

    pub(super) fn on(&mut self, event: Event) -> Action {
        let Terms { is_numbered, cleanup, moves_on, .. } = self.terms;
        let is_awaited = !matches!(event, Event::Start(_) | Event::Finish(_));
        debug_assert!(matches!(event, Event::Drop) || is_awaited == self.path.is_some(), "{event:?} in {self:?}");
        match event {
            Event::Start(terms) => {
                debug_assert!(terms.is_numbered || terms.cleanup == Cleanup::Never, "a give-up needs a number");
                debug_assert!(
                    self.hold != Hold::Possible || !terms.name.is_generated(),
                    "a second name may charge again"
                );
                self.terms = terms;
                self.set_unless_rollback(Hold::Possible);
                // Neither a precheck nor a frame finds the grant of an earlier call.
                self.send(if self.earlier == Earlier::Call { Path::Unary } else { terms.first })
            }
            Event::Skipped if self.path == Some(Path::Precheck) => self.send(Path::Frame),
            Event::Skipped => self.send(Path::Unary),
            Event::Grant { is_refunded_in_full: true } if moves_on.after_refund => self.end(Hold::None, Action::MoveOn),
            Event::Grant { .. } => self.end(Hold::Kept, Action::Return),
            // The node knows when the rollback is complete. A client could wait in vain for a part that a split has divided.
            Event::Denial { may_lack_rollback: true, .. } if is_numbered => self.end(Hold::Rollback, Action::Return),
            Event::Denial { is_replayed: true, .. } if moves_on.after_denial => self.end(Hold::None, Action::MoveOn),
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
                (Hold::Possible | Hold::Rollback, _) if cleanup == Cleanup::LateGrants => {
                    self.end(Hold::None, Action::GiveUp)
                }
                (Hold::Possible, _) => {
                    debug_assert!(ending != Ending::Failed { may_have_charged: false }, "the error hides a charge");
                    self.earlier = Earlier::Call;
                    Action::Nothing
                }
                _ => Action::Nothing,
            },
            Event::Drop => match (self.hold, cleanup) {
                (Hold::Possible | Hold::Rollback, Cleanup::LateGrants) | (Hold::Rollback, Cleanup::Rollback) => {
                    self.end(Hold::None, Action::GiveUp)
                }
                _ => Action::Nothing,
            },
        }
    }

    fn on_unary_failure(&mut self, error: Error) -> Action {
        let may_rename = !error.may_have_charged() && !matches!(self.earlier, Earlier::Frame(_));
        match (self.terms.name, error.kind()) {
            // The quota of stored denials may be full. This error is not stored either, so it is no safer than a denial
            // without a record.
            (Name::GeneratedWithDenial, ErrorKind::IdempotencyFull) if may_rename && self.earlier != Earlier::Call => {
                self.terms.name = Name::Generated;
                return self.send(Path::Unary);
            }
            (_, ErrorKind::Superseded) if self.terms.moves_on.if_superseded => {
                return self.end(Hold::None, Action::MoveOn);
            }
            _ => {}
        }
        if quorate_core::planted!(LostFrameNotGivenUp)
            && self.terms.cleanup == Cleanup::LateGrants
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
