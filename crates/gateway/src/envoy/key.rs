//! The key of a descriptor's counter: `domain|key=value|key=value`, after `prefix|` if there is a prefix.
//!
//! Different descriptors have different keys, because the separators are percent-encoded inside each part. So are
//! braces, which would otherwise let a caller choose the shard. The format must not change: it names live counters.

use std::fmt::Write as _;

use quorate_client::identity::envoy::{SHORT_KEY_BYTES, shortened};
use quorate_core::caps::KEY_BYTES;

use super::Settings;

/// Returns the key for the `entries` of a descriptor, as pairs of key and value.
pub(super) fn counter<'a>(
    settings: &Settings,
    domain: &str,
    entries: impl Iterator<Item = (&'a str, &'a str)> + Clone,
) -> String {
    let prefix = settings.cache_key_prefix.as_deref();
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
    shortened(text, if settings.long_keys { KEY_BYTES } else { SHORT_KEY_BYTES })
}

fn push_encoded(text: &mut String, mut part: &str) {
    let is_reserved = |byte: u8| matches!(byte, b'%' | b'|' | b'=' | b'{' | b'}') || byte.is_ascii_control();
    while let Some(at) = part.bytes().position(is_reserved) {
        let _ = write!(text, "{}%{:02X}", &part[..at], part.as_bytes()[at]);
        part = &part[at + 1..];
    }
    text.push_str(part);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(entries: &[(&str, &str)]) -> String {
        counter(&Settings::default(), "edge", entries.iter().copied())
    }

    #[test]
    fn separators_and_braces_are_encoded() {
        assert_eq!(key(&[("user", "ann"), ("path", "/é")]), "edge|user=ann|path=/é");
        assert_eq!(key(&[("user", "ann|path=/é")]), "edge|user=ann%7Cpath%3D/é");
        assert_eq!(key(&[("a", "{tag}%7B\n")]), "edge|a=%7Btag%7D%257B%0A");
        let mut settings = Settings::default();
        settings.cache_key_prefix = Some("eu|1".into());
        assert_eq!(counter(&settings, "edge", [("a", "")].into_iter()), "eu%7C1|edge|a=");
    }

    #[test]
    fn long_keys_are_shortened_and_stay_distinct() {
        let [one, other] = ["1", "2"].map(|last| key(&[("token", &("é".repeat(3000) + last))]));
        assert_ne!(one, other);
        assert!(one.len() <= SHORT_KEY_BYTES && one.starts_with("edge|token=éé"), "{one}");
    }

    #[test]
    fn setting_keeps_long_keys_whole() {
        let (mut settings, route) = (Settings::default(), "r".repeat(300));
        let entries = [("route", &*route), ("user", "ann")];
        let hash = "26ef8e5cc16f0a1ae4c71ec385d4882d31a4c2e5893a03d55c033abf6236fd76";
        assert_eq!(key(&entries), format!("edge|route={}%#{hash}", &route[..179]));
        settings.long_keys = true;
        assert_eq!(counter(&settings, "edge", entries.into_iter()), format!("edge|route={route}|user=ann"));
    }
}
