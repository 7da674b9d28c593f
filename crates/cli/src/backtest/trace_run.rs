//! Replays a trace, in the order of its lines.
//!
//! An invalid line stops the run with its file and line number, because skipping it would silently distort the totals.
//! A check above a policy's `max_cost` is valid input, and is counted as refused.

use std::io::Write;
use std::path::Path;

use encoding_rs::Encoding;
use quorate_core::{AlgorithmDef, Mode, PlanChange, PolicyDef, Stamp};

use super::error::RunError;
use super::jsonl;
use super::ledger::{Entry, Ledger};
use super::progress::Progress;
use super::replay::{CheckResult, RefusedLimit, Replay, ReplayError, validate_plans};
use super::sort::{Record, Sorter};
use super::summary::{Results, Tally, Verdict};
use super::timeline::Timeline;
use super::trace::{CheckEvent, Event, EventKind, NamedLimit};
use crate::assignments::times::WrittenAnchor;
use crate::caps::LISTED_ITEMS;
use crate::input::caps::LOG_LINE_BYTES;
use crate::input::lines::{INVALID_BYTES, Line, Lines};
use crate::input::source::Source;
use crate::policies;
use crate::sort::spool::SpoolError;

/// The advice for a file whose first line is not an event.
const LOG_ADVICE: &str = "; to replay an access log or an export, use --log instead of --trace";

/// Replays the trace at `path`. Writes the result of each event to `out`, if given.
pub(super) fn run(
    replay: Replay,
    path: &Path,
    encoding: Option<&'static Encoding>,
    keeps_requests: bool,
    mut out: Option<&mut impl Write>,
    progress: &mut Progress,
) -> Result<Results, RunError> {
    let name = policies::name(path);
    let invalid = |line: usize, message| RunError::Line { file: name.clone(), line: line + 1, message };
    let unreadable = |source| RunError::Read { file: name.clone(), source };
    let source = Source::open(path).map_err(unreadable)?;
    let position = source.position.clone();
    progress.start(&format!("replaying {name}"), source.size);
    let mut lines = Lines::new(source, encoding).map_err(unreadable)?;
    let mut run = Run {
        replay,
        tally: Tally::default(),
        ledger: Ledger::default(),
        requests: keeps_requests.then(Sorter::default),
        formats_checks: out.is_some(),
        forfeits: 0,
        policy_warnings: Vec::new(),
    };
    let (mut timeline, mut advice) = (Timeline::default(), LOG_ADVICE);
    let mut read = Line::default();
    while lines.next_into(&mut read).map_err(unreadable)? {
        let (line, text) = (read.number as usize - 1, read.text.trim_end());
        progress.step(|_| position.get());
        if read.too_long {
            return Err(invalid(line, format!("the line is longer than {LOG_LINE_BYTES} bytes")));
        }
        if read.has_invalid_bytes {
            return Err(invalid(line, INVALID_BYTES.into()));
        }
        if text.is_empty() {
            continue;
        }
        let event = Event::parse(text).map_err(|message| invalid(line, message + advice))?;
        advice = "";
        timeline.add(line + 1, event.at);
        let answer = run.step(line, event).map_err(|error| match error {
            StepError::Invalid(message) => invalid(line, message),
            StepError::Spool(error) => error.into(),
        })?;
        if let Some(out) = &mut out {
            writeln!(out, "{answer}").map_err(RunError::Write)?;
        }
    }
    let policies = run.replay.policies().to_vec();
    let has_plans = run.replay.has_plans();
    let assigned = run.replay.into_assigned();
    if has_plans && assigned.is_empty() {
        run.policy_warnings.push("the plans are unused; add assign events, or use --assignments FILE".into());
    }
    Ok(Results {
        assigned,
        files: vec![name],
        is_trace: true,
        span: timeline.description("event"),
        forfeits: run.forfeits,
        warnings: timeline.warnings().chain(run.policy_warnings).collect(),
        requests: run.requests.unwrap_or_default().finish()?,
        ..run.tally.finish(policies)?
    })
}

enum StepError {
    Invalid(String),
    Spool(SpoolError),
}

impl From<String> for StepError {
    fn from(message: String) -> Self {
        StepError::Invalid(message)
    }
}

impl From<ReplayError> for StepError {
    fn from(error: ReplayError) -> Self {
        StepError::Invalid(error.to_string())
    }
}

impl From<SpoolError> for StepError {
    fn from(error: SpoolError) -> Self {
        StepError::Spool(error)
    }
}

impl From<serde_json::Error> for StepError {
    fn from(error: serde_json::Error) -> Self {
        StepError::Invalid(format!("cannot serialize the result: {error}"))
    }
}

struct Run {
    replay: Replay,
    tally: Tally,
    ledger: Ledger,
    /// The limits of all checks, if a report needs them.
    requests: Option<Sorter>,
    /// True if the results of checks are printed.
    formats_checks: bool,
    forfeits: u64,
    /// Warnings about the first few changes of policies and plans whose effect is easy to misjudge.
    policy_warnings: Vec<String>,
}

