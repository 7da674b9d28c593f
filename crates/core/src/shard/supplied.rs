//! The limits and windows that a caller supplies with a check, and their validation.

use super::Shard;
use super::resolved::ResolvedLimit;
use crate::answer::Refusal;
use crate::command::Check;
use crate::policy::AlgorithmDef;
use crate::table::Key;
use crate::units::Micros;
use crate::{caps, reasons};

/// The caller's numbers for a check. Each list is empty, or has an element for each of the check's limits.
#[derive(Clone, Copy)]
pub(super) struct Supplied<'a> {
    pub(super) limits: &'a [Option<u64>],
    pub(super) windows: &'a [Option<Micros>],
}

impl<'a> Supplied<'a> {
    pub(super) const NONE: Supplied<'static> = Supplied { limits: &[], windows: &[] };

    pub(super) fn limits(limits: &'a [Option<u64>]) -> Self {
        Supplied { limits, windows: &[] }
    }
}

/// Returns those of the `supplied` values that belong to `key`.
fn of_key<'a, T: Copy>(check: &'a Check, supplied: &'a [Option<T>], key: Key) -> impl Iterator<Item = T> + 'a {
    let all = check.limits.iter().zip(supplied);
    all.filter(move |(limit, _)| Key { fingerprint: limit.key, policy: limit.policy } == key).filter_map(|(_, it)| *it)
}

impl Shard {
    /// Validates the caller's numbers, and adds them to the `resolved` limits of `check`.
    pub(super) fn add_supplied(
        &self,
        resolved: &mut [ResolvedLimit],
        check: &Check,
        supplied: Supplied<'_>,
    ) -> Result<(), Refusal> {
        for resolved in resolved {
            let key = resolved.key;
            of_key(check, supplied.limits, key).try_for_each(|limit| self.add_caller_limit(resolved, limit))?;
            of_key(check, supplied.windows, key).try_for_each(|window| self.add_caller_window(resolved, window))?;
        }
        Ok(())
    }

    fn add_caller_limit(&self, resolved: &mut ResolvedLimit, limit: u64) -> Result<(), Refusal> {
        let policy = self.installed.policy(resolved.policy_index);
        if !policy.caller_limit {
            return Err(Refusal::Invalid(reasons::NO_CALLER_LIMIT));
        }
        let is_log = matches!(policy.algorithm, AlgorithmDef::SlidingLog { .. });
        if limit > if is_log { caps::SLIDING_LOG_LIMIT } else { caps::UNITS } {
            return Err(Refusal::Invalid(reasons::CALLER_LIMIT_RANGE));
        }
        resolved.caller_limit = Some(resolved.caller_limit.map_or(limit, |other| other.min(limit)));
        Ok(())
    }

    pub(super) fn add_caller_window(&self, resolved: &mut ResolvedLimit, window: Micros) -> Result<(), Refusal> {
        let policy = self.installed.policy(resolved.policy_index);
        if !policy.caller_window {
            return Err(Refusal::Invalid(reasons::NO_CALLER_WINDOW));
        }
        if window.0 < caps::SPAN_MIN_US || Some(window) > policy.algorithm.window() {
            return Err(Refusal::Invalid(reasons::CALLER_WINDOW_RANGE));
        }
        resolved.caller_window = resolved.caller_window.max(Some(window));
        Ok(())
    }
}
