//! Finds rules that are well formed, but that no request would match as their author meant. A file with one is refused.

use std::net::Ipv6Addr;

use super::method;
use super::rules::{PathPattern, Rule};
use crate::caps;

/// Returns the mistake in one value of a rule's `field`, if there is one. It continues a sentence about the value.
pub(super) fn value(field: &str, text: &str) -> Option<&'static str> {
    match field {
        "method" if method::known(text.as_bytes()).is_none() => {
            Some("is no known method; write one such as POST, or omit the field to match all")
        }
        "host" => host(text),
        "path" => path(text),
        "header" if text.trim_ascii() != text || text.contains(['\r', '\n', '\0']) => {
            Some("never matches, because a header's value has no line break, and no space at its start or end")
        }
        _ => None,
    }
}

fn host(text: &str) -> Option<&'static str> {
    match text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => (!address.contains('*') && address.parse::<Ipv6Addr>().is_err())
            .then_some("never matches, because only an IPv6 address has brackets"),
        None => (text.starts_with('.') || text.contains(".."))
            .then_some("never matches, because it has an empty label; for subdomains, write *.example.org"),
    }
}

fn path(text: &str) -> Option<&'static str> {
    let any_segment = |is_suspect: fn(&str) -> bool| text.split('/').any(is_suspect);
    if text.contains(",/") || text.contains(" /") {
        Some("is one path; for several, write a list such as [\"/a\", \"/b\"]")
    } else if any_segment(|segment| segment.trim() != segment) || text.contains(char::is_control) {
        Some(
            "has a stray space or control character, which a request's path would need too; if it does, percent-encode it",
        )
    } else if any_segment(|segment| segment.starts_with([':', '<', '['])) {
        Some("is compared as text; write * in place of a parameter, or percent-encode the character that you mean")
    } else if text.contains(['^', '|', '\\']) || text.ends_with('$') || text.contains("(.") || text.contains(".+") {
        Some("is no regular expression; only * is special. To match ^, $ or the like as text, percent-encode it")
    } else if text.ends_with("/.*") {
        Some("matches only names that start with a dot; for any text, write * alone, and for those names %2E*")
    } else {
        None
    }
}

/// Returns the position of each rule that an earlier one with `last = true` hides, and the position of that one. It
/// stops looking after [`caps::RULE_COMPARISONS`].
pub(super) fn hidden(rules: &[Rule]) -> Vec<(usize, usize)> {
    let (mut found, mut comparisons) = (Vec::new(), 0);
    for (at, rule) in rules.iter().enumerate() {
        for (before, earlier) in rules[..at].iter().enumerate().filter(|(_, earlier)| earlier.is_last) {
            comparisons += values(earlier) * values(rule);
            if comparisons > caps::RULE_COMPARISONS {
                return found;
            }
            if includes(earlier, rule) {
                found.push((at, before));
                break;
            }
        }
    }
    found
}

fn values(rule: &Rule) -> usize {
    rule.hosts.len() + rule.paths.len() + rule.methods.len() + rule.addresses.len() + rule.headers.len()
}

/// Returns true only if `wide` matches every request that `narrow` matches.
fn includes(wide: &Rule, narrow: &Rule) -> bool {
    // A host's only wildcard is `*`, so a pattern that matches another's text matches all that the other does.
    covers(&wide.hosts, &narrow.hosts, |wide, narrow| wide.matches(&narrow.pattern()))
        && covers(&wide.paths, &narrow.paths, PathPattern::includes)
        && covers(&wide.methods, &narrow.methods, |wide, narrow| wide == narrow || (wide == "GET" && narrow == "HEAD"))
        && covers(&wide.addresses, &narrow.addresses, |wide, narrow| wide.contains(narrow))
        && wide.headers.iter().all(|condition| narrow.headers.contains(condition))
}

/// Compares two lists of alternatives. An empty one matches everything.
fn covers<T>(wide: &[T], narrow: &[T], includes: impl Fn(&T, &T) -> bool) -> bool {
    wide.is_empty() || (!narrow.is_empty() && narrow.iter().all(|one| wide.iter().any(|other| includes(other, one))))
}
