//! Traces each shard back through its splits, by the logs alone.
//!
//! The checkers see a child's log as its parent's up to the split, followed by its own. So the reference model of each
//! shard has the whole history of its keys. A command in the inherited part is still counted once, under the shard that
//! applied it: see [`Lineage::place`].

use std::collections::BTreeMap;

use quorate_core::{HashRange, Position, ShardCommand, ShardEntry, ShardId};

use super::{Entry, Logs};
use crate::common::layout::SHARDS;

/// A part of a shard's log in which one shard with one range applied the entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Era {
    /// The index of the first entry.
    pub first: u64,
    /// The shard that applied them.
    pub shard: ShardId,
    /// Its range.
    pub range: HashRange,
}

/// The eras of one shard's log, oldest first. The default has none, and stands for a shard that owns every key.
#[derive(Clone, Debug, Default)]
pub struct Lineage(Vec<Era>);

impl Lineage {
    #[cfg(test)]
    pub(super) fn of(eras: Vec<Era>) -> Lineage {
        Lineage(eras)
    }

    /// Returns the era of the entry at `index`.
    pub fn era(&self, index: u64) -> Option<Era> {
        self.0.iter().rfind(|era| era.first <= index).copied()
    }

    /// Returns the place of a command of `shard`'s log, under the shard that applied it.
    pub fn place(&self, shard: ShardId, position: Position) -> (ShardId, Position) {
        (self.era(position.index.0).map_or(shard, |era| era.shard), position)
    }

    /// Returns the parent of a child, and the index of the child's first own entry.
    pub fn origin(&self) -> Option<(ShardId, u64)> {
        let shard = self.0.last()?.shard;
        let own = self.0.iter().position(|era| era.shard == shard)?;
        Some((self.0[own.checked_sub(1)?].shard, self.0[own].first))
    }

    /// Returns whether an ancestor applied the entry at `index`.
    pub fn is_inherited(&self, index: u64) -> bool {
        self.era(index).zip(self.0.last()).is_some_and(|(then, now)| then.shard != now.shard)
    }

    /// Returns whether the entry at `index` could name a key with this ring hash.
    pub fn owns(&self, index: u64, hash: u64) -> bool {
        self.era(index).is_none_or(|era| era.range.contains(hash))
    }

    /// Returns the part of `command` that the entry at `index` executes, or `None` if a split makes it refuse.
    pub fn owned_part(&self, index: u64, command: &ShardCommand) -> Option<ShardCommand> {
        let owns = |hash| self.owns(index, hash);
        let home = if let ShardCommand::Idempotent(wrapper) = command { wrapper.options() } else { None };
        let mut hashes =
            home.and_then(|options| options.home).into_iter().chain(command.keys().map(|(_, key)| key.ring));
        if !hashes.next().is_none_or(owns) {
            return None;
        }
        let mut part = command.unwrapped().clone();
        match &mut part {
            ShardCommand::Refund { charges, .. } => charges.retain(|charge| owns(charge.key.ring)),
            ShardCommand::Renew { charges, .. } => charges.retain(|charge| owns(charge.key.ring)),
            ShardCommand::Settle { charges, actual, .. } => {
                let mut charged = charges.iter();
                actual.retain(|_| charged.next().is_some_and(|charge| owns(charge.key.ring)));
                charges.retain(|charge| owns(charge.key.ring));
            }
            _ if !hashes.all(owns) => return None,
            _ => {}
        }
        Some(part)
    }
}

/// Puts its ancestors' entries before each child's log, and returns the lineage of every shard. `shards` has their final
/// ranges.
pub fn trace(logs: &mut Logs, shards: &[(ShardId, HashRange)]) -> Result<BTreeMap<ShardId, Lineage>, String> {
    let mut lineages = BTreeMap::new();
    for (at, &(shard, range)) in shards.iter().enumerate().filter(|(_, (shard, _))| shard.0 <= SHARDS) {
        let descendants = shards[at + 1..].iter().take_while(|(shard, _)| shard.0 > SHARDS);
        let end_inclusive = descendants.last().map_or(range, |(_, range)| *range).end_inclusive;
        lineages.insert(shard, Lineage(vec![Era { first: 0, shard, range: HashRange { end_inclusive, ..range } }]));
    }
    // A child has a higher ID than its parent.
    for shard in (1..=shards.len() as u32).map(ShardId) {
        let mut lineage =
            lineages.remove(&shard).ok_or_else(|| format!("no log has the split that created {shard}"))?;
        let own = logs.remove(&shard).unwrap_or_default();
        let mut current = lineage.0[lineage.0.len() - 1];
        for (index, entry) in own.range(current.first..) {
            let Some(ShardEntry::Split { child, at, .. }) = entry.proposal else { continue };
            if current.range.start < at && current.range.contains(at) {
                let first = index + 1;
                let upper = Era { first, shard: child, range: HashRange { start: at, ..current.range } };
                lineages.insert(child, Lineage([&lineage.0[..], &[upper]].concat()));
                inherit(logs.entry(child).or_default(), own.range(..first), child)?;
                current = Era { first, shard, range: HashRange { end_inclusive: at - 1, ..current.range } };
                lineage.0.push(current);
            }
        }
        if !shards.contains(&(shard, current.range)) {
            return Err(format!("the log of {shard} leaves it {:?}, but the topology is {shards:?}", current.range));
        }
        logs.insert(shard, own);
        lineages.insert(shard, lineage);
    }
    Ok(lineages)
}

fn inherit<'a>(
    log: &mut BTreeMap<u64, Entry>,
    inherited: impl Iterator<Item = (&'a u64, &'a Entry)>,
    child: ShardId,
) -> Result<(), String> {
    let inherited: Vec<_> = inherited.map(|(index, entry)| (*index, entry.clone())).collect();
    let (split, term) = inherited.last().map_or((0, 0), |(index, entry)| (*index, entry.term));
    if let Some((first, entry)) =
        log.first_key_value().filter(|(first, entry)| **first != split + 1 || entry.term <= term)
    {
        let after = entry.term;
        return Err(format!("{child} was split off at {term}.{split}, but its own log starts at {after}.{first}"));
    }
    log.extend(inherited);
    Ok(())
}
