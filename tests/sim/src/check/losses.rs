//! Finds what a small shard lost for lack of memory, and at which command: evicted keys, and skipped charges.
//!
//! The reference model has no memory limit and cannot predict these, and no answer names them. So a copy of the shard
//! applies the entry up to just before and just after each command that may have lost something, and the keys' statuses
//! are compared. This file checks that the shard lacked the memory, and [`never_over`](super::never_over) that the
//! semantics allow the loss. Copying is too slow for larger shards, so on those every loss is a violation, except while a
//! cut of the capacity below cluster version 5 has left the shard full.

use std::cell::{LazyCell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{
    Answer, Applied, CapturedState, Check, CommandList, Cost, Decision, Fingerprint, Index, Limit, Mode, OnFull,
    PolicyId, Position, Shard, ShardCommand, ShardEntry, ShardStep, Term,
};

use super::capacity::Room;
use super::{CheckResult, Entry, named_keys};

/// The largest bound on keys at which a shard's losses are traced.
const MAX_TRACED_KEYS: u64 = 160;

type KeyId = (PolicyId, Fingerprint);

/// The losses of one command.
#[derive(Debug, Default)]
pub struct Loss {
    /// The other keys that it changed.
    pub evicted: Vec<KeyId>,
    /// Its own keys that it left unchanged while their policy had no memory: the unenforced limits of a grant, and the
    /// charges of a refund or settlement.
    pub skipped: Vec<KeyId>,
}

/// One entry of a small shard, and the state before it.
pub struct Tracer<'a> {
    state: CapturedState,
    /// The encoding of `state`. Most entries lose nothing, and never need it.
    snapshot: OnceCell<Vec<u8>>,
    index: u64,
    entry: &'a Entry,
    /// Whether each of the entry's commands is traced. A degraded check always is.
    traced: Vec<bool>,
    /// Every key that the log has named so far.
    keys: &'a BTreeSet<KeyId>,
}

