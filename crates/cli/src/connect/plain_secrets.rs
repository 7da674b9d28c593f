//! Finds overrides on keys with a secret in plain text, which a gateway that hashes that secret no longer applies.
//!
//! Every text here names such a key by its hashed form.

use std::collections::HashSet;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::admin::{Admin, NewOverride};
use quorate_client::identity::envoy::{SHORT_KEY_BYTES, is_shortened, shortened};
use quorate_core::Override;

use super::hashed_keys::{is_known, with_secrets_hashed};
use crate::exit::{Code, Failure};
use crate::key_spelling::quoted;
use crate::views::health::Problem;

/// The code of the advice.
const PLAIN_SECRET: &str = "override_on_plain_secret";
/// The longest time that health spends on the search.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The most overrides on values that look like hashes for which health looks up the hashed key.
const HEX_LOOKUPS: usize = 256;

/// Returns the key under which a gateway counts the descriptor `key` by default, if that is another one. A value that looks
/// like a hash is a secret only if `takes_hex`.
fn hashed_form(key: &str, takes_hex: bool) -> Option<String> {
    Some(shortened(with_secrets_hashed(key, takes_hex)?, key.len().max(SHORT_KEY_BYTES)))
}

/// Returns the advice for an override on `key`, whose form `hashed` has one too if it `is_copied`.
fn advice(policy: &str, key: &str, hashed: &str, is_copied: bool) -> Problem {
    let hashed = quoted(hashed);
    let command = format!("quorate override hash {policy} {hashed}");
    let (subject, remedy) = if is_shortened(key) {
        ("a shortened key", "set it again with the hash from `quorate keys hash`, and remove the old one".to_owned())
    } else if is_copied {
        (&*hashed, format!("run `{command} --remove-plain` once all gateways hash it"))
    } else {
        (&*hashed, format!("run `{command}`"))
    };
    let effect = if is_copied { "as well as on its hash" } else { "and does not apply where that is hashed" };
    Problem::new(
        PLAIN_SECRET,
        format!("the override of {subject} under {policy} is set on a plain secret, {effect}"),
        format!("unless its rule has hash_value: false, {remedy}"),
    )
}

/// Returns advice for each override on a plain secret, as far as the cluster lists them in time.
pub(crate) async fn plain_secret_advice(admin: &Admin) -> Vec<Problem> {
    let (mut overridden, mut secrets, mut hex) = (HashSet::new(), Vec::new(), Vec::new());
    let search = async {
        // A gateway with rules for Envoy needs these policies.
        if !admin.policies().list().await.ok()?.iter().any(|policy| policy.name.starts_with("envoy/")) {
            return None;
        }
        let mut token = None::<String>;
        loop {
            let page = admin.override_page(None, token.as_deref()).await.ok()?;
            for item in &page.items {
                let (policy, key) = (&item.policy, &item.value.key);
                if let Some(hashed) = hashed_form(key, false) {
                    secrets.push((policy.clone(), key.clone(), hashed));
                } else if let Some(hashed) = hashed_form(key, true) {
                    hex.push((policy.clone(), key.clone(), hashed));
                }
                overridden.insert((policy.clone(), key.clone()));
            }
            token = page.next;
            if token.is_none() {
                break;
            }
        }
        // Nobody sends a hash as a secret. So if the cluster knows the hash of such a value, the value is a secret.
        let lookups =
            hex.iter().take(HEX_LOOKUPS).map(|(policy, _, hashed)| admin.explain(hashed, Some(policy.as_str())));
        let explained = join_all(lookups).await;
        for (candidate, explained) in hex.iter().zip(explained) {
            if explained.is_ok_and(|explained| explained.policies.iter().any(is_known)) {
                secrets.push(candidate.clone());
            }
        }
        Some(())
    };
    let _ = tokio::time::timeout(SEARCH_TIMEOUT, search).await;
    let mut found = Vec::new();
    for (policy, key, hashed) in secrets {
        found.push(advice(&policy, &key, &hashed, overridden.contains(&(policy.clone(), hashed.clone()))));
    }
    found.sort_by(|one, other| one.problem.cmp(&other.problem));
    found
}

/// Copies the override whose key has the form `hashed` to that form, unless one is already there. The original stays for gateways
/// that do not hash yet, unless `removes_plain`. It is safe to repeat after an error.
pub(crate) async fn move_to_hash(
    admin: &Admin,
    policy: &str,
    hashed: &str,
    removes_plain: bool,
) -> Result<(), Failure> {
    let all = admin.override_list(Some(policy)).await?;
    let has_form =
        |key: &str| hashed_form(key, false).or_else(|| hashed_form(key, true)).is_some_and(|form| form == hashed);
    let is_plain_form = |key: &str| !is_shortened(key) && has_form(key);
    let Some(plain) = all.iter().map(|one| &one.value).find(|value| is_plain_form(&value.key)) else {
        let text = format!(
            "no override under {policy} has a plain secret with this hashed key; `quorate cluster health` lists those that do"
        );
        return Err(Failure::new(Code::NotFound, text));
    };
    if !all.iter().any(|one| one.value.key == hashed) {
        let mut moved: Override = plain.clone();
        hashed.clone_into(&mut moved.key);
        admin.override_set(NewOverride::of(policy, moved)).await?;
    }
    if removes_plain {
        admin.override_remove(policy, &plain.key).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABC: &str = "ba7816bf8f01cfea414140de5dae2223";

    #[test]
    fn only_plain_values_of_recognized_names_are_hashed() {
        assert_eq!(hashed_form("eu|d|user=abc|api_key=%61bc", false), Some(format!("eu|d|user=abc|api_key={ABC}")));
        for key in ["token=abc", "d|user=abc", "d|token=", &format!("d|token={ABC}")] {
            assert_eq!(hashed_form(key, false), None, "{key}");
        }
    }

    #[test]
    fn advice_has_the_command_and_no_secret() {
        let advice =
            |key: &str, is_copied| advice("envoy/day", key, &hashed_form(key, false).unwrap(), is_copied).to_string();
        assert!(advice("d|token=abc", true).contains("' --remove-plain` once all gateways hash it"));
        let text = advice("d|token=abc", false);
        assert!(text.ends_with(&format!("`quorate override hash envoy/day 'd|token={ABC}'`")) && !text.contains("abc"));
        let long = shortened(format!("d|token={}", "abc".repeat(99)), SHORT_KEY_BYTES);
        let text = advice(&long, false);
        assert!(text.contains("set it again") && !text.contains("abc"), "{text}");
    }
}
