//! Replays the requests of logs in order of time.
//!
//! Each policy checks every request on its own, so one policy's denials do not affect another's results.

use std::io::Write;
use std::path::PathBuf;

use quorate_core::text::escape;
use quorate_core::{Assignment, Mode, PolicyDef, Stamp};

use super::caps::SAMPLE_KEYS;
use super::error::RunError;
use super::jsonl;
use super::log::{self, Logs, Selection};
use super::progress::Progress;
use super::replay::Replay;
use super::summary::{Results, Tally, Verdict};
use super::timeline::Timeline;
use crate::assignments::change_to;
use crate::caps::LISTED_ITEMS;
use crate::human::count;
use crate::input::names;
use crate::policies;

const UNUSED_PLANS: &str =
    "the plans are unused, because no key in the log has one; use --assignments FILE or --plan FIELD";
const SECOND_US: u64 = 1_000_000;
/// The precisions that a log's times may have, coarsest first, in microseconds and in words.
const PRECISIONS: [(u64, &str); 3] =
    [(86_400 * SECOND_US, "days"), (60 * SECOND_US, "minutes"), (SECOND_US, "seconds")];
/// The fewest requests from which a precision is inferred. Fewer could have round times by chance.
const PRECISION_MIN_REQUESTS: u64 = 10;

/// Replays the logs `files`. Writes the result of each request under each policy to `out`, if given.
pub(super) fn run(
    mut replay: Replay,
    files: &[PathBuf],
    selection: &Selection,
    mut out: Option<&mut impl Write>,
    progress: &mut Progress,
) -> Result<Results, RunError> {
    let Logs { requests, skipped, filter, formats, key_treatment, warnings: log_warnings } =
        log::read(files, selection, progress)?;
    let policies = replay.policies().to_vec();
    let enabled: Vec<usize> = (0..policies.len()).filter(|index| policies[*index].mode != Mode::Disabled).collect();
    let (mut tally, mut timeline, mut precisions) = (Tally::default(), Timeline::default(), &PRECISIONS[..]);
    let (mut first_keys, mut without_limit) = (Vec::<String>::new(), 0);
    let mut are_plans_unused = replay.has_plans();
    progress.start("replaying", Some(requests.records()));
    let mut reader = requests.reader()?;
    while let Some(request) = reader.next_record()? {
        progress.step(|done| done);
        let at = Stamp(request.order as i64);
        timeline.add(0, at);
        if let Some(plan) = request.plan {
            follow_plan(&mut replay, at, request.key, selection.plans.get(plan))?;
        }
        are_plans_unused = are_plans_unused && replay.assignment(at, request.key).is_none();
        if first_keys.len() < SAMPLE_KEYS && !first_keys.iter().any(|key| key == request.key) {
            first_keys.push(request.key.to_owned());
        }
        without_limit += u64::from(request.limit.is_none());
        while precisions.first().is_some_and(|(us, _)| !request.order.is_multiple_of(*us)) {
            precisions = &precisions[1..];
        }
        for &policy in &enabled {
            let decision = replay.check_request(policy, &request).map_err(|reason| {
                let (name, key) = (&policies[policy].name, names::listed([request.key]));
                RunError::Replay(format!("policy {name} cannot check the key {}: {reason}", escape::line(&key)))
            })?;
            let verdict = match &decision {
                None => Verdict::Refused,
                Some(decision) if decision.allowed && !decision.shadow_denied => Verdict::Granted,
                Some(_) => Verdict::Denied,
            };
            tally.add(policy, request.key, request.order, verdict)?;
            if let Some(out) = &mut out {
                let line = jsonl::request(&policies[policy].name, &request, decision.as_ref());
                line.map_err(Into::into).and_then(|line| writeln!(out, "{line}")).map_err(RunError::Write)?;
            }
        }
    }
    let assigned = replay.into_assigned();
    let precision = precisions.first().filter(|_| requests.records() >= PRECISION_MIN_REQUESTS);
    let mut warnings = match requests.records() {
        0 => vec!["the log has no requests, so every total is 0".to_owned()],
        _ => policies.iter().filter_map(|policy| warning(policy, precision)).take(LISTED_ITEMS).collect(),
    };
    warnings.extend(selection.time_unit.and_then(|_| timeline.time_unit_warning()));
    warnings.extend(log_warnings);
    warnings.extend(are_plans_unused.then(|| UNUSED_PLANS.to_owned()));
    warnings.extend(caller_limit_warnings(&policies, selection.limit.is_some(), without_limit));
    let key_sample = (!first_keys.is_empty()).then(|| {
        let keys = names::listed(first_keys.iter().map(String::as_str));
        let treatment = key_treatment.map(|treatment| format!(" ({treatment})"));
        format!("{}{}", escape::line(&keys), treatment.unwrap_or_default())
    });
    let files = files.iter().map(|file| policies::name(file)).collect();
    let span = timeline.description("request");
    Ok(Results {
        files,
        formats,
        key_sample,
        span,
        skipped,
        filter,
        warnings,
        requests,
        assigned,
        ..tally.finish(policies)?
    })
}

/// Gives `key` the plan that its request names. It keeps its anchor.
fn follow_plan(replay: &mut Replay, at: Stamp, key: &str, plan: Option<&String>) -> Result<(), RunError> {
    let old = replay.assignment(at, key);
    let anchor = old.as_ref().and_then(|old| old.anchor);
    let new = plan.map(|plan| Assignment::new(key, plan.as_str()).with_anchor(anchor));
    if new != old {
        replay.import(at, change_to(key, new))?;
    }
    Ok(())
}

/// Says how the policies with `caller_limit` judged the requests that had no limit, of which there are `without_limit`.
/// `has_field` is true if a field was to give the limits.
fn caller_limit_warnings(policies: &[PolicyDef], has_field: bool, without_limit: u64) -> Vec<String> {
    if has_field && !policies.iter().any(|policy| policy.caller_limit) {
        return vec!["--limit has no effect, because no policy has caller_limit = true".into()];
    }
    let cause = match has_field {
        true => format!("the requests without a limit ({})", count(without_limit)),
        false => "every request".to_owned(),
    };
    let advice = if has_field { "" } else { "; name the field with the caller's limit with --limit" };
    let judging = policies.iter().filter(|policy| policy.caller_limit && policy.mode != Mode::Disabled);
    let warnings = judging.filter(|_| without_limit > 0).map(|policy| {
        let (name, limit) = (&policy.name, count(policy.algorithm.units().1));
        format!("policy {name} has caller_limit, but judged {cause} by its own limit of {limit} or an override{advice}")
    });
    warnings.take(LISTED_ITEMS).collect()
}

/// Returns a warning if a log whose times have the given precision cannot show what the policy would do.
fn warning(policy: &PolicyDef, precision: Option<&(u64, &str)>) -> Option<String> {
    let name = &policy.name;
    if policy.mode == Mode::Disabled {
        return Some(format!("policy {name} is disabled, so it checks nothing; set its mode to shadow to backtest it"));
    }
    if policy.algorithm.is_concurrency() {
        return Some(format!("a log does not say when requests end, so policy {name} holds each permit for its ttl"));
    }
    let recovery_us = policy.algorithm.recovery_time().0.unsigned_abs();
    let (_, unit) = precision.filter(|(us, _)| (1..*us).contains(&recovery_us))?;
    Some(format!(
        "the log's times are whole {unit}, which is too coarse for policy {name}: requests that were spread out count \
         as simultaneous, so it may deny too many"
    ))
}
