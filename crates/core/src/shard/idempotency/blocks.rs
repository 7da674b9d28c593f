//! An ordered map of short byte strings, packed into blocks that clones share.
//!
//! ```text
//! block = (key:24  part(value))*        in order of key
//! chunk = (lower bound ─► block)*       map = (lower bound ─► chunk)*
//! ```
//!
//! A change copies its block only if that is shared. Records come and go at the ends of their order, so a snapshot that is
//! being written keeps sharing nearly all blocks. A clone visits only the chunks, because it is made on the serving thread
//! and a full budget has half a million blocks.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::Arc;

use crate::codec::Reader;
use crate::varint::put_uint;

/// The size above which a block is halved. The lower half then just fits one of the allocator's size classes.
const BLOCK_BYTES: usize = 4096;
/// The step in which a block's capacity follows its length.
const GROWTH_BYTES: usize = 256;
/// The number of blocks above which a chunk is halved. Unit tests reach several chunks with few blocks.
const CHUNK_BLOCKS: usize = if cfg!(test) { 3 } else { 512 };

pub(super) type BlockKey = [u8; 24];

/// A key as numbers, which compare in the same order but faster.
type Rank = [u64; 3];

#[inline]
fn rank(key: &BlockKey) -> Rank {
    std::array::from_fn(|at| u64::from_be_bytes(key.as_chunks().0[at]))
}

type Chunk = BTreeMap<Rank, Arc<Vec<u8>>>;

/// Invariants:
/// - No block is empty, and its keys are from its own bound to below the next block's.
/// - No chunk is empty, and its bound is that of its first block.
#[derive(Clone, Debug, Default)]
pub(super) struct Blocks(BTreeMap<Rank, Arc<Chunk>>);

/// One entry of a block.
pub(super) struct Entry<'a> {
    pub(super) key: BlockKey,
    pub(super) value: &'a [u8],
    span: Range<usize>,
}

fn entries(block: &[u8]) -> impl Iterator<Item = Entry<'_>> {
    let mut reader = Reader::new(block);
    std::iter::from_fn(move || {
        let start = block.len() - reader.left();
        let key = reader.array().ok()?;
        let value = reader.part().expect("a block holds whole entries").rest();
        Some(Entry { key, value, span: start..block.len() - reader.left() })
    })
}

/// Returns the span of `key` in `block`, or the empty one at which it belongs.
fn span_of(block: &[u8], key: &BlockKey) -> Range<usize> {
    match entries(block).find(|entry| rank(&entry.key) >= rank(key)) {
        Some(entry) if entry.key == *key => entry.span,
        Some(next) => next.span.start..next.span.start,
        None => block.len()..block.len(),
    }
}

/// Iterates over the parts that can have keys from `key` on. It searches a second time only if the first part is passed.
fn parts_from<T>(parts: &BTreeMap<Rank, Arc<T>>, key: Rank) -> impl Iterator<Item = &T> {
    let later = std::iter::once_with(move || parts.range((Bound::Excluded(key), Bound::Unbounded))).flatten();
    parts.range(..=key).next_back().into_iter().chain(later).map(|(_, part)| &**part)
}

impl Blocks {
    fn blocks(&self) -> impl DoubleEndedIterator<Item = &Arc<Vec<u8>>> {
        self.0.values().flat_map(|chunk| chunk.values())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Entry<'_>> {
        self.blocks().flat_map(|block| entries(block))
    }

    /// Iterates over the entries whose keys are at least `key`.
    pub(super) fn from(&self, key: BlockKey) -> impl Iterator<Item = Entry<'_>> {
        let key = rank(&key);
        let blocks = parts_from(&self.0, key).flat_map(move |chunk| parts_from(chunk, key));
        blocks.flat_map(|block| entries(block)).skip_while(move |entry| rank(&entry.key) < key)
    }

    /// Returns the first entry whose key is at least `key`.
    pub(super) fn seek(&self, key: &BlockKey) -> Option<Entry<'_>> {
        self.from(*key).next()
    }

    pub(super) fn first_key(&self) -> Option<BlockKey> {
        self.blocks().next()?.first_chunk().copied()
    }

    pub(super) fn last_key(&self) -> Option<BlockKey> {
        Some(entries(self.blocks().next_back()?).last()?.key)
    }

    /// Sets the value of `key`, or removes it.
    pub(super) fn set(&mut self, key: &BlockKey, value: Option<&[u8]>) {
        let Some((&bound, chunk)) = self.0.range_mut(..=rank(key)).next_back() else {
            // The first block takes the keys below all bounds.
            let mut first = self.0.pop_first().map(|(_, chunk)| chunk).unwrap_or_default();
            let chunk = Arc::make_mut(&mut first);
            let block = chunk.pop_first().map(|(_, block)| block).unwrap_or_default();
            chunk.insert(Rank::default(), block);
            self.0.insert(Rank::default(), first);
            return self.set(key, value);
        };
        let chunk = Arc::make_mut(chunk);
        set_in_chunk(chunk, key, value);
        let first = chunk.keys().next().copied();
        if chunk.len() > CHUNK_BLOCKS {
            let middle = *chunk.keys().nth(chunk.len() / 2).expect("the chunk is not empty");
            let upper = chunk.split_off(&middle);
            self.0.insert(middle, Arc::new(upper));
        } else if first != Some(bound) {
            // The chunk has lost its first block, and stays only if it has another.
            let chunk = self.0.remove(&bound);
            self.0.extend(first.zip(chunk));
        }
    }
}

