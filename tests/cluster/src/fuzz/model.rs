//! Generates shard logs and shard states from a seed, for use as fuzz seeds.

use quorate_core::{HashRange, Shard, ShardEntry, ShardId};
use quorate_law::log_generator::LogGenerator;

/// Number of distinct keys in a generated log. Keys are numbered from 1.
pub(super) const KEYS: u64 = 12;

/// Generates a log of `entries` batches, and returns it together with the shard that applied it.
fn live(seed: u64, entries: usize) -> (Shard, Vec<ShardEntry>) {
    let (mut generator, mut shard) = (LogGenerator::new(seed, KEYS), Shard::new(ShardId(1), HashRange::WHOLE));
    let entry = |_| {
        let (term, index, batch) = generator.next_entry();
        let applied = shard.apply_log_entry(term, index, &batch, true).expect("every shard accepts the first version");
        generator.learn(&batch, &applied);
        batch
    };
    let batches = (0..entries).map(entry).collect();
    (shard, batches)
}

pub(super) fn batches(seed: u64, entries: usize) -> Vec<ShardEntry> {
    live(seed, entries).1
}

pub(super) fn shard(seed: u64, entries: usize) -> Shard {
    live(seed, entries).0
}
