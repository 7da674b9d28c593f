//! Finds the key under which a gateway or middleware counts a secret, from its plain text.
//!
//! Only the gateway's rules say which values are hashed. So a hashed form is chosen only if the cluster has state for it or
//! has counted it lately, which nothing but that hashing can have caused. Any weaker evidence leaves a doubt.

use std::borrow::Cow;

use futures::future::join_all;
use percent_encoding::percent_decode_str;
use quorate_client::ErrorKind;
use quorate_client::admin::KeyReport;
use quorate_client::identity::envoy::{SHORT_KEY_BYTES, hashed, is_secret_name, shortened};

use super::clients::admin;
use super::keys::{HINT_TIMEOUT, active_keys, has_own_state, has_own_usage};
use crate::global::Global;
use crate::key_spelling::quoted;

/// The most entries of a descriptor for which each combination of hashes is tried. Beyond that, each entry is tried alone.
const COMBINED_ENTRIES: usize = 3;
/// The most entries of a descriptor that are tried.
const ENTRIES: usize = 16;
/// A shorter key is taken for a name, and not for a secret.
const SECRET_BYTES_MIN: usize = 8;

/// The result of a search for a key's hashed form.
#[derive(Default)]
pub(crate) struct Found {
    /// The form that the command should use in place of the key.
    pub(crate) hashed: Option<String>,
    pub(crate) warning: Option<String>,
    /// The form that callers may be counted under instead, if the cluster does not show which one they are.
    pub(crate) doubt: Option<String>,
}

/// Looks for the form of `key` with hashes in place of its secrets. `key` itself may have state from before its rule hashed it,
/// and stays only if one of its reports `is_meant`.
pub(crate) async fn hashed_key(
    global: &Global,
    policy: Option<&str>,
    key: &str,
    is_meant: fn(&KeyReport) -> bool,
) -> Found {
    let Ok(admin) = admin(global).map(|admin| admin.deadline(global.timeout.min(HINT_TIMEOUT))) else {
        return Found::default();
    };
    let reports = async |key: &str| admin.explain(&counted(key), policy).await.map(|explanation| explanation.policies);
    let forms = forms(key);
    let (plain, others) = tokio::join!(reports(key), join_all(forms.iter().map(|form| reports(form))));
    let plain = plain.unwrap_or_default();
    let choose = |form: &String| {
        if plain.iter().any(is_meant) {
            let warning = format!("the command applies to the plain key, and not to its hashed form {}", quoted(form));
            return Found { warning: Some(warning), ..Found::default() };
        }
        let warning =
            plain.iter().any(is_known).then(|| "the plain key has state too, which stays as it is".to_owned());
        Found { hashed: Some(form.clone()), warning, doubt: None }
    };
    if let Some(at) = others.iter().position(|reports| reports.iter().flatten().any(is_known)) {
        return choose(&forms[at]);
    }
    if let Some(error) = others.into_iter().find_map(Result::err) {
        // A token that may not look would otherwise get this warning for every ordinary key.
        let is_relevant = error.kind().is_unavailable() || error.kind() == ErrorKind::Forbidden && is_descriptor(key);
        let warning = is_relevant.then(|| {
            format!("cannot look for a hashed form of the key, so the command applies to its plain text: {error}")
        });
        return Found { hashed: None, warning, doubt: doubt(key, Seen::Never, &[]) };
    }
    if !is_descriptor(key) && plain.iter().any(has_own_usage) {
        return Found::default();
    }
    let active = active_keys(global, policy).await;
    if let Some(form) = forms.iter().find(|form| active.contains(&counted(form))) {
        return choose(form);
    }
    let is_used = |report: &KeyReport| report.denials > 0 || has_own_usage(report);
    let seen = if plain.iter().any(is_used) || active.contains(&counted(key)) {
        Seen::InUse
    } else if plain.iter().any(is_known) {
        Seen::Stored
    } else {
        Seen::Never
    };
    let warning = like_others(key, &active).map(|form| {
        format!(
            "the command applies to the plain key, but active keys like it look hashed; if they are, use {}",
            quoted(&form)
        )
    });
    Found { hashed: None, warning, doubt: doubt(key, seen, &active) }
}

/// The cluster's knowledge of a key as it was typed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Seen {
    Never,
    /// It has something that an operator may have set, such as an override.
    Stored,
    /// Callers are counted under it.
    InUse,
}

/// Returns the form that `key` may be counted under, given that the cluster knows none of its hashed forms.
fn doubt(key: &str, seen: Seen, active: &[String]) -> Option<String> {
    // Usage of the plain key can date from before its rule hashed it, so the other keys outweigh that.
    let like_others = like_others(key, active).filter(|_| is_descriptor(key) || seen == Seen::Never);
    like_others.or_else(|| match seen {
        Seen::InUse => None,
        Seen::Stored => with_secrets_hashed(key, false),
        Seen::Never => with_secrets_hashed(key, false).or_else(|| with_secrets_hashed(key, true)),
    })
}

