//! The application of log entries and their commands to a shard.
//!
//! ```text
//! entry ─► advance time ─► expire idle sessions ─► apply each group in order ─► sweep
//!                                                   │
//!                     command already decided? ◄────┤ return its stored answer
//!                     otherwise execute it     ◄────┘ check, refund, reset, install, … ─► session stores the answer
//! ```

use std::sync;

use super::session::{Admitted, find_in_run};
use super::{Shard, installed};
use crate::answer::{Answer, Applied, CommandResult, Decision, Receipt, Refusal};
use crate::caps;
use crate::codec::answer::{RunWriter, invalid};
use crate::codec::entry::EntryError;
use crate::command::{Batch, Command, CommandGroup, FrameId};
use crate::entry::{LogEntry, ShardVersion};
use crate::ids::{Index, Term};
use crate::operation::{Item, Operation};
use crate::policy::PolicyCatalog;
use crate::reasons;
use crate::units::Stamp;

/// The result of an entry that has no effect, and of an upgrade.
const NO_ANSWERS: Applied = Applied { groups: Vec::new() };

impl Shard {
    /// Applies the next entry of the shard's log.
    ///
    /// If `want_answers` is set, a batch has one list of answers per group, an entry of steps one per step, and any
    /// other entry a single answer. An upgrade has none, and neither has an entry that the escrow makes the shard
    /// ignore (see [`LogEntry`]).
    ///
    /// # Errors
    /// Fails, changing nothing, if the entry has a later version than the shard's. No leader proposes one.
    pub fn apply_entry(
        &mut self,
        term: Term,
        index: Index,
        entry: &LogEntry,
        want_answers: bool,
    ) -> Result<Applied, EntryError> {
        let (is_open, expected) = (self.escrow.is_open(), self.escrow.expected);
        let result = match entry {
            LogEntry::Upgrade(version) => {
                self.version = self.version.max(*version);
                return Ok(NO_ANSWERS);
            }
            _ if entry.version() > self.version => {
                return Err(EntryError::BeforeUpgrade { batch: entry.version(), shard: self.version });
            }
            LogEntry::Batch(_, batch) => return Ok(self.apply(term, index, batch, want_answers)),
            LogEntry::Escrowed { sequence, steps } if expected == Some((term, *sequence)) => {
                return Ok(self.apply_steps(term, index, steps, want_answers));
            }
            LogEntry::Steps { steps } if !is_open => return Ok(self.apply_steps(term, index, steps, want_answers)),
            LogEntry::Policies { stamp, change } if !is_open => {
                self.apply_single(term, index, *stamp, |shard, receipt, _| {
                    change.apply_to(shard.catalog()).map_or(Answer::Done, |catalog| shard.install(catalog, receipt))
                })
            }
            LogEntry::OpenEscrow { stamp } if !is_open => {
                self.apply_single(term, index, *stamp, |shard, _, _| shard.open_escrow(term, None))
            }
            LogEntry::OpenEscrowFor { stamp, policies } if !is_open => {
                self.apply_single(term, index, *stamp, |shard, _, _| shard.open_escrow(term, Some(policies)))
            }
            LogEntry::CloseEscrow { sequence } if expected == Some((term, *sequence)) => {
                self.apply_single(term, index, self.stamp, |shard, _, _| {
                    shard.escrow.close();
                    Answer::Done
                })
            }
            LogEntry::Forfeit { stamp } if is_open => self.apply_single(term, index, *stamp, |shard, _, before| {
                shard.forfeit(before);
                Answer::Done
            }),
            _ => return Ok(NO_ANSWERS),
        };
        Ok(if want_answers { Applied { groups: vec![vec![result]] } } else { NO_ANSWERS })
    }

    /// Applies the next batch of the shard's log. If `want_answers` is set, returns the answers for each group in
    /// command order; otherwise, as on a follower, no answers are collected. While the escrow is open, a batch has no
    /// effect and no answers.
    pub fn apply(&mut self, term: Term, index: Index, batch: &Batch, want_answers: bool) -> Applied {
        if self.escrow.is_open() {
            return NO_ANSWERS;
        }
        let (before, mut receipt) = self.begin(term, index, batch.stamp);
        self.table.prefetch(batch.groups.iter());
        let mut groups = Vec::with_capacity(if want_answers { batch.groups.len() } else { 0 });
        for group in &batch.groups {
            let mut answers = want_answers.then(|| Vec::with_capacity(group.commands.len()));
            self.apply_group(group, &mut receipt, &mut answers);
            groups.extend(answers);
        }
        self.sweep(batch.commands() as u64, before);
        Applied { groups }
    }

