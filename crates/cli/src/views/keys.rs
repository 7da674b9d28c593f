//! The output of `quorate keys top` and `quorate adjust`, and the hints of the commands that change a key.

use quorate_client::admin::{KeyReport, TopKeys};
use quorate_core::text::escape;
use serde::Serialize;

use crate::human::{count, duration, micros, signed, to_the_second};
use crate::key_spelling;
use crate::output::{View, columns};

/// The caveat under every table: what the nodes cannot count.
const UNCOUNTED: &str =
    "not counted: cached denials and leased grants in clients and gateways, which can be most of a busy key's checks\n";

/// The most active keys.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct TopView {
    /// `checks` or `denials`.
    ranked_by: &'static str,
    window_us: u64,
    checks: u64,
    denials: u64,
    /// An estimate of the highest count that a key can have without being listed.
    unnoticed: u64,
    keys: Vec<TopKeyView>,
    untracked: Vec<String>,
    pub(crate) unreachable: Vec<String>,
}

/// One key. Each count is at most the true one, and its `_error` estimates the difference.
#[derive(Clone, Debug, Default, Serialize)]
struct TopKeyView {
    policy: String,
    key: String,
    checks: u64,
    checks_error: u64,
    denials: u64,
    denials_error: u64,
}

impl TopView {
    pub(crate) fn new(top: TopKeys, by_denials: bool) -> TopView {
        let keys = top.keys.into_iter().map(|key| TopKeyView {
            policy: key.policy,
            key: key.key,
            checks: key.checks,
            checks_error: key.checks_error,
            denials: key.denials,
            denials_error: key.denials_error,
        });
        TopView {
            ranked_by: if by_denials { "denials" } else { "checks" },
            window_us: micros(top.window),
            checks: top.checks,
            denials: top.denials,
            unnoticed: top.unnoticed,
            keys: keys.collect(),
            untracked: top.untracked,
            unreachable: top.unreachable,
        }
    }

    fn exactness(&self) -> String {
        let mut text = match self.keys.iter().all(|key| key.checks_error == 0 && key.denials_error == 0) {
            true if self.unreachable.is_empty() => {
                "these are all the checks of these keys that reached a node".to_owned()
            }
            true => "the counts cover only the nodes that answered".to_owned(),
            false => "a count is never too high, and may be too low by about the number in parentheses".to_owned(),
        };
        if self.unnoticed > 0 {
            text += &format!("; a key with up to about {} {} may be missing", count(self.unnoticed), self.ranked_by);
        }
        text + "\n"
    }
}

impl View for TopView {
    fn table(&self) -> String {
        let estimate = |number, error| match error {
            0 => count(number),
            _ => format!("{} (+{})", count(number), count(error)),
        };
        let row = |key: &TopKeyView| {
            let (checks, denials) = (estimate(key.checks, key.checks_error), estimate(key.denials, key.denials_error));
            [key.policy.clone(), key.key.clone(), checks, denials]
        };
        let window = duration(self.window_us.next_multiple_of(1_000_000));
        let mut text =
            format!("in the last {window}: {} checked, {} denied\n", count(self.checks), count(self.denials));
        if !self.keys.is_empty() {
            let rows = self.keys.iter().map(row).collect();
            text += &columns(["POLICY", "KEY", "CHECKS", "DENIALS"], &["CHECKS", "DENIALS"], rows);
            text += &self.exactness();
        }
        text += UNCOUNTED;
        if !self.untracked.is_empty() {
            text +=
                &format!("not counted because of track_keys = false: {}\n", escape::line(&self.untracked.join(", ")));
        }
        text
    }
}

/// A key's allowance after an adjustment. `limit` and `remaining` are absent if no limit applies.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct AdjustView {
    pub(crate) policy: String,
    pub(crate) key: String,
    pub(crate) units: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) limit: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) remaining: Option<u64>,
    pub(crate) reset_after_us: u64,
    /// Whether a check may bring a limit that replaces `limit`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) takes_caller_limit: bool,
    /// The units that count, even past the limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) used: Option<u64>,
    /// Whether this is the stored answer to an earlier call with the request ID.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) replayed: bool,
    /// The key's balance, under a policy with credits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) credits: Option<i64>,
    /// The units that a negative adjustment has given back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) given_back: Option<u64>,
}

impl AdjustView {
    /// Returns the warning for a negative adjustment that has given back less than it asked for.
    pub(crate) fn warning(&self) -> Option<String> {
        let given_back = self.given_back.filter(|units| *units < self.units.unsigned_abs())?;
        let remedy = if self.credits.is_some() { "; to return the rest, run `quorate credits add`" } else { "" };
        Some(format!(
            "gave back only {}, because the key had no more usage that still counts{remedy}",
            count(given_back)
        ))
    }
}

impl View for AdjustView {
    fn table(&self) -> String {
        let (policy, key) = (escape::line(&self.policy), escape::line(&self.key));
        let action = if self.units < 0 { "gave back up to" } else { "charged" };
        let state = match self.limit.zip(self.remaining) {
            Some(_) if self.takes_caller_limit => {
                let used = self.used.map_or(String::new(), |used| format!("{} used; ", count(used)));
                format!("{used}its callers supply the limit")
            }
            Some((limit, remaining)) if self.reset_after_us == 0 => {
                format!("{} of {} left", count(remaining), count(limit))
            }
            Some((limit, remaining)) => {
                format!("{} of {} left, resets in {}", count(remaining), count(limit), duration(self.reset_after_us))
            }
            None => "no limit applies".to_owned(),
        };
        let balance = self.credits.map_or(String::new(), |units| format!("; credit balance {}", signed(units)));
        let replayed = if self.replayed { " (replayed)" } else { "" };
        format!("{policy} {key}: {action} {}; {state}{balance}{replayed}\n", count(self.units.unsigned_abs()))
    }
}

