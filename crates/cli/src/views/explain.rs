//! The output of `quorate explain`.

use quorate_client::admin::{Explanation, ForfeitReport, KeyReport, RecentDenial};
use quorate_core::text::escape;
use quorate_core::{AlgorithmDef, DenialReason, Mode, Override, PolicyDef};
use serde::Serialize;

use super::keys::{forfeited_ppm, spelling_hint, takes_caller_limit, units_used};
use super::overrides::{NumbersView, OverrideView};
use super::plans::{AssignmentView, ScheduledView};
use super::policy::PolicyView;
use crate::human::{count, duration, micros, signed, to_the_second};
use crate::output::View;

/// One key under each policy.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ExplainView {
    pub(crate) key: String,
    /// The text that stands for the key in the nodes' logs, in their text format and in JSON.
    pub(crate) log_text: String,
    pub(crate) json_log_text: String,
    shard: u32,
    stamp_us: i64,
    policies: Vec<ReportView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    scheduled: Option<ScheduledView>,
    /// For a key that the cluster does not know: recently active keys that may have been meant.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) similar_keys: Vec<String>,
    pub(crate) unreachable: Vec<String>,
}

/// The key under one policy. `limit` and `remaining` are absent if no limit applies.
#[derive(Clone, Debug, Serialize)]
struct ReportView {
    policy: PolicyView,
    #[serde(skip_serializing_if = "Option::is_none")]
    plan: Option<KeyPlanView>,
    /// For a key with a plan: each of its numbers, and where that comes from.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    numbers: Vec<NumberView>,
    #[serde(rename = "override", skip_serializing_if = "Option::is_none")]
    key_override: Option<OverrideView>,
    /// If that belongs to another plan, those of its numbers that still apply.
    #[serde(skip_serializing_if = "Option::is_none")]
    override_in_force: Option<NumbersView>,
    has_state: bool,
    /// Whether the limit would allow a check of cost 1 that brings no limit of its own.
    allowed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    /// The key's balance, under a policy with credits.
    #[serde(skip_serializing_if = "Option::is_none")]
    credits: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    blocked_until_us: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remaining: Option<u64>,
    /// The units by which the usage exceeds the limit.
    debt: u64,
    /// For a window or a log: the units that count, even past the limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    used: Option<u64>,
    reset_after_us: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_us: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    forfeit: Option<ForfeitView>,
    denials: u64,
    recent_denials: Vec<DenialView>,
    /// Remarks on how the policy's settings affect the figures, for the table.
    #[serde(skip)]
    remarks: Vec<&'static str>,
    /// Whether a check may bring a limit that replaces `limit`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    takes_caller_limit: bool,
    /// The part of such a limit that forfeits take from this key.
    #[serde(skip)]
    forfeited_ppm: u32,
    #[serde(skip)]
    is_concurrency: bool,
}

/// A key's assignment, and the numbers of its plan under one policy.
#[derive(Clone, Debug, Serialize)]
struct KeyPlanView {
    #[serde(flatten)]
    assignment: AssignmentView,
    limits: NumbersView,
}

#[derive(Clone, Debug, Serialize)]
struct NumberView {
    name: &'static str,
    value: String,
    /// `policy`, `plan` or `override`.
    from: &'static str,
}

/// Returns the numbers that apply to a limited key with a plan.
fn numbers(report: &KeyReport) -> Vec<NumberView> {
    let Some(assignment) = report.assignment.as_ref().filter(|_| !report.unlimited) else { return Vec::new() };
    let sets =
        |numbers: Option<&Override>, name| numbers.is_some_and(|it| it.settings().iter().any(|(set, _)| *set == name));
    let origin = |name| match name {
        _ if sets(report.override_in_force.as_ref(), name) => "override",
        "anchor" if assignment.anchor.is_some() => "plan",
        _ if sets(report.def.plan(&assignment.plan), name) => "plan",
        _ => "policy",
    };
    let effective = PolicyDef::new("", report.effective.clone());
    let other = if matches!(report.effective, AlgorithmDef::TokenBucket { .. }) { "rate" } else { "refill" };
    let names = ["limit", "capacity", "queue", "window", "ttl", "calendar", "anchor", "refill", "rate"];
    let settings = effective.settings().filter(|(name, _)| *name != other && names.contains(name));
    settings
        .filter_map(|(name, value)| Some(NumberView { name, value: value?.to_string(), from: origin(name) }))
        .collect()
}

