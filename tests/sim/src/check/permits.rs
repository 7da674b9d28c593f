//! The part of checker `never over` for repeated requests that took a permit: the repeat is granted while the permit
//! counts, and denied once it has been released or has expired. Otherwise two callers could hold the same permit.

use std::collections::BTreeMap;

use quorate_core::ShardId;
use quorate_node::internals::caps::CLOCK_MAX_UNCERTAINTY;

use super::never_over::ModelResults;
use super::once::Once;
use super::replay::Replay;
use super::{CheckResult, Logs, time_forward};
use crate::common::coverage::{Coverage, Fault};
use crate::environment::clock::EPOCH;
use crate::workload::idempotent::{Attempt, Call, IdempotentCalls, Method, Reply};
use crate::workload::policies::{LOCK_TTL, LOCKS};

/// The most by which a shard's time may be ahead of the true time, in microseconds.
pub(super) const AHEAD_US: i64 = time_forward::SLACK_US + CLOCK_MAX_UNCERTAINTY.0;

/// Checks each stored answer to a request that was granted a permit.
pub fn check(
    calls: &IdempotentCalls,
    once: &Once<'_>,
    model: &ModelResults,
    logs: &Logs,
    replays: &BTreeMap<ShardId, Replay>,
    coverage: &Coverage,
) -> CheckResult {
    for (number, request) in once.requests().filter(|(_, request)| request.method == Method::Permit) {
        let mut executions = request.tags().flat_map(|tag| once.executions(tag));
        let Some(&((shard, position), at)) = executions.find(|(place, _)| model.charged.contains(place)) else {
            continue;
        };
        let (replay, expires) = (&replays[&shard], at + LOCK_TTL.0);
        let is_permit =
            replay.policies_at(position).named(LOCKS).is_some_and(|policy| policy.algorithm.is_concurrency());
        if !is_permit || !replay.has_shares_at(position) {
            continue;
        }
        let expiry = replay.times.iter().find(|(_, time)| **time >= expires);
        let expired_at = expiry.map_or(i64::MAX, |(index, _)| logs[&shard][index].observed_at);
        let attempts = || calls.attempts.iter().filter(|attempt| attempt.request == number);
        let releases = || attempts().filter(|attempt| matches!(attempt.call, Call::Spend(..)));
        let is_released = |release: &&Attempt| matches!(release.reply, Some(Reply::Corrected(_)));
        let lapsed_at = releases().filter(is_released).map(|release| release.ended_at).fold(expired_at, i64::min);
        let counts_until = releases().map(|release| release.started_at).fold(expires - EPOCH - AHEAD_US, i64::min);
        for attempt in once.binding_sends(number) {
            let Some(Reply::Decided(decision, handle)) = &attempt.reply else { continue };
            let problem = match decision.allowed {
                true if attempt.started_at > lapsed_at => "was granted a permit that no longer counted",
                false if attempt.ended_at < counts_until => "was denied although its permit still counted",
                false if handle.is_some() || !attempt.is_replayed => "was denied with a handle, or not as a replay",
                is_allowed => {
                    let fault = if is_allowed { Fault::PermitReplayed } else { Fault::LapsedPermitDenied };
                    coverage.add(fault, attempt.is_replayed.into());
                    continue;
                }
            };
            return Err(format!("a repeat {problem}: {attempt:?}"));
        }
    }
    Ok(())
}
