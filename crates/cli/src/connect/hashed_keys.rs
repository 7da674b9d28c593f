//! Finds the key under which a gateway or middleware counts a secret, from its plain text.
//!
//! Only the gateway's rules say which values are hashed. So a hashed form is chosen only on evidence: it has state, or all active
//! keys of its kind have such a form.

use std::borrow::Cow;

use futures::future::join_all;
use percent_encoding::percent_decode_str;
use quorate_client::admin::KeyReport;
use quorate_client::identity::envoy::{SHORT_KEY_BYTES, hashed, shortened};

use super::keys::{active_keys, key_reports};
use crate::global::Global;

/// The most entries of a descriptor for which each combination of hashes is tried. Beyond that, each entry is tried alone.
const COMBINED_ENTRIES: usize = 3;
/// The most entries of a descriptor that are tried.
const ENTRIES: usize = 16;

/// Returns the form of `key` with hashes in place of its secrets, if that is the one in use. `key` itself stays if one of its
/// reports `is_meant`.
pub(crate) async fn hashed_key(
    global: &Global,
    policy: Option<&str>,
    key: &str,
    is_meant: fn(&KeyReport) -> bool,
) -> Option<String> {
    let has = async |key: &str, test: fn(&KeyReport) -> bool| {
        let reports = key_reports(global, policy, &shortened(key.to_owned(), SHORT_KEY_BYTES)).await;
        reports.map(|reports| reports.iter().any(test))
    };
    let forms = forms(key);
    // The plain form of a descriptor may still have the state from before its rule hashed it.
    let is_meant = if is_descriptor(key) { is_meant } else { is_known };
    let (stays, known) = tokio::join!(has(key, is_meant), join_all(forms.iter().map(|form| has(form, is_known))));
    if stays? {
        return None;
    }
    match known.iter().position(|is_known| *is_known == Some(true)) {
        Some(at) => forms.into_iter().nth(at),
        None if is_descriptor(key) && !has(key, is_known).await? => {
            like_others(key, &active_keys(global, policy).await)
        }
        None => None,
    }
}

/// Returns whether the cluster holds anything for the key.
pub(crate) fn is_known(report: &KeyReport) -> bool {
    report.has_state
        || report.denials > 0
        || report.key_override.is_some()
        || report.assignment.is_some()
        || report.credits.is_some_and(|balance| balance != 0)
}

fn is_descriptor(key: &str) -> bool {
    key.split('|').skip(1).any(|part| part.contains('='))
}

/// Returns `key` with the values hashed whose positions among its parts `is_secret` selects.
fn with_hashes(key: &str, is_secret: impl Fn(usize) -> bool) -> String {
    let parts = key.split('|').enumerate().map(|(at, part)| match part.split_once('=') {
        // A key has its values percent-encoded, and the gateway hashes what Envoy has sent.
        Some((name, value)) if is_secret(at) => {
            format!("{name}={}", hashed(&percent_decode_str(value).decode_utf8_lossy())).into()
        }
        _ => Cow::Borrowed(part),
    });
    parts.collect::<Vec<_>>().join("|")
}

/// Returns the keys that `key` can be the plain text of.
fn forms(key: &str) -> Vec<String> {
    let entries = key.split('|').enumerate().skip(1).filter(|(_, part)| part.contains('='));
    let entries: Vec<usize> = entries.map(|(at, _)| at).take(ENTRIES).collect();
    let sets = (1..1_u32 << entries.len()).filter(|set| entries.len() <= COMBINED_ENTRIES || set.is_power_of_two());
    let has = |set: u32, at| entries.iter().position(|entry| *entry == at).is_some_and(|nth| set >> nth & 1 == 1);
    sets.map(|set| with_hashes(key, |at| has(set, at))).chain([hashed(key)]).collect()
}

/// Returns the descriptor `key` with those values hashed that are hashes in all `active` keys with the same entries.
fn like_others(key: &str, active: &[String]) -> Option<String> {
    fn names(key: &str) -> impl Iterator<Item = &str> {
        key.split('|').map(|part| part.split_once('=').map_or(part, |(name, _)| name))
    }
    let has_hash = |key: &str, at| {
        let value = key.split('|').nth(at).and_then(|part| part.split_once('=')).map_or("", |(_, value)| value);
        value.len() == hashed("").len() && value.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
    };
    let others: Vec<&String> = active.iter().filter(|other| names(other).eq(names(key))).collect();
    let form = with_hashes(key, |at| !has_hash(key, at) && others.iter().all(|other| has_hash(other, at)));
    (!others.is_empty() && form != key).then_some(form)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABC: &str = "ba7816bf8f01cfea414140de5dae2223";

    #[test]
    fn each_combination_of_a_few_values_is_tried() {
        assert_eq!(forms("abc"), [ABC]);
        let expected = [format!("p|d|a={ABC}|b=%61bc"), format!("p|d|a=abc|b={ABC}"), format!("p|d|a={ABC}|b={ABC}")];
        assert_eq!(forms("p|d|a=abc|b=%61bc")[..3], expected);
        assert_eq!(forms(&"|a=b".repeat(200)).len(), ENTRIES + 1);
    }

    #[test]
    fn unused_descriptor_is_hashed_only_like_all_others_of_its_kind() {
        let (other, plain) = (format!("d|route=a|key={}", "0".repeat(32)), "d|route=a|key=x".to_owned());
        let find = |key, active: &[&String]| like_others(key, &Vec::from_iter(active.iter().copied().cloned()));
        assert_eq!(find("d|route=b|key=abc", &[&other]), Some(format!("d|route=b|key={ABC}")));
        assert_eq!(find("d|route=b|key=abc", &[&other, &plain]), None);
        assert_eq!(find("d|key=abc", &[&other]), None);
        assert_eq!(like_others(&format!("d|route=b|key={ABC}"), &[other]), None);
    }
}
