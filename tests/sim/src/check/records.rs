//! Determines which idempotent operations of a log are executed, for [`replay`](super::replay). Deliberately naive, and
//! independent of the implementation.

use std::collections::HashMap;

use quorate_core::{Idempotent, Retention};

/// The time for which a shard keeps a caller's key, in microseconds.
const KEY_TTL_US: i64 = 10 * 60 * 1_000_000;

struct Record {
    digest: [u8; 16],
    until: i64,
    is_claim: bool,
}

/// The IDs that one shard has seen.
#[derive(Default)]
pub struct Records(HashMap<[u8; 16], Record>);

impl Records {
    /// Returns whether `operation` is executed at time `now`, and records it unless the shard `is_full` and refuses it.
    pub fn admit(&mut self, operation: &Idempotent, now: i64, is_full: bool) -> bool {
        let (key, is_claim) = (operation.key(), operation.item().is_none());
        let until = match key.retention {
            Retention::KeyUntil(until) | Retention::Handle(until) => until.0,
            _ => now + KEY_TTL_US,
        };
        let first = self.0.get(&key.id).filter(|first| now < first.until);
        let is_new = first.is_none_or(|first| first.digest == key.digest && first.is_claim && !is_claim);
        let is_executed = is_new && now < until && !is_full;
        if is_executed {
            self.0.insert(key.id, Record { digest: key.digest, until, is_claim });
        }
        is_executed
    }
}