/// The effect of forfeits on the policy's keys in the key's shard.
#[derive(Clone, Debug, Serialize)]
struct ForfeitView {
    /// The units that an unused key without an override is short of.
    units: u64,
    recovers_after_us: u64,
    suspends_escrow: bool,
    /// The part of each caller's limit that counts as used.
    #[serde(skip_serializing_if = "Option::is_none")]
    fraction_ppm: Option<u32>,
}

#[derive(Clone, Debug, Serialize)]
struct DenialView {
    stamp_us: i64,
    cost: u64,
    limit: u64,
    remaining: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_us: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    shadow: bool,
}

impl ExplainView {
    pub(crate) fn new(key: String, explanation: Explanation) -> ExplainView {
        ExplainView {
            log_text: log_text(&key),
            json_log_text: json_log_text(&key),
            key,
            shard: explanation.shard.0,
            stamp_us: explanation.stamp.0,
            policies: explanation.policies.iter().map(ReportView::from).collect(),
            scheduled: explanation.scheduled.as_ref().map(Into::into),
            similar_keys: Vec::new(),
            unreachable: explanation.unreachable,
        }
    }

    /// Returns whether the cluster knows nothing about the key.
    pub(crate) fn is_unknown(&self) -> bool {
        self.scheduled.is_none()
            && self.policies.iter().all(|report| {
                !report.has_state
                    && report.plan.is_none()
                    && report.key_override.is_none()
                    && report.denials == 0
                    && report.credits.unwrap_or(0) == 0
            })
    }
}

impl View for ExplainView {
    fn table(&self) -> String {
        let key = escape::line(&self.key);
        let mut blocks: Vec<String> = self.policies.iter().map(|report| report.text(&key, self.stamp_us)).collect();
        blocks
            .extend(self.scheduled.as_ref().map(|next| format!("{key} has a scheduled change: {}\n", next.summary())));
        if self.is_unknown() {
            let hint = spelling_hint(&self.similar_keys);
            blocks.push(format!("{key} has no usage, override or recent denial\n{hint}"));
        }
        if self.log_text != format!("key=\"{}\"", self.key) {
            blocks.push(format!(
                "the nodes' logs spell this key as {}, or in JSON as {}\n",
                self.log_text, self.json_log_text
            ));
        }
        blocks.join("\n")
    }
}

/// Returns the field of a denial's line in the text format of the log, which escapes as `Debug` does.
fn log_text(key: &str) -> String {
    format!("key={:?}", escape::line(key))
}

fn json_log_text(key: &str) -> String {
    format!("\"key\":{}", serde_json::Value::from(escape::line(key)))
}

impl From<&KeyReport> for ReportView {
    fn from(report: &KeyReport) -> Self {
        let (policy, is_limited) = (&report.def, !report.unlimited);
        let mut without_plans = policy.clone();
        without_plans.plans.clear();
        let allowed = if report.unlimited { report.reason.is_none() } else { report.remaining > 0 };
        let is_suspended = report.override_in_force != report.key_override;
        let remarks = [
            (policy.mode == Mode::Shadow, "the policy is in shadow mode, so it denies no request"),
            (policy.mode == Mode::Disabled, "the policy is disabled"),
            (!policy.track_keys, "denials are not recorded because of track_keys = false"),
        ];
        ReportView {
            policy: PolicyView::from(&without_plans),
            plan: report.assignment.as_ref().and_then(|assignment| {
                Some(KeyPlanView { limits: policy.plan(&assignment.plan)?.into(), assignment: assignment.into() })
            }),
            numbers: numbers(report),
            key_override: report.key_override.as_ref().map(|value| OverrideView::new(&policy.name, value)),
            override_in_force: report.override_in_force.as_ref().filter(|_| is_suspended).map(Into::into),
            has_state: report.has_state,
            allowed,
            reason: (!allowed).then(|| report.reason.unwrap_or_else(|| inferred_reason(report)).name()),
            credits: report.credits,
            blocked_until_us: report.blocked_until.map(|until| until.0),
            limit: is_limited.then_some(report.limit),
            remaining: is_limited.then_some(report.remaining),
            debt: report.debt,
            used: units_used(report).or(report.used.filter(|_| report.blocked_until.is_none())),
            reset_after_us: micros(report.reset_after),
            retry_after_us: report.retry_after.map(micros),
            forfeit: report.forfeit.map(ForfeitView::from),
            denials: report.denials,
            recent_denials: report.recent_denials.iter().map(DenialView::from).collect(),
            remarks: remarks.into_iter().filter_map(|(applies, remark)| applies.then_some(remark)).collect(),
            takes_caller_limit: takes_caller_limit(report),
            forfeited_ppm: forfeited_ppm(report),
            is_concurrency: policy.algorithm.is_concurrency(),
        }
    }
}

