//! Checker `remembered` (denial cache): a cached denial repeats a denial that the same client received for the same
//! request. It reports exactly the remaining wait, is served only within that wait, and is not served after the
//! client's own refund, settlement or reset of the key.

use std::collections::HashMap;

use quorate_core::{Position, ShardId};

use super::Found;
use crate::history::{Op, Outcome, Told, Verdict};

/// The maximum time for which a client caches a denial, in microseconds.
const MOST: i64 = 1_000_000;

/// Checks every cached denial against the original denial. Returns the number of cached denials.
pub fn check(ops: &[Op]) -> Result<u64, String> {
    let mut firsts: HashMap<(ShardId, Position), usize> = HashMap::new();
    for (number, op) in ops.iter().enumerate() {
        if let Outcome::Decided(verdict) = &op.outcome
            && !verdict.remembered
        {
            firsts.insert((verdict.receipt.shard, verdict.receipt.position()), number);
        }
    }
    let mut count = 0;
    for (number, op) in ops.iter().enumerate() {
        let Outcome::Decided(verdict) = &op.outcome else { continue };
        if !verdict.remembered {
            continue;
        }
        count += 1;
        let first = firsts.get(&(verdict.receipt.shard, verdict.receipt.position()));
        let Some((at, first)) = first.map(|at| (*at, &ops[*at])) else {
            return Err(format!(
                "call {number} returned a cached denial that no call originally received: {verdict:?}"
            ));
        };
        // Calls are indexed in start order, so the calls between these two have indexes between theirs.
        repeats(ops.get(at..number).unwrap_or_default(), op, verdict, first).map_err(|what| {
            format!("call {number}, {op:?}, returned the cached denial of call {at}, {first:?}, but {what}")
        })?;
    }
    Ok(count)
}

fn repeats(between: &[Op], op: &Op, verdict: &Verdict, first: &Op) -> Found {
    let wrong = |what: &str| Err(what.to_owned());
    let (Outcome::Decided(denial), Some(received)) = (&first.outcome, first.answered) else {
        return wrong("the original call has no decision");
    };
    if first.client != op.client || first.call != op.call {
        return wrong("the original call came from another client or had a different request");
    }
    if denial.allowed || verdict.allowed || denial.limits.iter().any(|limit| limit.shadow) {
        return wrong("one of the two was granted, or the original has a shadow limit");
    }
    let (Some(now), true) = (op.answered, received <= op.asked) else {
        return wrong("the original call returned after this one started");
    };
    let wait = denial.limits.iter().filter(|limit| !limit.allowed).filter_map(|limit| limit.retry_after).min();
    if now - first.asked >= wait.unwrap_or(MOST).min(MOST) {
        return wrong("the cache entry had expired");
    }
    let left = |wait: i64| (wait - (now - received)).max(0);
    let same = |told: &Told, was: &Told| {
        let aged = Told { retry_after: was.retry_after.map(left), reset_after: left(was.reset_after), ..was.clone() };
        *told == aged
    };
    if verdict.retry_after != denial.retry_after.map(left)
        || verdict.limits.len() != denial.limits.len()
        || !verdict.limits.iter().zip(&denial.limits).all(|(told, was)| same(told, was))
    {
        return wrong("the result differs from the original with the elapsed time subtracted");
    }
    // Consider only this client's own corrections and resets that started after the original call and returned before
    // the cached one. They must also have changed all their limits, because otherwise the history does not show which
    // keys changed.
    let between = between.iter().filter(|other| {
        let done = other.asked > first.asked && other.answered.is_some_and(|done| done < op.asked);
        let whole = match other.outcome {
            Outcome::Undone(changed) => changed == other.call.asked().len(),
            Outcome::Done => true,
            _ => false,
        };
        other.client == op.client && done && whole && other.call.gives_back()
    });
    let touches = |other: &&Op| {
        let keys = op.call.asked().iter().map(|asked| &asked.key);
        other.call.asked().iter().any(|asked| keys.clone().any(|key| *key == asked.key))
    };
    match between.into_iter().find(touches) {
        Some(other) => Err(format!("the same client had refunded, settled or reset the key in between: {other:?}")),
        None => Ok(()),
    }
}
