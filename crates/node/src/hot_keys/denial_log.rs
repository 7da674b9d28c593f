//! Writes denials to the process's log: a sample without keys, or the start of each key's *run* of denials.
//!
//! A run ends when the key is granted, or has not been denied for [`caps::DENIAL_RUN_GAP`] after its wait was over. A
//! denial with another reason or a much longer wait starts a new one. A long run is logged again at intervals, so that a
//! search of any day finds it.
//!
//! Invariants:
//!
//! - A run that starts is logged, or counted as omitted. An omitted run is logged late if it lasts until there is room.
//! - Neither one key nor one policy can use up the lines of the others.

use std::collections::BTreeMap;

use quorate_core::text::escape;
use quorate_core::{DenialReason, LimitAnswer, Micros, PolicyDefs, PolicyId};

use super::Sighting;
use crate::caps;
use crate::clock::Monotonic;

/// The name under which `logging.level` selects these lines.
const TARGET: &str = "quorate_node::hot_keys";

/// The latest run of one key's denials.
#[derive(Clone, Copy, Default)]
pub(super) struct Run {
    /// The time at which the run ends unless the key is denied again, or `None` after a grant.
    ends: Option<Monotonic>,
    is_shadow: bool,
    reason: Option<DenialReason>,
    /// The wait of the first denial.
    wait: Micros,
    /// The time of the run's latest line.
    logged_at: Option<Monotonic>,
    /// The start of the key's current [`caps::DENIAL_LOG_KEY_INTERVAL`], and its lines since then.
    interval: Monotonic,
    lines: u8,
}

impl Run {
    pub(super) fn end(&mut self) {
        self.ends = None;
    }

    /// Adds a denial, and returns whether it starts a new run.
    fn extend(&mut self, answer: &LimitAnswer, now: Monotonic) -> bool {
        let (wait, reason) = (answer.retry_after.unwrap_or(Micros(0)), answer.reason());
        let is_much_longer = wait.0 > self.wait.0.saturating_mul(2).saturating_add(caps::DENIAL_RUN_GAP.0);
        let has_changed = is_much_longer || (self.is_shadow, self.reason) != (answer.shadow, reason);
        let is_new = has_changed || self.ends.is_none_or(|ends| now >= ends);
        self.ends = Some(Monotonic(now.0.saturating_add(wait.0).saturating_add(caps::DENIAL_RUN_GAP.0)));
        (self.is_shadow, self.reason) = (answer.shadow, reason);
        if is_new {
            (self.wait, self.logged_at) = (wait, None);
        }
        if self.lines == 0 || now.since(self.interval) >= caps::DENIAL_LOG_KEY_INTERVAL {
            (self.interval, self.lines) = (now, 0);
        }
        is_new
    }
}

/// The lines of the current slice, and the omissions.
#[derive(Default)]
pub(super) struct DenialLog {
    /// The policies of which a sample has been logged.
    sampled: Vec<PolicyId>,
    /// The lines about runs, by policy and in all.
    lines: BTreeMap<PolicyId, usize>,
    all_lines: usize,
    /// The omitted runs that no line has reported yet.
    unreported: BTreeMap<PolicyId, u64>,
    /// All omitted runs since the node started.
    pub(super) omissions: u64,
}

impl DenialLog {
    pub(super) fn start_slice(&mut self) {
        self.sampled.clear();
        self.lines.clear();
        self.all_lines = 0;
    }

    /// Logs a denial without its key, if it is its policy's first in this slice.
    #[inline]
    pub(super) fn sample(&mut self, answer: &LimitAnswer, policies: &PolicyDefs) {
        if self.sampled.len() < caps::DENIAL_LOG_LINES && !self.sampled.contains(&answer.policy) {
            self.sampled.push(answer.policy);
            write(answer, policies, None, false, "a sample; `quorate keys top --denied` names the keys");
        }
    }

    /// Adds a denial to the `run` of its key, and logs it if the run has no recent line.
    pub(super) fn record(&mut self, run: &mut Run, sighting: &Sighting<'_>, now: Monotonic, policies: &PolicyDefs) {
        let answer = sighting.answer;
        let is_new = run.extend(answer, now);
        if run.logged_at.is_some_and(|at| now.since(at) < caps::DENIAL_LOG_REPEAT_INTERVAL) {
            return;
        }
        if let Some(key) = sighting.key
            && run.lines < caps::DENIAL_LOG_KEY_LINES
            && self.has_space_for(answer.policy)
        {
            let key = String::from_utf8_lossy(key);
            let key = escape::line(&key);
            let lines = key.len().div_ceil(caps::DENIAL_LOG_KEY_BYTES).max(1);
            *self.lines.entry(answer.policy).or_default() += lines;
            self.all_lines += lines;
            run.lines += 1;
            match run.logged_at.replace(now) {
                None => write(answer, policies, Some(&key), !is_new, "the start of a run of denials"),
                Some(_) => write(answer, policies, Some(&key), false, "a run of denials goes on"),
            }
        } else if is_new {
            *self.unreported.entry(answer.policy).or_default() += 1;
            self.omissions += 1;
        }
    }

    fn has_space_for(&self, policy: PolicyId) -> bool {
        let lines = self.lines.get(&policy).copied().unwrap_or(0);
        lines < caps::DENIAL_LOG_RESERVED_LINES
            || (lines < caps::DENIAL_LOG_POLICY_LINES && self.all_lines < caps::DENIAL_LOG_NODE_LINES)
    }

    /// Logs how many runs each policy has had omitted since the last call.
    pub(super) fn report_omissions(&mut self, policies: &PolicyDefs) {
        for (policy, omitted) in std::mem::take(&mut self.unreported) {
            let policy = policies.get(policy).map(|policy| policy.name.as_str());
            tracing::info!(target: TARGET, policy, omitted, "runs of denials were too frequent to log");
        }
    }
}

#[cold]
fn write(answer: &LimitAnswer, policies: &PolicyDefs, key: Option<&str>, is_late: bool, remark: &str) {
    let Some(policy) = policies.get(answer.policy) else { return };
    // Strings are quoted, so that a key cannot pose as another field.
    tracing::info!(
        target: TARGET,
        policy = policy.name.as_str(),
        key,
        shadow = answer.shadow,
        cost = answer.cost.get(),
        limit = answer.limit,
        remaining = answer.remaining,
        retry_after_us = answer.retry_after.map(|wait| wait.0),
        reason = answer.reason().map(DenialReason::name),
        late = is_late.then_some(true),
        "a check was denied ({remark})"
    );
}