/// Returns whether a check of the key may bring its own limit. The report's figures then say little about a verdict.
pub(crate) fn takes_caller_limit(report: &KeyReport) -> bool {
    let plan = report.assignment.as_ref().and_then(|assignment| report.def.plan(&assignment.plan));
    let has_own_limit = report.override_in_force.iter().chain(plan).any(|numbers| numbers.limit.is_some());
    report.def.caller_limit && !report.unlimited && !has_own_limit
}

/// Returns the part of a caller's limit that forfeits take from the key, in parts per million.
pub(crate) fn forfeited_ppm(report: &KeyReport) -> u32 {
    report.forfeit.and_then(|forfeit| forfeit.key_fraction_ppm).unwrap_or(0)
}

/// Returns the usage of a key whose callers supply the limit, without the forfeited part, which depends on that limit.
/// Returns `None` for other keys, and if a block hides it.
pub(crate) fn units_used(report: &KeyReport) -> Option<u64> {
    let is_known = takes_caller_limit(report) && (report.blocked_until.is_none() || report.debt > 0);
    let counted = report.limit.saturating_sub(report.remaining).saturating_add(report.debt);
    let forfeited = report.limit.saturating_mul(forfeited_ppm(report).into()) / 1_000_000;
    is_known.then(|| counted.saturating_sub(forfeited))
}

/// The note beside an empty answer, which is no proof that nobody was denied.
pub(crate) const PAST_DENIALS: &str = "quorate: a node forgets its counts and recent denials when it restarts; for past \
                                       denials, search the logs of nodes that run with logging.denied_keys";

/// Returns the line that helps an operator who named a key without state. `similar` are keys that may have been meant.
pub(crate) fn spelling_hint(similar: &[String]) -> String {
    if similar.is_empty() {
        return "keys must match byte for byte; `quorate keys top --denied` shows how the denied keys are spelled\n"
            .into();
    }
    let quoted: Vec<_> = similar.iter().map(|key| key_spelling::quoted(key)).collect();
    format!("did you mean {}?\n", quoted.join(" or "))
}

/// Returns the warning for a key that stays blocked after an operator has given it more.
pub(crate) fn block_warning(report: &KeyReport) -> Option<String> {
    let until = to_the_second(report.blocked_until.filter(|_| !report.unlimited || report.reason.is_some())?.0);
    Some(format!("quorate: warning: the key is still blocked until {until}; `quorate unblock` lifts the block"))
}

/// Returns the warning for a key whose usage exceeds its limit.
pub(crate) fn debt_warning(report: &KeyReport) -> Option<String> {
    (report.debt > 0 && report.limit > 0 && !takes_caller_limit(report)).then(|| {
        format!("quorate: warning: the key is {} over its limit, and must first recover that much", count(report.debt))
    })
}

/// Returns the warning for an override whose limit takes the place of those that callers supply. A ban needs none.
pub(crate) fn caller_limit_warning(report: &KeyReport) -> Option<String> {
    let limit = report.override_in_force.as_ref()?.limit.filter(|limit| *limit > 0 && report.def.caller_limit)?;
    Some(format!(
        "quorate: warning: the override's limit of {} replaces the limit that callers supply for this key, even a \
         higher one; `quorate override rm` returns the key to its callers' limit",
        count(limit)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_marks_inexact_counts_and_escapes_keys() {
        let key = |key: &str, checks, checks_error| TopKeyView {
            policy: "api".into(),
            key: key.into(),
            checks,
            checks_error,
            ..TopKeyView::default()
        };
        let view = TopView {
            ranked_by: "checks",
            window_us: 64_200_000,
            checks: 90_000,
            unnoticed: 12,
            keys: vec![key("acme", 5_000, 0), key("a\nb\u{1b}", 40, 9)],
            untracked: vec!["login".into()],
            ..TopView::default()
        };
        assert_eq!(
            view.table(),
            "\
in the last 1m5s: 90,000 checked, 0 denied
POLICY  KEY          CHECKS  DENIALS
api     acme          5,000        0
api     a\\nb\\u001b  40 (+9)        0
a count is never too high, and may be too low by about the number in parentheses; a key with up to about 12 checks may be missing
not counted: cached denials and leased grants in clients and gateways, which can be most of a busy key's checks
not counted because of track_keys = false: login
"
        );
    }

    #[test]
    fn top_is_not_exact_while_a_node_is_missing() {
        let view = TopView { unreachable: vec!["b:7600".into()], ..TopView::default() };
        assert_eq!(view.exactness(), "the counts cover only the nodes that answered\n");
    }

    #[test]
    fn hint_quotes_keys_for_the_shell() {
        let hint = spelling_hint(&["{acme}|alice".into(), "o'neil\n".into()]);
        assert_eq!(hint, "did you mean '{acme}|alice' or 'o'\\''neil\\n'?\n");
    }
}
