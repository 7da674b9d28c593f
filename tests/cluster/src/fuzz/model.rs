//! The histories that the core's own tests draw, for bytes to draw them: checks held against the law, and logs of everything.

#![allow(missing_docs, unreachable_pub, dead_code, reason = "they are written for tests, which use all of it")]
#![allow(clippy::unwrap_used, clippy::too_many_arguments, reason = "the same")]

#[path = "../../../../crates/core/tests/model/history.rs"]
pub(super) mod history;
#[path = "../../../../crates/core/tests/history/mod.rs"]
mod logs;
#[path = "../../../../crates/core/tests/model/random.rs"]
pub(super) mod random;
#[path = "../../../../crates/core/tests/model/subject.rs"]
mod subject;

use quorate_core::{Arc, Batch, Fingerprint, PolicyId, Shard, ShardId};

/// Keys of a log, from 1.
pub(super) const KEYS: u64 = 12;

/// The key of that number, as logs have it.
pub(super) fn print(policy: PolicyId, key: u64) -> Fingerprint {
    logs::print(policy, key)
}

/// A shard as it is after so many entries of a log, and those.
fn live(seed: u64, entries: usize) -> (Shard, Vec<Batch>) {
    let (mut history, mut shard) = (logs::History::new(seed, KEYS), Shard::new(ShardId(1), Arc::WHOLE));
    let entry = |_| {
        let (term, index, batch) = history.batch();
        let applied = shard.apply(term, index, &batch, true);
        history.learn(&batch, &applied);
        batch
    };
    let batches = (0..entries).map(entry).collect();
    (shard, batches)
}

pub(super) fn batches(seed: u64, entries: usize) -> Vec<Batch> {
    live(seed, entries).1
}

pub(super) fn shard(seed: u64, entries: usize) -> Shard {
    live(seed, entries).0
}
