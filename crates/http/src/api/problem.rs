//! [`Problem`]: an error as problem details (RFC 9457), with a stable code and whether anything may have been charged.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderValue, StatusCode};
use problem_details::ProblemDetails;
use quorate_client::{Error, ErrorKind};
use serde::Serialize;

use super::{caps, response};
use crate::unserved::{NotServed, Reason};

/// Returns the reason under which a server counts a call that its client has failed with `error`.
pub fn reason_of(error: &Error) -> Reason {
    Code::of(error.kind()).reason()
}

/// The cause of an error, which callers match on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Code {
    Malformed,
    Unauthenticated,
    Forbidden,
    /// The caller is on another machine, and cannot authenticate.
    #[serde(rename = "forbidden")]
    Unprotected,
    InvalidHandle,
    NotFound,
    UnknownPolicy,
    UnknownPlan,
    MethodNotAllowed,
    /// The request is well-formed, but the policy or the reservation does not allow it.
    NotApplicable,
    IdempotencyKeyReused,
    HandleExpired,
    HandleSpent,
    StaleRevision,
    NeedsForce,
    Superseded,
    BodyTooLarge,
    UnsupportedMediaType,
    CostAboveMax,
    Internal,
    Unsupported,
    Unavailable,
    Overloaded,
    Full,
}

