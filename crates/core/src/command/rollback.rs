//! The rollback: a refund of the granted part of a request that was not admitted.

use smallvec::SmallVec;

use super::{Charge, ShardCommand};
use crate::ids::{Position, Term};
use crate::units::Stamp;

/// The body of [`ShardCommand::Rollback`].
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollback {
    /// Always a [`ShardCommand::Refund`].
    pub(crate) refund: ShardCommand,
    /// The term of the leader that has set `taken`.
    pub(crate) term: Term,
    /// For each charge, an upper bound on the units that were taken from its key at later stamps. It is empty until
    /// the leader [sets it](crate::RecentCharges::complete_rollbacks).
    pub(crate) taken: SmallVec<[u64; 1]>,
}

impl Rollback {
    /// The bound that makes the rollback of a charge an ordinary refund.
    pub const UNKNOWN: u64 = u64::MAX;

    /// Returns the bound for the charge at `index`, in an entry of `term`. In another term than the leader's own, other
    /// leaders may have come in between.
    pub fn taken_since(&self, index: usize, term: Term) -> u64 {
        match self.taken.get(index) {
            Some(taken) if term == self.term => *taken,
            _ => Self::UNKNOWN,
        }
    }

    /// Returns the position and the stamp of the grant, and its charges.
    pub(crate) fn grant(&self) -> (Position, Stamp, &[Charge]) {
        self.refund.as_refund().expect("a rollback wraps a refund")
    }
}

impl ShardCommand {
    /// Turns a refund into a [`Rollback`](Self::Rollback), and returns any other command unchanged.
    #[doc(hidden)]
    #[must_use]
    pub fn into_rollback(self) -> ShardCommand {
        match self {
            Self::Refund { .. } => {
                Self::Rollback(Box::new(Rollback { refund: self, term: Term(0), taken: SmallVec::new() }))
            }
            other => other,
        }
    }

    /// Returns the rollback that this command is, or that it makes idempotent.
    #[doc(hidden)]
    pub fn rollback(&self) -> Option<&Rollback> {
        match self {
            Self::Rollback(rollback) => Some(rollback),
            Self::Idempotent(command) => command.command()?.rollback(),
            _ => None,
        }
    }

    pub(crate) fn rollback_mut(&mut self) -> Option<&mut Rollback> {
        match self {
            Self::Rollback(rollback) => Some(rollback),
            Self::Idempotent(command) => command.command_mut()?.rollback_mut(),
            _ => None,
        }
    }

    /// Returns the position, the stamp and the charges of the grant that a refund or a rollback undoes.
    pub(crate) fn as_refund(&self) -> Option<(Position, Stamp, &[Charge])> {
        match self {
            Self::Refund { receipt, at, charges } => Some((*receipt, *at, charges)),
            Self::Rollback(rollback) => Some(rollback.grant()),
            _ => None,
        }
    }
}
