//! Recognizes gRPC calls, and encodes a rejection as a trailers-only response whose status carries the standard error details.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Method, Response, StatusCode};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use super::rejection::Rejection;
use crate::identity::Parts;

/// Returns whether the request is a gRPC call, judging by its method and content type.
///
/// The method matters because a gRPC rejection has HTTP status 200. If a GET with a gRPC content type could get one, a
/// cache in front of the service might store it and serve it to everyone who requests that page.
pub(super) fn is_grpc(request: &Parts) -> bool {
    if request.method != Method::POST {
        return false;
    }
    let content_type = request.headers.get(CONTENT_TYPE).map(|value| value.as_bytes());
    content_type.and_then(|value| value.strip_prefix(b"application/grpc")).is_some_and(|rest| {
        // Accepts `application/grpc`, suffixes such as `+proto`, parameters, and `application/grpc-web`.
        rest.first().is_none_or(|byte| b"+;-".contains(byte))
    })
}

pub(super) fn write(rejection: &Rejection<'_>) -> Response<Bytes> {
    let code = match rejection.status {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::PAYLOAD_TOO_LARGE => Code::ResourceExhausted,
        StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
        StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY => Code::InvalidArgument,
        _ => Code::Internal,
    };
    let mut details = ErrorDetails::new();
    if let Some(wait) = rejection.retry_after {
        details.set_retry_info(Some(wait));
    }
    if let Some(denial) = rejection.denial {
        for policy in &rejection.policies {
            // The status message already names every policy. Repeating it per violation could exceed the header size
            // limit.
            details.add_quota_failure_violation(format!("policy:{policy}"), denial);
        }
    }
    Status::with_error_details(code, rejection.detail.as_str(), details).into_http()
}
