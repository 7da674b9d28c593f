//! Checks of request headers that several protocols share.

use http::header::{CONTENT_TYPE, ORIGIN};
use http::{HeaderMap, HeaderValue};

/// Returns the only value of a header, or `None` if it is absent. Fails with `name` if it has several, because a
/// proxy and the gateway could each take a different one.
pub fn single<'a, 'n>(headers: &'a HeaderMap, name: &'n str) -> Result<Option<&'a HeaderValue>, &'n str> {
    let mut values = headers.get_all(name).iter();
    let first = values.next();
    values.next().map_or(Ok(first), |_| Err(name))
}

/// The message for a request that [`is_form_of_web_page`].
pub const FORM_REFUSAL: &str = "a request with an Origin header must have Content-Type: application/json";

/// Returns whether any web page could have made a browser send the request. Any content type is read as JSON, so that
/// `curl -d` works. But a browser lets any page post a form to any address, and asks the server first only for other
/// types.
pub fn is_form_of_web_page(headers: &HeaderMap) -> bool {
    let media_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    headers.contains_key(ORIGIN) && !media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("application/json"))
}

/// The header with the code of a gRPC call that has failed.
pub const GRPC_STATUS: http::HeaderName = http::HeaderName::from_static("grpc-status");