    /// Applies an entry that holds one command outside any session. Equivalent to [`apply`](Self::apply), without
    /// building a batch. While the escrow is open, the command is refused.
    pub fn apply_one(&mut self, term: Term, index: Index, stamp: Stamp, command: &Command) -> CommandResult {
        self.apply_item(term, index, stamp, Item::Command(command))
    }

    /// Like [`apply_one`](Self::apply_one), for an operation. Below shard version 3, the operation is refused.
    pub fn apply_operation(&mut self, term: Term, index: Index, stamp: Stamp, operation: &Operation) -> CommandResult {
        self.apply_item(term, index, stamp, Item::Operation(operation))
    }

    #[inline]
    fn apply_item(&mut self, term: Term, index: Index, stamp: Stamp, item: Item<'_>) -> CommandResult {
        let reason = match item {
            _ if self.escrow.is_open() => "the escrow is open; close or forfeit it first",
            Item::Operation(_) if self.version < ShardVersion::ESCROW => reasons::NEEDS_UPGRADE,
            Item::Operation(operation) if self.version < ShardVersion::for_operation(operation) => {
                reasons::NEEDS_SHARES
            }
            _ => {
                let (before, receipt) = self.begin(term, index, stamp);
                let (receipt, answer) = self.execute_item(item, &receipt);
                self.sweep(1, before);
                return CommandResult { place: 0, receipt, answer };
            }
        };
        let receipt = Receipt { shard: self.shard, term, index, place: 0, stamp: self.stamp };
        CommandResult { place: 0, receipt, answer: Answer::Refused(Refusal::Invalid(reason)) }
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
        self.sweep(1, before);
        CommandResult { place: 0, receipt, answer }
    }

    /// Advances the shard to an entry's time. Returns the previous time and the receipt of the entry's first command.
    pub(super) fn begin(&mut self, term: Term, index: Index, stamp: Stamp) -> (Stamp, Receipt) {
        let before = self.stamp;
        self.advance(stamp);
        self.sessions.expire(self.stamp);
        self.records.expire(self.stamp);
        (before, Receipt { shard: self.shard, term, index, place: 0, stamp: self.stamp })
    }

    /// Sets the shard's time to `stamp`, unless it is later already.
    pub(super) fn advance(&mut self, stamp: Stamp) {
        self.stamp = self.stamp.max(Stamp(stamp.0.clamp(0, caps::LONGEST_US)));
    }

    /// Applies a group's commands, counting their places on from that of `receipt`.
    #[inline]
    pub(super) fn apply_group(
        &mut self,
        group: &CommandGroup,
        receipt: &mut Receipt,
        answers: &mut Option<Vec<CommandResult>>,
    ) {
        let items = group.commands.iter().map(|(place, command)| (*place, Item::Command(command)));
        self.apply_items(group.frame, items, receipt, answers);
    }

    /// Applies the commands and operations of one frame, or of a group outside any session.
    #[inline]
    pub(super) fn apply_items<'a>(
        &mut self,
        frame: Option<FrameId>,
        items: impl Iterator<Item = (u32, Item<'a>)>,
        receipt: &mut Receipt,
        answers: &mut Option<Vec<CommandResult>>,
    ) {
        match frame {
            None => self.apply_without_session(items, receipt, answers),
            Some(frame) => self.apply_frame(frame, items, receipt, answers),
        }
    }

    /// Applies a group of commands that belongs to no session.
    fn apply_without_session<'a>(
        &mut self,
        items: impl Iterator<Item = (u32, Item<'a>)>,
        receipt: &mut Receipt,
        answers: &mut Option<Vec<CommandResult>>,
    ) {
        for (place, item) in items {
            let (decided, answer) = self.execute_item(item, receipt);
            if let Some(answers) = answers {
                answers.push(CommandResult { place, receipt: decided, answer });
            }
            receipt.place += 1;
        }
    }

