//! Finds overrides on keys with a secret in plain text, which a gateway that hashes that secret no longer applies.
//!
//! Every text here names such a key by its hashed form.

use std::time::Duration;

use quorate_client::admin::{Admin, NewOverride};
use quorate_client::identity::envoy::{SHORT_KEY_BYTES, is_secret_name, is_shortened, shortened};
use quorate_core::Override;

use super::hashed_keys::{is_hash, with_hashes};
use crate::exit::{Code, Failure};
use crate::key_spelling::quoted;
use crate::views::health::Problem;

/// The code of the advice.
const PLAIN_SECRET: &str = "override_on_plain_secret";
/// The longest time that health spends on the search.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the key under which a gateway counts the descriptor `key` by default, if that is another one.
fn hashed_form(key: &str) -> Option<String> {
    let is_plain_secret = |part: &str| {
        part.split_once('=').is_some_and(|(name, value)| is_secret_name(name) && !value.is_empty() && !is_hash(value))
    };
    let secrets: Vec<bool> = key.split('|').enumerate().map(|(at, part)| at > 0 && is_plain_secret(part)).collect();
    let longest = key.len().max(SHORT_KEY_BYTES);
    secrets.contains(&true).then(|| shortened(with_hashes(key, |at| secrets[at]), longest))
}

fn advice(policy: &str, key: &str) -> Option<Problem> {
    let hashed = quoted(&hashed_form(key)?);
    let (subject, remedy) = if is_shortened(key) {
        (
            "a shortened key".to_owned(),
            "set it again with the hash from `quorate keys hash`, and remove the old one".to_owned(),
        )
    } else {
        (hashed.clone(), format!("run `quorate override hash {policy} {hashed}`"))
    };
    Some(Problem::new(
        PLAIN_SECRET,
        format!(
            "the override of {subject} under {policy} is set on a plain secret, and does not apply where that is hashed"
        ),
        format!("unless its rule has hash_value: false, {remedy}"),
    ))
}

/// Returns advice for each override on a plain secret, as far as the cluster lists them in time.
pub(crate) async fn plain_secret_advice(admin: &Admin) -> Vec<Problem> {
    let mut found = Vec::new();
    let search = async {
        // A gateway with rules for Envoy needs these policies.
        if !admin.policies().list().await.ok()?.iter().any(|policy| policy.name.starts_with("envoy/")) {
            return None;
        }
        let mut token = None::<String>;
        loop {
            let page = admin.override_page(None, token.as_deref()).await.ok()?;
            found.extend(page.items.iter().filter_map(|item| advice(&item.policy, &item.value.key)));
            let Some(next) = page.next else { return Some(()) };
            token = Some(next);
        }
    };
    let _ = tokio::time::timeout(SEARCH_TIMEOUT, search).await;
    found.sort_by(|one, other| one.problem.cmp(&other.problem));
    found
}

/// Moves the override whose key has the form `hashed` to that form. An override that is already there stays. It is safe to repeat
/// after an error.
pub(crate) async fn move_to_hash(admin: &Admin, policy: &str, hashed: &str) -> Result<(), Failure> {
    let all = admin.override_list(Some(policy)).await?;
    let is_plain_form = |key: &str| !is_shortened(key) && hashed_form(key).is_some_and(|form| form == hashed);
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
    admin.override_remove(policy, &plain.key).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABC: &str = "ba7816bf8f01cfea414140de5dae2223";

    #[test]
    fn only_plain_values_of_recognized_names_are_hashed() {
        assert_eq!(hashed_form("eu|d|user=abc|api_key=%61bc"), Some(format!("eu|d|user=abc|api_key={ABC}")));
        for key in ["token=abc", "d|user=abc", "d|token=", &format!("d|token={ABC}")] {
            assert_eq!(hashed_form(key), None, "{key}");
        }
    }

    #[test]
    fn advice_has_the_command_and_no_secret() {
        let text = advice("envoy/day", "d|token=abc").unwrap().to_string();
        assert!(text.ends_with(&format!("`quorate override hash envoy/day 'd|token={ABC}'`")) && !text.contains("abc"));
        let long = shortened(format!("d|token={}", "abc".repeat(99)), SHORT_KEY_BYTES);
        let text = advice("envoy/day", &long).unwrap().to_string();
        assert!(text.contains("set it again") && !text.contains("abc"), "{text}");
    }
}
