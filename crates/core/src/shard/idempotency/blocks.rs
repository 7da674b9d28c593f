//! An ordered map of short byte strings, packed into blocks that clones share.
//!
//! ```text
//! block = (key:24  part(value))*        in order of key; the map names each block by its first key
//! ```
//!
//! A change copies one block. Records come and go at the ends of their order, so a snapshot that is being written keeps
//! sharing nearly all blocks.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use crate::codec::Reader;
use crate::varint::put_uint;

/// The size above which a block is halved.
const BLOCK_BYTES: usize = 4096;

pub(super) type BlockKey = [u8; 24];

/// Invariant: no block is empty.
#[derive(Clone, Debug, Default)]
pub(super) struct Blocks(BTreeMap<BlockKey, Arc<[u8]>>);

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
    match entries(block).find(|entry| entry.key >= *key) {
        Some(entry) if entry.key == *key => entry.span,
        Some(next) => next.span.start..next.span.start,
        None => block.len()..block.len(),
    }
}

impl Blocks {
    pub(super) fn iter(&self) -> impl Iterator<Item = Entry<'_>> {
        self.0.values().flat_map(|block| entries(block))
    }

    /// Returns the first entry whose key is at least `key`.
    pub(super) fn seek(&self, key: &BlockKey) -> Option<Entry<'_>> {
        let blocks = self.0.range(self.block_of(key)?..);
        blocks.flat_map(|(_, block)| entries(block)).find(|entry| entry.key >= *key)
    }

    pub(super) fn first_key(&self) -> Option<BlockKey> {
        self.0.first_key_value().map(|(key, _)| *key)
    }

    pub(super) fn last_key(&self) -> Option<BlockKey> {
        Some(entries(self.0.last_key_value()?.1).last()?.key)
    }

    /// Sets the value of `key`, or removes it.
    pub(super) fn set(&mut self, key: &BlockKey, value: Option<&[u8]>) {
        let old = self.block_of(key).and_then(|first| self.0.remove(&first)).unwrap_or_default();
        let span = span_of(&old, key);
        let mut new = Vec::with_capacity(old.len() + value.map_or(0, |value| 32 + value.len()));
        new.extend_from_slice(&old[..span.start]);
        if let Some(value) = value {
            new.extend_from_slice(key);
            put_uint(&mut new, value.len() as u64);
            new.extend_from_slice(value);
        }
        new.extend_from_slice(&old[span.end..]);
        let mut middle = new.len();
        if new.len() > BLOCK_BYTES {
            middle = entries(&new).map(|entry| entry.span.end).find(|end| 2 * end >= new.len()).unwrap_or(middle);
        }
        for block in [&new[..middle], &new[middle..]] {
            if let Some(first) = block.first_chunk() {
                self.0.insert(*first, block.into());
            }
        }
    }

    /// Returns the first key of the block in which `key` belongs.
    fn block_of(&self, key: &BlockKey) -> Option<BlockKey> {
        self.0.range(..=*key).next_back().map(|(first, _)| *first).or_else(|| self.first_key())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn blocks_agree_with_a_b_tree(
            changes in prop::collection::vec((any::<u8>(), prop::option::of(0..600_usize)), 0..300),
        ) {
            let (mut blocks, mut model) = (Blocks::default(), BTreeMap::new());
            for (byte, length) in changes {
                let (key, value) = ([byte; 24], length.map(|length| vec![byte; length]));
                blocks.set(&key, value.as_deref());
                match value {
                    Some(value) => model.insert(key, value),
                    None => model.remove(&key),
                };
                prop_assert_eq!(blocks.seek(&key).map(|entry| entry.key), model.range(key..).next().map(|(key, _)| *key));
                prop_assert_eq!(blocks.last_key(), model.keys().next_back().copied());
            }
            prop_assert!(blocks.0.values().all(|block| block.len() <= BLOCK_BYTES));
            prop_assert!(blocks.iter().map(|entry| (entry.key, entry.value.to_vec())).eq(model));
        }
    }
}
