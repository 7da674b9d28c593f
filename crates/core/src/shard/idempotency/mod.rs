//! The execution of [idempotent](Idempotent) operations.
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

mod record;
mod store;

use self::record::Pool;
pub(crate) use self::record::Record;
pub use self::store::IdempotencyUsage;
pub(crate) use self::store::Records;
use super::Shard;
use crate::answer::{Answer, Receipt, Refusal};
use crate::operation::{Idempotent, Retention};
use crate::{caps, reasons};

impl Shard {
    /// Returns the number and size of the records of idempotency keys and spent handles.
    pub fn idempotency_usage(&self) -> IdempotencyUsage {
        self.records.usage()
    }

    /// Executes an operation at `receipt` unless it is a repeat. Returns the receipt and answer of its first execution.
    pub(super) fn execute_once(&mut self, operation: &Idempotent, receipt: &Receipt) -> (Receipt, Answer) {
        let refuse = |reason| (*receipt, Answer::Refused(Refusal::Invalid(reason)));
        let (key, item, now) = (operation.key(), operation.item(), self.stamp);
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
        let is_claimed = match self.records.get(key.id, now) {
            Some(record) if record.digest != key.digest && !crate::planted!(KeyReuseAccepted) => return refuse(reused),
            Some(record) => match (item, record.answer(self.shard)) {
                (Some(_), (_, Answer::Done)) => record.pool == pool,
                (Some(_), _) if crate::planted!(RepeatExecutedAgain) => true,
                (Some(_), stored) => return stored,
                (None, (first, _)) => return (first, Answer::Done),
            },
            None => false,
        };
        if !is_claimed && !self.records.secure_capacity(pool, self.bounds.session_bytes, now) {
            return refuse(full);
        }
        let answer = item.map_or(Answer::Done, |item| self.execute_item(item, receipt).1);
        if !matches!(answer, Answer::Refused(_)) {
            self.records.put(Record::new(&key, pool, until, receipt, &answer));
        }
        (*receipt, answer)
    }
}
