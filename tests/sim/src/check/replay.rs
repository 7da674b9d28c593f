//! Determines which commands of a log are executed, using only the session rule: a command of a frame is executed the
//! first time that it appears, and never again. An early grant is always executed, and [`records`](super::records)
//! decides on idempotent operations. Deliberately naive, and independent of the implementation.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use quorate_core::{
    CheckKind, Fingerprint, Index, Limit, PolicyChange, PolicyDefs, Position, Revision, ShardCommand, ShardEntry,
    ShardId, ShardVersion, Term, caps,
};
use quorate_law::log_generator::install;

use super::lineage::Lineage;
use super::observations::Origin;
use super::periods::{self, Period};
use super::records::Records;
use super::traffic::{CommandId, command_id};
use super::whole::Whole;
use super::{Entry, KeySpace, Logs, operation, stand_in};

/// An early grant that a node sent, but that is in no log.
#[derive(Debug)]
pub struct LostGrant {
    /// The grant's timestamp.
    pub at: i64,
    /// The limits that it reported as charged.
    pub charged: Vec<Limit>,
    /// The limits that its caller brought.
    pub callers: Vec<(quorate_core::Fingerprint, u64)>,
}

/// A shard's log after deduplication.
#[derive(Default)]
pub struct Replay {
    /// Every executed command with its logical time, in log order. A policy change that takes effect appears as the
    /// installation of the resulting policy set, an opening or a forfeit as a `Tick`, and any other command as its
    /// [`stand_in`].
    pub executed: BTreeMap<Position, (i64, ShardCommand)>,
    /// The [`operation`]s among the executed commands.
    pub operations: BTreeMap<Position, ShardCommand>,
    /// The executed refunds that are rollbacks, each with the leader's bound for each of its keys.
    pub rollbacks: HashMap<(Position, Fingerprint), u64>,
    /// The positions of the executed commands that an idempotent operation wrapped.
    pub wrapped: BTreeSet<Position>,
    /// The denials among them that left no record.
    pub unstored: HashSet<Position>,
    /// The revisions that commands have read.
    pub revisions: BTreeMap<Position, Revision>,
    /// The policies, by the position at which they came into force.
    pub policies: BTreeMap<Position, PolicyDefs>,
    /// The shard's time after each entry that has a timestamp.
    pub times: BTreeMap<u64, i64>,
    /// The periods in which the escrow was open, in log order.
    pub periods: Vec<Period>,
    /// The position of each command that was answered early, by its term, timestamp and ID.
    pub early: HashMap<(u64, i64, CommandId), Position>,
    /// The lost early grants, by the position in their receipts. [`cluster_view`](super::cluster_view) adds them.
    pub lost: BTreeMap<Position, LostGrant>,
    /// The positions in the receipts of unlogged peeks. [`cluster_view`](super::cluster_view) adds them.
    pub unlogged_peeks: HashSet<Position>,
    /// The versions to which the shard was upgraded, by index.
    pub upgrades: BTreeMap<u64, ShardVersion>,
    /// The number of amendments that took effect.
    pub amended: u64,
    /// The number of commands that appeared again after they had been executed.
    pub retried: u64,
    /// The number of refunds and settlements among the `retried` commands.
    pub corrections_retried: u64,
    /// The number of commands that were refused because a split had moved a key.
    pub moved: u64,
    /// The number of corrections of which this shard executed only a part.
    pub divided: u64,
    /// The splits behind the shard.
    pub lineage: Lineage,
}

impl Replay {
    /// Returns whether the command at `at` is a peek, which charges nothing.
    pub fn is_peek(&self, at: Position) -> bool {
        matches!(self.executed.get(&at), Some((_, ShardCommand::Check(check))) if check.peek)
            || self.unlogged_peeks.contains(&at)
    }

    /// Returns the policies in force at `position`.
    pub fn policies_at(&self, position: Position) -> PolicyDefs {
        self.policies.range(..position).next_back().map(|(_, set)| set.clone()).unwrap_or_default()
    }

    /// Returns whether `command` checks a policy that is not in force at `position`.
    fn lacks_policy(&self, position: Position, command: &ShardCommand) -> bool {
        let (ShardCommand::Check(check) | ShardCommand::GeneralCheck { check, kind: CheckKind::Reserve(_), .. }) =
            command
        else {
            return false;
        };
        let policies = self.policies_at(position);
        check.limits.iter().any(|limit| policies.get(limit.policy).is_none())
    }

    /// Returns the shard's time after entry `index`.
    pub fn time_after(&self, index: u64) -> i64 {
        self.times.range(..=index).next_back().map_or(0, |(_, time)| *time)
    }

    /// Returns the period whose escrow is open after entry `index`, if any.
    pub fn period_after(&self, index: u64) -> Option<&Period> {
        let opened = self.periods.partition_point(|period| period.opened <= index);
        self.periods[..opened].last().filter(|period| index < period.ended)
    }

    /// Returns the period that the entry at `position` opens.
    pub fn opened_at(&self, position: Position) -> Option<&Period> {
        self.period_after(position.index.0).filter(|period| period.opened == position.index.0)
    }

