//! Exit codes, and the error type that pairs a code with a message for the operator.
//!
//! Scripts depend on the numbers, which are documented in `--help` and `docs/cli.md`. They must never change.

use std::fmt;

use crate::policies::PolicyFileError;

/// The exit code of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Code {
    /// The command succeeded. For a check: the request is allowed.
    Ok = 0,
    /// A failure without a more specific code, such as an invalid policy file or a request rejected as invalid.
    Failed = 1,
    /// The command line is invalid. Covers every error that the CLI can detect without contacting a node.
    Usage = 2,
    /// No endpoint responded in time.
    Unreachable = 3,
    /// A certificate or token was refused, the sides disagree about TLS, or the role does not permit the operation.
    NotPermitted = 4,
    /// A node responded, but the shard or the control group has no leader.
    NoLeader = 5,
    /// The policy or node does not exist.
    NotFound = 6,
    /// The request conflicts with the cluster's state: there was a concurrent change, the node belongs to another
    /// cluster, or a shard would lose its quorum.
    Conflict = 7,
    /// The check was denied.
    Denied = 8,
    /// `cluster status` or `cluster health` found a problem with a node or shard.
    Unhealthy = 9,
    /// The cluster accepted the operation and is still working on it, but `--wait` or the call's timeout expired.
    Unfinished = 10,
    /// `credits reconcile` found a customer whose books do not add up, or a gap between the exports.
    Unbalanced = 11,
}

/// The list of exit codes that `--help` prints.
pub(crate) const HELP: &str = "\
Exit codes:
  0  success; for check, peek and reserve: allowed
  1  failure without a more specific code
  2  invalid usage
  3  unreachable: no endpoint responded in time
  4  not permitted: TLS failed, or the credentials or their role were refused
  5  no leader: the shard or the control group currently has no leader
  6  not found: no such policy or node
  7  conflict: a concurrent change, a node of another cluster, or a shard would lose its quorum
  8  denied: the check, peek or reservation was denied
  9  unhealthy: cluster status or cluster health found a problem
 10  unfinished: the wait timed out, and the operation continues in the background
 11  unbalanced: credits reconcile found books that do not add up";

/// A failed command's exit code and message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The exit code.
    pub(crate) code: Code,
    /// A description of the failure and its remedy. May span several lines.
    pub(crate) message: String,
    /// True if the outcome is unknown: the operation may have taken effect despite the failure.
    pub(crate) may_be_done: bool,
}

impl Failure {
    /// Creates a failure with the given exit code.
    pub(crate) fn new(code: Code, message: impl fmt::Display) -> Failure {
        Failure { code, message: message.to_string(), may_be_done: false }
    }

    /// Creates a general failure (exit code 1).
    pub(crate) fn failed(message: impl fmt::Display) -> Failure {
        Failure::new(Code::Failed, message)
    }

    /// Creates a usage error (exit code 2).
    pub(crate) fn usage(message: impl fmt::Display) -> Failure {
        Failure::new(Code::Usage, message)
    }
}

/// The result of a command.
pub(crate) type Outcome = Result<Code, Failure>;

impl From<PolicyFileError> for Failure {
    fn from(error: PolicyFileError) -> Self {
        Failure::failed(error)
    }
}
