//! The statuses of refused calls.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::trailers;
use crate::v1::{self, ErrorCode};

/// The reason for refusing a command that needs hashes on both sides of a split. No attempt of the command has been or
/// will be executed. Only nodes see it.
pub const DIVIDED: &str = "divided";

/// The status code of each reason.
const CODES: [(&str, Code); 12] = [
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
    (trailers::SUPERSEDED, Code::Aborted),
];

/// Returns the error with `reason`, which is one of the constants in [`trailers`].
pub fn refused(reason: &str, message: impl Into<String>) -> Status {
    let Some(&(reason, code)) = CODES.iter().find(|(known, _)| *known == reason) else {
        return Status::unknown(message);
    };
    let mut status = Status::new(code, message);
    status.metadata_mut().insert(trailers::REASON, MetadataValue::from_static(reason));
    status
}

/// Converts a shard's final refusal to a status.
pub fn refusal(error: &v1::Error) -> Status {
    let code = match error.code() {
        _ if error.reason == trailers::NEEDS_FORCE => return refused(&error.reason, &error.message),
        ErrorCode::Invalid | ErrorCode::CostAboveMax => Code::InvalidArgument,
        ErrorCode::UnknownPolicy => Code::NotFound,
        ErrorCode::Forbidden => Code::PermissionDenied,
        ErrorCode::TableFull => Code::ResourceExhausted,
        _ => Code::Unknown,
    };
    Status::new(code, error.message.clone())
}