    /// Returns whether the shard had reached version 4 at `position`.
    pub fn has_shares_at(&self, position: Position) -> bool {
        self.version_at(position).rules().shares
    }

    /// Returns the shard's version at `position`.
    pub fn version_at(&self, position: Position) -> ShardVersion {
        self.upgrades.range(..position.index.0).map(|(_, version)| *version).max().unwrap_or(ShardVersion::FIRST)
    }

    /// If a forfeit is at `position`, returns its period and the early grants that it lost.
    pub fn lost_before_forfeit(&self, position: Position) -> Option<(&Period, impl Iterator<Item = &LostGrant>)> {
        let period = self.period_after(position.index.0.checked_sub(1)?)?;
        let lost = self.lost.range(Position { index: Index(period.opened), place: 0 }..position);
        (period.ended == position.index.0).then(|| (period, lost.map(|(_, grant)| grant)))
    }

    /// Puts the result of `change` in force, unless it amends another version or its own is not newer.
    fn change_policies(&mut self, at: Position, now: i64, change: &PolicyChange, has_options: bool) {
        let old = self.policies_at(at);
        let Some(new) = changed(&old, change, has_options) else { return };
        self.amended += u64::from(change.is_amendment());
        if new.version() > old.version() {
            self.executed.insert(at, (now, install(&new)));
            self.policies.insert(at, new);
        }
    }

    /// Returns whether this shard applied the command at `at`, rather than an ancestor.
    pub fn is_own(&self, at: Position) -> bool {
        !self.lineage.is_inherited(at.index.0)
    }

    /// Returns the commands that this shard executed itself.
    pub fn own(&self) -> impl Iterator<Item = (&Position, &ShardCommand)> {
        self.executed.iter().filter(|(at, _)| self.is_own(**at)).map(|(at, (_, command))| (at, command))
    }
}

/// Returns the number of times that each charge was refunded or settled, by its shard, position and key.
pub fn corrections(replays: &BTreeMap<ShardId, Replay>) -> HashMap<((ShardId, Position), Fingerprint), u64> {
    let mut times = HashMap::new();
    for (shard, replay) in replays {
        for (_, command) in replay.own() {
            let (ShardCommand::Refund { receipt, charges, .. } | ShardCommand::Settle { receipt, charges, .. }) =
                command
            else {
                continue;
            };
            for charge in charges {
                *times.entry((replay.lineage.place(*shard, *receipt), charge.key)).or_default() += 1;
            }
        }
    }
    times
}

/// The deduplication state of one session.
struct Session {
    lowest: u64,
    used_at: i64,
    seen: HashSet<(u64, u32)>,
}

/// Deduplicates the log of every shard. `wholes` says only which commands were refused for lack of memory, which
/// idempotent ones were denied, and which revisions were read.
pub fn all(
    logs: &Logs,
    wholes: &BTreeMap<ShardId, Whole>,
    key_space: &KeySpace,
    origin: Option<&Origin>,
) -> BTreeMap<ShardId, Replay> {
    let replay = |(shard, log): (&ShardId, _)| {
        let lineage = key_space.lineages.get(shard).cloned().unwrap_or_default();
        (*shard, deduplicate(log, lineage, wholes.get(shard), origin.map(|origin| origin.last_index(*shard))))
    };
    logs.iter().map(replay).collect()
}

