//! The parts of the checkers `bounded` and `corrected` for a shard whose memory is used up: only the policies that
//! flood it are refused, and no correction is.
//!
//! [`capacity`](super::capacity) checks that no owner takes more than its share, and none is refused below it.

use std::collections::BTreeMap;

use quorate_core::{Position, Retention, ShardCommand, ShardId};

use super::whole::{Cut, Full, Whole};
use super::{CheckResult, KeySpace, Logs, named_keys};
use crate::common::coverage::{Coverage, Fault};
use crate::workload::flood::HandleFlood;
use crate::workload::policies::FLOODING;

/// A command that was refused for lack of memory.
#[derive(Debug)]
struct Refused<'a> {
    at: (ShardId, Position),
    full: Full,
    command: &'a ShardCommand,
}

fn refused<'a>(logs: &'a Logs, wholes: &'a BTreeMap<ShardId, Whole>) -> impl Iterator<Item = Refused<'a>> {
    let all = wholes.iter().flat_map(|(shard, whole)| whole.refusals.iter().map(|(at, full)| (*shard, *at, *full)));
    all.map(|(shard, position, full)| {
        let command = logs[&shard][&position.index.0].commands()[position.place as usize];
        Refused { at: (shard, position), full, command }
    })
}

/// Checks that no refund, settlement, rollback or verdict was refused for lack of a record.
pub fn check_corrections(logs: &Logs, wholes: &BTreeMap<ShardId, Whole>, flood: &HandleFlood) -> CheckResult {
    if flood.refused_settlements > 0 {
        return Err(format!("{} settlements of the flood found no memory", flood.refused_settlements));
    }
    for refused in refused(logs, wholes).filter(|refused| refused.full != Full::Table) {
        let ShardCommand::Idempotent(operation) = refused.command else { continue };
        let is_correction = match operation.command() {
            Some(command) => matches!(command.unwrapped(), ShardCommand::Refund { .. } | ShardCommand::Settle { .. }),
            None => matches!(operation.key().retention, Retention::Handle(_)),
        };
        if is_correction {
            return Err(format!("the correction at {:?} found no memory: {operation:?}", refused.at));
        }
    }
    Ok(())
}

/// Checks that a full table refused no erasure, and no use of a key with credits. Each customer has a lot before its first use.
pub fn check_wallets_are_served(logs: &Logs, wholes: &BTreeMap<ShardId, Whole>, key_space: &KeySpace) -> CheckResult {
    for refused in refused(logs, wholes).filter(|refused| refused.full == Full::Table) {
        let command = refused.command.unwrapped();
        if matches!(command, ShardCommand::Erase(_)) {
            return Err(format!("an erasure has failed for memory: {refused:?}"));
        }
        let has_credits = command.keys().any(|(policy, _)| key_space.policies.get(policy).is_some_and(|it| it.credits));
        if has_credits && !matches!(command, ShardCommand::Credit(_)) {
            return Err(format!("spending credits has failed for memory: {refused:?}"));
        }
    }
    Ok(())
}

/// Checks that a full table refused only the checks that flood it, and so neither another policy nor a ban.
///
/// The flood keeps what it holds, so two cuts of the capacity may leave nothing: one below cluster version 5, and one
/// that follows the removal of a node. [`capacity`](super::capacity) checks that a ban then still has its reserve.
pub fn check_others_are_served(
    logs: &Logs,
    wholes: &BTreeMap<ShardId, Whole>,
    key_space: &KeySpace,
    first_removal_at: Option<i64>,
    coverage: &Coverage,
) -> CheckResult {
    for refused in refused(logs, wholes) {
        let policy = named_keys(refused.command).first().and_then(|(policy, _)| key_space.policies.get(*policy));
        let may_be_crowded_out = match wholes[&refused.at.0].shrunk.get(&refused.at.1.index.0) {
            Some(Cut::Fixed) => true,
            Some(Cut::Resized(at)) => first_removal_at.is_some_and(|removal| removal <= *at),
            None => false,
        };
        coverage.count(match (refused.full, policy.map(|policy| policy.name.as_str())) {
            (Full::IdempotencyKeys, _) => Fault::IdempotencyKeysFull,
            (Full::Handles, _) => Fault::HandlesFull,
            (Full::Denials, _) => Fault::DenialsFull,
            (Full::Table, Some(name)) if name == FLOODING[0] => Fault::FloodRefusedKeys,
            (Full::Table, Some(name)) if name == FLOODING[1] => Fault::FloodRefusedLogBytes,
            (Full::Table, _) if may_be_crowded_out => continue,
            (Full::Table, name) => return Err(format!("the flood left no memory for policy {name:?}: {refused:?}")),
        });
    }
    Ok(())
}
