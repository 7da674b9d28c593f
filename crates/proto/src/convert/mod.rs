//! Conversions between protobuf messages and the types of `quorate_core`, used by both the node and the client.
//!
//! The wire format is columnar: a [`Frame`](crate::v1::Frame) has one packed array per property of its checks, and one
//! byte string for all keys. [`FramePacker`] encodes a frame and [`unpack_commands`] decodes it; [`pack_answers`] and
//! [`unpack_answer`] do the same for its answers.
//!
//! Invariants: decoding yields either a valid core value or a [`Malformed`] that names the field and index. It never
//! panics, and allocations are proportional to the message's length. Only the bounds of the types are checked here;
//! further rules about policies, sessions and shards are enforced elsewhere.

mod answer;
mod calendar;
mod common;
mod control;
mod credits;
mod erase;
pub(crate) mod features;
mod frame;
mod key_report;
#[doc(hidden)]
pub mod keys;
mod kinds;
mod limit_options;
#[doc(hidden)]
pub mod limits;
#[cfg(test)]
mod operation_tests;
mod options;
mod overrides;
mod plan_sync;
mod policy;
mod preview;
mod requests;
mod subscriptions;
#[cfg(test)]
mod tests;
mod unpack;
mod usage;

pub use answer::{Outcome, PlaceOutcome, decisions, pack_answers, unpack_answer};
pub use calendar::resolve_time_zone;
pub use common::{mark_from_wire, mark_to_wire, receipt_from_wire, receipt_to_wire, refusal_to_wire};
pub use control::stored_cluster_version;
pub use frame::{ChargeRef, FrameHead, FramePacker, LimitRef, checks};
pub use key_report::key_report_to_wire;
pub use kinds::{CommandKind, FrameCommand, frame_commands, operation_kind};
pub use overrides::{assignment_from_wire, assignment_to_wire, numbers_from_wire, numbers_to_wire};
pub use overrides::{override_from_wire, override_to_wire};
pub use policy::{def_from_wire, def_to_wire, defs_from_wire, defs_to_wire};
pub use preview::preview_to_wire;
pub use subscriptions::{plan_change_from_wire, plan_change_to_wire};
pub use subscriptions::{scheduled_from_wire, subscription_from_wire, subscription_to_wire};
pub use unpack::{UnpackError, unpack_commands, unpack_head};
pub use usage::selects_usage;

/// An invalid message: the field, the index within it, and what was expected. Resending the same message fails again.
///
/// ```
/// use quorate_proto::{convert, v1};
/// let error = convert::def_from_wire(&v1::Policy::default()).unwrap_err();
/// assert_eq!(error.to_string(), "algorithm: missing; set one field of the `algorithm` oneof");
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Malformed {
    /// The name of the invalid field or column.
    pub field: &'static str,
    /// The zero-based index of the invalid element, if the field is repeated.
    pub at: Option<usize>,
    /// A description of the problem and of the accepted values.
    pub problem: String,
}

impl std::fmt::Display for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.at {
            Some(at) => write!(f, "{}[{at}]: {}", self.field, self.problem),
            None => write!(f, "{}: {}", self.field, self.problem),
        }
    }
}

impl Malformed {
    pub(crate) fn new(field: &'static str, problem: impl Into<String>) -> Malformed {
        Malformed { field, at: None, problem: problem.into() }
    }

    fn at(field: &'static str, at: usize, problem: impl Into<String>) -> Malformed {
        Malformed { field, at: Some(at), problem: problem.into() }
    }
}
