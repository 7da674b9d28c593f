//! The statuses of forwarded calls, and their trailers.

use quorate_core::reasons;
use quorate_proto::trailers;
use quorate_proto::v1::{self, ErrorCode};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// The reason for refusing a command that needs hashes on both sides of a split. No attempt of the command has been or
/// will be executed. Only nodes see it.
pub(crate) const DIVIDED: &str = "divided";

/// The status code of each reason.
const CODES: [(&str, Code); 11] = [
    (DIVIDED, Code::Unavailable),
    (trailers::KEY_REUSED, Code::InvalidArgument),
    (trailers::INVALID_HANDLE, Code::InvalidArgument),
    (trailers::COST_ABOVE_MAX, Code::InvalidArgument),
    (trailers::HANDLE_EXPIRED, Code::FailedPrecondition),
    (trailers::HANDLE_SPENT, Code::FailedPrecondition),
    (trailers::IDEMPOTENCY_FULL, Code::ResourceExhausted),
    (trailers::TABLE_FULL, Code::ResourceExhausted),
    (trailers::UNSUPPORTED, Code::Aborted),
    (trailers::STALE_REVISION, Code::Aborted),
    (trailers::NEEDS_FORCE, Code::Aborted),
];

/// Returns the error with `reason`, which is one of the constants in [`trailers`].
pub(crate) fn refused(reason: &str, message: impl Into<String>) -> Status {
    let Some(&(reason, code)) = CODES.iter().find(|(known, _)| *known == reason) else {
        return Status::unknown(message);
    };
    let mut status = Status::new(code, message);
    status.metadata_mut().insert(trailers::REASON, MetadataValue::from_static(reason));
    status
}

pub(crate) fn has_reason(status: &Status, reason: &str) -> bool {
    status.metadata().get(trailers::REASON).is_some_and(|value| value == reason)
}

/// Returns whether a shard has refused a command because its record would already have expired. The text identifies this
/// refusal: the nodes of earlier releases send no reason for it, and would report a new reason as an unknown error.
pub(crate) fn is_record_expired(status: &Status) -> bool {
    status.code() == Code::InvalidArgument && status.message().ends_with(reasons::KEY_EXPIRED)
}

/// Sets whether the failed call may have changed something.
pub(crate) fn charged(mut status: Status, may_have_charged: bool) -> Status {
    if may_have_charged {
        status.metadata_mut().insert(trailers::MAY_HAVE_CHARGED, MetadataValue::from_static("true"));
    } else {
        status.metadata_mut().remove(trailers::MAY_HAVE_CHARGED);
    }
    status
}

pub(crate) fn may_have_charged(status: &Status) -> bool {
    status.metadata().contains_key(trailers::MAY_HAVE_CHARGED)
}

/// Converts a shard's final refusal to a status.
pub(crate) fn refusal(error: &v1::Error) -> Status {
    let code = match error.code() {
        ErrorCode::Invalid | ErrorCode::CostAboveMax => Code::InvalidArgument,
        ErrorCode::UnknownPolicy => Code::NotFound,
        ErrorCode::Forbidden => Code::PermissionDenied,
        ErrorCode::TableFull => Code::ResourceExhausted,
        _ => Code::Unknown,
    };
    Status::new(code, error.message.clone())
}

/// Returns the status for a reply that lacks what its request asked for.
pub(crate) fn mismatch() -> Status {
    Status::internal("the reply of the shard's leader does not match the request")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_invalid_commands_do_not_count_as_expired_records() {
        for (reason, is_expired) in [(reasons::KEY_EXPIRED, true), (reasons::KEY_REUSED, false)] {
            let error = v1::Error { code: ErrorCode::Invalid.into(), message: reason.to_owned(), ..Default::default() };
            assert_eq!(is_record_expired(&refusal(&error)), is_expired, "{reason}");
        }
    }
}