impl Code {
    pub(super) fn status(self) -> StatusCode {
        match self {
            Code::Malformed => StatusCode::BAD_REQUEST,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::Forbidden | Code::Unprotected | Code::InvalidHandle => StatusCode::FORBIDDEN,
            Code::NotFound | Code::UnknownPolicy | Code::UnknownPlan => StatusCode::NOT_FOUND,
            Code::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            Code::NotApplicable
            | Code::IdempotencyKeyReused
            | Code::HandleExpired
            | Code::HandleSpent
            | Code::StaleRevision
            | Code::NeedsForce
            | Code::Superseded => StatusCode::CONFLICT,
            Code::BodyTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Code::UnsupportedMediaType => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Code::CostAboveMax => StatusCode::TOO_MANY_REQUESTS,
            Code::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            Code::Unsupported => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable | Code::Overloaded | Code::Full => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    fn reason(self) -> Reason {
        match self {
            // These errors come before the token is verified.
            Code::Malformed
            | Code::BodyTooLarge
            | Code::UnsupportedMediaType
            | Code::NotFound
            | Code::MethodNotAllowed
            | Code::Unprotected
            | Code::Unauthenticated => Reason::Unauthenticated,
            Code::IdempotencyKeyReused
            | Code::HandleExpired
            | Code::HandleSpent
            | Code::StaleRevision
            | Code::NeedsForce
            | Code::Superseded
            | Code::CostAboveMax => Reason::Conflict,
            Code::InvalidHandle | Code::UnknownPlan | Code::NotApplicable | Code::Unsupported => Reason::Invalid,
            Code::UnknownPolicy => Reason::UnknownPolicy,
            Code::Forbidden => Reason::Forbidden,
            Code::Internal => Reason::Internal,
            Code::Unavailable => Reason::Unavailable,
            Code::Overloaded => Reason::Overloaded,
            Code::Full => Reason::TableFull,
        }
    }

    fn of(kind: ErrorKind) -> Code {
        match kind {
            ErrorKind::Unauthenticated => Code::Unauthenticated,
            ErrorKind::Forbidden => Code::Forbidden,
            ErrorKind::InvalidHandle => Code::InvalidHandle,
            ErrorKind::UnknownPolicy => Code::UnknownPolicy,
            ErrorKind::Invalid => Code::NotApplicable,
            ErrorKind::KeyReused => Code::IdempotencyKeyReused,
            ErrorKind::HandleExpired => Code::HandleExpired,
            ErrorKind::HandleSpent => Code::HandleSpent,
            ErrorKind::StaleRevision => Code::StaleRevision,
            ErrorKind::NeedsForce => Code::NeedsForce,
            ErrorKind::Superseded => Code::Superseded,
            ErrorKind::CostAboveMax => Code::CostAboveMax,
            ErrorKind::Unsupported => Code::Unsupported,
            ErrorKind::Overloaded | ErrorKind::Ceiling => Code::Overloaded,
            ErrorKind::TableFull | ErrorKind::IdempotencyFull => Code::Full,
            kind if kind.is_unavailable() || kind == ErrorKind::Closed => Code::Unavailable,
            _ => Code::Internal,
        }
    }
}

/// The reason why a request has no result.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{detail}")]
pub(super) struct Problem {
    pub(super) code: Code,
    detail: String,
    may_have_charged: bool,
}

/// The extension members of every error.
#[derive(Serialize)]
pub(super) struct Cause {
    code: Code,
    may_have_charged: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_seconds: Option<u64>,
}

impl Problem {
    /// Creates the error of a request that has changed nothing.
    pub(super) fn new(code: Code, detail: impl Into<String>) -> Problem {
        Problem { code, detail: detail.into(), may_have_charged: false }
    }

    /// Creates the error of a request that has made some of its changes.
    pub(super) fn partial(code: Code, detail: String) -> Problem {
        Problem { code, detail, may_have_charged: true }
    }

    pub(super) fn malformed(detail: impl Into<String>) -> Problem {
        Problem::new(Code::Malformed, detail)
    }

    pub(super) fn no_token() -> Problem {
        let detail =
            "the cluster requires authentication; send `Authorization: Bearer` and a token from `quorate token create`";
        Problem::new(Code::Unauthenticated, detail)
    }

    /// Returns the error of a retry. `Limits` marks its own errors; these codes can also arise before it is called.
    pub(super) fn after_earlier_attempt(self) -> Problem {
        let leaves_outcome_open = matches!(
            self.code,
            Code::Unauthenticated
                | Code::Forbidden
                | Code::Unprotected
                | Code::NotApplicable
                | Code::Internal
                | Code::Unavailable
                | Code::Overloaded
        );
        if self.may_have_charged || !leaves_outcome_open {
            return self;
        }
        let detail = self.detail.replace("nothing was changed", "this attempt changed nothing");
        let detail = format!("{detail}; an earlier attempt with the request ID may have been charged");
        Problem { code: self.code, detail, may_have_charged: true }
    }

    /// Returns the error of a server that may lack the policy or plan only because its state is out of date.
    pub(super) fn unconfirmed(self) -> Problem {
        let detail = format!(
            "this node has no contact with a majority of the control group, or lags behind it, so it may lack recent \
             changes; retry, or ask another node (by its own state: {})",
            self.detail
        );
        Problem { code: Code::Unavailable, detail, ..self }
    }

    pub(super) fn encode(self) -> response::Response {
        let (status, cause) = (self.code.status(), self.cause());
        let retry_after = cause.retry_after_seconds;
        let body = ProblemDetails::from_status_code(status).with_detail(&self.detail).with_extensions(cause);
        let mut response = response::json(status, &body);
        NotServed::mark(&mut response, self.code.reason(), self.detail);
        if let Some(seconds) = retry_after {
            response.headers_mut().insert(RETRY_AFTER, seconds.into());
        }
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"quorate\""));
        }
        response
    }

    pub(super) fn cause(&self) -> Cause {
        let is_temporary = self.code.status() == StatusCode::SERVICE_UNAVAILABLE;
        let retry_after_seconds = is_temporary.then_some(caps::RETRY_AFTER_SECONDS);
        Cause { code: self.code, may_have_charged: self.may_have_charged, retry_after_seconds }
    }
}

impl From<&Error> for Problem {
    fn from(error: &Error) -> Problem {
        Problem { code: Code::of(error.kind()), detail: error.to_string(), may_have_charged: error.may_have_charged() }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        Problem::from(&error)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        self.encode().map(Body::from)
    }
}
