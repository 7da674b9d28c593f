//! The execution of [idempotent](Idempotent) commands.
//!
//! ```text
//! past its expiry? ─ yes ─► refuse
//!    │ no
//! ID is recorded? ─ yes ─► same digest? ─ no ─► refuse
//!    │ no                     │ yes
//! memory is full? ─► refuse   ├─► return the stored answer and receipt
//!    │ no                     │ the record is only a claim
//! execute ◄───────────────────┘
//!    └─► store the answer, unless it is a refusal
//! ```
//!
//! A refusal changes nothing and its cause may pass, so storing it would only make a temporary error last.
//!
//! With [`RecordOptions`], a grant also stores an empty *follow-up* record, which its correction fills. That takes no
//! more memory, so the correction cannot be refused for lack of it.
//!
//! The record of a request ID also knows the [attempts](holders) that hold its grant.
//!
//! A denial over its [quota](admission) is refused after it was evaluated. It has charged nothing, but a block that it
//! has started stays.

mod admission;
mod attempts;
mod blocks;
mod follow_up;
mod holders;
mod homes;
mod pool;
mod record;
mod store;

use std::ops::ControlFlow;

use self::attempts::Attempts;
pub use self::follow_up::FollowUp;
use self::homes::Homes;
pub(super) use self::record::Pool;
pub(crate) use self::record::Record;

pub use self::store::IdempotencyUsage;
pub(crate) use self::store::Records;
use super::Shard;
use crate::shard::inspect::Inspection;
use crate::units::Stamp;

use crate::answer::{Answer, Receipt, Refusal};
use crate::command::ShardCommand;
use crate::command::{Idempotent, RecordClass, RecordOptions, Retention, follow_up_id};
use crate::{caps, reasons};

impl Shard {
    /// Copies the records of corrections to new IDs, for a shard that is restored into a cluster that derives other
    /// ones. `ids` gives the old and the new ID for the receipt of a grant. Only the grants that a repeat can still
    /// return are considered, because no other handle is valid in that cluster.
    pub fn rename_corrections(&mut self, ids: impl Fn(&Receipt) -> ([u8; 16], [u8; 16])) {
        if crate::planted!(RestoreForgetsSpentHandles) {
            return;
        }
        let grants = self.records.iter().filter_map(|record| record.answer(self));
        let grants = grants.filter(|(_, answer)| matches!(answer, Answer::Decision(decision) if decision.allowed));
        let renamed = grants.filter_map(|(receipt, _)| {
            let (old, new) = ids(&receipt);
            let mut record = self.records.get(old, self.stamp())?;
            record.id = new;
            Some(record)
        });
        for record in renamed.collect::<Vec<_>>() {
            self.records.put(&record);
        }
    }