impl<'a> Tracer<'a> {
    /// Prepares to trace `entry`, which `shard` applies next, and adds its keys to `keys`. Returns `None` if the shard is
    /// too large, or the entry neither names a key nor resizes the shard.
    pub fn new(
        shard: &Shard,
        index: u64,
        entry: &'a Entry,
        keys: &'a mut BTreeSet<KeyId>,
        is_cut: bool,
    ) -> Option<Tracer<'a>> {
        let commands = entry.commands();
        let resizes = commands.iter().any(|command| matches!(command, ShardCommand::Resize { .. }));
        let named: Vec<KeyId> = commands.iter().copied().flat_map(named_keys).collect();
        keys.extend(&named);
        let is_small = shard.bounds().keys <= MAX_TRACED_KEYS;
        ((is_small || is_cut) && (resizes || !named.is_empty())).then(|| Tracer {
            traced: commands.iter().map(|command| is_small || (is_cut && may_lose(shard, command))).collect(),
            state: shard.capture(),
            snapshot: OnceCell::new(),
            index,
            entry,
            keys,
        })
    }

    /// Adds the losses of the entry, whose answers are `applied`, to `losses`.
    pub fn find(&self, applied: &Applied, losses: &mut BTreeMap<Position, Loss>) -> CheckResult {
        let commands = self.entry.commands();
        for result in applied.groups.iter().flatten().filter(|result| result.receipt.index.0 == self.index) {
            let place = result.receipt.place as usize;
            let loss = match &result.answer {
                Answer::Decision(decision) if decision.degraded => self.of_check(place, commands[place], decision)?,
                _ if !self.traced.get(place).is_some_and(|is_traced| *is_traced) => continue,
                Answer::Undone(_) if matches!(commands[place], ShardCommand::Resize { .. }) => self.of_resize(place)?,
                Answer::Undone(_) => self.of_correction(place, commands[place]),
                // A rollback lists the charges that it has left in recorded totals.
                Answer::Decision(_) if matches!(commands[place].unwrapped(), ShardCommand::Refund { .. }) => {
                    self.of_correction(place, commands[place])
                }
                _ => continue,
            };
            losses.insert(result.receipt.position(), loss);
        }
        Ok(())
    }

    fn of_check(&self, place: usize, command: &ShardCommand, decision: &Decision) -> Result<Loss, String> {
        let (before, after, named) = (self.up_to(place, 0), self.up_to(place, 1), named_keys(command));
        let others = self.keys.iter().filter(|key| !named.contains(key));
        let evicted: Vec<KeyId> = others.filter(|key| has_changed(&before, &after, **key)).copied().collect();
        let is_enforced = |policy| before.policy_defs().get(policy).is_some_and(|policy| policy.mode == Mode::Enforce);
        let room = Room::of(&before);
        let is_protected = |(policy, _): &&KeyId| {
            let is_own = named.iter().any(|(own, _)| own == policy);
            room.has_shares() && !is_own && is_enforced(*policy) && room.admits(*policy, named.len() as u64)
        };
        if let Some(key) = evicted.iter().find(is_protected) {
            return Err(format!("another policy evicted {key:?}, although the key's policy was within its share"));
        }
        let uncharged =
            decision.limits.iter().filter(|limit| limit.allowed && !limit.charged && limit.cost > Cost::ZERO);
        let skipped =
            uncharged.filter(|limit| !is_enforced(limit.policy)).map(|limit| named[usize::from(limit.ordinal)]);
        Ok(Loss { evicted, skipped: skipped.collect() })
    }

    fn of_resize(&self, place: usize) -> Result<Loss, String> {
        let (before, after) = (self.up_to(place, 0), self.up_to(place, 1));
        let evicted: Vec<KeyId> = self.keys.iter().filter(|key| has_changed(&before, &after, **key)).copied().collect();
        let is_enforced = |policy| before.policy_defs().get(policy).is_some_and(|policy| policy.mode == Mode::Enforce);
        if let Some(key) = evicted.iter().find(|key| is_enforced(key.0)) {
            return Err(format!("a resize evicted {key:?}, although its policy is enforced"));
        }
        Ok(Loss { evicted, skipped: Vec::new() })
    }

    fn of_correction(&self, place: usize, command: &ShardCommand) -> Loss {
        let (before, after, mut skipped) = (self.up_to(place, 0), self.up_to(place, 1), named_keys(command));
        let (room, count) = (Room::of(&before), skipped.len() as u64);
        // An entry ends with a sweep, so `before` can have memory that the command did not have yet. The command lacked
        // that memory if it takes effect once it runs after the sweep.
        let after_sweep = LazyCell::new(|| self.in_next_entry(place, command));
        skipped.retain(|key| {
            !has_changed(&before, &after, *key)
                && (!room.admits(key.0, count) || has_changed(&before, &after_sweep, *key))
        });
        Loss { evicted: Vec::new(), skipped }
    }

    /// Returns the shard after the commands before `place`, and then `command` in an entry of its own.
    fn in_next_entry(&self, place: usize, command: &ShardCommand) -> Shard {
        let mut shard = self.up_to(place, 0);
        let (stamp, group) = (shard.stamp(), CommandList::of(vec![command.clone()]));
        let proposal = match self.entry.proposal.as_ref().and_then(ShardEntry::sequence) {
            Some(sequence) => ShardEntry::escrowed(sequence + 1, vec![ShardStep::new(stamp, group, false)]),
            None => ShardEntry::batch(shard.version(), stamp, [group]),
        };
        shard
            .apply_log_entry(Term(self.entry.term), Index(self.index + 1), &proposal, false)
            .expect("the entry has the shard's version");
        shard
    }

    /// Returns the shard at the time of the command at `place`, after the commands before it and `more` others.
    fn up_to(&self, place: usize, more: usize) -> Shard {
        let whole = self.entry.proposal.as_ref().expect("an entry with commands is a proposal");
        let (mut steps, mut left, mut last) = (whole.steps().to_vec(), place, 0);
        while left >= steps[last].group.commands.len() {
            (left, last) = (left - steps[last].group.commands.len(), last + 1);
        }
        steps.truncate(last + 1);
        steps[last].group.commands.truncate(left + more);
        let proposal = match whole.sequence() {
            Some(sequence) => ShardEntry::escrowed(sequence, steps),
            None => ShardEntry::batch(whole.version(), steps[0].stamp, steps.into_iter().map(|step| step.group)),
        };
        let snapshot = self.snapshot.get_or_init(|| {
            let mut bytes = Vec::new();
            self.state.write(&mut bytes).expect("writing a snapshot to a Vec succeeds");
            bytes
        });
        let mut shard = Shard::restore(&mut snapshot.as_slice()).expect("a shard's own snapshot restores");
        shard
            .apply_log_entry(Term(self.entry.term), Index(self.index), &proposal, false)
            .expect("the whole entry applies");
        shard
    }
}

/// Returns whether a correction may need memory: it is an overrun, or its key may have been evicted.
fn may_lose(shard: &Shard, command: &ShardCommand) -> bool {
    let mut policies = named_keys(command).into_iter().filter_map(|(policy, _)| shard.policy_defs().get(policy));
    has_overrun(command) || policies.any(|policy| policy.on_full == OnFull::Evict || policy.mode != Mode::Enforce)
}

fn has_overrun(command: &ShardCommand) -> bool {
    let ShardCommand::Settle { charges, actual, .. } = command.unwrapped() else { return false };
    charges.iter().zip(actual).any(|(charge, actual)| *actual > charge.cost)
}

fn has_changed(before: &Shard, after: &Shard, (policy, key): KeyId) -> bool {
    let observe = |shard: &Shard| {
        let status = shard.inspect().key_status(shard.stamp(), policy, key)?;
        // A status rounds `remaining` down, which can hide a fraction of a unit. The wait for one more unit shows it.
        let limit = Limit { policy, key, cost: Cost::new(status.remaining.saturating_add(1))? };
        let check = Check { limits: [limit].into_iter().collect(), ..Check::default() };
        Some((status, shard.evaluate(shard.stamp(), &check)))
    };
    observe(before) != observe(after)
}
