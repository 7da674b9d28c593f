//! Writes each acknowledged add and void to the node's log, from which they can be sent again after a restore.
//!
//! A line ends with the HTTP route and the body that repeat the change. Repeats are logged too, because the node that took
//! the first attempt may have stopped before its line. The audit log cannot serve for this: it is bounded, and in the backup.

use std::fmt::Write as _;

use quorate_core::{CreditChange, Expiry, Stamp};
use serde_json::json;

/// Logs `change`. `expires` is the expiry that the shard has stored for the lot.
pub(super) fn write(policy: &str, change: &CreditChange, expires: Option<Stamp>) {
    // Log filters and recovery match this target, so it does not follow the module's path.
    tracing::info!(target: "quorate_node::services::keys::credit_log", "acknowledged {}", line(policy, change, expires));
}

fn line(policy: &str, change: &CreditChange, expires: Option<Stamp>) -> String {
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
    let mut line = format!("/v1/credits/{} ", if change.units.is_some() { "add" } else { "void" });
    for c in body.to_string().chars() {
        // The line must pass through terminals, and through a log in JSON, whatever its key holds.
        if (' '..='~').contains(&c) {
            line.push(c);
        } else {
            c.encode_utf16(&mut [0; 2]).iter().for_each(|unit| _ = write!(line, "\\u{unit:04x}"));
        }
    }
    line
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
        let line = line("w", change, expires);
        assert!(line.chars().all(|c| (' '..='~').contains(&c)), "{line}");
        let (route, body) = line.split_once(' ').unwrap();
        (route.to_owned(), serde_json::from_str(body).unwrap())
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
