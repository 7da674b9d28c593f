//! The output of `quorate check` and `quorate peek`.

use quorate_core::text::escape;
use quorate_core::{DenialReason, Receipt};
use serde::Serialize;

use crate::human::{count, duration, signed, time};
use crate::output::{View, columns};
use crate::views::or_dash;

/// The decision on a check or peek.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct CheckView {
    /// True if the request may proceed.
    pub(crate) allowed: bool,
    /// True if the check's only policy is in shadow mode and would have denied the request if enforced.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) shadow_denied: bool,
    /// True if the decision is weaker than the policy promises. `docs/semantics.md` lists the cases.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) degraded: bool,
    /// True for a peek, which charges nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) peek: bool,
    /// True if this is the stored answer to an earlier call with the request ID.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) replayed: bool,
    /// For a replay of a grant that has ended since: `refunded`, `settled` or `expired`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ended: Option<&'static str>,
    /// For a denial: the time until a retry would be allowed, or `None` if it never would be.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retry_after_us: Option<u64>,
    /// For a leaky bucket: the time by which the caller must delay the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) delay_us: Option<u64>,
    /// The result of each limit.
    pub(crate) limits: Vec<LimitView>,
    /// The version of the policy set that was used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) policy_version: Option<u64>,
    /// The position of the decision in its shard's log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) receipt: Option<ReceiptView>,
    /// The log position on each shard if the check spanned several shards; otherwise empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) receipts: Vec<ReceiptView>,
    /// For a denial: the [name](DenialReason::name) of its reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<&'static str>,
    /// The balance of the first limit that has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) credits: Option<i64>,
}

/// The result of one limit of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct LimitView {
    /// The policy's name.
    pub(crate) policy: String,
    /// The key that the policy was applied to.
    pub(crate) key: String,
    /// True if this limit alone would allow the request.
    pub(crate) allowed: bool,
    /// True if the cost was charged to this limit.
    pub(crate) charged: bool,
    /// True if the policy is in shadow mode, in which its denials are not enforced.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) shadow: bool,
    /// The requested cost.
    pub(crate) cost: u64,
    /// The largest cost that an unused key could be granted at once.
    pub(crate) limit: u64,
    /// The largest cost that would be granted now.
    pub(crate) remaining: u64,
    /// The units that count: under a window or a log even past the limit.
    pub(crate) used: u64,
    /// The time until the key's full limit is available again.
    pub(crate) reset_after_us: u64,
    /// For a denial: the time until a retry would be allowed, or `None` if it never would be.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retry_after_us: Option<u64>,
    /// For a leaky bucket: the time by which the caller must delay the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) delay_us: Option<u64>,
    /// For a grant that has ended: the units that stay charged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stays_charged: Option<u64>,
    /// For a denial: the [name](DenialReason::name) of its reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<&'static str>,
    /// Under a policy with credits: the key's balance, which is negative if it has a debt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) credits: Option<i64>,
}

/// The position of a decision in a shard's Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ReceiptView {
    /// The shard that decided.
    pub(crate) shard: u32,
    /// The leader's term.
    pub(crate) term: u64,
    /// The index of the log entry.
    pub(crate) index: u64,
    /// The position of the command within the entry. From 2^31 up, it marks a denial that is not in the log.
    pub(crate) place: u32,
    /// The entry's logical time, in microseconds since the Unix epoch.
    pub(crate) stamp_us: i64,
}

impl CheckView {
    fn headline(&self) -> String {
        let verdict = match (self.allowed, self.peek) {
            (true, false) => "allowed",
            (true, true) => "would be allowed",
            (false, false) => "denied",
            (false, true) => "would be denied",
        };
        let reason = self.reason.and_then(DenialReason::from_name);
        let wait = match (self.allowed, self.retry_after_us, self.delay_us) {
            (false, Some(us), _) if reason == Some(DenialReason::Credits) => {
                format!("; add credits, or retry after {}", duration(us))
            }
            (false, None, _) if reason == Some(DenialReason::Credits) => "; add credits".into(),
            (false, None, _) if reason == Some(DenialReason::Block) && self.credits.is_some() => String::new(),
            (false, Some(us), _) => format!("; retry after {}", duration(us)),
            (false, None, _) => "; a retry would not help".into(),
            (true, _, Some(us)) if us > 0 => format!("; proceed after {}", duration(us)),
            _ => String::new(),
        };
        // The table shows the other reasons.
        let cause = match reason {
            Some(DenialReason::Block) => " (the key is blocked)",
            Some(DenialReason::Floor) => " (the cost would leave less than the floor)",
            Some(DenialReason::Reserved) => " (open reservations hold the units)",
            _ => "",
        };
        let shadow = if self.shadow_denied { " (shadow mode; would be denied if enforced)" } else { "" };
        let degraded = if self.degraded { " (degraded)" } else { "" };
        let replayed = if self.replayed { " (replayed)" } else { "" };
        format!("{verdict}{wait}{cause}{shadow}{degraded}{replayed}\n")
    }