/// Sets or removes a key that is not below the bound of `chunk`.
fn set_in_chunk(chunk: &mut Chunk, key: &BlockKey, value: Option<&[u8]>) {
    let (&bound, block) = chunk.range_mut(..=rank(key)).next_back().expect("a chunk has a block at its bound");
    let block = Arc::make_mut(block);
    let span = span_of(block, key);
    block.drain(span.clone());
    if let Some(value) = value {
        let end = block.len();
        // The value's length takes at most three bytes.
        block.reserve_exact((end + key.len() + 3 + value.len()).next_multiple_of(GROWTH_BYTES) - end);
        block.extend_from_slice(key);
        put_uint(block, value.len() as u64);
        block.extend_from_slice(value);
        block[span.start..].rotate_left(end - span.start);
    }
    let upper = halve_if_large(block);
    if block.is_empty() {
        chunk.remove(&bound);
    } else if block.capacity() - block.len() > GROWTH_BYTES {
        // The allocator would answer `shrink_to_fit` with the same memory.
        *block = block.clone();
    }
    chunk.extend(upper);
}

/// Removes the upper half of a block that has grown too large, and returns it with its bound.
fn halve_if_large(block: &mut Vec<u8>) -> Option<(Rank, Arc<Vec<u8>>)> {
    if block.len() <= BLOCK_BYTES {
        return None;
    }
    let Entry { key, span, .. } = entries(block).skip(1).find(|entry| entry.span.end > BLOCK_BYTES / 2)?;
    Some((rank(&key), Arc::new(block.split_off(span.start))))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn change_copies_one_chunk_and_removals_leave_none() {
        let mut blocks = Blocks::default();
        for byte in 0..20 {
            blocks.set(&[byte; 24], Some(&[0; 3000]));
        }
        let clone = blocks.clone();
        assert_eq!((blocks.0.len(), blocks.blocks().count()), (10, 20));
        blocks.set(&[7; 24], Some(&[1]));
        assert_eq!(blocks.0.values().filter(|chunk| Arc::strong_count(chunk) == 1).count(), 1);
        for (removed, byte) in (1..).zip((0..20).map(|step| step * 7 % 20)) {
            blocks.set(&[byte; 24], None);
            assert_eq!(blocks.from([0; 24]).count(), 20 - removed);
            assert!(blocks.0.iter().all(|(bound, chunk)| chunk.keys().next() == Some(bound)));
        }
        assert_eq!((blocks.0.len(), clone.iter().count()), (0, 20));
    }

    proptest! {
        #[test]
        fn blocks_agree_with_a_b_tree(
            changes in prop::collection::vec((any::<u8>(), prop::option::of(0..600_usize)), 0..300),
        ) {
            let (mut blocks, mut model) = (Blocks::default(), BTreeMap::new());
            for (byte, length) in changes {
                let (key, value) = ([byte; 24], length.map(|length| vec![byte; length]));
                let shared = (byte % 2 == 0).then(|| blocks.clone());
                blocks.set(&key, value.as_deref());
                prop_assert!(shared.is_none_or(|old| old.iter().map(|entry| entry.key).eq(model.keys().copied())));
                match value {
                    Some(value) => model.insert(key, value),
                    None => model.remove(&key),
                };
                prop_assert_eq!(blocks.seek(&key).map(|entry| entry.key), model.range(key..).next().map(|(key, _)| *key));
                prop_assert_eq!(blocks.first_key(), model.keys().next().copied());
                prop_assert_eq!(blocks.last_key(), model.keys().next_back().copied());
            }
            prop_assert!(blocks.blocks().all(|block| block.len() <= BLOCK_BYTES));
            prop_assert!(blocks.blocks().all(|block| block.capacity() <= block.len() + GROWTH_BYTES));
            prop_assert!(blocks.iter().map(|entry| (entry.key, entry.value.to_vec())).eq(model));
        }
    }
}
