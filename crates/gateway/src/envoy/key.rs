//! The key of a descriptor's counter: `domain|key=value|key=value`, after `prefix|` if there is a prefix.
//!
//! Different descriptors have different keys, because the separators are percent-encoded inside each part. So are
//! braces, which would otherwise let a caller choose the shard. The format must not change: it names live counters.

use std::fmt::Write as _;

use sha2::{Digest as _, Sha256};

use super::caps;

/// Precedes the hash in a shortened key. It occurs in no other key.
const HASH_MARK: &str = "%#";
/// The length of the text that a shortened key keeps.
const KEPT_BYTES: usize = caps::KEY_BYTES - HASH_MARK.len() - 64;

/// Returns the key for the `entries` of a descriptor, as pairs of key and value.
pub(super) fn counter<'a>(
    prefix: Option<&str>,
    domain: &str,
    entries: impl Iterator<Item = (&'a str, &'a str)> + Clone,
) -> String {
    let entry_bytes: usize = entries.clone().map(|(key, value)| key.len() + value.len() + 2).sum();
    let mut text = String::with_capacity(prefix.map_or(0, |prefix| prefix.len() + 1) + domain.len() + entry_bytes);
    if let Some(prefix) = prefix {
        push_encoded(&mut text, prefix);
        text.push('|');
    }
    push_encoded(&mut text, domain);
    for (key, value) in entries {
        text.push('|');
        push_encoded(&mut text, key);
        text.push('=');
        push_encoded(&mut text, value);
    }
    if text.len() <= caps::KEY_BYTES { text } else { shortened(&text) }
}

fn push_encoded(text: &mut String, mut part: &str) {
    let is_reserved = |byte: u8| matches!(byte, b'%' | b'|' | b'=' | b'{' | b'}') || byte.is_ascii_control();
    while let Some(at) = part.bytes().position(is_reserved) {
        let _ = write!(text, "{}%{:02X}", &part[..at], part.as_bytes()[at]);
        part = &part[at + 1..];
    }
    text.push_str(part);
}

fn shortened(text: &str) -> String {
    let mut key = format!("{}{HASH_MARK}", &text[..text.floor_char_boundary(KEPT_BYTES)]);
    for byte in Sha256::digest(text) {
        let _ = write!(key, "{byte:02x}");
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(entries: &[(&str, &str)]) -> String {
        counter(None, "edge", entries.iter().copied())
    }

    #[test]
    fn separators_and_braces_are_encoded() {
        assert_eq!(key(&[("user", "ann"), ("path", "/é")]), "edge|user=ann|path=/é");
        assert_eq!(key(&[("user", "ann|path=/é")]), "edge|user=ann%7Cpath%3D/é");
        assert_eq!(key(&[("a", "{tag}%7B\n")]), "edge|a=%7Btag%7D%257B%0A");
        assert_eq!(counter(Some("eu|1"), "edge", [("a", "")].into_iter()), "eu%7C1|edge|a=");
    }

    #[test]
    fn long_keys_are_shortened_and_stay_distinct() {
        let [one, other] = ["1", "2"].map(|last| key(&[("token", &("é".repeat(3000) + last))]));
        assert_ne!(one, other);
        assert!(one.len() <= caps::KEY_BYTES && one.starts_with("edge|token=éé"), "{one}");
    }
}