    /// Executes a command at `receipt` unless it is a repeat. Returns the receipt and answer of its first execution.
    pub(super) fn execute_once(&mut self, idempotent: &Idempotent, receipt: &Receipt) -> (Receipt, Answer) {
        let refuse = |reason| (*receipt, Answer::Refused(Refusal::Invalid(reason)));
        let (key, command, now) = (idempotent.key(), idempotent.command(), self.stamp());
        let (pool, until) = match key.retention {
            Retention::Key => (Pool::Keys, now.saturating_add(caps::IDEMPOTENCY_TTL)),
            Retention::KeyFor(ttl) => (Pool::Keys, now.saturating_add(ttl)),
            Retention::KeyUntil(until) => (Pool::Keys, until),
            Retention::Handle(until) => (Pool::Handles, until),
        };
        let (expired, reused) = match pool {
            Pool::Keys => (reasons::KEY_EXPIRED, reasons::KEY_REUSED),
            Pool::Handles => (reasons::HANDLE_EXPIRED, reasons::HANDLE_SPENT),
        };
        if until <= now && key.retention != Retention::Key {
            return refuse(expired);
        }
        let options = idempotent.options();
        let follow_up = options.and_then(|options| options.follow_up);
        let mut known = [key.id].into_iter().chain(follow_up).find_map(|id| self.records.get(id, now));
        let mut attempts = Attempts::default();
        if let Retention::KeyFor(ttl) = key.retention
            && self.version().rules().holders
        {
            match self.track_attempt(idempotent, ttl, &mut known) {
                ControlFlow::Continue(tracked) => attempts = tracked,
                ControlFlow::Break(answer) => return (*receipt, answer),
            }
        }
        let mut is_same = known.as_ref().is_some_and(|known| known.matches(key.digest));
        if crate::planted!(KeyReuseAccepted) {
            is_same = true;
        }
        if crate::planted!(RepeatExecutedAgain) && command.is_some() {
            known = known.filter(|known| !is_same || known.answer(self).is_none());
        }
        let is_compact = self.version().rules().request_ids;
        let reports_ends = self.version().rules().ended_grants;
        let mut record = Record::empty(key.id, pool, until, options.map(|options| options.owner.clone()), is_compact);
        record.class = options.map(|options| options.class).unwrap_or_default();
        record.attempts = attempts;
        if is_compact {
            record.homes = Homes::of_answer(idempotent);
        }
        let has_space = match known.map(|known| (known.answer(self), known)) {
            Some((None, reserved)) => {
                record = Record::empty(reserved.id, pool, until.max(reserved.until), reserved.owner, is_compact);
                record.class = reserved.class;
                record.homes = reserved.homes;
                if crate::planted!(RestoreForgetsSpentHandles) {
                    record.id = key.id;
                }
                reserved.pool == pool
            }
            Some(_) if !is_same => return refuse(reused),
            Some((Some(stored), known)) => match (command, stored) {
                (Some(_), (_, Answer::Done)) => {
                    if reports_ends && follow_up == Some(known.id) {
                        record.id = known.id;
                        record.until = until.max(known.until);
                    }
                    known.pool == pool
                }
                (Some(_), stored) => return stored,
                (None, (first, _)) => {
                    self.reclassify([known.id, follow_up_id(&first)], record.class);
                    return (first, Answer::Done);
                }
            },
            None => false,
        };
        let is_stored = !options.is_some_and(|options| options.transient);
        if let Err(full) = self.admit_record(idempotent, &record, is_stored && !has_space) {
            return refuse(full);
        }
        let answer = match command {
            Some(refund @ (ShardCommand::Refund { .. } | ShardCommand::Rollback(_)))
                if options.is_some_and(|options| options.is_rollback) && self.owns_anchor(refund) =>
            {
                self.refund(refund, receipt, true, drop)
            }
            Some(command)
                if reports_ends
                    && options.is_some()
                    && pool == Pool::Handles
                    && record.class != RecordClass::Release =>
            {
                self.execute_follow_up(command, receipt, &mut record)
            }
            Some(command) => self.execute(command, receipt).1,
            None => Answer::Done,
        };
        if is_stored && let Err(full) = self.store_answer(idempotent, record, has_space, receipt, &answer) {
            return refuse(full);
        }
        if crate::planted!(CorrectionNeedsMemory) {
            return (*receipt, answer);
        }
        if let Some(RecordOptions { owner, reserve: Some(lifetime), .. }) = options
            && has_follow_up(&answer)
        {
            let correctable_until = now.saturating_add(*lifetime);
            let until = if reports_ends && is_stored { until.max(correctable_until) } else { correctable_until };
            let mut reserved =
                Record::empty(follow_up_id(receipt), Pool::Handles, until, Some(owner.clone()), is_compact);
            if is_compact {
                reserved.homes = Homes::of_correction(idempotent);
            }
            self.store(idempotent, &reserved);
        }
        (*receipt, answer)
    }

