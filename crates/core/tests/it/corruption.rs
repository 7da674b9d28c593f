//! Corrupt and malicious input: a bad snapshot is detected and never loaded, and no input causes a panic.

use proptest::prelude::*;
use quorate_core::*;
use quorate_law::log_generator::{LogGenerator, snapshot};

fn shard(seed: u64, batches: u64) -> Shard {
    let mut generator = LogGenerator::new(seed, 12);
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    for _ in 0..batches {
        let (term, index, batch) = generator.next_entry();
        let applied = shard.apply_log_entry(term, index, &batch, true).unwrap();
        generator.learn(&batch, &applied);
    }
    shard
}

fn restore(bytes: &[u8]) -> Result<Shard, SnapshotError> {
    let mut from = bytes;
    Shard::restore(&mut from)
}

#[test]
fn every_flipped_bit_of_a_snapshot_is_detected() {
    let mut bytes = snapshot(&shard(7, 40));
    assert!(restore(&bytes).is_ok());
    for at in 0..bytes.len() {
        for bit in 0..8 {
            bytes[at] ^= 1 << bit;
            assert!(restore(&bytes).is_err(), "flipping bit {bit} of byte {at} was not detected");
            bytes[at] ^= 1 << bit;
        }
    }
}

#[test]
fn every_truncation_of_a_snapshot_is_detected() {
    let bytes = snapshot(&shard(8, 40));
    for end in 0..bytes.len() {
        assert!(restore(&bytes[..end]).is_err(), "snapshot truncated to {end} of {} bytes was accepted", bytes.len());
    }
}

#[test]
fn restore_does_not_read_past_the_end_of_the_snapshot() {
    let shard = shard(9, 10);
    let mut bytes = snapshot(&shard);
    bytes.extend_from_slice(b"more");
    let mut from = bytes.as_slice();
    assert_eq!(Shard::restore(&mut from).unwrap().digest(), shard.digest());
    assert_eq!(from, b"more");
}

#[test]
fn reordered_or_missing_blocks_are_detected() {
    let bytes = snapshot(&shard(10, 40));
    let mut blocks = vec![];
    let mut rest = &bytes[8..];
    while let Some((length, _)) = rest.split_first_chunk::<4>() {
        let (block, after) = rest.split_at(16 + u32::from_le_bytes(*length) as usize);
        blocks.push(block);
        rest = after;
    }
    assert!(blocks.len() > 3);
    for at in 1..blocks.len() {
        let mut other = blocks.clone();
        other.swap(at - 1, at);
        assert!(restore(&[&bytes[..8], &other.concat()].concat()).is_err());
        let mut other = blocks.clone();
        other.remove(at);
        assert!(restore(&[&bytes[..8], &other.concat()].concat()).is_err());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_as_a_batch_never_panic(bytes: Vec<u8>) {
        if let Ok(batch) = ShardEntry::decode(&bytes) {
            let _ = Shard::new(ShardId(1), HashRange::WHOLE).apply_log_entry(Term(1), Index(1), &batch, true);
        }
    }

    #[test]
    fn corrupt_batches_never_panic_or_break_the_state(seed: u64, at: prop::sample::Index, byte: u8, cut: prop::sample::Index) {
        let mut generator = LogGenerator::new(seed, 5);
        let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
        for _ in 0..3 {
            let (term, index, batch) = generator.next_entry();
            let mut bytes = vec![];
            batch.encode(&mut bytes);
            let at = at.index(bytes.len());
            bytes[at] ^= byte;
            if let Ok(damaged) = ShardEntry::decode(&bytes) {
                let _ = shard.apply_log_entry(term, index, &damaged, true);
            }
            let _ = ShardEntry::decode(&bytes[..cut.index(bytes.len())]);
        }
        prop_assert!(restore(&snapshot(&shard)).is_ok());
    }

    #[test]
    fn arbitrary_bytes_as_a_snapshot_are_rejected(bytes: Vec<u8>) {
        prop_assert!(restore(&[b"QSNP\x01\0\0\0".as_slice(), &bytes].concat()).is_err());
    }
}
