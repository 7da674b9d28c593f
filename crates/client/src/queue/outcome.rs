//! The outcome of one command, and the classes of failure that decide whether it is retried.

use crate::error::Error;

/// The outcome of one command: the core's result with its receipt, or a failure. The result is boxed because it is over
/// 200 bytes long, is moved several times, and would otherwise enlarge every future that waits for it.
pub(crate) type Outcome = Result<Box<quorate_core::CommandResult>, Failure>;

/// The reason why a command has no result, classified by whether it can be retried.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The error is not retryable and goes to the caller.
    Final(Error),
    /// Nothing was executed, because the routes were stale: the shard no longer owns the key, or the policy's ID is
    /// unknown. Retry once newer routes arrive, or give up with this error.
    StaleRoute(Error),
    /// Nothing was executed, because the shard is overloaded. Retry only after a backoff.
    Overloaded(Error),
}

impl Failure {
    pub(crate) fn may_have_charged(&self) -> bool {
        match self {
            Failure::Final(error) | Failure::StaleRoute(error) | Failure::Overloaded(error) => error.may_have_charged(),
        }
    }

    pub(crate) fn into_error(self) -> Error {
        match self {
            Failure::Final(error) | Failure::StaleRoute(error) | Failure::Overloaded(error) => error,
        }
    }

    /// Returns a copy of this failure for another command.
    pub(crate) fn duplicate(&self) -> Failure {
        match self {
            Failure::Final(error) => Failure::Final(error.duplicate()),
            Failure::StaleRoute(error) => Failure::StaleRoute(error.duplicate()),
            Failure::Overloaded(error) => Failure::Overloaded(error.duplicate()),
        }
    }
}