    /// Stores `answer` in the empty `record`, if a repeat needs it. Fails if it is a denial over its quota.
    fn store_answer(
        &mut self,
        idempotent: &Idempotent,
        mut record: Record,
        has_space: bool,
        receipt: &Receipt,
        answer: &Answer,
    ) -> Result<(), &'static str> {
        let options = idempotent.options();
        let is_denial = matches!(answer, Answer::Decision(decision) if !decision.allowed);
        if matches!(answer, Answer::Refused(_)) || (is_denial && options.is_some_and(|options| options.skips_denial)) {
            return Ok(());
        }
        if is_denial && record.is_compact {
            record.class = RecordClass::Denial;
            record.attempts = Attempts::default();
        }
        record.layout = options.map_or(0, |options| options.layout);
        let record = record.with_answer(idempotent.key().digest, receipt, answer);
        // A release is harmless to repeat, so over its quota it only goes without a record.
        let has_quota = !has_space && (is_denial || record.class == RecordClass::Release);
        let owner = record.owner.as_deref().unwrap_or_default();
        if !has_quota || self.secure_quota(record.pool, owner, record.class, record.bytes()) {
            self.store(idempotent, &record);
        } else if is_denial {
            return Err(reasons::DENIALS_FULL);
        }
        Ok(())
    }

    fn store(&mut self, idempotent: &Idempotent, record: &Record) {
        self.records.put(record);
        if let Some(home) = idempotent.anchor() {
            self.records.note_home(record.pool, home);
        }
    }

    /// Makes those of the records `ids` that exist count in `class`, unless that is the default.
    fn reclassify(&mut self, ids: [[u8; 16]; 2], class: RecordClass) {
        if class == RecordClass::Grant {
            return;
        }
        for id in ids {
            if let Some(mut record) = self.records.get(id, self.stamp()).filter(|record| record.is_compact) {
                if crate::planted!(ReclassifyDropsAnswer) {
                    record = Record::empty(id, record.pool, record.until, record.owner.clone(), true);
                }
                record.class = class;
                self.records.put(&record);
            }
        }
    }
}

/// Read access to a shard's idempotency records.
#[derive(Clone, Copy, Debug)]
pub struct StoredAnswers<'a> {
    pub(in crate::shard) shard: &'a Shard,
}

impl Shard {
    /// Returns read access to the idempotency records.
    pub fn stored_answers(&self) -> StoredAnswers<'_> {
        StoredAnswers { shard: self }
    }
}

impl StoredAnswers<'_> {
    /// Returns the [`layout`](RecordOptions::layout) of the record `id`, if it still holds the answer with this `receipt`.
    pub fn record_layout(self, id: [u8; 16], receipt: &Receipt) -> Option<u32> {
        let record = self.shard.records.get(id, self.shard.stamp())?;
        (record.answer(self.shard)?.0 == *receipt).then_some(record.layout)
    }

    /// Returns the time at which the answer of the record `id` expires, unless it has.
    pub fn record_expiry(self, id: [u8; 16]) -> Option<Stamp> {
        Some(self.shard.records.get(id, self.shard.stamp())?.answer_until())
    }

    /// Returns the refusal that `command` gets in a session's frame, if it repeats a request ID whose answer is stored.
    pub fn refusal_of_repeat(self, command: &ShardCommand) -> Option<Refusal> {
        let ShardCommand::Idempotent(idempotent) = command else { return None };
        let record = self.shard.records.get(idempotent.key().id, self.shard.stamp())?;
        let is_repeat =
            idempotent.is_request() && record.matches(idempotent.key().digest) && self.shard.owns_anchor(command);
        (is_repeat && record.answer(self.shard)?.1 != Answer::Done).then_some(Refusal::Invalid(reasons::REPEATED))
    }
}

impl Inspection<'_> {
    /// Returns the number and size of the records of idempotency keys and handles.
    pub fn idempotency_usage(self) -> IdempotencyUsage {
        self.shard.records.usage()
    }
}

/// Returns whether `answer` is that of a claim, or of a grant that charged something.
fn has_follow_up(answer: &Answer) -> bool {
    match answer {
        Answer::Decision(decision) => decision.limits.iter().any(|limit| limit.charged),
        answer => *answer == Answer::Done,
    }
}
