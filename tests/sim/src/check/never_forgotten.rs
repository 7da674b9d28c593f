//! *Never forgotten*: what was answered stands in the log of its shard, at the place and in the term that its receipt names,
//! and so in the log of every replica. A denial that is in no log was given in the term of the entry that it names.
//! What was answered before a backup was asked for is in the backup.

use std::collections::BTreeMap;

use quorate_core::{Command, GroupId, Receipt, ShardId};

use super::never_twice::spans_shards;
use super::replay::Replay;
use super::{Found, Logs};
use crate::history::{Call, Op};
use crate::tap::Seen;

/// A backup holds all that was answered before it was asked for.
pub fn saved(ops: &[Op], seen: &Seen) -> Found {
    for (began, reach) in &seen.backups {
        for (number, op) in ops.iter().enumerate().filter(|(_, op)| op.answered.is_some_and(|at| at < *began)) {
            let Some(verdict) = op.outcome.verdict() else { continue };
            for (receipt, _) in verdict.parts().into_iter().filter(|(receipt, _)| receipt.is_logged()) {
                let upto = reach.get(&GroupId::from(receipt.shard)).copied().unwrap_or(0);
                if upto < receipt.index.0 {
                    return Err(format!(
                        "call {number} was answered from {receipt:?} before a backup that goes up to {upto}"
                    ));
                }
            }
        }
    }
    Ok(())
}

/// Looks every answered call up.
pub fn check(ops: &[Op], logs: &Logs, replays: &BTreeMap<ShardId, Replay>) -> Found {
    for (number, op) in ops.iter().enumerate() {
        let Some(verdict) = op.outcome.verdict() else { continue };
        for (receipt, _) in verdict.parts() {
            // Of several shards, one that would have given a place is only looked at where another denies.
            let may_be_look = !verdict.allowed && spans_shards(&op.call);
            stands(number, op, receipt, may_be_look, logs, replays)?;
        }
    }
    Ok(())
}

/// One shard's part of an answer.
fn stands(
    number: usize,
    op: &Op,
    receipt: Receipt,
    may_be_look: bool,
    logs: &Logs,
    replays: &BTreeMap<ShardId, Replay>,
) -> Found {
    let entry = logs.get(&receipt.shard).and_then(|log| log.get(&receipt.index.0));
    let Some(entry) = entry else {
        return Err(format!("call {number} was answered from {receipt:?}, and there is no such entry"));
    };
    if entry.term != receipt.term.0 {
        return Err(format!("call {number} was answered from {receipt:?}, and that entry is of term {}", entry.term));
    }
    if !receipt.is_logged() {
        return Ok(());
    }
    let executed = replays.get(&receipt.shard).and_then(|replay| replay.executed.get(&receipt.position()));
    let is_it = match (&op.call, executed) {
        (Call::Check(_) | Call::Acquire(_), Some((_, Command::Check(check)))) => !check.peek || may_be_look,
        (Call::Peek(_), Some((_, Command::Check(check)))) => check.peek,
        (Call::Reserve(_), Some((_, Command::Reserve { .. }))) => true,
        _ => false,
    };
    if is_it {
        return Ok(());
    }
    Err(format!("call {number}, {:?}, was answered from {receipt:?}, and there stands {executed:?}", op.call))
}
