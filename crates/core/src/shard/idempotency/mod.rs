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

mod record;
mod store;

use std::sync::Arc;

pub(super) use self::record::Pool;
pub(crate) use self::record::Record;
use self::record::{BYTES_PER_LIMIT, SMALL_RECORD_BYTES};
pub use self::store::IdempotencyUsage;
pub(crate) use self::store::Records;
use super::Shard;
use super::keys::shares::Owner;
use crate::answer::{Answer, Receipt, Refusal};
use crate::command::{Idempotent, RecordOptions, Retention, ShardCommand, follow_up_id};
use crate::{caps, reasons};

impl Shard {
    /// Returns the number and size of the records of idempotency keys and handles.
    pub fn idempotency_usage(&self) -> IdempotencyUsage {
        self.records.usage()
    }

    /// Returns the [`layout`](RecordOptions::layout) of the record `id`, if it still holds the answer with this `receipt`.
    pub fn record_layout(&self, id: [u8; 16], receipt: &Receipt) -> Option<u32> {
        let record = self.records.get(id, self.stamp())?;
        (record.answer(self)?.0 == *receipt).then_some(record.layout)
    }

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
            Some(self.records.get(old, self.stamp())?.renamed(new))
        });
        for record in renamed.collect::<Vec<_>>() {
            self.records.put(record);
        }
    }

    /// Executes a command at `receipt` unless it is a repeat. Returns the receipt and answer of its first execution.
    pub(super) fn execute_once(&mut self, idempotent: &Idempotent, receipt: &Receipt) -> (Receipt, Answer) {
        let refuse = |reason| (*receipt, Answer::Refused(Refusal::Invalid(reason)));
        let (key, command, now) = (idempotent.key(), idempotent.command(), self.stamp());
        let (pool, until) = match key.retention {
            Retention::Key => (Pool::Keys, now.saturating_add(caps::IDEMPOTENCY_TTL)),
            Retention::KeyUntil(until) => (Pool::Keys, until),
            Retention::Handle(until) => (Pool::Handles, until),
        };
        let (expired, reused, full) = match pool {
            Pool::Keys => (reasons::KEY_EXPIRED, reasons::KEY_REUSED, reasons::KEYS_FULL),
            Pool::Handles => (reasons::HANDLE_EXPIRED, reasons::HANDLE_SPENT, reasons::HANDLES_FULL),
        };
        if until <= now && key.retention != Retention::Key {
            return refuse(expired);
        }
        let options = idempotent.options();
        let follow_up = options.and_then(|options| options.follow_up);
        let mut known = [key.id].into_iter().chain(follow_up).find_map(|id| self.records.get(id, now));
        let mut digest = key.digest;
        if crate::planted!(KeyReuseAccepted) {
            digest = known.map_or(digest, |known| known.digest);
        }
        if crate::planted!(RepeatExecutedAgain) && command.is_some() {
            known = known.filter(|known| known.digest != digest || known.answer(self).is_none());
        }
        let mut record = Record::empty(key.id, pool, until, options.map(|options| &options.owner));
        let has_space = match known.map(|known| (known, known.answer(self))) {
            Some((reserved, None)) => {
                record = Record::empty(reserved.id, pool, until.max(reserved.until), reserved.owner.as_ref());
                if crate::planted!(RestoreForgetsSpentHandles) {
                    record.id = key.id;
                }
                reserved.pool == pool
            }
            Some((known, _)) if known.digest != digest => return refuse(reused),
            Some((known, Some(stored))) => match (command, stored) {
                (Some(_), (_, Answer::Done)) => known.pool == pool,
                (Some(_), stored) => return stored,
                (None, (first, _)) => return (first, Answer::Done),
            },
            None => false,
        };
        let is_stored = !options.is_some_and(|options| options.transient);
        // The correction of a grant that reserved nothing may use all that is free.
        let owner = options.filter(|_| follow_up.is_none()).map(|options| &options.owner);
        if is_stored && !has_space && !self.secure_record(pool, owner, expected_bytes(command)) {
            return refuse(full);
        }
        let reserve = options.and_then(|RecordOptions { owner, reserve, .. }| {
            if crate::planted!(CorrectionNeedsMemory) {
                return None;
            }
            Some((owner, (*reserve)?))
        });
        if reserve.is_some_and(|(owner, _)| !self.secure_record(Pool::Handles, Some(owner), SMALL_RECORD_BYTES)) {
            return refuse(reasons::HANDLES_FULL);
        }
        let answer = command.map_or(Answer::Done, |command| self.execute(command, receipt).1);
        if is_stored && !matches!(answer, Answer::Refused(_)) {
            record.layout = options.map_or(0, |options| options.layout);
            self.records.put(record.with_answer(key.digest, receipt, &answer));
        }
        if let Some((owner, lifetime)) = reserve.filter(|_| has_follow_up(&answer)) {
            let until = now.saturating_add(lifetime);
            self.records.put(Record::empty(follow_up_id(receipt), Pool::Handles, until, Some(owner)));
        }
        (*receipt, answer)
    }

    /// Returns whether the share of `owner` in `pool` has space for `bytes`, or without an owner, whether anything is
    /// free. Drops expired records if necessary.
    fn secure_record(&mut self, pool: Pool, owner: Option<&Arc<str>>, bytes: u64) -> bool {
        loop {
            let share = self.records.share(pool, owner.map_or("", |owner| owner), self.keys.bounds.session_bytes);
            if crate::planted!(FollowUpIgnoresShare) && pool == Pool::Handles && share.has_free_space() {
                return true;
            }
            let fits = if owner.is_some() { share.admits(bytes) } else { share.has_free_space() };
            if fits {
                return true;
            }
            if !self.records.drop_oldest(pool, self.stamp()) {
                self.keys.note_refusal(pool.budget(), Owner::Principal(owner.cloned().unwrap_or_default()));
                return false;
            }
        }
    }
}

/// Returns the size that the record of `command` is taken to have, before its answer is known.
fn expected_bytes(command: Option<&ShardCommand>) -> u64 {
    let limits = command.and_then(ShardCommand::check).map_or(0, |check| check.limits.len() as u64);
    SMALL_RECORD_BYTES + BYTES_PER_LIMIT * limits
}

/// Returns whether `answer` is that of a claim, or of a grant that charged something.
fn has_follow_up(answer: &Answer) -> bool {
    match answer {
        Answer::Decision(decision) => decision.limits.iter().any(|limit| limit.charged),
        answer => *answer == Answer::Done,
    }
}
