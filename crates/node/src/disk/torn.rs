//! Simulates a torn write: after a power failure, each sector of an unsynced write may hold anything.

use rand::rngs::SmallRng;
use rand::{Rng, RngExt};

/// Bytes that a real disk writes or loses atomically.
const SECTOR_BYTES: usize = 512;

/// Returns the parts of an unsynced write that are on disk after a power failure, as (offset, bytes) pairs. Each sector
/// is randomly kept, filled with garbage, or omitted.
pub fn torn(at: usize, bytes: &[u8], random: &mut SmallRng) -> Vec<(usize, Vec<u8>)> {
    let (mut from, mut survivors) = (0, Vec::new());
    while from < bytes.len() {
        let sector_end = ((at + from) / SECTOR_BYTES + 1) * SECTOR_BYTES - at;
        let to = sector_end.min(bytes.len());
        let mut piece = bytes[from..to].to_vec();
        match random.random_range(0..8) {
            0..=3 => survivors.push((at + from, piece)),
            4 => {
                random.fill_bytes(&mut piece);
                survivors.push((at + from, piece));
            }
            _ => {}
        }
        from = to;
    }
    survivors
}
