//! Escapes keys and bounds their length, while keeping different keys distinct.
//!
//! Caller-supplied text and this crate's reserved markers share one key space. Every `%` from a caller is escaped as
//! `%25` and every marker starts with an unescaped `%`, so callers cannot forge a marker.

use std::borrow::Cow;

use sha2::{Digest as _, Sha256};

use crate::caps;

/// Returns `key`, or its hash if it exceeds the maximum key length. The layer does this to every key.
///
/// ```
/// assert!(quorate_client::identity::bound_key("x".repeat(2_000)).starts_with("%sha256:"));
/// ```
pub fn bound_key(key: String) -> String {
    bounded(key, caps::KEY_BYTES)
}

/// Returns `text`, or its hash if it is longer than `most` bytes.
pub(super) fn bounded(text: String, max_bytes: usize) -> String {
    if text.len() <= max_bytes { text } else { format!("%sha256:{}", digest(text.as_bytes())) }
}

/// Returns the first 128 bits of the SHA-256 as 32 hex digits, which is enough to make collisions impractical.
pub(super) fn digest(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let hash = Sha256::digest(bytes);
    let half = hash.iter().take(16);
    half.flat_map(|byte| [byte >> 4, byte & 15]).map(|digit| char::from(DIGITS[usize::from(digit)])).collect()
}

/// Percent-encodes `%` and the `special` characters.
pub(super) fn escape<'a>(text: &'a str, special: &[char]) -> Cow<'a, str> {
    let is_special = |c: char| c == '%' || special.contains(&c);
    if !text.contains(is_special) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match u8::try_from(c) {
            Ok(byte) if is_special(c) => escaped.push_str(&format!("%{byte:02X}")),
            _ => escaped.push(c),
        }
    }
    Cow::Owned(escaped)
}

/// Turns a header value into a key. Trims only surrounding spaces and tabs (RFC 9110, 5.5); other whitespace is part of
/// the key.
pub(super) fn key_from_header(text: &str) -> Option<String> {
    key_from_text(text.trim_matches([' ', '\t']))
}

/// Turns caller-supplied text into a key, escaping the braces that would select a shard. Returns `None` for empty text.
pub(super) fn key_from_text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| escape(text, &['{', '}']).into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn overlong_key_is_hashed() {
        assert_eq!(bound_key("x".repeat(1024)), "x".repeat(1024));
        let digested = bound_key("x".repeat(1025));
        assert_eq!(digested.len(), "%sha256:".len() + 32);
        assert_ne!(digested, bound_key("x".repeat(1026)));
        assert_eq!(digest(b"abc"), "ba7816bf8f01cfea414140de5dae2223");
    }

    #[test]
    fn caller_text_is_trimmed_and_escaped() {
        assert_eq!(key_from_header(" {a}%b "), Some("%7Ba%7D%25b".into()));
        assert_eq!(key_from_header(" \t"), None);
        assert_ne!(key_from_header("alice\u{3000}"), key_from_header("alice"));
        assert_eq!(key_from_header("Zoë"), Some("Zoë".into()));
        assert_eq!(key_from_text(" alice"), Some(" alice".into()), "only header values are trimmed");
    }

    proptest! {
        #[test]
        fn different_texts_stay_different(a in ".*", b in ".*") {
            prop_assert_eq!(a == b, escape(&a, &['|']) == escape(&b, &['|']));
            let is_left = escape(&a, &['|', '{']).contains(['|', '{']);
            prop_assert!(!is_left);
        }
    }
}
