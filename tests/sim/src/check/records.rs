//! Determines which idempotent operations of a log are executed, for [`replay`](super::replay). Deliberately naive, and
//! independent of the implementation.

use std::collections::{HashMap, HashSet};

use quorate_core::{AttemptStep, Idempotent, Position, Retention, ShardCommand};

/// The time for which a shard keeps a caller's key, in microseconds.
const KEY_TTL_US: i64 = 10 * 60 * 1_000_000;

struct Record {
    digest: [u8; 16],
    until: i64,
    is_claim: bool,
}

/// The attempts of one request ID. They matter only while its record has holders, or no answer.
#[derive(Default)]
struct Attempts {
    holders: HashSet<u64>,
    given_up: HashSet<u64>,
}

/// The IDs that one shard has seen.
#[derive(Default)]
pub struct Records {
    by_id: HashMap<[u8; 16], Record>,
    attempts: HashMap<[u8; 16], Attempts>,
    /// The grants that were corrected.
    spent: HashSet<Position>,
    /// The grants that were corrected before a restore. They stay spent, whatever ID the new cluster derives for them.
    spent_before_restore: HashSet<Position>,
}

impl Records {
    /// Marks the point from which the log is that of a restored cluster.
    pub fn restore(&mut self) {
        self.spent_before_restore = self.spent.clone();
    }

    /// Returns whether `operation` is executed at time `now`, and records it unless it `is_refused`, or
    /// `is_unstored` because it skips the record of its denial. An attempt that was given up executes nothing.
    pub fn admit(&mut self, operation: &Idempotent, now: i64, is_refused: bool, is_unstored: bool) -> bool {
        let (key, is_claim) = (operation.key(), operation.command().is_none());
        let until = match key.retention {
            Retention::KeyUntil(until) | Retention::Handle(until) => until.0,
            Retention::Key => now + KEY_TTL_US,
            request => now + request.ttl().expect("a request ID has a ttl").0,
        };
        let first = self.by_id.get(&key.id).filter(|first| now < first.until);
        let is_new = first.is_none_or(|first| first.digest == key.digest && first.is_claim && !is_claim);
        let attempts = self.attempts.entry(key.id).or_default();
        let is_tracked = first.is_none() || !attempts.holders.is_empty();
        let holder = match operation.options().and_then(|options| options.attempt) {
            Some(AttemptStep::Hold(number) | AttemptStep::HoldOrMoveOn(number)) => Some(number),
            Some(AttemptStep::GiveUp(number)) => {
                attempts.holders.remove(&number);
                attempts.given_up.extend((!is_refused).then_some(number));
                return false;
            }
            Some(_) => return false,
            None => None,
        };
        if is_tracked && holder.is_some_and(|number| attempts.given_up.contains(&number)) {
            return false;
        }
        let is_transient = operation.options().is_some_and(|options| options.transient);
        if is_tracked && !is_transient && !is_unstored && !is_refused {
            match holder {
                Some(number) => _ = attempts.holders.insert(number),
                None => attempts.holders.clear(),
            }
        }
        let corrected = match operation.command().map(ShardCommand::unwrapped) {
            Some(ShardCommand::Refund { receipt, .. } | ShardCommand::Settle { receipt, .. }) => Some(*receipt),
            _ => None,
        };
        let is_spent = corrected.is_some_and(|grant| self.spent_before_restore.contains(&grant));
        if !is_new || is_spent || is_refused || until <= now {
            return false;
        }
        self.spent.extend(corrected);
        if !is_unstored && !is_transient {
            self.by_id.insert(key.id, Record { digest: key.digest, until, is_claim });
        }
        true
    }
}
