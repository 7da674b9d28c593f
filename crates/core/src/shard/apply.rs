//! The application of log entries and their commands to a shard.
//!
//! ```text
//! entry ─► advance time ─► expire idle sessions ─► apply each step in order  ─► sweep
//!                                                   │
//!                     command already decided? ◄────┤ return its stored answer
//!                     otherwise execute it     ◄────┘ check, refund, reset, install, … ─► session stores the answer
//! ```

use std::sync;

use super::Shard;
use super::check::{Admission, answer};
use super::keys::resolved::MOVED;
use super::session::{Admitted, find_in_run};
use crate::answer::{Answer, Applied, CommandResult, Decision, Receipt, Refusal};
use crate::codec::answer::{RunWriter, invalid};
use crate::codec::entry::EntryError;
use crate::command::{CommandList, FrameId, ShardCommand, any_check};
use crate::entry::{Form, ShardEntry, ShardStep, StepList};
use crate::ids::Position;
use crate::ids::{Index, Term};
use crate::policy::PolicyDefs;
use crate::units::{Micros, Stamp};
use crate::version::ShardVersion;
use crate::{caps, reasons};

/// The result of an entry that has no effect, and of an upgrade.
const NO_ANSWERS: Applied = Applied { groups: Vec::new() };

impl Shard {
    /// Applies the next entry of the shard's log.
    ///
    /// If `want_answers` is set, an entry of steps has one list of answers per step, and any other entry a single
    /// answer. An upgrade has none, and neither has an entry that the escrow makes the shard
    /// ignore (see [`ShardEntry`]).
    ///
    /// # Errors
    /// Fails, changing nothing, if the entry has a later version than the shard's. No leader proposes one.
    pub fn apply_log_entry(
        &mut self,
        term: Term,
        index: Index,
        entry: &ShardEntry,
        want_answers: bool,
    ) -> Result<Applied, EntryError> {
        let (is_open, expected) = (self.escrow.is_open(), self.escrow.expected);
        let result = match entry {
            ShardEntry::Upgrade(version) => {
                self.upgrade(*version, index);
                return Ok(NO_ANSWERS);
            }
            _ if entry.version() > self.version() => {
                return Err(EntryError::BeforeUpgrade { batch: entry.version(), shard: self.version() });
            }
            ShardEntry::Steps(list) if entry.sequence().map(|sequence| (term, sequence)) == expected => {
                return Ok(self.apply_steps(term, index, list, want_answers));
            }
            ShardEntry::Policies { stamp, change } if !is_open => {
                self.apply_single(term, index, *stamp, |shard, receipt, _| {
                    shard.install(change.result(shard.policy_defs()), receipt)
                })
            }
            ShardEntry::OpenEscrow { stamp } if !is_open => {
                self.apply_single(term, index, *stamp, |shard, _, _| shard.open_escrow(term, None))
            }
            ShardEntry::OpenEscrowFor { stamp, policies } if !is_open => {
                self.apply_single(term, index, *stamp, |shard, _, _| shard.open_escrow(term, Some(policies)))
            }
            ShardEntry::CloseEscrow { sequence } if expected == Some((term, *sequence)) => {
                self.apply_single(term, index, self.stamp(), |shard, _, _| {
                    shard.escrow.close();
                    Answer::Done
                })
            }
            ShardEntry::Forfeit { stamp } if is_open => self.apply_single(term, index, *stamp, |shard, _, before| {
                shard.forfeit(before);
                Answer::Done
            }),
            ShardEntry::Split { stamp, child, at } if !is_open => {
                self.apply_single(term, index, *stamp, |shard, _, _| shard.split(*child, *at, index))
            }
            ShardEntry::Lag(lag) if !is_open => self.apply_single(term, index, lag.stamp, |shard, _, _| {
                shard.lag = *lag;
                Answer::Done
            }),
            _ => return Ok(NO_ANSWERS),
        };
        Ok(if want_answers { Applied { groups: vec![vec![result]] } } else { NO_ANSWERS })
    }

    /// Raises the shard's version by the entry at `index`, unless it is as high already.
    fn upgrade(&mut self, version: ShardVersion, index: Index) {
        // A scheduled change that has taken effect keeps the result that reads have shown.
        if version.rules().lasting_periods && !self.version().rules().lasting_periods {
            self.keys.position = Position { index, place: 0 };
            self.keys.store_due_changes();
        }
        self.set_version(self.version().max(version));
    }

