//! Applies each shard's whole log to a fresh `Shard`, with no snapshot or restart. Every replica must have the same
//! state at the same index.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{
    Answer, Applied, Digest, Index, Position, Refusal, Revision, Shard, ShardCommand, ShardEntry, ShardId, Term, caps,
    reasons,
};

use super::capacity::{self, BoundsCheck, DenialQuota, Room};
use super::lineage::Lineage;
use super::losses::{self, Loss};
use super::{CheckResult, Entry, KeySpace, Logs};

/// The number of entries between two recounts of a small shard. A wrong total stays wrong, so few are needed.
const VERIFY_INTERVAL: u64 = 32;

/// The memory that a command was refused for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Full {
    /// Keys or log bytes.
    Table,
    /// The records of idempotency keys.
    IdempotencyKeys,
    /// The records of handles.
    Handles,
    /// The quota of denials within either.
    Denials,
}

/// The way in which a shard's capacity was cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// By its leader, before its bounds followed their use.
    Fixed,
    /// By a resize, which was observed at this simulated time.
    Resized(i64),
}

/// The result of applying a shard's whole log.
pub struct Whole {
    /// The digest of the state after each entry, by index.
    pub digests: BTreeMap<u64, Digest>,
    /// The first violation of the `bounded` invariant: the shard exceeded its bounds or an owner its share, or the shard
    /// refused a command or evicted a key although it had capacity, or one of its totals differs from a recount.
    pub within: CheckResult,
    /// The commands that were refused for lack of memory.
    pub refusals: BTreeMap<Position, Full>,
    /// The idempotent commands that were executed and denied.
    pub denials: BTreeSet<Position>,
    /// The revisions that commands have read. They are opaque, so no model can predict them.
    pub revisions: BTreeMap<Position, Revision>,
    /// The indexes at which the shard was still nearly full from a cut of its capacity.
    pub shrunk: BTreeMap<u64, Cut>,
    /// The keys that commands evicted or skipped for lack of memory.
    pub losses: BTreeMap<Position, Loss>,
    /// The number of keys that the shard evicted.
    pub evicted: u64,
    /// The number of resizes that took effect.
    pub resizes: u64,
    /// The number of charges to keys with credits while the shard was nearly full.
    pub spent_while_full: u64,
}

impl Whole {
    /// Returns the number of commands that were rejected because the table was full.
    pub fn refused(&self) -> u64 {
        self.refusals.values().filter(|full| **full == Full::Table).count() as u64
    }
}

/// Applies the log of every shard.
pub fn all(logs: &Logs, key_space: &KeySpace) -> BTreeMap<ShardId, Whole> {
    let shards = key_space.lineages.iter().filter_map(|(shard, lineage)| Some((*shard, lineage, logs.get(shard)?)));
    let start = |lineage: &Lineage| lineage.era(0).map(|era| Shard::new(era.shard, era.range));
    shards.filter_map(|(shard, lineage, log)| Some((shard, apply(start(lineage)?, lineage, log)))).collect()
}

