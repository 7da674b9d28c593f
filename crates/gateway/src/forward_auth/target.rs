//! The request that a proxy asks about, as its `X-Forwarded-*` headers describe it.

use std::borrow::Cow;

use http::HeaderMap;
use quorate_http::header::single;

use super::method;
use super::path::Readings;
use crate::caps;

const METHOD: &str = "x-forwarded-method";
const HOST: &str = "x-forwarded-host";
const URI: &str = "x-forwarded-uri";

/// The parts of the request that some rule looks at. The proxy has to send only those.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Needs {
    pub(super) method: bool,
    pub(super) host: bool,
    pub(super) path: bool,
}

/// The normalized request. A part that no rule needs is empty.
#[derive(Debug)]
pub(super) struct Target {
    /// The [readings](method) of the method, in upper case.
    pub(super) methods: Vec<String>,
    pub(super) host: String,
    pub(super) path: Readings,
}

/// A header from which the rules cannot be evaluated.
#[derive(Debug, thiserror::Error)]
pub(super) enum BadHeader {
    #[error("the rules need the header {0}, which is missing")]
    Missing(&'static str),
    #[error("the header {0} occurs more than once")]
    Repeated(String),
    #[error("the {0} is longer than {1} bytes")]
    TooLong(&'static str, usize),
    #[error("the path is ambiguous: it has `..` together with `//`, `\\`, `;`, `#` or an encoded separator or dot")]
    AmbiguousPath,
    #[error("the request overrides its method with several different ones")]
    AmbiguousMethod,
}

impl Target {
    pub(super) fn read(headers: &HeaderMap, needs: Needs) -> Result<Target, BadHeader> {
        let text = |is_needed: bool, name| {
            if is_needed { header_text(headers, name)?.ok_or(BadHeader::Missing(name)) } else { Ok(Cow::Borrowed("")) }
        };
        let (method, host, uri) = (text(needs.method, METHOD)?, text(needs.host, HOST)?, text(needs.path, URI)?);
        let path = path_of(&uri);
        if path.len() > caps::PATH_BYTES {
            return Err(BadHeader::TooLong("path", caps::PATH_BYTES));
        }
        if host.len() > caps::PATTERN_BYTES {
            return Err(BadHeader::TooLong("host", caps::PATTERN_BYTES));
        }
        let path = Readings::of(path).ok_or(BadHeader::AmbiguousPath)?;
        let methods = if needs.method {
            let uri = header_text(headers, URI)?.unwrap_or_default();
            let query = uri.split_once('?').map_or("", |(_, query)| query);
            method::readings(&method, headers, query).ok_or(BadHeader::AmbiguousMethod)?
        } else {
            vec![String::new()]
        };
        Ok(Target { methods, host: normalize_host(&host), path })
    }
}

/// Returns whether `headers` describe another request, as those of a proxy do and those of a scanner do not.
pub(super) fn is_from_proxy(headers: &HeaderMap) -> bool {
    [METHOD, HOST, URI, "x-forwarded-for"].iter().any(|name| headers.contains_key(*name))
}

/// Returns the trimmed text of a header, or `None` if it is absent.
pub(super) fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<Cow<'a, str>>, BadHeader> {
    let value = single(headers, name).map_err(|name| BadHeader::Repeated(name.to_owned()))?;
    Ok(value.map(|value| String::from_utf8_lossy(value.as_bytes().trim_ascii())))
}

/// Returns the path of a request target, which may be a whole URL.
fn path_of(uri: &str) -> &str {
    let path = uri.split('?').next().unwrap_or(uri);
    match path.split_once("://") {
        Some((scheme, rest)) if !scheme.contains('/') => rest.find('/').map_or("/", |at| &rest[at..]),
        _ => path,
    }
}

/// Returns `host` in lower case, without a port or a final dot.
pub(super) fn normalize_host(host: &str) -> String {
    let end = if host.starts_with('[') { host.find(']').map(|at| at + 1) } else { host.find(':') };
    host[..end.unwrap_or(host.len())].trim_end_matches('.').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_loses_its_case_port_and_final_dot() {
        for spelling in ["example.org", "EXAMPLE.org:8443", "example.org.", "example.org.:"] {
            assert_eq!(normalize_host(spelling), "example.org");
        }
        assert_eq!(normalize_host("[2001:DB8::1]:80"), "[2001:db8::1]");
    }

    #[test]
    fn path_excludes_the_query_and_the_authority() {
        let paths = ["/a?b=/c", "http://example.org/a?b", "http://example.org", "/to/http://b/c"].map(path_of);
        assert_eq!(paths, ["/a", "/a", "/", "/to/http://b/c"]);
    }
}