    /// Applies an entry that holds one command outside any session, without building that entry. The command is refused
    /// while the escrow is open, or if it needs a later version.
    #[inline]
    pub fn apply_command(&mut self, term: Term, index: Index, stamp: Stamp, command: &ShardCommand) -> CommandResult {
        let reason = match command.min_version() {
            _ if self.escrow.is_open() => "the escrow is open; close or forfeit it first",
            needed if needed <= self.version() => {
                let (before, receipt) = self.begin(term, index, stamp);
                let (receipt, answer) = self.execute(command, &receipt);
                match command {
                    ShardCommand::Tick => self.keys.sweep_at_tick(before),
                    _ => self.keys.sweep(1, before),
                }
                return CommandResult { place: 0, receipt, answer };
            }
            _ => reasons::needs_upgrade(self.version()),
        };
        let receipt = Receipt { shard: self.shard, term, index, place: 0, stamp: self.stamp() };
        CommandResult { place: 0, receipt, answer: Answer::Refused(Refusal::Invalid(reason)) }
    }

    /// Applies the steps of an entry, each at its own stamp. An open escrow must expect the entry.
    fn apply_steps(&mut self, term: Term, index: Index, list: &StepList, want_answers: bool) -> Applied {
        if let Some((_, sequence)) = &mut self.escrow.expected {
            *sequence += 1;
        }
        let first_stamp = match list.form {
            Form::Batch(_, stamp) => stamp,
            _ => list.steps.first().map_or(self.stamp(), |step| step.stamp),
        };
        let (before, mut receipt) = self.begin(term, index, first_stamp);
        self.keys.table().prefetch(list.steps.iter().map(|step| &step.group));
        let mut groups = Vec::with_capacity(if want_answers { list.steps.len() } else { 0 });
        for ShardStep { stamp, group, early } in &list.steps {
            self.advance(*stamp);
            receipt.stamp = self.stamp();
            self.keys.position = receipt.position();
            let mut answers = want_answers.then(|| Vec::with_capacity(group.commands.len()));
            match group.frame {
                _ if *early && group.can_be_early(self.version()) => {
                    self.apply_early(group, &mut receipt, &mut answers)
                }
                None => self.apply_without_session(group, &mut receipt, &mut answers),
                Some(frame) => self.apply_frame(frame, group, &mut receipt, &mut answers),
            }
            groups.extend(answers);
        }
        match &list.steps[..] {
            [only] if matches!(only.group.commands[..], [(_, ShardCommand::Tick)]) => self.keys.sweep_at_tick(before),
            _ => self.keys.sweep(receipt.place.into(), before),
        }
        Applied { groups }
    }

    /// Applies an entry that consists of one `action`, which gets the entry's receipt and the shard's previous time.
    fn apply_single(
        &mut self,
        term: Term,
        index: Index,
        stamp: Stamp,
        action: impl FnOnce(&mut Shard, &Receipt, Stamp) -> Answer,
    ) -> CommandResult {
        let (before, receipt) = self.begin(term, index, stamp);
        let answer = action(self, &receipt, before);
        self.keys.sweep(1, before);
        CommandResult { place: 0, receipt, answer }
    }

    /// Advances the shard to an entry's time. Returns the previous time and the receipt of the entry's first command.
    pub(super) fn begin(&mut self, term: Term, index: Index, stamp: Stamp) -> (Stamp, Receipt) {
        let before = self.stamp();
        self.advance(stamp);
        self.keys.position = Position { index, place: 0 };
        self.sessions.expire(self.stamp());
        self.records.expire(self.stamp());
        if self.records.is_sweeping() {
            self.records.sweep(Micros(self.stamp().0 - before.0), self.arc, self.lineage.shares_records_until);
        }
        (before, Receipt { shard: self.shard, term, index, place: 0, stamp: self.stamp() })
    }

    /// Sets the shard's time to `stamp`, unless it is later already.
    fn advance(&mut self, stamp: Stamp) {
        self.keys.stamp = self.stamp().max(Stamp(stamp.0.clamp(0, caps::LONGEST_US)));
    }

