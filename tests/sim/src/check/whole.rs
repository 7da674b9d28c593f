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
            // The checks below must see the child, because the parent may already have dropped the child's keys.
            if let Some(child) =
                shard.take_child().filter(|child| lineage.era(index + 1).is_some_and(|era| era.shard == child.id()))
            {
                shard = child;
            }
            if cut != Some(Cut::Fixed)
                && (shard.bounds().keys < capacity.keys || shard.bounds().log_bytes < capacity.log_bytes)
            {
                cut = Some(if shard.inspect().bounds_generation() == 0 {
                    Cut::Fixed
                } else {
                    Cut::Resized(entry.observed_at)
                });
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
        }
        whole.digests.insert(*index, shard.digest());
    }
    whole.evicted = shard.usage().evicted;
    whole.resizes = shard.inspect().bounds_generation();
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

#[cfg(test)]
mod tests {
    use quorate_core::{
        AlgorithmDef, Bounds, Charge, Check, CommandList, Cost, Fingerprint, HashRange, Limit, Micros, PolicyDef,
        PolicyDefs, PolicyId, PolicyVersion, Portion, ShardVersion, Stamp,
    };

    use super::*;
    use crate::check::lineage::Era;

    /// A policy with a window of one second.
    const BRIEF: PolicyId = PolicyId(1);
    /// A policy with a window of one hour, and an escrow.
    const LONG: PolicyId = PolicyId(2);
    const START: Stamp = Stamp(1);
    /// A time at which the keys of `BRIEF` have recovered.
    const LATER: Stamp = Stamp(30_000_000);

    fn key(hash: u64) -> Fingerprint {
        Fingerprint { table: hash, ring: hash }
    }

    fn check(policy: PolicyId, hash: u64) -> ShardCommand {
        let limit = Limit { policy, key: key(hash), cost: Cost::ONE };
        ShardCommand::Check(Check { limits: [limit].into_iter().collect(), ..Check::default() })
    }

    fn bound(keys: u64) -> ShardCommand {
        ShardCommand::Bounds(Bounds { keys, ..Bounds::default() })
    }

    fn batch(stamp: Stamp, commands: impl Into<Vec<ShardCommand>>) -> ShardEntry {
        ShardEntry::batch(ShardVersion::NEWEST, stamp, [CommandList::of(commands.into())])
    }

    /// Applies `entries`, from index 4 on, to a shard that has both policies and one key of `BRIEF`.
    fn run(lineage: &Lineage, entries: impl IntoIterator<Item = ShardEntry>) -> Whole {
        let policy = |id: PolicyId, window| {
            PolicyDef::new(format!("p{}", id.0), AlgorithmDef::FixedWindow { limit: 5, window }).with_id(id)
        };
        let mut long = policy(LONG, Micros(3_600_000_000));
        long.escrow = Some(Portion::Units(2));
        let policies = PolicyDefs::new(PolicyVersion(1), [policy(BRIEF, Micros(1_000_000)), long]);
        let install = ShardEntry::Policies { stamp: START, change: quorate_law::log_generator::replacement(&policies) };
        let setup = [ShardEntry::Upgrade(ShardVersion::NEWEST), install, batch(START, [check(BRIEF, 1)])];
        let entry = |proposal| Entry { term: 1, proposal: Some(proposal), observed_at: 0 };
        let log = (1..).zip(setup.into_iter().chain(entries).map(entry)).collect();
        apply(Shard::new(ShardId(1), HashRange::WHOLE), lineage, &log)
    }

    #[test]
    fn child_may_keep_the_keys_that_its_parent_drops_in_the_split() {
        let child = Era { first: 7, shard: ShardId(2), range: HashRange { start: 100, ..HashRange::WHOLE } };
        let fill: Vec<_> = (100..120).map(|hash| check(LONG, hash)).collect();
        let entries = |last| {
            let split = ShardEntry::Split { stamp: LATER, child: child.shard, at: 100 };
            [batch(START, fill.clone()), batch(START, [bound(1)]), split, batch(LATER, last)]
        };
        let lineage = Lineage::of(vec![child]);
        assert_eq!(run(&lineage, entries(vec![ShardCommand::Tick])).within, Ok(()));
        let grown = run(&lineage, entries(vec![bound(99), check(LONG, 120), check(LONG, 121), bound(1)]));
        assert!(grown.within.unwrap_err().contains("exceeds its bounds"));
    }

    #[test]
    fn refund_does_not_have_the_memory_that_its_entry_sweeps_afterwards() {
        let skipped = |keys| {
            let charges = [Charge { policy: LONG, key: key(2), cost: Cost::ONE, mark: None }].into_iter().collect();
            let refund = ShardCommand::Refund { receipt: Position { index: Index(3), place: 0 }, at: START, charges };
            // The ticks earn a step of the sweep.
            let commands = [vec![ShardCommand::Tick; 16], vec![refund]].concat();
            let forfeit = [ShardEntry::OpenEscrow { stamp: START }, ShardEntry::Forfeit { stamp: START }];
            let entries = [batch(START, [bound(keys)])].into_iter().chain(forfeit).chain([batch(LATER, commands)]);
            let mut whole = run(&Lineage::default(), entries);
            assert_eq!(whole.within, Ok(()));
            whole.losses.remove(&Position { index: Index(7), place: 16 }).unwrap().skipped
        };
        assert_eq!(skipped(2), [(LONG, key(2))]);
        assert_eq!(skipped(3), []);
    }
}