    fn ending(&self) -> String {
        let Some(cause) = self.ended else { return String::new() };
        let stays = |it: &LimitView| Some(format!("; {} stays charged under {}", count(it.stays_charged?), it.policy));
        format!("the grant has ended: {cause}{}\n", self.limits.iter().filter_map(stays).collect::<String>())
    }
}

impl View for CheckView {
    fn table(&self) -> String {
        let rows = self.limits.iter().map(LimitView::row).collect();
        let header = ["POLICY", "KEY", "VERDICT", "COST", "LIMIT", "REMAINING", "RETRY AFTER", "RESET AFTER", "DELAY"];
        let right = ["COST", "LIMIT", "REMAINING", "RETRY AFTER", "RESET AFTER", "DELAY"];
        let limits = match (self.limits.is_empty(), self.degraded || self.receipts.len() > 1) {
            (false, _) => columns(header, &right, rows),
            (true, false) => "no limit applies: the policy is disabled, or the key is unlimited\n".to_owned(),
            (true, true) => String::new(),
        };
        let only = if self.receipts.is_empty() { self.receipt.as_slice() } else { &[] };
        let receipts: String = only.iter().chain(&self.receipts).map(ReceiptView::line).collect();
        let balances: String = self.limits.iter().filter_map(LimitView::balance).collect();
        format!("{}{}{limits}{balances}{receipts}", self.headline(), self.ending())
    }
}

impl ReceiptView {
    fn line(&self) -> String {
        let ReceiptView { shard, term, index, place, stamp_us } = self;
        let entry = match *place < Receipt::UNLOGGED {
            true => format!("log entry {index}, term {term}"),
            false => format!("term {term}; this answer needed no log entry"),
        };
        format!("decided by shard {shard} at {} ({entry})\n", time(*stamp_us))
    }
}

impl LimitView {
    fn balance(&self) -> Option<String> {
        let balance = signed(self.credits?);
        Some(format!("{} {}: credit balance {balance}\n", escape::line(&self.policy), escape::line(&self.key)))
    }

