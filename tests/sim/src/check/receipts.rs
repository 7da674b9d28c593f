//! *Order of receipts against real time*: what was asked after another answer had come was decided after it. And a denial that is in
//! no log overtakes nothing that its leader had stamped before, and that gives something back to its keys.

use std::collections::BTreeMap;

use quorate_core::{Command, Fingerprint, Position, ShardId};

use super::{Found, Logs, Secrets};
use crate::history::Op;

/// Compares every answer with those that were there before it was asked for.
pub fn check(ops: &[Op]) -> Found {
    enum Event {
        Answered(Position, usize),
        Asked(Position, usize),
    }
    let mut events: BTreeMap<ShardId, Vec<(i64, u8, Event)>> = BTreeMap::new();
    for (number, op) in ops.iter().enumerate() {
        let (Some(verdict), Some(answered)) = (op.outcome.verdict(), op.answered) else { continue };
        if verdict.remembered {
            continue; // It was decided before it was asked: see `remembered`.
        }
        for (receipt, _) in verdict.parts() {
            let (position, events) = (receipt.position(), events.entry(receipt.shard).or_default());
            // At one moment, what is asked comes first: the order of two things at one moment is not known.
            events.push((op.asked, 0, Event::Asked(position, number)));
            events.push((answered, 1, Event::Answered(position, number)));
        }
    }
    for (shard, mut events) in events {
        events.sort_by_key(|(at, kind, _)| (*at, *kind));
        let mut last = None;
        for (_, _, event) in events {
            match event {
                Event::Answered(position, number) => last = last.max(Some((position, number))),
                Event::Asked(position, number) => {
                    if let Some((before, other)) = last
                        && position <= before
                    {
                        return Err(format!(
                            "call {number} on {shard} was asked after call {other} was answered, and decided at {position:?}, \
                             before {before:?}"
                        ));
                    }
                }
            }
        }
    }
    Ok(())
}

/// Looks what was on its way through the log when a denial was given without it.
pub fn unlogged(ops: &[Op], logs: &Logs, secrets: &Secrets) -> Found {
    for (number, op) in ops.iter().enumerate() {
        let Some(verdict) = op.outcome.verdict().filter(|verdict| !verdict.remembered) else { continue };
        for (receipt, limits) in verdict.parts().into_iter().filter(|(receipt, _)| !receipt.is_logged()) {
            let Some(log) = logs.get(&receipt.shard) else { continue };
            let later = log.range(receipt.index.0 + 1..).take_while(|(_, entry)| entry.term == receipt.term.0);
            let overtaken =
                later.filter_map(|(_, entry)| entry.batch.as_ref()).take_while(|batch| batch.stamp < receipt.stamp);
            let is_denied = |key: Fingerprint| {
                let mut denied = limits.iter().filter(|told| !told.allowed);
                denied.any(|told| secrets.print(&told.of.0, &told.of.1).is_some_and(|(_, print)| print == key))
            };
            let mut commands = overtaken.flat_map(|batch| &batch.groups).flat_map(|group| &group.commands);
            let gives_back = |command: &Command| match command {
                Command::Refund { charges, .. } | Command::Settle { charges, .. } => {
                    charges.iter().any(|charge| is_denied(charge.key))
                }
                Command::Reset { key, .. } => is_denied(*key),
                _ => false,
            };
            if let Some((_, command)) = commands.find(|(_, command)| gives_back(command)) {
                return Err(format!("call {number} was denied at {receipt:?}, while {command:?} was on its way"));
            }
        }
    }
    Ok(())
}