/// Returns why a key with nothing left is denied, for a node that reports no reason.
fn inferred_reason(report: &KeyReport) -> DenialReason {
    if report.blocked_until.is_some() {
        DenialReason::Block
    } else if report.credits.is_some() && report.def.mode == Mode::Enforce {
        DenialReason::Credits
    } else if report.retry_after.is_none() {
        DenialReason::Cost
    } else {
        DenialReason::Limit
    }
}

/// Returns the largest limit that has no unit left after `used` units and a forfeit of `ppm`, or `None` if none has any.
fn largest_denied_limit(used: u64, ppm: u32) -> Option<u64> {
    const WHOLE: u128 = 1_000_000;
    (u128::from(used) * WHOLE).checked_div(WHOLE.saturating_sub(ppm.into()))?.try_into().ok()
}

impl ReportView {
    fn verdict(&self, now_us: i64) -> String {
        if let (Some(used), None) = (self.used.filter(|_| self.takes_caller_limit), self.blocked_until_us) {
            return match largest_denied_limit(used, self.forfeited_ppm) {
                Some(limit) => format!("would be allowed if its caller supplies a limit above {}", count(limit)),
                None => "would be denied, because forfeits took its allowance".to_owned(),
            };
        }
        let cause = match (self.allowed, self.blocked_until_us, self.limit) {
            (true, _, None) => return "not limited".to_owned(),
            (true, ..) => return format!("would be allowed{}", self.cost_caveat()),
            (false, Some(_), _) => "the key is blocked",
            (false, None, _) if self.credits.is_some() => "it needs more credits",
            (false, None, Some(0)) => "the limit is 0",
            (false, None, _) if self.forfeit.is_some() && !self.has_state => "forfeits took its allowance",
            (false, None, _) if self.is_concurrency => "all permits are in use",
            (false, None, _) => "the limit is used up",
        };
        let wait = self.retry_after_us.filter(|_| !self.takes_caller_limit);
        let wait = wait.map_or(String::new(), |us| format!("; retry after {}", duration(us)));
        // The wait assumes that the key's numbers stay as they are.
        let override_end = self.key_override.as_ref().and_then(|value| value.time_left_us(now_us));
        let override_end = override_end.filter(|us| self.retry_after_us.is_none_or(|wait| *us < wait));
        let override_end = override_end.map_or(String::new(), |us| format!("; its override ends in {}", duration(us)));
        format!("would be denied, because {cause}{wait}{override_end}")
    }

    /// Qualifies an allowance that is too small for the cost that was last denied.
    fn cost_caveat(&self) -> String {
        match self.recent_denials.first().zip(self.remaining) {
            Some((denial, remaining)) if denial.cost > remaining => {
                format!(" at cost 1, but not at cost {}, which was last denied", count(denial.cost))
            }
            _ => String::new(),
        }
    }

