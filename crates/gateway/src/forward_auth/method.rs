//! The readings of a request's method.
//!
//! Many frameworks let a header or the query replace the method. The gateway does not know whether the application
//! does, so it evaluates the rules for both methods: an override can add limits, but never avoid one. An override in
//! the body is out of reach, because proxies do not send the body.

use http::HeaderMap;
use percent_encoding::percent_decode;

/// The methods of HTTP, WebDAV and its extensions, UPnP, and those of caches.
const KNOWN: &str = "GET HEAD POST PUT DELETE CONNECT OPTIONS TRACE PATCH QUERY PROPFIND PROPPATCH MKCOL COPY MOVE \
                     LOCK UNLOCK REPORT SEARCH MKCALENDAR ACL LINK UNLINK BIND REBIND UNBIND MERGE LABEL CHECKIN \
                     CHECKOUT UNCHECKOUT MKACTIVITY MKWORKSPACE VERSION-CONTROL BASELINE-CONTROL ORDERPATCH \
                     MKREDIRECTREF UPDATEREDIRECTREF M-SEARCH NOTIFY SUBSCRIBE UNSUBSCRIBE SOURCE PURGE BAN REFRESH";

const OVERRIDE_HEADERS: [&str; 3] = ["x-http-method-override", "x-http-method", "x-method-override"];

/// Returns the upper-case name of a method that a rule may name.
pub(super) fn known(text: &[u8]) -> Option<&'static str> {
    KNOWN.split(' ').find(|known| known.as_bytes().eq_ignore_ascii_case(text))
}

/// Returns the upper-case method that was `sent`, and its override if it has one. Returns `None` if it has different
/// overrides, of which frameworks would pick different ones.
pub(super) fn readings(sent: &str, headers: &HeaderMap, query: &str) -> Option<Vec<String>> {
    let mut methods = vec![sent.to_ascii_uppercase()];
    // A browser's preflight has the query of the request that it announces.
    if methods[0] == "OPTIONS" {
        return Some(methods);
    }
    let in_headers = headers.iter().filter(|(name, _)| is_override_header(name.as_str()));
    let in_headers = in_headers.map(|(_, value)| value.as_bytes().to_vec());
    let parameters = query.split(['&', ';', '#']).filter_map(|parameter| parameter.split_once('='));
    let in_query = parameters.filter(|(name, _)| is_override_parameter(&decode(name))).map(|(_, value)| decode(value));
    for value in in_headers.chain(in_query) {
        for method in value.split(|byte| *byte == b',').filter_map(|entry| known(entry.trim_ascii())) {
            if methods.iter().any(|other| other == method) {
                continue;
            }
            if methods.len() > 1 {
                return None;
            }
            methods.push(method.to_owned());
        }
    }
    Some(methods)
}

/// CGI, Rack and WSGI give a name with underscores the same variable as one with hyphens, and PHP also one with dots.
fn is_override_header(name: &str) -> bool {
    name.starts_with('x') && OVERRIDE_HEADERS.contains(&name.replace(['_', '.'], "-").as_str())
}

/// PHP drops a name's leading spaces, ends it at a zero byte, and reads a dot as an underscore. Other parsers take
/// `_method[]` for a list.
fn is_override_parameter(name: &[u8]) -> bool {
    let name = name.trim_ascii_start();
    let end = name.iter().position(|byte| matches!(byte, b'[' | 0)).unwrap_or(name.len());
    matches!(&name[..end], [b'_' | b'.', rest @ ..] if rest.eq_ignore_ascii_case(b"method"))
}

fn decode(text: &str) -> Vec<u8> {
    percent_decode(text.replace('+', " ").as_bytes()).collect()
}