    fn row(&self) -> [String; 9] {
        let verdict = match (self.allowed, self.shadow) {
            (true, false) => "allowed",
            (false, false) => "denied",
            (true, true) if self.limit == u64::MAX => "allowed",
            (true, true) => "allowed (shadow)",
            (false, true) => "denied (shadow)",
        };
        [
            self.policy.clone(),
            self.key.clone(),
            verdict.into(),
            count(self.cost),
            if self.limit == u64::MAX { "unlimited".into() } else { count(self.limit) },
            or_dash((self.limit != u64::MAX).then(|| count(self.remaining))),
            or_dash(self.retry_after_us.map(duration)),
            duration(self.reset_after_us),
            or_dash(self.delay_us.map(duration)),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(policy: &str, allowed: bool) -> LimitView {
        LimitView {
            policy: policy.into(),
            key: "alice".into(),
            allowed,
            charged: allowed,
            cost: 3,
            limit: 1_000,
            remaining: if allowed { 997 } else { 0 },
            used: if allowed { 3 } else { 1_000 },
            reset_after_us: 1_800_000,
            retry_after_us: (!allowed).then_some(600_000),
            ..LimitView::default()
        }
    }

    #[test]
    fn allowed_check_renders_as_table_and_json() {
        let view = CheckView {
            allowed: true,
            limits: vec![limit("per-user", true)],
            policy_version: Some(2),
            receipt: Some(ReceiptView { shard: 4, term: 2, index: 57, place: 0, stamp_us: 1_796_000_000_250_000 }),
            ..CheckView::default()
        };
        assert_eq!(
            view.table(),
            "\
allowed
POLICY    KEY    VERDICT  COST  LIMIT  REMAINING  RETRY AFTER  RESET AFTER  DELAY
per-user  alice  allowed     3  1,000        997            -         1.8s      -
decided by shard 4 at 2026-11-30 00:53:20.250000 UTC (log entry 57, term 2)
"
        );
        assert_eq!(
            serde_json::to_string(&view).unwrap(),
            r#"{"allowed":true,"limits":[{"policy":"per-user","key":"alice","allowed":true,"charged":true,"cost":3,"limit":1000,"remaining":997,"used":3,"reset_after_us":1800000}],"policy_version":2,"receipt":{"shard":4,"term":2,"index":57,"place":0,"stamp_us":1796000000250000}}"#
        );
    }

    #[test]
    fn denied_check_shows_each_limit() {
        let view = CheckView {
            retry_after_us: Some(600_000),
            limits: vec![limit("per-user", true), limit("login", false)],
            ..CheckView::default()
        };
        assert_eq!(
            view.table(),
            "\
denied; retry after 600ms
POLICY    KEY    VERDICT  COST  LIMIT  REMAINING  RETRY AFTER  RESET AFTER  DELAY
per-user  alice  allowed     3  1,000        997            -         1.8s      -
login     alice  denied      3  1,000          0        600ms         1.8s      -
"
        );
    }

    #[test]
    fn denial_for_credits_shows_the_balance_and_the_remedy() {
        let limits = vec![LimitView { credits: Some(-1_200), ..limit("wallet", false) }];
        let mut view = CheckView { reason: Some("credits"), limits, ..CheckView::default() };
        assert_eq!(view.headline(), "denied; add credits\n");
        assert_eq!(view.table().lines().nth(3), Some("wallet alice: credit balance -1,200"));
        view.retry_after_us = Some(600_000);
        assert_eq!(view.headline(), "denied; add credits, or retry after 600ms\n");
        view.reason = Some("block");
        assert_eq!(view.headline(), "denied; retry after 600ms (the key is blocked)\n");
    }

    #[test]
    fn multi_shard_check_shows_every_receipt() {
        let at = |shard| ReceiptView { shard, term: 2, index: 57, place: 0, stamp_us: 1_796_000_000_250_000 };
        let view =
            CheckView { allowed: true, receipt: Some(at(4)), receipts: vec![at(4), at(7)], ..CheckView::default() };
        assert_eq!(
            view.table(),
            "\
allowed
decided by shard 4 at 2026-11-30 00:53:20.250000 UTC (log entry 57, term 2)
decided by shard 7 at 2026-11-30 00:53:20.250000 UTC (log entry 57, term 2)
"
        );
        assert!(serde_json::to_string(&view).unwrap().contains(r#""receipts":[{"shard":4,"#));
    }

    #[test]
    fn unlogged_answer_shows_its_place_only_in_json() {
        let receipt = ReceiptView { shard: 4, term: 2, index: 57, place: 2_147_483_960, stamp_us: 0 };
        assert_eq!(
            receipt.line(),
            "decided by shard 4 at 1970-01-01 00:00:00 UTC (term 2; this answer needed no log entry)\n"
        );
        assert!(serde_json::to_string(&receipt).unwrap().contains(r#""index":57,"place":2147483960,"#));
    }

    #[test]
    fn check_without_limits_reports_the_disabled_policy() {
        let view = CheckView { allowed: true, ..CheckView::default() };
        assert_eq!(view.table(), "allowed\nno limit applies: the policy is disabled, or the key is unlimited\n");
    }

    #[test]
    fn headline_tells_the_caller_how_to_proceed() {
        let never = CheckView::default();
        assert_eq!(never.headline(), "denied; a retry would not help\n");
        let wait = CheckView { allowed: true, delay_us: Some(200_000), ..CheckView::default() };
        assert_eq!(wait.headline(), "allowed; proceed after 200ms\n");
        let shadow = CheckView { allowed: true, shadow_denied: true, degraded: true, ..CheckView::default() };
        assert_eq!(shadow.headline(), "allowed (shadow mode; would be denied if enforced) (degraded)\n");
        let peek = CheckView { peek: true, allowed: true, ..CheckView::default() };
        assert_eq!(peek.headline(), "would be allowed\n");
    }
}
