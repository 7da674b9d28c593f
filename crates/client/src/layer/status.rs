//! Reads how a response has ended. A gRPC error has the HTTP status 200, so its own status counts instead.

use http::header::{ACCESS_CONTROL_REQUEST_METHOD, AUTHORIZATION, COOKIE, ORIGIN};
use http::{HeaderMap, Method, Response, StatusCode};

use crate::identity::Parts;

/// The response extension of a limiter's refusal.
#[derive(Clone, Copy)]
pub(super) struct Refusal;

pub(super) fn is_refusal<B>(response: &Response<B>) -> bool {
    response.extensions().get::<Refusal>().is_some()
}

/// Returns whether `request` is a CORS preflight. A browser sends those without credentials.
pub(super) fn is_preflight(request: &Parts) -> bool {
    let has = |name| request.headers.contains_key(name);
    request.method == Method::OPTIONS
        && has(ORIGIN)
        && has(ACCESS_CONTROL_REQUEST_METHOD)
        && !has(AUTHORIZATION)
        && !has(COOKIE)
        && !request.headers.contains_key("x-api-key")
}

/// Returns whether `response` is that of CORS middleware to a preflight.
pub(super) fn allows_preflight<B>(response: &Response<B>) -> bool {
    response.status().is_success()
        && response.headers().keys().any(|name| name.as_str().starts_with("access-control-allow-"))
}

/// Returns the status of `response`, or the HTTP equivalent of its gRPC error.
pub(super) fn of_response<B>(response: &Response<B>) -> StatusCode {
    of_grpc_error(response.headers()).unwrap_or(response.status())
}

/// Returns the HTTP equivalent of the gRPC error in `headers`, if they have one, as `google.rpc.Code` defines it.
pub(super) fn of_grpc_error(headers: &HeaderMap) -> Option<StatusCode> {
    const BY_CODE: [u16; 17] = [0, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401];
    let code = headers.get("grpc-status")?.to_str().ok().and_then(|text| text.parse::<usize>().ok());
    StatusCode::from_u16(code.and_then(|code| BY_CODE.get(code).copied()).unwrap_or(500)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_error_replaces_the_http_status() {
        for (code, expected) in [("0", 200), ("8", 429), ("16", 401), ("17", 500), ("", 500)] {
            let response = Response::builder().header("grpc-status", code).body(()).unwrap();
            assert_eq!(of_response(&response), expected, "{code}");
        }
    }
}