/// Returns `key` with the values hashed whose names suggest a secret, if it has any. A value that looks like a hash is a
/// secret only if `takes_hex`.
pub(super) fn with_secrets_hashed(key: &str, takes_hex: bool) -> Option<String> {
    let is_secret =
        |(name, value): (&str, &str)| is_secret_name(name) && !value.is_empty() && (takes_hex || !is_hash(value));
    let secrets = key.split('|').enumerate().map(|(at, part)| at > 0 && part.split_once('=').is_some_and(is_secret));
    let secrets: Vec<bool> = secrets.collect();
    secrets.contains(&true).then(|| with_hashes(key, |at| secrets[at]))
}

/// Returns `key` in the length that a gateway counts it in by default.
fn counted(key: &str) -> String {
    if is_descriptor(key) { shortened(key.to_owned(), SHORT_KEY_BYTES) } else { key.to_owned() }
}

/// Returns whether the cluster holds anything for the key.
pub(crate) fn is_known(report: &KeyReport) -> bool {
    has_own_state(report)
        || report.denials > 0
        || report.key_override.is_some()
        || report.assignment.is_some()
        || report.credits.is_some_and(|balance| balance != 0)
}

fn is_hash(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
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
    // A secret that was pasted as it is can have a percent sign too.
    let spellings = [key.to_owned(), key.replace('%', "%25")];
    let spellings = &spellings[..if key.contains('%') { 2 } else { 1 }];
    let forms = sets.flat_map(|set| spellings.iter().map(move |key| with_hashes(key, |at| has(set, at))));
    forms.chain([hashed(key)]).collect()
}

/// Returns `key` with those values hashed that are hashes in any of the `active` keys with the same entries.
fn like_others(key: &str, active: &[String]) -> Option<String> {
    fn names(key: &str) -> impl Iterator<Item = &str> {
        key.split('|').map(|part| part.split_once('=').map_or(part, |(name, _)| name))
    }
    if !is_descriptor(key) {
        // Beside hashed API keys, a policy often counts the addresses of callers without one.
        let is_other = key.len() >= SECRET_BYTES_MIN && !is_hash(key) && !key.contains(['.', ':']);
        return (is_other && active.iter().any(|other| is_hash(other))).then(|| hashed(key));
    }
    let has_hash =
        |key: &str, at| key.split('|').nth(at).and_then(|it| it.split_once('=')).is_some_and(|it| is_hash(it.1));
    let others: Vec<&String> = active.iter().filter(|other| names(other).eq(names(key))).collect();
    let form = with_hashes(key, |at| !has_hash(key, at) && others.iter().any(|other| has_hash(other, at)));
    (form != key).then_some(form)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABC: &str = "ba7816bf8f01cfea414140de5dae2223";

    #[test]
    fn each_combination_of_a_few_values_is_tried() {
        assert_eq!(forms("abc"), [ABC]);
        let expected = [format!("p|d|a={ABC}|b=abc"), format!("p|d|a=abc|b={ABC}"), format!("p|d|a={ABC}|b={ABC}")];
        assert_eq!(forms("p|d|a=abc|b=abc")[..3], expected);
        assert_eq!(forms("d|a=%61bc")[..2], [format!("d|a={ABC}"), format!("d|a={}", hashed("%61bc"))]);
        assert_eq!(forms(&"|a=b".repeat(200)).len(), ENTRIES + 1);
    }

    #[test]
    fn possible_secret_is_in_doubt_unless_callers_are_counted_under_it() {
        let (form, hashed_twice) = (format!("d|token={ABC}"), format!("d|token={}", hashed(ABC)));
        let doubts = |key| [Seen::Never, Seen::Stored, Seen::InUse].map(|seen| doubt(key, seen, &[]));
        assert_eq!(doubts("d|token=abc"), [Some(form.clone()), Some(form.clone()), None]);
        assert_eq!(doubts(&form), [Some(hashed_twice), None, None]);
        assert_eq!(doubts("d|user=abc"), [None, None, None]);
        let other = format!("d|user={}", "0".repeat(32));
        assert_eq!(doubt("d|user=abc", Seen::InUse, &[other]), Some(format!("d|user={ABC}")));
    }

    #[test]
    fn active_keys_of_the_same_kind_suggest_a_form() {
        let (other, plain) = (format!("d|route=a|key={}", "0".repeat(32)), "d|route=a|key=x".to_owned());
        let find = |key, active: &[&String]| like_others(key, &Vec::from_iter(active.iter().copied().cloned()));
        assert_eq!(find("d|route=b|key=abc", &[&other, &plain]), Some(format!("d|route=b|key={ABC}")));
        assert_eq!(find("d|route=b|key=abc", &[&plain]), None);
        assert_eq!(
            ["live-secret", "192.0.2.1"].map(|key| find(key, &[&ABC.into()])),
            [Some(hashed("live-secret")), None]
        );
        assert_eq!(find("d|key=abc", &[&other]), None);
        assert_eq!(like_others(&format!("d|route=b|key={ABC}"), &[other]), None);
    }
}
