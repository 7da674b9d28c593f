//! Reads headers that must not be repeated, because a proxy and the gateway could each take a different value.

use http::{HeaderMap, HeaderValue};

/// Returns the only value of a header, or `None` if it is absent. Fails with `name` if it has several.
pub(crate) fn single<'a, 'n>(headers: &'a HeaderMap, name: &'n str) -> Result<Option<&'a HeaderValue>, &'n str> {
    let mut values = headers.get_all(name).iter();
    let first = values.next();
    values.next().map_or(Ok(first), |_| Err(name))
}
