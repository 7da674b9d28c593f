//! Checker `remembered` (denial cache): a cached denial repeats a denial that the same client received for the same
//! request. It reports exactly the remaining wait, is served only within that wait, and is not served after the
//! client's own refund, settlement, reset or adjustment of a key that denied it.

use std::collections::HashMap;

use quorate_core::{Position, ShardId};

use super::CheckResult;
use crate::workload::history::{LimitResult, Op, Outcome, Verdict};

/// The maximum time for which a client caches a denial, in microseconds.
const CACHE_TTL_US: i64 = 1_000_000;

/// Checks every cached denial against the original denial. Returns the number of cached denials.
pub fn check(ops: &[Op]) -> Result<u64, String> {
    let mut originals: HashMap<(ShardId, Position), usize> = HashMap::new();
    for (number, op) in ops.iter().enumerate() {
        if let Outcome::Decided(verdict) = &op.outcome
            && !verdict.remembered
        {
            originals.insert((verdict.receipt.shard, verdict.receipt.position()), number);
        }
    }
    let mut count = 0;
    for (number, op) in ops.iter().enumerate() {
        let Outcome::Decided(verdict) = &op.outcome else { continue };
        if !verdict.remembered {
            continue;
        }
        count += 1;
        let first = originals.get(&(verdict.receipt.shard, verdict.receipt.position()));
        let Some((at, first)) = first.map(|at| (*at, &ops[*at])) else {
            return Err(format!(
                "call {number} returned a cached denial that no call originally received: {verdict:?}"
            ));
        };
        // Calls are indexed in start order, so the calls between these two have indexes between theirs.
        check_repeat(ops.get(at..number).unwrap_or_default(), op, verdict, first).map_err(|problem| {
            format!("call {number}, {op:?}, returned the cached denial of call {at}, {first:?}, but {problem}")
        })?;
    }
    Ok(count)
}

fn check_repeat(between: &[Op], op: &Op, verdict: &Verdict, first: &Op) -> CheckResult {
    let violation = |problem: &str| Err(problem.to_owned());
    let (Outcome::Decided(denial), Some(received)) = (&first.outcome, first.ended_at) else {
        return violation("the original call has no decision");
    };
    if first.client != op.client || first.call != op.call {
        return violation("the original call came from another client or had a different request");
    }
    if denial.allowed || verdict.allowed || denial.limits.iter().any(|limit| limit.shadow) {
        return violation("one of the two was granted, or the original has a shadow limit");
    }
    let (Some(now), true) = (op.ended_at, received <= op.started_at) else {
        return violation("the original call returned after this one started");
    };
    let wait = denial.limits.iter().filter(|limit| !limit.allowed).filter_map(|limit| limit.retry_after).min();
    if now - first.started_at >= wait.unwrap_or(CACHE_TTL_US).min(CACHE_TTL_US) {
        return violation("the cache entry had expired");
    }
    let left = |wait: i64| (wait - (now - received)).max(0);
    let same = |result: &LimitResult, was: &LimitResult| {
        let aged =
            LimitResult { retry_after: was.retry_after.map(left), reset_after: left(was.reset_after), ..was.clone() };
        *result == aged
    };
    if verdict.retry_after != denial.retry_after.map(left)
        || verdict.limits.len() != denial.limits.len()
        || !verdict.limits.iter().zip(&denial.limits).all(|(result, was)| same(result, was))
    {
        return violation("the result differs from the original with the elapsed time subtracted");
    }
    // Consider only this client's own corrections and resets that started after the original call and returned before
    // the cached one. They must also have changed all their limits, because otherwise the history does not show which
    // keys changed.
    let between = between.iter().filter(|other| {
        let done = other.started_at > first.started_at && other.ended_at.is_some_and(|done| done < op.started_at);
        let changed_all = match other.outcome {
            Outcome::Corrected(changed) => changed == other.call.limits().len(),
            Outcome::Done | Outcome::Adjusted { .. } => true,
            _ => false,
        };
        other.client == op.client && done && changed_all && other.call.is_shard_correction()
    });
    let touches = |other: &&Op| {
        let keys = denial.limits.iter().filter(|limit| !limit.allowed).map(|limit| &limit.key);
        other.call.limits().iter().any(|requested| keys.clone().any(|key| *key == requested.key))
    };
    match between.into_iter().find(touches) {
        Some(other) => {
            Err(format!("the same client had refunded, settled, reset or adjusted the key in between: {other:?}"))
        }
        None => Ok(()),
    }
}
