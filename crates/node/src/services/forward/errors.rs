//! The statuses of forwarded calls, and their trailers.

use quorate_core::reasons;
pub(crate) use quorate_proto::convert::keys::{DIVIDED, refusal, refused};
use quorate_proto::trailers;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

pub(crate) fn has_reason(status: &Status, reason: &str) -> bool {
    status.metadata().get(trailers::REASON).is_some_and(|value| value == reason)
}

/// Returns whether a shard has refused a command because its record would already have expired. The text identifies this
/// refusal: nodes of release 0.7.0 send no reason for it, and would report a new reason as an unknown error.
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

/// Returns the status for a reply that lacks what its request asked for.
pub(crate) fn mismatch() -> Status {
    Status::internal("the reply of the shard's leader does not match the request")
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::{self, ErrorCode};

    use super::*;

    #[test]
    fn other_invalid_commands_do_not_count_as_expired_records() {
        for (reason, is_expired) in [(reasons::KEY_EXPIRED, true), (reasons::KEY_REUSED, false)] {
            let error = v1::Error { code: ErrorCode::Invalid.into(), message: reason.to_owned(), ..Default::default() };
            assert_eq!(is_record_expired(&refusal(&error)), is_expired, "{reason}");
        }
    }
}