fn deduplicate(
    log: &BTreeMap<u64, Entry>,
    lineage: Lineage,
    whole: Option<&Whole>,
    restored_after: Option<u64>,
) -> Replay {
    let mut replay = Replay { periods: periods::find(log), lineage, ..Replay::default() };
    replay.revisions = whole.map(|whole| whole.revisions.clone()).unwrap_or_default();
    let (mut sessions, mut next) = (HashMap::<u64, Session>::new(), 1);
    let (mut now, mut records) = (0, Records::default());
    let is_full = |at: Position| whole.is_some_and(|whole| whole.refusals.contains_key(&at));
    for (index, entry) in log {
        if restored_after.is_some_and(|last| *index == last + 1) {
            records.restore();
        }
        if let Some(ShardEntry::Upgrade(version)) = entry.proposal {
            replay.upgrades.insert(*index, version);
        }
        let Some(first) = entry.stamps().next() else { continue };
        now = now.max(first);
        sessions.retain(|_, session| session.used_at.saturating_add(caps::SESSION_IDLE.0) > now);
        let mut position = Position { index: Index(*index), place: 0 };
        match &entry.proposal {
            Some(ShardEntry::Policies { change, .. }) => replay.change_policies(position, now, change, true),
            // Sessions stay with the parent.
            Some(ShardEntry::Split { child, .. })
                if replay.lineage.era(index + 1).is_some_and(|era| era.shard == *child) =>
            {
                (sessions, next) = (HashMap::new(), 1);
            }
            Some(ShardEntry::OpenEscrow { .. } | ShardEntry::OpenEscrowFor { .. } | ShardEntry::Forfeit { .. }) => {
                replay.executed.insert(position, (now, ShardCommand::Tick));
            }
            _ => {}
        }
        for step in entry.steps() {
            let (stamp, group, early) = (step.stamp.0, &step.group, step.early);
            now = now.max(stamp);
            let mut refused = false;
            if let Some(frame) = group.frame {
                match sessions.get_mut(&frame.session.0) {
                    None => refused = true,
                    Some(session) => {
                        session.used_at = now;
                        session.lowest = session.lowest.max(frame.lowest_unanswered.0);
                        let sequence = frame.sequence.0;
                        refused = sequence < session.lowest || sequence - session.lowest >= caps::SESSION_SPAN;
                    }
                }
            }
            for (in_frame, logged) in &group.commands {
                let (at, command) = (position, &stand_in(logged));
                position.place += 1;
                let session = group.frame.and_then(|frame| Some((frame, sessions.get_mut(&frame.session.0)?)));
                let is_repeat = !refused
                    && session.is_some_and(|(frame, session)| !session.seen.insert((frame.sequence.0, *in_frame)));
                if early {
                    replay.early.insert((entry.term, stamp, command_id(group.frame, *in_frame)), at);
                } else if refused {
                    continue;
                } else if is_repeat {
                    replay.retried += 1;
                    let corrects = matches!(command, ShardCommand::Refund { .. } | ShardCommand::Settle { .. });
                    replay.corrections_retried += u64::from(corrects);
                    continue;
                }
                let Some(part) = replay.lineage.owned_part(*index, logged) else {
                    replay.moved += 1;
                    continue;
                };
                replay.divided += u64::from(part.keys().count() < logged.keys().count());
                let command = &stand_in(&part);
                if let ShardCommand::Idempotent(wrapper) = logged {
                    let is_unstored = wrapper.options().is_some_and(|options| options.skips_denial)
                        && whole.is_some_and(|whole| whole.denials.contains(&at));
                    if !records.admit(wrapper, now, is_full(at) || replay.lacks_policy(at, command), is_unstored) {
                        continue;
                    }
                    replay.wrapped.insert(at);
                    replay.unstored.extend(is_unstored.then_some(at));
                }
                replay.executed.insert(at, (now, command.clone()));
                if let Some(rollback) = logged.rollback() {
                    for (nth, (_, key)) in logged.keys().enumerate() {
                        replay.rollbacks.insert((at, key), rollback.taken_since(nth, Term(entry.term)));
                    }
                }
                let operation = operation(&part).filter(|_| !is_full(at));
                replay.operations.extend(operation.map(|operation| (at, operation.clone())));
                match command {
                    ShardCommand::OpenSession => {
                        // Each term has its own range of session IDs.
                        next = next.max(entry.term.saturating_sub(1) << 32);
                        sessions.insert(next, Session { lowest: 1, used_at: now, seen: HashSet::new() });
                        next += 1;
                    }
                    ShardCommand::CloseSession(id) => {
                        sessions.remove(&id.0);
                    }
                    ShardCommand::ChangePolicies(change) => replay.change_policies(at, now, change, false),
                    _ => {}
                }
            }
        }
        replay.times.insert(*index, now);
    }
    replay
}

/// Returns the result of `change`, or `None` if it amends another version than that of `old`. Unless it `has_options`,
/// it removes all options.
fn changed(old: &PolicyDefs, change: &PolicyChange, has_options: bool) -> Option<PolicyDefs> {
    let new = change.result(old)?;
    Some(if has_options { new } else { PolicyDefs::new(new.version(), new.iter().map(quorate_core::PolicyDef::basic)) })
}

#[cfg(test)]
mod tests {
    use quorate_core::{AlgorithmDef, CommandList, Micros, PolicyDef, PolicyVersion, Stamp};

    use super::*;

    #[test]
    fn amendment_is_replaced_with_resulting_policy_set() {
        let policy = |id, limit| {
            let algorithm = AlgorithmDef::FixedWindow { limit, window: Micros(1_000_000) };
            PolicyDef::new("window", algorithm).with_id(quorate_core::PolicyId(id))
        };
        let set = |version, policies| PolicyDefs::new(PolicyVersion(version), policies);
        let old = set(1, vec![policy(1, 5), policy(2, 5), policy(3, 5)]);
        let new = set(2, vec![policy(1, 5), policy(3, 9), policy(4, 5)]);
        let amend = ShardCommand::ChangePolicies(PolicyChange::new(&old, &new));
        // The second amendment has no effect, because its base version is no longer in force.
        let commands = CommandList::of([install(&old), amend.clone(), amend.clone()]);
        let proposal = Some(ShardEntry::batch(ShardVersion::FIRST, Stamp(1), [commands]));
        let replay =
            deduplicate(&[(1, Entry { term: 1, proposal, observed_at: 0 })].into(), Lineage::default(), None, None);
        let executed: Vec<ShardCommand> = replay.executed.into_values().map(|(_, command)| command).collect();
        assert_eq!(executed, [install(&old), install(&new), amend]);
        assert_eq!(replay.amended, 1);
    }
}
