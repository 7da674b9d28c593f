//! Applies each [`AttemptStep`] to the record of its request ID.
//!
//! ```text
//!            hold            last holder gives up               supersede
//!  unused ─────────► held ─────────────────────────► abandoned ───────────► superseded
//!                     │ no number, no memory, or too many holders                ▲
//!                     └──────────────────────────────► pinned ───────────────────┘
//! ```
//!
//! The record is the ID's answer on one shard, or its claim on several, so the same rules serve both. The shard only marks a
//! grant as abandoned. The node that gives it up then refunds it, and so does any repeat that finds the mark.
//!
//! Invariants:
//! - A record that has only give-ups has no answer, and its ID counts as unused.
//! - A superseded record outlasts the successor that any call reaches through it. Its answer still ends on time.

use std::ops::ControlFlow;

use super::attempts::{Attempts, TAG_BYTES, Tag};
use super::homes::Homes;
use super::record::{Pool, Record};
use crate::answer::{Answer, Refusal};
use crate::command::{AttemptStep, Idempotent, RecordClass};
use crate::reasons;
use crate::shard::Shard;
use crate::shard::idempotency::StoredAnswers;
use crate::units::{Micros, Stamp};

impl Shard {
    /// Applies the step of a command with a request ID, whose record is `known`. Removes that if the ID counts as unused.
    /// Continues with the attempts of the record that the command stores, or breaks with the command's answer.
    pub(super) fn track_attempt(
        &mut self,
        request: &Idempotent,
        ttl: Micros,
        known: &mut Option<Record>,
    ) -> ControlFlow<Answer, Attempts> {
        let refuse = |reason| ControlFlow::Break(Answer::Refused(Refusal::Invalid(reason)));
        let (attempt, moves_on) = match request.options().and_then(|options| options.attempt) {
            Some(AttemptStep::Hold(number)) => (Some(Tag::of(number)), false),
            Some(AttemptStep::HoldOrMoveOn(number)) => (Some(Tag::of(number)), true),
            Some(AttemptStep::GiveUp(number)) => {
                return ControlFlow::Break(self.give_up(request, ttl, known.take(), Tag::of(number)));
            }
            Some(AttemptStep::Supersede(seen)) => {
                let is_seen = |record: &mut Record| record.answer(self).is_some_and(|(first, _)| first.stamp <= seen);
                if let Some(record) = known.take_if(is_seen) {
                    self.supersede(record, ttl);
                }
                return ControlFlow::Break(Answer::Done);
            }
            None => (None, false),
        };
        let is_repeat = known.as_ref().is_some_and(|record| record.matches(request.key().digest));
        if let Some(record) = known.take_if(|record| moves_on && is_repeat && record.attempts.answer_until.is_some()) {
            self.supersede(record, ttl);
            return refuse(reasons::SUPERSEDED);
        }
        known.take_if(|record| record.answer_until() <= self.stamp());
        if known.as_ref().zip(attempt).is_some_and(|(record, attempt)| record.attempts.has_given_up(attempt)) {
            return refuse(reasons::GIVEN_UP);
        }
        let Some(record) = known.as_mut().filter(|record| record.has_answer()) else {
            let mut attempts = known.take().map(|record| record.attempts).unwrap_or_default();
            attempts.hold(attempt);
            return ControlFlow::Continue(attempts);
        };
        let is_look_up = request.options().is_some_and(|options| options.transient);
        let is_held = attempt.is_some_and(|attempt| record.attempts.holds(attempt));
        if is_repeat && !is_look_up && !is_held && record.attempts.has_holders() {
            let has_memory = self.has_memory_for_attempt(record);
            record.attempts.hold(attempt.filter(|_| has_memory));
            self.records.put(record);
        }
        ControlFlow::Continue(record.attempts.clone())
    }

    fn give_up(&mut self, request: &Idempotent, ttl: Micros, known: Option<Record>, attempt: Tag) -> Answer {
        if crate::planted!(EarlyGiveUpForgotten) && known.is_none() {
            return Answer::Done;
        }
        let mut record = match known {
            // The answer is pinned, abandoned or a denial, so the attempt can change nothing.
            Some(record) if record.has_answer() && !record.attempts.has_holders() => return Answer::Done,
            // Only the original call can lead its node to the grant.
            Some(record) if record.has_answer() && !record.matches(request.key().digest) => {
                return Answer::Refused(Refusal::Invalid(reasons::KEY_REUSED));
            }
            Some(record) if record.attempts.has_given_up(attempt) => return Answer::Done,
            Some(record) if record.attempts.holds(attempt) || self.has_memory_for_attempt(&record) => record,
            Some(_) => return Answer::Refused(Refusal::Invalid(reasons::KEYS_FULL)),
            None => match self.record_for_give_ups(request, ttl) {
                Ok(record) => record,
                Err(full) => return Answer::Refused(Refusal::Invalid(full)),
            },
        };
        record.attempts.give_up(attempt);
        self.store(request, &record);
        Answer::Done
    }

    /// Returns an empty record for an unused ID. No limit bounds the number of these, so they share the quota of denials.
    fn record_for_give_ups(&mut self, request: &Idempotent, ttl: Micros) -> Result<Record, &'static str> {
        let owner = request.options().map(|options| options.owner.clone());
        let mut record = Record::empty(request.key().id, Pool::Keys, self.stamp().saturating_add(ttl), owner, true);
        record.class = RecordClass::Denial;
        record.homes = Homes::of_answer(request);
        self.secure_record(Pool::Keys, record.owner.as_deref(), record.small_bytes(), true)?;
        Ok(record)
    }

    fn has_memory_for_attempt(&mut self, record: &Record) -> bool {
        self.secure_record(Pool::Keys, record.owner.as_deref(), TAG_BYTES as u64, false).is_ok()
    }

    /// Keeps `record` as long as any successor that the caller can still store. A call takes at most half of its `ttl`.
    fn supersede(&mut self, mut record: Record, ttl: Micros) {
        record.attempts.answer_until = Some(record.answer_until());
        let until: Stamp = self.stamp().saturating_add(Micros(ttl.0 + ttl.0 / 2));
        record.until = record.until.max(until);
        self.records.put(&record);
    }
}

impl StoredAnswers<'_> {
    /// Returns whether all holders have given up the answer that is stored under the request ID `id`.
    pub fn is_abandoned(self, id: [u8; 16]) -> bool {
        let now = self.shard.stamp();
        self.shard
            .records
            .get(id, now)
            .is_some_and(|record| record.attempts.is_abandoned && now < record.answer_until())
    }
}
