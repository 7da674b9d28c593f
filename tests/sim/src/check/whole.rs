//! What the core makes of a shard's whole log in one go, without a snapshot or a restart: so has every replica to be that has applied as
//! much.

use std::collections::BTreeMap;

use quorate_core::{Answer, Digest, Index, Position, Refusal, Shard, ShardId, Term, caps};

use super::{Entry, Found, Logs, Secrets, bounded};

/// A shard that has applied its whole log.
pub struct Whole {
    /// The digest of its state after each entry.
    pub digests: BTreeMap<u64, Digest>,
    /// Whether it held no more than it may after each of them, and refused nothing that it had room for.
    pub within: Found,
    /// What it has answered, where it may hold so little that its table can be full.
    pub answers: BTreeMap<Position, Answer>,
    /// Keys that were thrown out of it.
    pub evicted: u64,
}

impl Whole {
    /// How often it had no room.
    pub fn refused(&self) -> u64 {
        self.refused_from(0)
    }

    /// The same, from that entry on.
    fn refused_from(&self, index: u64) -> u64 {
        let answers = self.answers.range(Position { index: Index(index), place: 0 }..);
        answers.filter(|(_, answer)| **answer == Answer::Refused(Refusal::TableFull)).count() as u64
    }
}

/// Applies all logs.
pub fn all(logs: &Logs, secrets: &Secrets) -> BTreeMap<ShardId, Whole> {
    let shards = secrets.shards.iter().filter_map(|(shard, arc)| Some((*shard, *arc, logs.get(shard)?)));
    shards.map(|(shard, arc, log)| (shard, apply(Shard::new(shard, arc), log))).collect()
}

fn apply(mut shard: Shard, log: &BTreeMap<u64, Entry>) -> Whole {
    let mut whole = Whole { digests: BTreeMap::new(), within: Ok(()), answers: BTreeMap::new(), evicted: 0 };
    for (index, entry) in log {
        if let Some(batch) = &entry.batch {
            let may_be_full = shard.bounds().keys < caps::KEYS;
            let (fits, evicted) = (may_be_full && bounded::fits(&shard, batch), shard.usage().evicted);
            let applied = shard.apply(Term(entry.term), Index(*index), batch, may_be_full);
            let answers = applied.groups.into_iter().flatten();
            whole.answers.extend(answers.map(|answer| (answer.receipt.position(), answer.answer)));
            if whole.within.is_ok() {
                let found = match fits && (whole.refused_from(*index) > 0 || shard.usage().evicted > evicted) {
                    true => Err("a key was refused or thrown out, and there was room for all".to_owned()),
                    false => bounded::holds(&shard),
                };
                whole.within = found.map_err(|what| format!("{} at {index}: {what}", shard.id()));
            }
        }
        whole.digests.insert(*index, shard.digest());
    }
    whole.evicted = shard.usage().evicted;
    whole
}