    /// Applies a group of commands that belongs to no session.
    fn apply_without_session(
        &mut self,
        group: &CommandList,
        receipt: &mut Receipt,
        answers: &mut Option<Vec<CommandResult>>,
    ) {
        for &(place, ref command) in &group.commands {
            let (decided, answer) = self.execute(command, receipt);
            if let Some(answers) = answers {
                answers.push(CommandResult { place, receipt: decided, answer });
            }
            receipt.place += 1;
        }
    }

    /// Applies a session's frame. Commands decided earlier get their stored answers; the others are decided and
    /// recorded.
    fn apply_frame(
        &mut self,
        frame: FrameId,
        group: &CommandList,
        receipt: &mut Receipt,
        answers: &mut Option<Vec<CommandResult>>,
    ) {
        let admitted = self.sessions.admit(frame, receipt.index, receipt.stamp);
        let mut bytes = std::mem::take(&mut self.run);
        bytes.clear();
        let mut run = RunWriter::begin(&mut bytes, receipt);
        let empty = bytes.len();
        // Command indexes normally ascend. A lower index may repeat a command that this same group has just decided.
        let mut fresh_from = 0;
        for &(place, ref command) in &group.commands {
            let seen = place < fresh_from;
            fresh_from = fresh_from.max(place.saturating_add(1));
            if let (ShardCommand::Check(check), Admitted::Fresh, false) = (command, &admitted, seen)
                && let Some(limit) = &self.keys.check_fast_path(check)
            {
                let version = self.policy_version();
                run.add_single(&mut bytes, place, receipt.place, limit, version);
                if let Some(answers) = answers {
                    let answer = Answer::Decision(Decision::single(limit.clone(), version));
                    answers.push(CommandResult { place, receipt: *receipt, answer });
                }
                receipt.place += 1;
                continue;
            }
            let known = match &admitted {
                Admitted::Refused(refusal) => Err(refusal.clone()),
                Admitted::Retry(recorded) => Ok(recorded.get(place).cloned()),
                Admitted::Fresh => Ok(None),
            };
            let mut known = match known {
                Ok(None) if seen => find_in_run(self.shard, &bytes, place),
                known => known,
            };
            if crate::planted!(MovedKeyHidesStoredAnswer) && matches!(known, Ok(Some(_))) && !self.owns_anchor(command)
            {
                known = Err(MOVED);
            }
            if crate::planted!(RetryNewReceipt)
                && let Ok(Some(known)) = &mut known
            {
                known.receipt = *receipt;
            }
            let answer = match known {
                Ok(Some(known)) => known,
                Ok(None) => {
                    let (mut decided, mut answer) = self.execute(command, receipt);
                    match command {
                        // Such a command keeps its own answer, whose receipt may be that of an earlier entry.
                        ShardCommand::Idempotent(command) if !command.is_request() => {}
                        // A request's denial may have no record, so the session stores it for a resend of the frame.
                        _ => {
                            if decided != *receipt {
                                (decided, answer) = (*receipt, Answer::Refused(Refusal::Invalid(reasons::REPEATED)));
                            }
                            run.add(&mut bytes, place, receipt.place, &answer);
                        }
                    }
                    CommandResult { place, receipt: decided, answer }
                }
                Err(refusal) => CommandResult { place, receipt: *receipt, answer: Answer::Refused(refusal) },
            };
            if let Some(answers) = answers {
                answers.push(answer);
            }
            receipt.place += 1;
        }
        if bytes.len() > empty {
            self.sessions.record(frame, &bytes, &self.keys.bounds);
        }
        self.run = bytes;
    }

    /// Executes a command at `receipt`. Returns its answer, with `receipt` or, for a repeat, the original receipt.
    #[inline]
    pub(super) fn execute(&mut self, command: &ShardCommand, receipt: &Receipt) -> (Receipt, Answer) {
        match command {
            ShardCommand::Check(_) => {
                (*receipt, self.check(command.expect_check(), receipt.position(), Admission::Bounded))
            }
            _ => self.execute_any(command, receipt),
        }
    }

