//! The one table of the settings that combine. It gives the errors, the warnings, and a table in `docs/policies.md`.
//!
//! Shards validate the policies that they install, so the errors are part of how log entries decide. A new error needs a
//! new shard version; a warning does not.

pub(super) mod page;
#[cfg(test)]
mod tests;

use super::def::{ALGORITHMS, PLANS};
use super::{AlgorithmDef, FieldProblem, Mode, OnFull, OnUnavailable, PolicyDef, Portion};
use crate::caps;
use crate::units::Micros;

const MINUTE: Micros = Micros(60 * 1_000_000);
const DAY: Micros = Micros(86_400 * 1_000_000);

type Test = fn(&PolicyDef) -> bool;

/// A field of a policy, or one value of it.
struct Setting {
    /// The field's name, followed by the value if only that counts.
    label: &'static str,
    algorithms: &'static [&'static str],
    is_set: Test,
}

const FIXED: &[&str] = &["fixed_window"];
const WINDOWS: &[&str] = &["fixed_window", "sliding_counter", "sliding_log"];
const COUNTERS: &[&str] = &["token_bucket", "fixed_window", "sliding_counter"];
const WINDOWS_AND_BUCKET: &[&str] = &["token_bucket", "fixed_window", "sliding_counter", "sliding_log"];

const ESCROW: Setting = Setting::new("escrow", WINDOWS_AND_BUCKET, |it| is_positive(it.escrow));
const LEASE: Setting = Setting::new("lease", COUNTERS, |it| is_positive(it.lease));
const CALLER_LIMIT: Setting = Setting::new("caller_limit", WINDOWS, |it| it.caller_limit);
const CALLER_WINDOW: Setting = Setting::new("caller_window", &["fixed_window", "sliding_log"], |it| it.caller_window);
const BLOCK_FOR: Setting = Setting::new("block_for", WINDOWS_AND_BUCKET, |it| it.block_for.is_some());
const RECORD_USAGE: Setting = Setting::new("record_usage", FIXED, |it| it.record_usage);
const FINAL_AFTER: Setting = Setting::new("final_after", &ALGORITHMS, |it| it.final_after.is_some());
const CREDITS: Setting = Setting::new("credits", FIXED, |it| it.credits);
const KEEP_USAGE: Setting = Setting::new("keep_usage", &ALGORITHMS, |it| it.keep_usage.is_some());
const CALENDAR: Setting = Setting::new("calendar", FIXED, |it| it.algorithm.calendar().is_some());
const FIRST_USE: Setting = Setting::new("align = \"first_use\"", FIXED, |it| it.algorithm.is_first_use());
const HAS_PLANS: Setting = Setting::new(PLANS, &ALGORITHMS, |it| !it.plans.is_empty());
const EVICT: Setting = Setting::new("on_full = \"evict\"", &ALGORITHMS, |it| it.on_full == OnFull::Evict);
const LOCAL: Setting = Setting::new("on_unavailable = \"local\"", &ALGORITHMS, |it| {
    matches!(it.on_unavailable, OnUnavailable::Local { .. })
});

/// The settings that only some algorithms have.
const RESTRICTED: [Setting; 9] =
    [ESCROW, LEASE, CALLER_LIMIT, CALLER_WINDOW, BLOCK_FOR, RECORD_USAGE, CREDITS, CALENDAR, FIRST_USE];

