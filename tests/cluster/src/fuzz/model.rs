//! Generates shard logs and shard states from a seed, for use as fuzz seeds.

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

/// Number of distinct keys in a generated log. Keys are numbered from 1.
pub(super) const KEYS: u64 = 12;

/// Returns the fingerprint that generated logs use for key number `key`.
pub(super) fn print(policy: PolicyId, key: u64) -> Fingerprint {
    logs::print(policy, key)
}

/// Generates a log of `entries` batches, and returns it together with the shard that applied it.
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
