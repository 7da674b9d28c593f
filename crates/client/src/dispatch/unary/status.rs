//! Classifies the status of a failed call of the `Limits` service.

use std::error::Error as _;

use quorate_proto::trailers;
use tonic::{Code, ConnectError, Status};

use crate::error::ErrorKind;
use crate::transport::grpc::connection_error;

/// The meaning of one failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Classified {
    pub(super) kind: ErrorKind,
    /// Whether every node would answer the same, so that a retry is pointless.
    pub(super) is_final: bool,
    pub(super) may_have_charged: bool,
}

pub(super) fn classify(status: &Status) -> Classified {
    let reason = status.metadata().get(trailers::REASON).and_then(|reason| reason.to_str().ok());
    let is_marked = status.metadata().contains_key(trailers::MAY_HAVE_CHARGED);
    let retry = |kind, may_have_charged| Classified { kind, is_final: false, may_have_charged };
    let kind = match (reason, status.code()) {
        _ if is_unsent(status) => return retry(ErrorKind::Unavailable, false),
        _ if connection_error(status).is_some() => return retry(ErrorKind::Unavailable, true),
        (Some(trailers::KEY_REUSED), _) => ErrorKind::KeyReused,
        (Some(trailers::INVALID_HANDLE), _) => ErrorKind::InvalidHandle,
        (Some(trailers::HANDLE_EXPIRED), _) => ErrorKind::HandleExpired,
        (Some(trailers::HANDLE_SPENT), _) => ErrorKind::HandleSpent,
        (Some(trailers::IDEMPOTENCY_FULL), _) => ErrorKind::IdempotencyFull,
        (Some(trailers::TABLE_FULL), _) => ErrorKind::TableFull,
        (Some(trailers::COST_ABOVE_MAX), _) => ErrorKind::CostAboveMax,
        (Some(trailers::UNSUPPORTED), _) => ErrorKind::Unsupported,
        (Some(trailers::SUPERSEDED), _) => ErrorKind::Superseded,
        (_, Code::InvalidArgument | Code::OutOfRange) => ErrorKind::Invalid,
        (_, Code::NotFound) => ErrorKind::UnknownPolicy,
        (_, Code::Unauthenticated) => ErrorKind::Unauthenticated,
        (_, Code::PermissionDenied) => ErrorKind::Forbidden,
        (_, Code::Aborted) => ErrorKind::Conflict,
        (_, Code::Unimplemented) => return retry(ErrorKind::Unsupported, false),
        (_, Code::ResourceExhausted) => return retry(ErrorKind::Overloaded, is_marked),
        (_, Code::Unavailable | Code::FailedPrecondition) => return retry(ErrorKind::Unavailable, is_marked),
        (_, Code::DeadlineExceeded | Code::Cancelled) => return retry(ErrorKind::Deadline, true),
        _ => return retry(ErrorKind::Unknown, true),
    };
    Classified { kind, is_final: true, may_have_charged: is_marked }
}

/// Returns whether the call failed because its channel, whose connection had closed, could not open another.
pub(super) fn is_unsent(status: &Status) -> bool {
    std::iter::successors(status.source(), |&error| error.source()).any(|error| error.is::<ConnectError>())
}