/// A constraint on a policy that has a setting.
enum Rule {
    /// The policy is invalid if it has this setting too.
    Excludes(Setting),
    /// The policy is invalid if the test holds.
    Error(Test, &'static str),
    /// The policy is probably a mistake if the test holds.
    Warning(Test, &'static str),
}

const RULES: &[(Setting, Rule)] = &[
    (CALLER_LIMIT, Rule::Excludes(LEASE)),
    (BLOCK_FOR, Rule::Excludes(ESCROW)),
    (BLOCK_FOR, Rule::Excludes(LEASE)),
    (RECORD_USAGE, Rule::Excludes(ESCROW)),
    (RECORD_USAGE, Rule::Excludes(LEASE)),
    (RECORD_USAGE, Rule::Excludes(EVICT)),
    (
        CALLER_LIMIT,
        Rule::Error(
            |it| is_positive(it.escrow) && !is_fixed(it),
            "caller_limit does not work together with escrow, except in a fixed_window; remove one of them",
        ),
    ),
    (
        ESCROW,
        Rule::Error(
            |it| it.caller_limit && is_fixed(it) && matches!(it.escrow, Some(Portion::Units(_))),
            "with caller_limit, escrow must be a percentage such as \"2%\", because each check has its own limit",
        ),
    ),
    (
        FINAL_AFTER,
        Rule::Error(|it| !it.record_usage, "final_after needs record_usage = true; set that, or remove final_after"),
    ),
    (
        FINAL_AFTER,
        Rule::Error(
            |it| it.final_after.is_some_and(|span| !(Micros(1)..=DAY).contains(&span)),
            "final_after must be at most 1d; an hour covers any reservation",
        ),
    ),
    (CREDITS, Rule::Error(|it| !it.record_usage, "credits needs record_usage = true; set that, or remove credits")),
    (CREDITS, Rule::Excludes(CALLER_LIMIT)),
    (CREDITS, Rule::Excludes(FIRST_USE)),
    (
        CREDITS,
        Rule::Error(
            |it| it.closing_time() < caps::RESERVATION,
            "with credits, final_after must be at least 1h, so that every reservation can return its credits",
        ),
    ),
    (
        CREDITS,
        Rule::Error(
            |it| has_window_under(it, MINUTE),
            "with credits, the window of the policy and of each plan must be at least 1m",
        ),
    ),
    (
        KEEP_USAGE,
        Rule::Error(|it| !it.record_usage, "keep_usage needs record_usage = true; set that, or remove keep_usage"),
    ),
    (
        KEEP_USAGE,
        Rule::Error(
            |it| it.keep_usage.is_some_and(|span| span <= it.closing_time() || span.0 > 400 * DAY.0),
            "keep_usage must be longer than final_after, and at most 400d",
        ),
    ),
    (ESCROW, Rule::Excludes(FIRST_USE)),
    (LEASE, Rule::Excludes(FIRST_USE)),
    // No algorithm can have both, so the parser reports this one.
    (FIRST_USE, Rule::Excludes(CALENDAR)),
    (
        CALLER_WINDOW,
        Rule::Error(
            |it| is_fixed(it) && !it.algorithm.is_first_use(),
            "caller_window needs align = \"first_use\" on a fixed_window; set that on a window without calendar, \
             escrow or lease, or remove caller_window",
        ),
    ),
    (CALLER_WINDOW, Rule::Excludes(ESCROW)),
    (
        RECORD_USAGE,
        Rule::Warning(
            |it| it.on_unavailable != OnUnavailable::FailClosed,
            "record_usage misses what on_unavailable = \"fail_open\" or \"local\" grants during an outage, so that use is \
         never billed; use \"fail_closed\"",
        ),
    ),
    (
        CREDITS,
        Rule::Warning(
            |it| it.mode == Mode::Shadow,
            "shadow mode spends no credits, so a balance never falls and the shadow denials predict nothing; try the \
         policy with `quorate backtest`",
        ),
    ),
    (
        HAS_PLANS,
        Rule::Warning(
            LEASE.is_set,
            "keys with a plan get no lease, so each of their checks goes to the cluster; remove the lease, unless other \
         keys need it",
        ),
    ),
    (
        HAS_PLANS,
        Rule::Warning(
            LOCAL.is_set,
            "on_unavailable = \"local\" knows no plans, so during an outage every key gets a share of the policy's own \
         limit; use \"fail_closed\" if that is too much for a plan",
        ),
    ),
];

impl Setting {
    const fn new(label: &'static str, algorithms: &'static [&'static str], is_set: Test) -> Setting {
        Setting { label, algorithms, is_set }
    }

    fn field(&self) -> &'static str {
        self.label.split_once(' ').map_or(self.label, |(field, _)| field)
    }
}

fn is_positive(portion: Option<Portion>) -> bool {
    portion.is_some_and(|portion| !portion.is_zero())
}

fn is_fixed(policy: &PolicyDef) -> bool {
    FIXED.contains(&policy.algorithm.name())
}

fn has_window_under(policy: &PolicyDef, span: Micros) -> bool {
    let of_plans = policy.plans.iter().filter_map(|plan| plan.numbers.window);
    of_plans.chain(policy.algorithm.window()).any(|window| window < span)
}

fn algorithms_with(field: &str) -> &'static [&'static str] {
    RESTRICTED.iter().find(|setting| setting.field() == field).map_or(&ALGORITHMS, |setting| setting.algorithms)
}

/// Returns an error if `algorithm` does not have `field`.
pub(super) fn algorithm_problem(field: &'static str, algorithm: &AlgorithmDef) -> Option<FieldProblem> {
    (!algorithms_with(field).contains(&algorithm.name())).then(|| unsupported(field, algorithm))
}

/// Returns the error for a `field` that `algorithm` does not have.
pub(super) fn unsupported(field: &'static str, algorithm: &AlgorithmDef) -> FieldProblem {
    let noun = if algorithm.is_concurrency() { " limit" } else { "" };
    let allowed = match algorithms_with(field) {
        [others @ .., last] if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        only => only.concat(),
    };
    let message = format!("{field} does not work with a {}{noun}; remove it, or use a {allowed}", algorithm.name());
    FieldProblem { field, message }
}

/// Returns the rules of the settings that `policy` has. One that its algorithm lacks is an error already.
fn rules_of(policy: &PolicyDef) -> impl Iterator<Item = &'static (Setting, Rule)> {
    RULES
        .iter()
        .filter(|(setting, _)| (setting.is_set)(policy) && setting.algorithms.contains(&policy.algorithm.name()))
}

/// Returns an error for each combination of settings that `policy` may not have.
pub(super) fn problems(policy: &PolicyDef) -> impl Iterator<Item = FieldProblem> {
    rules_of(policy).filter_map(|(setting, rule)| {
        let message = match rule {
            Rule::Excludes(other) if (other.is_set)(policy) => {
                format!("{} does not work together with {}; remove one of them", setting.label, other.label)
            }
            Rule::Error(applies, text) if applies(policy) => (*text).to_owned(),
            _ => return None,
        };
        Some(FieldProblem { field: setting.field(), message })
    })
}

impl PolicyDef {
    /// Returns a warning for each combination of settings that is valid, but probably a mistake.
    #[doc(hidden)]
    pub fn combination_warnings(&self) -> Vec<String> {
        let warning = |(_, rule): &(Setting, Rule)| match rule {
            Rule::Warning(applies, text) if applies(self) => Some(format!("policy {}: {text}", self.name)),
            _ => None,
        };
        rules_of(self).filter_map(warning).collect()
    }
}
