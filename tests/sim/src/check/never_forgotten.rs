//! Checker `never forgotten`: every decision that a caller received is in its shard's log, at the position and term in
//! its receipt, and so in the log of every replica. An unlogged denial was made in the term of the entry that its
//! receipt refers to. A backup contains every decision that was returned before the backup was requested.
//!
//! Only an early grant may be missing from either, if the escrow that covers it is there. [`escrow`](super::escrow)
//! checks that it is open at the index in the grant's receipt.

use std::collections::BTreeMap;

use quorate_core::{CheckKind, GroupId, Receipt, ShardCommand, ShardId};

use super::never_twice::spans_shards;
use super::observations::Observations;
use super::replay::Replay;
use super::{CheckResult, Logs};
use crate::workload::history::{Call, LimitResult, Op};

/// Checks that each backup contains every decision that was returned before the backup was requested.
pub fn check_backups(ops: &[Op], seen: &Observations) -> CheckResult {
    let is_kept = |(receipt, limits): &(Receipt, Vec<&LimitResult>)| {
        receipt.is_logged() || limits.iter().any(|limit| limit.charged)
    };
    for (requested_at, last_indexes) in &seen.backups {
        for (number, op) in ops.iter().enumerate().filter(|(_, op)| op.ended_at.is_some_and(|at| at < *requested_at)) {
            let Some(verdict) = op.outcome.verdict() else { continue };
            for (receipt, _) in verdict.parts().into_iter().filter(is_kept) {
                let upto = last_indexes.get(&GroupId::from(receipt.shard)).copied().unwrap_or(0);
                if upto < receipt.index.0 {
                    return Err(format!(
                        "call {number} returned {receipt:?} before a backup was requested, but the backup ends at index {upto}"
                    ));
                }
            }
        }
    }
    Ok(())
}

/// Checks that every decision in the history is in the log.
pub fn check(ops: &[Op], logs: &Logs, replays: &BTreeMap<ShardId, Replay>) -> CheckResult {
    for (number, op) in ops.iter().enumerate() {
        let Some(verdict) = op.outcome.verdict() else { continue };
        let is_on_several_shards = verdict.parts().iter().any(|(receipt, _)| receipt.shard != verdict.receipt.shard);
        for (receipt, limits) in verdict.parts() {
            // A denied call on several shards may only have peeked: at a leaky bucket, or in its precheck.
            let is_prechecked = is_on_several_shards && limits.iter().all(|limit| !limit.charged);
            let may_be_peek = !verdict.allowed
                && if matches!(op.call, Call::Reserve(_)) { is_prechecked } else { spans_shards(&op.call) };
            check_logged(number, op, receipt, may_be_peek, logs, replays)?;
        }
    }
    Ok(())
}

/// Checks that the log has a command of the right kind at `receipt`, which is one shard's part of a decision.
fn check_logged(
    number: usize,
    op: &Op,
    receipt: Receipt,
    may_be_peek: bool,
    logs: &Logs,
    replays: &BTreeMap<ShardId, Replay>,
) -> CheckResult {
    let entry = logs.get(&receipt.shard).and_then(|log| log.get(&receipt.index.0));
    let Some(entry) = entry else {
        return Err(format!("call {number} returned {receipt:?}, but the log has no such entry"));
    };
    if entry.term != receipt.term.0 {
        return Err(format!("call {number} returned {receipt:?}, but that log entry has term {}", entry.term));
    }
    if !receipt.is_logged() {
        return Ok(());
    }
    let executed = replays.get(&receipt.shard).and_then(|replay| replay.executed.get(&receipt.position()));
    let is_same_kind = match (&op.call, executed) {
        (Call::Check(_) | Call::Acquire(_), Some((_, ShardCommand::Check(check)))) => !check.peek || may_be_peek,
        (Call::Peek(_), Some((_, ShardCommand::Check(check)))) => check.peek,
        (Call::Reserve(_), Some((_, ShardCommand::GeneralCheck { kind: CheckKind::Reserve(_), .. }))) => true,
        (Call::Reserve(_), Some((_, ShardCommand::Check(check)))) => check.peek && may_be_peek,
        _ => false,
    };
    if is_same_kind {
        return Ok(());
    }
    Err(format!("call {number}, {:?}, returned {receipt:?}, but the command at that position is {executed:?}", op.call))
}
