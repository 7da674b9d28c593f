//! The commands of shard version 3, which [`Command`] cannot hold because its variants are frozen.
//!
//! Operations travel beside the commands of their frame, in a [`Step`](crate::Step), and get the same kinds of
//! [`Answer`](crate::Answer). The kind number of each is part of the log format and never changes.

mod idempotency;

use std::sync::Arc;

pub(crate) use self::idempotency::follow_up_id;
pub use self::idempotency::{IdempotencyKey, Idempotent, RecordOptions, Retention};
use crate::command::{Charge, Check, Command};
use crate::ids::{PolicyId, Position};
use crate::key::Fingerprint;
use crate::policy::Override;
use crate::units::Micros;

/// A command that needs shard version 3.
///
/// ```
/// use quorate_core::{Fingerprint, Operation, PolicyId};
/// let adjust = |units| Operation::Adjust { policy: PolicyId(1), key: Fingerprint::default(), units };
/// assert!(adjust(-5).may_restore_allowance() && !adjust(5).may_restore_allowance());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// A check, a peek or a reservation that brings its own limits. Answers with a decision. Kind 0.
    Check {
        /// The check to evaluate.
        check: Check,
        /// The caller's limit, if any, for each of the check's limits. Of several for one key, the smallest counts.
        limits: Vec<Option<u64>>,
        /// The time to live if the check is a reservation.
        ttl: Option<Micros>,
    },
    /// A reservation that a client spends locally. Refused for a key with an override. Kind 1.
    Lease {
        /// The check to evaluate and charge.
        check: Check,
        /// The time until the unsettled reservation expires.
        ttl: Micros,
    },
    /// Records usage after the fact, or gives it back. Answers with a granted decision that holds the key's status
    /// afterwards. Kind 2.
    Adjust {
        /// The policy to adjust.
        policy: PolicyId,
        /// The key to adjust.
        key: Fingerprint,
        /// The units to record, or to give back if negative: at most 10^12 either way.
        units: i64,
    },
    /// Moves the permits of a granted check to the current time. Answers with the number that still counted. Kind 3.
    Renew {
        /// The log position from the receipt of the check that took the permits.
        receipt: Position,
        /// The check's charges. Those of other algorithms are ignored.
        charges: Vec<Charge>,
    },
    /// Like [`Command::Reset`], but answers with the number of keys that had usage or a block: 0 or 1. Kind 4.
    Reset {
        /// The policy whose state is discarded.
        policy: PolicyId,
        /// The key to reset.
        key: Fingerprint,
    },
    /// Sets or replaces a key's override. Answers like [`Operation::Adjust`], with the units topped up as the cost, and
    /// without a limit if the key is unlimited. Kind 5.
    SetOverride {
        /// The policy to override.
        policy: PolicyId,
        /// The fingerprint of the override's key.
        key: Fingerprint,
        /// The override. One that has already ended only removes the key's current override.
        value: Arc<Override>,
        /// Whether a token bucket whose capacity grows gets the difference at once. A repeat finds no difference.
        top_up: bool,
    },
    /// Removes a key's override. Answers with the number removed: 0 or 1. Kind 6.
    RemoveOverride {
        /// The overridden policy.
        policy: PolicyId,
        /// The overridden key.
        key: Fingerprint,
    },
    /// Executes a command or operation at most once per [`IdempotencyKey`](crate::IdempotencyKey). A repeat gets the
    /// first answer and its receipt. Kind 7.
    Idempotent(Box<Idempotent>),
}

/// One command or operation of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item<'a> {
    /// A command that every shard version has.
    Command(&'a Command),
    /// An operation.
    Operation(&'a Operation),
}

impl Item<'_> {
    /// Returns the item that an [`Operation::Idempotent`] wraps. Returns a claim, and any other item, unchanged.
    pub fn unwrapped(self) -> Self {
        match self {
            Item::Operation(Operation::Idempotent(operation)) => operation.item().unwrap_or(self),
            _ => self,
        }
    }
}

impl Operation {
    /// Returns the policies and keys that the operation may change.
    pub fn keys(&self) -> impl Iterator<Item = (PolicyId, Fingerprint)> + '_ {
        let (single, limits, charges) = match Item::Operation(self).unwrapped() {
            Item::Command(Command::Check(check) | Command::Reserve { check, .. })
            | Item::Operation(Operation::Check { check, .. } | Operation::Lease { check, .. }) => {
                (None, &check.limits[..], &[][..])
            }
            Item::Command(Command::Refund { charges, .. } | Command::Settle { charges, .. }) => {
                (None, &[][..], &charges[..])
            }
            Item::Operation(Operation::Renew { charges, .. }) => (None, &[][..], &charges[..]),
            Item::Operation(
                Operation::Adjust { policy, key, .. }
                | Operation::Reset { policy, key }
                | Operation::SetOverride { policy, key, .. }
                | Operation::RemoveOverride { policy, key },
            ) => (Some((*policy, *key)), &[][..], &[][..]),
            // A claim has no keys, and no other command can be wrapped.
            Item::Operation(Operation::Idempotent(_)) | Item::Command(_) => (None, &[][..], &[][..]),
        };
        let limits = limits.iter().map(|limit| (limit.policy, limit.key));
        single.into_iter().chain(limits).chain(charges.iter().map(|charge| (charge.policy, charge.key)))
    }

    /// Returns whether the operation may turn a denial into a grant.
    pub fn may_restore_allowance(&self) -> bool {
        match self {
            Operation::Check { .. } | Operation::Lease { .. } | Operation::Renew { .. } => false,
            Operation::Adjust { units, .. } => *units < 0,
            Operation::Reset { .. } | Operation::SetOverride { .. } | Operation::RemoveOverride { .. } => true,
            Operation::Idempotent(operation) => operation.item().is_some_and(|item| match item {
                Item::Command(command) => matches!(command, Command::Refund { .. } | Command::Settle { .. }),
                Item::Operation(operation) => operation.may_restore_allowance(),
            }),
        }
    }

    /// Returns an upper bound on the operation's size in a log entry.
    pub fn max_encoded_bytes(&self) -> usize {
        let wrapper = match self {
            Operation::Idempotent(operation) => 80 + operation.options().map_or(0, |options| 32 + options.owner.len()),
            _ => 0,
        };
        let more = match Item::Operation(self).unwrapped() {
            Item::Command(Command::Settle { actual, .. }) => 10 * actual.len(),
            Item::Operation(Operation::Check { limits, .. }) => 11 * limits.len(),
            Item::Operation(Operation::SetOverride { value, .. }) => 128 + value.key.len() + value.reason.len(),
            _ => 0,
        };
        wrapper + 48 + 56 * self.keys().count() + more
    }
}