    /// Applies a session's frame. Commands decided earlier get their stored answers; the others are decided and
    /// recorded.
    fn apply_frame<'a>(
        &mut self,
        frame: FrameId,
        items: impl Iterator<Item = (u32, Item<'a>)>,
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
        for (place, item) in items {
            let seen = place < fresh_from;
            fresh_from = fresh_from.max(place.saturating_add(1));
            if let (Item::Command(Command::Check(check)), Admitted::Fresh, false) = (item, &admitted, seen)
                && let Some(limit) = self.check_fast_path(check)
            {
                let version = self.policies().version;
                run.add_single(&mut bytes, place, receipt.place, &limit, version);
                if let Some(answers) = answers {
                    let answer = Answer::Decision(Decision::single(limit, version));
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
            if crate::planted!(RetryNewReceipt)
                && let Ok(Some(known)) = &mut known
            {
                known.receipt = *receipt;
            }
            let answer = match known {
                Ok(Some(known)) => known,
                Ok(None) => {
                    let (decided, answer) = self.execute_item(item, receipt);
                    // An idempotent operation keeps its own answer, whose receipt may be that of an earlier entry.
                    if !matches!(item, Item::Operation(Operation::Idempotent(_))) {
                        run.add(&mut bytes, place, receipt.place, &answer);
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
            self.sessions.record(frame, &bytes, &self.bounds);
        }
        self.run = bytes;
    }

    /// Executes an item at `receipt`. Returns its answer, and the receipt of the decision.
    #[inline]
    pub(super) fn execute_item(&mut self, item: Item<'_>, receipt: &Receipt) -> (Receipt, Answer) {
        match item {
            Item::Command(command) => (*receipt, self.execute(command, receipt)),
            Item::Operation(operation) => self.operate(operation, receipt),
        }
    }

    pub(super) fn execute(&mut self, command: &Command, receipt: &Receipt) -> Answer {
        match command {
            Command::Tick => Answer::Done,
            Command::Check(check) => self.check(check, receipt.position()),
            Command::Reserve { check, ttl } => self.reserve(check, *ttl, receipt.position()),
            Command::Refund { receipt: of, at, charges } => self.refund(*of, *at, charges),
            Command::Settle { receipt: of, at, ttl, charges, actual } => {
                self.settle(*of, *at, *ttl, charges, actual, receipt.position())
            }
            Command::Reset { policy, key } => {
                self.reset(*policy, *key, receipt.position()).map_or_else(Answer::Refused, |_| Answer::Done)
            }
            Command::Install(set) => self.install(set.clone().into(), receipt),
            Command::Amend(amendment) if amendment.after != self.policies().version => Answer::Done,
            Command::Amend(amendment) => self.install(amendment.amend(self.policies()).into(), receipt),
            Command::OpenSession | Command::OpenNextSession => {
                if *command == Command::OpenSession {
                    self.sessions.use_ids_of_term(receipt.term);
                }
                Answer::SessionOpened(self.sessions.open(receipt.index, receipt.stamp, &self.bounds))
            }
            Command::CloseSession(session) => {
                self.sessions.close(*session);
                Answer::Done
            }
            Command::Bounds(bounds) => {
                self.bounds = *bounds;
                self.config_hash = sync::OnceLock::new();
                self.sessions.enforce_bounds(bounds, None);
                Answer::Done
            }
        }
    }

    /// Installs a policy set for all keys at once. States are migrated lazily, with the same result, when they are next
    /// accessed or swept, so the cost depends on the size of the set and not on the number of keys.
    fn install(&mut self, set: PolicyCatalog, receipt: &Receipt) -> Answer {
        if set.version <= self.policies().version {
            return Answer::Done;
        }
        if !installed::is_valid(&set) {
            return Answer::Refused(Refusal::Invalid(invalid::POLICIES));
        }
        if self.installed.needs_sweep(&set) {
            self.sweep_all();
        }
        if self.installed.install(set, receipt.position(), receipt.stamp) {
            self.sweep.note(Stamp(0));
        }
        self.config_hash = sync::OnceLock::new();
        Answer::Done
    }
}
