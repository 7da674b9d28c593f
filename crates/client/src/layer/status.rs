//! Reads how a response has ended. A gRPC error has the HTTP status 200, so its own status counts instead.

use http::{HeaderMap, Response, StatusCode};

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
