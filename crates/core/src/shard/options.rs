//! Validates the [options](crate::LimitOptions) of a check against its policies.

use super::Shard;
use super::keys::resolved::ResolvedLimit;
use crate::answer::Refusal;
use crate::command::CheckCommand;
use crate::floor::Floor;
use crate::policy::AlgorithmDef;
use crate::table::Key;
use crate::units::Micros;
use crate::{caps, reasons};

impl Shard {
    /// Validates the options of `command`, and adds them to its `resolved` limits.
    pub(super) fn add_options(&self, resolved: &mut [ResolvedLimit], command: CheckCommand<'_>) -> Result<(), Refusal> {
        for resolved in resolved {
            let Key { fingerprint, policy } = resolved.key;
            let limits = command.check().limits.iter().enumerate();
            let own = limits.filter(|(_, limit)| limit.key == fingerprint && limit.policy == policy);
            let options = own.map(|(at, _)| command.options(at));
            for limit in options.clone().filter_map(|options| options.limit) {
                self.add_caller_limit(resolved, limit)?;
            }
            for window in options.clone().filter_map(|options| options.window) {
                self.add_caller_window(resolved, window)?;
            }
            for floor in options.clone().map(|options| options.floor).filter(|floor| !floor.is_none()) {
                self.add_floor(resolved, floor)?;
            }
            let fixed = options.clone().filter(|options| options.is_fixed).count();
            if fixed > 0 && fixed < options.count() {
                return Err(Refusal::Invalid(reasons::PARTLY_FIXED));
            }
            resolved.options.is_fixed = fixed > 0;
        }
        Ok(())
    }

    fn add_floor(&self, resolved: &mut ResolvedLimit, floor: Floor) -> Result<(), Refusal> {
        if matches!(self.keys.installed.policy(resolved.policy_index).algorithm, AlgorithmDef::LeakyBucket { .. }) {
            return Err(Refusal::Invalid(reasons::NO_FLOOR));
        }
        resolved.options.floor = resolved.options.floor.max(floor);
        Ok(())
    }

    fn add_caller_limit(&self, resolved: &mut ResolvedLimit, limit: u64) -> Result<(), Refusal> {
        let policy = self.keys.installed.policy(resolved.policy_index);
        if !policy.caller_limit {
            return Err(Refusal::Invalid(reasons::NO_CALLER_LIMIT));
        }
        let is_log = matches!(policy.algorithm, AlgorithmDef::SlidingLog { .. });
        if limit > if is_log { caps::SLIDING_LOG_LIMIT } else { caps::UNITS } {
            return Err(Refusal::Invalid(reasons::CALLER_LIMIT_RANGE));
        }
        resolved.options.limit = Some(resolved.options.limit.map_or(limit, |other| other.min(limit)));
        Ok(())
    }

    pub(super) fn add_caller_window(&self, resolved: &mut ResolvedLimit, window: Micros) -> Result<(), Refusal> {
        let policy = self.keys.installed.policy(resolved.policy_index);
        if !policy.caller_window {
            return Err(Refusal::Invalid(reasons::NO_CALLER_WINDOW));
        }
        if window.0 < caps::SPAN_MIN_US || Some(window) > policy.algorithm.window() {
            return Err(Refusal::Invalid(reasons::CALLER_WINDOW_RANGE));
        }
        resolved.options.window = resolved.options.window.max(Some(window));
        Ok(())
    }
}