impl Run {
    /// Runs the event on the zero-based `line` and returns its result as JSON. A check returns an empty string unless
    /// the results of checks are printed.
    fn step(&mut self, line: usize, Event { at, kind }: Event) -> Result<String, StepError> {
        let earlier = |event: &str, target: usize| match target < line {
            true => Ok(target),
            false => Err(format!(
                "{event} must refer to an earlier line, but line {line} refers to line {target} (counting from 0)"
            )),
        };
        match kind {
            EventKind::Check(check) => self.check(line, at, check),
            EventKind::Refund { line: target } => {
                let entry = self.ledger.take(earlier("refund", target)?)?;
                // Only a repeated refund reports false. Refunding a line that charged nothing is a successful no-op.
                let refunded = entry != Entry::Refunded;
                self.replay.refund(at, entry.granted())?;
                Ok(jsonl::refunded(refunded)?)
            }
            EventKind::Renew { line: target } => {
                let entry = self.ledger.get(earlier("renew", target)?)?;
                Ok(jsonl::renewed(self.replay.renew(at, entry.granted())?)?)
            }
            EventKind::Adjust { policy, key, units, window } => {
                Ok(jsonl::adjusted(&self.replay.adjust(at, &policy, &key, units, window)?)?)
            }
            EventKind::Credit { policy, change } => Ok(jsonl::credited(self.replay.credit(at, &policy, *change)?)?),
            EventKind::Override(spec) => {
                self.replay.set_override(at, &spec)?;
                Ok(jsonl::applied(None)?)
            }
            EventKind::Assign { change, anchor } => self.assign(line, at, *change, anchor),
            EventKind::Plan(plan) => {
                self.replay.set_plan(at, &plan)?;
                Ok(jsonl::applied(None)?)
            }
            EventKind::Apply(policy) => self.apply(line, at, *policy),
            EventKind::Forfeit => {
                self.replay.forfeit(at)?;
                self.forfeits += 1;
                Ok(jsonl::applied(None)?)
            }
        }
    }

    fn assign(
        &mut self,
        line: usize,
        at: Stamp,
        change: PlanChange,
        anchor: Option<WrittenAnchor>,
    ) -> Result<String, StepError> {
        if self.policy_warnings.len() < LISTED_ITEMS
            && let Some((anchor, new)) = anchor.zip(change.assignment())
            && let Some(warning) = anchor.zone_warning(&new.plan, self.replay.policies())
        {
            self.policy_warnings.push(format!("line {}: {warning}", line + 1));
        }
        self.replay.assign(at, change, false)?;
        Ok(jsonl::applied(None)?)
    }

    fn apply(&mut self, line: usize, at: Stamp, mut policy: PolicyDef) -> Result<String, StepError> {
        policy.plans = self.replay.find(&policy.name).map(|old| old.plans.clone()).unwrap_or_default();
        validate_plans(&policy)?;
        if let Some(&AlgorithmDef::TokenBucket { capacity, .. }) =
            self.replay.find(&policy.name).map(|old| &old.algorithm)
            && let Some(warning) = policies::raised_capacity_warning(capacity, &policy)
            && self.policy_warnings.len() < LISTED_ITEMS
        {
            self.policy_warnings.push(format!("line {}: {warning}", line + 1));
        }
        let warnings = self.replay.install(at, vec![policy])?;
        Ok(jsonl::applied(warnings.first())?)
    }

    /// Runs a check, counts it, and stores its charges for later refunds.
    fn check(&mut self, line: usize, at: Stamp, check: CheckEvent) -> Result<String, StepError> {
        let CheckEvent { limits, options, list, peek, max_delay } = check;
        match self.replay.check(at, limits, &options, peek, max_delay)? {
            CheckResult::Decided(outcome) => {
                if let Some(granted) = &outcome.granted {
                    self.ledger.insert(line, granted)?;
                }
                for (ordinal, limit) in (0..).zip(&outcome.limits).filter(|_| !peek) {
                    // An unlimited key has no answer.
                    let answer = outcome.decision.limits.iter().find(|answer| answer.ordinal == ordinal);
                    let verdict = match (answer.is_none_or(|answer| answer.allowed), outcome.decision.allowed) {
                        (false, _) => Verdict::Denied,
                        (true, true) => Verdict::Granted,
                        (true, false) => Verdict::DeniedElsewhere,
                    };
                    self.count(limit, verdict)?;
                }
                Ok(if self.formats_checks { jsonl::line(&outcome, list)? } else { String::new() })
            }
            CheckResult::Refused(limits) => {
                for RefusedLimit { limit, above_max_cost } in limits.iter().filter(|_| !peek) {
                    self.count(limit, if *above_max_cost { Verdict::Refused } else { Verdict::DeniedElsewhere })?;
                }
                Ok(if self.formats_checks { jsonl::refused(&limits, list)? } else { String::new() })
            }
        }
    }

    /// Counts one limit of a check, unless its policy is disabled.
    fn count(&mut self, limit: &NamedLimit, verdict: Verdict) -> Result<(), SpoolError> {
        let policy = self.replay.index_of(&limit.policy);
        let Some(index) = policy.filter(|index| self.replay.policies()[*index].mode != Mode::Disabled) else {
            return Ok(());
        };
        let now = self.replay.now();
        if let Some(requests) = &mut self.requests {
            requests.push(Record {
                order: now,
                value: limit.cost.get(),
                limit: None,
                plan: None,
                policy,
                key: &limit.key,
            })?;
        }
        self.tally.add(index, &limit.key, now, verdict)
    }
}
