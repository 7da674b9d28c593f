//! Writes each acknowledged add and void to the node's log, from which they can be sent again after a restore.
//!
//! A change has two lines. The one of [`REQUESTS`] ends with the HTTP route and the body that repeat it. Users' scripts
//! send that as it is, so it can have no further field. The one of [`EVENTS`] adds what `quorate credits recover` needs:
//! the cluster's time, whether the change was a repeat, and the hash by which the line of an erasure names the key.
//!
//! Repeats are logged too, because the node that took the first attempt may have stopped before its line. The audit log
//! cannot serve for this: it is bounded, and in the backup.
//!
//! Invariant: the targets and the forms of the lines never change, because a recovery reads old logs.

use std::fmt::Write as _;

use quorate_core::{CreditChange, Expiry, Stamp};
use serde_json::{Value, json};

const REQUESTS: &str = "quorate_node::services::keys::credit_log";
/// A filter that enables [`REQUESTS`] enables this too.
const EVENTS: &str = "quorate_node::services::keys::credit_log::events";

/// The cluster's time of a change or an erasure, and the erasure hash of its key.
#[derive(Clone, Copy)]
pub(super) struct Event {
    pub(super) at: Stamp,
    pub(super) key_hash: u64,
}

impl Event {
    fn line(self, action: &str, mut body: Value) -> String {
        body["at_us"] = self.at.0.into();
        body["key_hash"] = format!("{:016x}", self.key_hash).into();
        format!("{action} {}", ascii(&body))
    }
}

/// Logs `change`. `expires` is the expiry that the shard has stored for the lot.
pub(super) fn write(event: Event, policy: &str, change: &CreditChange, expires: Option<Stamp>, is_repeat: bool) {
    let (action, mut body) = request(policy, change, expires);
    let repeatable = ascii(&body);
    body["repeat"] = is_repeat.into();
    tracing::info!(target: EVENTS, "{}", event.line(action, body));
    tracing::info!(target: REQUESTS, "acknowledged /v1/credits/{action} {repeatable}");
}

/// Logs that a key was erased under `policies`, so that a recovery does not bring it back. The line lacks the key's text.
pub(super) fn write_erasure(event: Event, policies: &[String]) {
    for policy in policies {
        tracing::info!(target: EVENTS, "{}", event.line("erase", json!({ "policy": policy })));
    }
}

/// Returns the end of the HTTP route that repeats `change`, and the body.
fn request(policy: &str, change: &CreditChange, expires: Option<Stamp>) -> (&'static str, Value) {
    let mut body = json!({ "policy": policy, "key": change.key, "id": change.id });
    if let Some(units) = change.units.or(change.void_units) {
        body["units"] = units.into();
    }
    match (expires, change.expiry) {
        (Some(instant), _) | (None, Expiry::At { instant, .. }) => body["expires"] = rfc_3339(instant).into(),
        // The lot was voided first, or erased.
        (None, Expiry::PeriodEnd) => body["expires"] = "period-end".into(),
        _ => {}
    }
    (if change.units.is_some() { "add" } else { "void" }, body)
}

/// Writes `body` so that it passes through terminals, and through a log in JSON, whatever its key holds.
fn ascii(body: &Value) -> String {
    let mut text = String::new();
    for c in body.to_string().chars() {
        if (' '..='~').contains(&c) {
            text.push(c);
        } else {
            c.encode_utf16(&mut [0; 2]).iter().for_each(|unit| _ = write!(text, "\\u{unit:04x}"));
        }
    }
    text
}

fn rfc_3339(at: Stamp) -> String {
    let at = at.0.max(0);
    let seconds = quorate_tls::format_time(at / 1_000_000);
    match at % 1_000_000 {
        0 => seconds,
        micros => seconds.replace('Z', &format!(".{micros:06}Z")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(change: &CreditChange, expires: Option<Stamp>) -> (String, serde_json::Value) {
        let (action, body) = request("w", change, expires);
        let line = ascii(&body);
        assert!(line.chars().all(|c| (' '..='~').contains(&c)), "{line}");
        (format!("/v1/credits/{action}"), serde_json::from_str(&line).unwrap())
    }

    #[test]
    fn line_repeats_the_change_with_its_absolute_expiry() {
        let key = "a \"b\"\n\u{1b}[2J\u{202e}\u{1f4b0}";
        let gift = CreditChange::add(key, "g", 5).expires(Expiry::PeriodEnd);
        let body = json!({"policy": "w", "key": key, "id": "g", "units": 5, "expires": "2026-03-15T10:22:00.000251Z"});
        assert_eq!(parsed(&gift, Some(Stamp(1_773_570_120_000_251))), ("/v1/credits/add".into(), body));
        let body = json!({"policy": "w", "key": "k", "id": "g"});
        assert_eq!(parsed(&CreditChange::void("k", "g"), None), ("/v1/credits/void".into(), body));
        let body = json!({"policy": "w", "key": "k", "id": "g", "units": 2});
        assert_eq!(parsed(&CreditChange::partial_void("k", "g", 2), None), ("/v1/credits/void".into(), body));
    }
}
