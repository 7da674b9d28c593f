//! Operations that take effect at most once, however often and through whichever node they are sent.
//!
//! A session protects the retries of one client. An [`IdempotencyKey`] needs no session: the shard stores the answer
//! under the key's ID, and gives it to every repeat.

use super::{Item, Operation};
use crate::command::Command;
use crate::units::Stamp;

/// The identity and content of a request that may be repeated.
///
/// The shard compares only `id` and `digest`. A repeat gets the first answer with its receipt, and another digest is
/// refused. A refusal is never stored, so the same request can be tried again.
///
/// ```
/// use quorate_core::{Check, Command, IdempotencyKey, Item, Retention};
/// let key = IdempotencyKey::new([1; 16], [2; 16], Retention::Key);
/// assert!(key.wrap(Item::Command(&Command::Check(Check::default()))).is_some());
/// assert!(key.wrap(Item::Command(&Command::Tick)).is_none());
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IdempotencyKey {
    /// A keyed hash of the principal and the caller's key, or of a handle. IDs must be uniformly distributed.
    pub id: [u8; 16],
    /// A hash of the request's content.
    pub digest: [u8; 16],
    /// The time for which the shard keeps the answer.
    pub retention: Retention,
}

/// The time for which a shard keeps an answer, and the memory that holds it. Keys and handles have separate budgets, so
/// that neither can crowd out the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retention {
    /// A caller's key, kept for [`caps::IDEMPOTENCY_TTL`](crate::caps::IDEMPOTENCY_TTL) after its first answer. Then it
    /// counts as new.
    Key,
    /// A caller's key, kept until this time and refused from then on. The parts of a request for several shards share
    /// one such time, so that no part is executed again while another is replayed.
    KeyUntil(Stamp),
    /// A handle, kept until this time and refused from then on, so that it never works twice.
    Handle(Stamp),
}

/// The body of [`Operation::Idempotent`]. [`IdempotencyKey::wrap`] and [`IdempotencyKey::claim`] create it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Idempotent {
    key: IdempotencyKey,
    wrapped: Wrapped,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Wrapped {
    Nothing,
    Command(Command),
    Operation(Operation),
}

impl IdempotencyKey {
    /// Creates a key.
    pub fn new(id: [u8; 16], digest: [u8; 16], retention: Retention) -> Self {
        IdempotencyKey { id, digest, retention }
    }

    /// Returns an operation that binds the ID to the digest, executes nothing, and answers
    /// [`Answer::Done`](crate::Answer::Done). A later item with the same ID and digest is executed and replaces it.
    pub fn claim(self) -> Operation {
        self.with(Wrapped::Nothing)
    }

    /// Returns an operation that executes `item` at most once, or `None` unless `item` is a check, reservation,
    /// refund, settlement, adjustment or renewal.
    pub fn wrap(self, item: Item<'_>) -> Option<Operation> {
        let wrapped = match item {
            Item::Command(
                command @ (Command::Check(_)
                | Command::Reserve { .. }
                | Command::Refund { .. }
                | Command::Settle { .. }),
            ) => Wrapped::Command(command.clone()),
            Item::Operation(
                operation @ (Operation::Check { .. } | Operation::Adjust { .. } | Operation::Renew { .. }),
            ) => Wrapped::Operation(operation.clone()),
            _ => return None,
        };
        Some(self.with(wrapped))
    }

    fn with(self, wrapped: Wrapped) -> Operation {
        Operation::Idempotent(Box::new(Idempotent { key: self, wrapped }))
    }
}

impl Idempotent {
    /// Returns the key.
    pub fn key(&self) -> IdempotencyKey {
        self.key
    }

    /// Returns the wrapped command or operation, or `None` for a claim.
    pub fn item(&self) -> Option<Item<'_>> {
        match &self.wrapped {
            Wrapped::Nothing => None,
            Wrapped::Command(command) => Some(Item::Command(command)),
            Wrapped::Operation(operation) => Some(Item::Operation(operation)),
        }
    }
}