    fn execute_any(&mut self, command: &ShardCommand, receipt: &Receipt) -> (Receipt, Answer) {
        let position = receipt.position();
        let count = |changed: Result<bool, _>| changed.map_or_else(Answer::Refused, |it| Answer::Undone(it.into()));
        let answer = match command {
            _ if !self.owns_anchor(command) => Answer::Refused(MOVED),
            ShardCommand::Idempotent(command) => return self.execute_once(command, receipt),
            ShardCommand::Tick => Answer::Done,
            any_check!() => self.check(command.expect_check(), position, Admission::Bounded),
            ShardCommand::Refund { .. } | ShardCommand::Rollback(_) => self.refund(command, receipt, false, drop),
            ShardCommand::Settle { receipt: of, at, ttl, charges, actual } => {
                self.settle((*of, *at), *ttl, charges, actual, position, drop)
            }
            ShardCommand::Renew { receipt: of, charges } => {
                Answer::Undone(charges.iter().fold(0, |sum, charge| sum.saturating_add(self.renew(*of, charge).into())))
            }
            ShardCommand::Adjust { policy, key, units, window } => {
                answer(self.adjust(*policy, *key, *units, *window, position))
            }
            ShardCommand::Block { policy, key, duration } => answer(self.block(*policy, *key, *duration)),
            ShardCommand::Unblock { policy, key } => count(self.unblock(*policy, *key)),
            ShardCommand::Credit(command) => answer(self.credit(command, position)),
            ShardCommand::Reset { policy, key } => {
                self.reset(*policy, *key, false, position).map_or_else(Answer::Refused, |_| Answer::Done)
            }
            ShardCommand::ResetAndCount { policy, key } => count(self.reset(*policy, *key, false, position)),
            ShardCommand::Clear { policy, key, force } => {
                self.clear(*policy, *key, *force, position).unwrap_or_else(Answer::Refused)
            }
            ShardCommand::SetOverride { policy, key, value, top_up } => {
                answer(self.set_override(*policy, *key, value, *top_up, position))
            }
            ShardCommand::RemoveOverride { policy, key } => count(self.remove_override(*policy, *key, position)),
            ShardCommand::Assign(read) if read.reads_revision() => answer(self.read_revision(read, position)),
            ShardCommand::Assign(change) => count(self.assign(change, position)),
            ShardCommand::Erase(command) => count(self.erase(command, position)),
            ShardCommand::Named(named) => self.execute_named(named, receipt),
            ShardCommand::ChangePolicies(change) => self.install(change.basic_result(self.policy_defs()), receipt),
            ShardCommand::OpenSession | ShardCommand::OpenNextSession => {
                if *command == ShardCommand::OpenSession {
                    self.sessions.use_ids_of_term(receipt.term);
                }
                Answer::SessionOpened(self.sessions.open(receipt.index, receipt.stamp, &self.keys.bounds))
            }
            ShardCommand::CloseSession(session) => {
                self.sessions.close(*session);
                Answer::Done
            }
            ShardCommand::Resize(resize) => count(Ok(self.resize(resize, position))),
            ShardCommand::Bounds(bounds) => {
                self.keys.bounds = self.keep_resized(*bounds);
                self.config_hash = sync::OnceLock::new();
                self.sessions.enforce_bounds(bounds, None);
                Answer::Done
            }
        };
        (*receipt, answer)
    }

    /// Installs a newer policy set for all keys at once. States are migrated lazily, with the same result, when they are next
    /// accessed or swept, so the cost depends on the size of the set and not on the number of keys.
    fn install(&mut self, set: Option<PolicyDefs>, receipt: &Receipt) -> Answer {
        let Some(set) = set.filter(|set| set.version() > self.policy_version()) else { return Answer::Done };
        if !set.is_installable() {
            return Answer::Refused(Refusal::Invalid(invalid::POLICIES));
        }
        if self.keys.installed.changes_planned(&set) {
            self.keys.store_due_changes();
        }
        if self.keys.installed.needs_sweep(&set) {
            self.keys.sweep_all();
        }
        self.trim_plan_histories();
        if self.keys.installed.install(set, self.keys.assignments.sizes(), receipt.position(), receipt.stamp) {
            self.keys.sweep.note(Stamp(0));
        }
        self.config_hash = sync::OnceLock::new();
        Answer::Done
    }
}