fn apply(mut shard: Shard, lineage: &Lineage, log: &BTreeMap<u64, Entry>) -> Whole {
    let (digests, refusals, denials, shrunk, losses) = Default::default();
    let mut whole = Whole {
        digests,
        within: Ok(()),
        refusals,
        denials,
        revisions: BTreeMap::new(),
        shrunk,
        losses,
        evicted: 0,
        resizes: 0,
        spent_while_full: 0,
    };
    let (mut keys, mut bounds, mut quota) = (BTreeSet::new(), BoundsCheck::default(), DenialQuota::default());
    let (mut cut, mut has_forfeited) = (None, false);
    let last = log.iter().rfind(|(_, entry)| entry.proposal.is_some()).map(|(index, _)| index);
    for (index, entry) in log {
        if let Some(proposal) = &entry.proposal {
            has_forfeited |= matches!(proposal, ShardEntry::Forfeit { .. });
            let capacity = *shard.bounds();
            let before = (capacity.keys < caps::KEYS).then(|| Room::of(&shard));
            let tracer = losses::Tracer::new(&shard, *index, entry, &mut keys, cut == Some(Cut::Fixed));
            let applied = shard.apply_log_entry(Term(entry.term), Index(*index), proposal, true);
            let applied = applied.expect("a replica has applied the entry");
            if cut != Some(Cut::Fixed)
                && (shard.bounds().keys < capacity.keys || shard.bounds().log_bytes < capacity.log_bytes)
            {
                cut = Some(if shard.bounds_generation() == 0 { Cut::Fixed } else { Cut::Resized(entry.observed_at) });
            }
            cut.take_if(|_| !capacity::is_nearly_full(&shard));
            whole.shrunk.extend(cut.map(|cut| (*index, cut)));
            let commands = entry.commands();
            let refusals = refusals_of(&applied, *index);
            let mut found = bounds.poll(&shard, &commands);
            for result in applied.groups.iter().flatten().filter(|result| result.receipt.index.0 == *index) {
                if let Answer::Decision(decision) = &result.answer
                    && decision.limits.iter().any(|it| it.charged && it.cost.get() > 0 && it.credits().is_some())
                {
                    whole.spent_while_full += u64::from(capacity::is_nearly_full(&shard));
                }
                let command = commands.get(result.receipt.place as usize).map(|command| command.unwrapped());
                if matches!(command, Some(ShardCommand::Assign(assign)) if assign.reads_revision()) {
                    whole.revisions.extend(result.answer.revision().map(|it| (result.receipt.position(), it)));
                }
                if matches!(&result.answer, Answer::Decision(decision) if !decision.allowed)
                    && let ShardCommand::Idempotent(command) = commands[result.receipt.place as usize]
                    && whole.denials.insert(result.receipt.position())
                    && let Some(before) = &before
                {
                    found = found.and(quota.add(command, before, &shard));
                }
            }
            if index.is_multiple_of(VERIFY_INTERVAL.max(shard.keys() / 8)) || Some(index) == last {
                found = found.and_then(|()| shard.verify().map_err(|error| error.to_string()));
            }
            if let Some(before) = before {
                let after = Room::of(&shard);
                found = found
                    .and_then(|()| capacity::check_entry(&before, &after, entry, &applied, &refusals, has_forfeited));
            }
            if let Some(tracer) = tracer {
                found = found.and(tracer.find(&applied, &mut whole.losses));
            }
            whole.refusals.extend(refusals);
            whole.within =
                whole.within.and(found.map_err(|problem| format!("{} at index {index}: {problem}", shard.id())));
            if let Some(child) =
                shard.take_child().filter(|child| lineage.era(index + 1).is_some_and(|era| era.shard == child.id()))
            {
                shard = child;
            }
        }
        whole.digests.insert(*index, shard.digest());
    }
    whole.evicted = shard.usage().evicted;
    whole.resizes = shard.bounds_generation();
    whole
}

/// Returns the commands of entry `index` that were refused for lack of memory, without a session's stored refusals.
fn refusals_of(applied: &Applied, index: u64) -> Vec<(Position, Full)> {
    let own = applied.groups.iter().flatten().filter(|result| result.receipt.index.0 == index);
    let refusal = |answer: &Answer| match answer {
        Answer::Refused(Refusal::TableFull) => Some(Full::Table),
        Answer::Refused(Refusal::Invalid(reasons::KEYS_FULL)) => Some(Full::IdempotencyKeys),
        Answer::Refused(Refusal::Invalid(reasons::HANDLES_FULL)) => Some(Full::Handles),
        Answer::Refused(Refusal::Invalid(reasons::DENIALS_FULL)) => Some(Full::Denials),
        _ => None,
    };
    own.filter_map(|result| Some((result.receipt.position(), refusal(&result.answer)?))).collect()
}