    fn text(&self, key: &str, now_us: i64) -> String {
        let mut lines = vec![("policy", format!("{}, {}", self.policy.algorithm, self.policy.summary))];
        let plan = |plan: &KeyPlanView| format!("{}: {}", plan.assignment.summary(), plan.limits.summary());
        lines.extend(self.plan.as_ref().map(|it| ("plan", plan(it))));
        lines.extend(self.key_override.as_ref().map(|value| ("override", value.summary())));
        lines.extend(self.override_in_force.as_ref().map(|part| ("", part.as_rest_of_override())));
        let numbers = Vec::from_iter(self.numbers.iter().map(|it| format!("{} {} ({})", it.name, it.value, it.from)));
        lines.extend((!numbers.is_empty()).then(|| ("applies", numbers.join(", "))));
        if let Some(until) = self.blocked_until_us.map(to_the_second) {
            lines.push(("blocked", format!("until {until}; `quorate unblock` lifts the block")));
        }
        if self.takes_caller_limit {
            let last =
                self.recent_denials.first().map(|denial| format!("; {} at the last denial", count(denial.limit)));
            lines
                .push(("limit", format!("supplied with each check, or else the policy's{}", last.unwrap_or_default())));
            lines.extend(self.used.map(|used| ("used", count(used))));
        } else if let Some((limit, remaining)) = self.limit.zip(self.remaining) {
            let debt = if self.debt > 0 { format!(", and {} over the limit", count(self.debt)) } else { String::new() };
            lines.push(("remaining", format!("{} of {}{debt}", count(remaining), count(limit))));
        } else {
            lines.extend(self.used.filter(|used| *used > 0).map(|used| ("used", count(used))));
        }
        lines.extend(self.credits.map(|balance| ("credits", signed(balance))));
        if self.reset_after_us > 0 {
            let at = to_the_second(now_us.saturating_add_unsigned(self.reset_after_us));
            lines.push(("resets", format!("in {}, at {at}", duration(self.reset_after_us))));
        }
        if let Some(forfeit) = &self.forfeit {
            let (units, time) = (count(forfeit.units), duration(forfeit.recovers_after_us));
            let keys = if self.key_override.is_some() { "keys without an override" } else { "keys" };
            let own = Some(self.forfeited_ppm).filter(|ppm| *ppm > 0 && Some(*ppm) != forfeit.fraction_ppm);
            if let Some(fraction) = own.or(forfeit.fraction_ppm).map(quorate_core::Portion::Ppm) {
                let limits = if own.is_some() { "this key's limit" } else { "every limit in this shard" };
                lines.push(("forfeit", format!("after a leader's crash, {fraction} of {limits} counts as used")));
                lines.push(("", format!("that ends in {time}; a reset does not change it")));
            } else {
                lines.push((
                    "forfeit",
                    format!("after a leader's crash, unused {keys} of this shard are {units} short"),
                ));
                lines.push((
                    "",
                    format!("they recover in {time}; a reset is faster, but also clears a key's own usage"),
                ));
            }
            if forfeit.suspends_escrow {
                lines.push(("", "the escrow is suspended, so checks wait for their commit".to_owned()));
            }
        }
        if self.denials > 0 {
            lines.push(("denials", format!("at least {} recently; the latest:", count(self.denials))));
            lines.extend(self.recent_denials.iter().map(|denial| ("", denial.line(self.credits.is_some()))));
        }
        lines.extend(self.remarks.iter().map(|remark| ("note", (*remark).to_owned())));
        let lines: String =
            lines.iter().map(|(label, text)| format!("  {label:<9}  {}\n", escape::line(text))).collect();
        format!("{} {key}: {}\n{lines}", escape::line(&self.policy.name), self.verdict(now_us))
    }
}

impl From<ForfeitReport> for ForfeitView {
    fn from(ForfeitReport { units, recovers_after, suspends_escrow, fraction_ppm, .. }: ForfeitReport) -> Self {
        ForfeitView {
            units,
            recovers_after_us: micros(recovers_after),
            suspends_escrow,
            fraction_ppm: Some(fraction_ppm).filter(|ppm| *ppm > 0),
        }
    }
}

impl From<&RecentDenial> for DenialView {
    fn from(denial: &RecentDenial) -> Self {
        DenialView {
            stamp_us: denial.stamp.0,
            cost: denial.cost,
            limit: denial.limit,
            remaining: denial.remaining,
            retry_after_us: denial.retry_after.map(micros),
            shadow: denial.shadow,
        }
    }
}

impl DenialView {
    fn line(&self, has_credits: bool) -> String {
        let without_wait = if has_credits { "waiting alone would not help" } else { "a retry would not help" };
        let wait = self.retry_after_us.map_or(without_wait.to_owned(), |us| format!("retry after {}", duration(us)));
        format!(
            "{}  cost {} with {} of {} left; {wait}{}",
            to_the_second(self.stamp_us),
            count(self.cost),
            count(self.remaining),
            count(self.limit),
            if self.shadow { " (shadow)" } else { "" }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_text_has_the_escapes_of_the_log() {
        assert_eq!(
            ["alice", "CORP\\alice", "Jose\u{301}"].map(log_text),
            [r#"key="alice""#, r#"key="CORP\\alice""#, r#"key="Jose\u{301}""#]
        );
        assert_eq!(
            ["CORP\\alice", "Jose\u{301}"].map(json_log_text),
            [r#""key":"CORP\\alice""#, "\"key\":\"Jose\u{301}\""]
        );
    }

    #[test]
    fn largest_denied_limit_is_the_last_without_a_unit_left() {
        for ppm in [0, 20_000, 60_000, 333_333, 900_000] {
            for used in 0..120 {
                let last = (0..1_300).rfind(|limit| used + limit * u64::from(ppm) / 1_000_000 >= *limit);
                assert_eq!(largest_denied_limit(used, ppm), last, "{used} used, {ppm} ppm");
            }
        }
        assert_eq!(largest_denied_limit(0, 1_000_000), None);
    }
}
