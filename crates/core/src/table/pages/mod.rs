//! An ordered map that clones cheaply, grows without pauses, and releases memory as it shrinks.
//!
//! ```text
//! hash ─► number of its page: 6 7 8 9 10 11, of 6 pages ─► chunks: [64 pages][64 pages]… ─► slots by key
//! ```
//!
//! Each page holds the keys of one range of hashes. The page, and the approximate slot within it, are computed from the
//! hash and the page count rather than searched for. With `n` pages, the page numbers are `n` to `2n - 1`. To grow,
//! page `n` is split into pages `2n` and `2n + 1`; to shrink, such a pair is merged again. No operation therefore moves
//! more than one page.
//!
//! This scheme is known as spiral storage. The page that is split is always the largest, and page sizes have the same
//! distribution at any page count, so memory freed by one page fits another. It assumes uniformly distributed hashes.
//! Skewed hashes make some pages long, which is slower but still correct.
//!
//! Clones share chunks and pages, which are copied on write. After a shard's split, [`halving`] merges all pages in
//! hash order instead.
//!
//! Invariants: the keys in a page are sorted; there is at least one page; and the last chunk's entries beyond the last
//! page are empty.

mod count;
mod halving;

use std::sync::Arc;

use self::count::{PageCount, spiral_position, storage_index};
use super::key::Key;

/// The target average number of keys per page.
const KEYS_PER_PAGE: u64 = 32;
/// The page length above which the hashes must be skewed, so that the page is binary searched.
const BINARY_SEARCH_SLOTS: usize = 8 * KEYS_PER_PAGE as usize;
/// The number of slots by which a page's capacity grows.
const GROWTH_SLOTS: usize = 4;
/// The number of unused slots at which a page shrinks. A lower value would reallocate repeatedly as keys come and go.
const SHRINK_SLOTS: usize = 16;
/// The number of pages per chunk.
const PAGES_PER_CHUNK: usize = 64;

/// An entry of the map.
pub(crate) trait Slot: Clone {
    /// Returns the entry's key.
    fn key(&self) -> Key;
    /// Returns the placeholder that fills a page's unused capacity.
    fn unused() -> Self;
}

/// An ordered, copy-on-write map of entries `S`.
#[derive(Clone, Debug)]
pub(crate) struct Pages<S> {
    chunks: Vec<Arc<Chunk<S>>>,
    count: PageCount,
    len: u64,
    /// A hint for the location of the key last looked up: the storage index of an existing page, and a slot in it.
    last: (u32, u32),
}

type Chunk<S> = [Page<S>; PAGES_PER_CHUNK];

#[derive(Clone, Debug)]
struct Page<S> {
    /// The page's slots, of which the first `len` are in use.
    slots: Arc<[S]>,
    len: u32,
}

/// The location of a key, or the location at which it would be inserted.
struct Location<'a, S> {
    /// The page number.
    number: u32,
    page: &'a Page<S>,
    slot: usize,
    found: bool,
}

impl<S> Default for Page<S> {
    fn default() -> Self {
        Page { slots: Arc::default(), len: 0 }
    }
}

impl<S: Slot> Default for Pages<S> {
    fn default() -> Self {
        Pages { chunks: vec![empty_chunk()], count: PageCount::new(1), len: 0, last: (0, 0) }
    }
}

fn empty_chunk<S: Slot>() -> Arc<Chunk<S>> {
    Arc::new(std::array::from_fn(|_| Page::default()))
}

/// Returns the page at a storage index.
#[inline]
fn page_at<S>(chunks: &[Arc<Chunk<S>>], storage_index: u32) -> &Page<S> {
    &chunks[storage_index as usize / PAGES_PER_CHUNK][storage_index as usize % PAGES_PER_CHUNK]
}

impl<S: Slot> Page<S> {
    /// Creates a page with these slots and a little spare capacity.
    fn of(slots: &[S]) -> Self {
        Page { slots: Self::allocate(slots, slots.len().next_multiple_of(GROWTH_SLOTS)), len: slots.len() as u32 }
    }

    /// Returns `capacity` slots that begin with `used`. This is several times faster than collecting a chain.
    fn allocate(used: &[S], capacity: usize) -> Arc<[S]> {
        let mut slots: Arc<[S]> = std::iter::repeat_n(S::unused(), capacity).collect();
        Arc::make_mut(&mut slots)[..used.len()].clone_from_slice(used);
        slots
    }

    fn used(&self) -> &[S] {
        &self.slots[..self.len as usize]
    }

    fn insert(&mut self, at: usize, slot: S) {
        let len = self.len as usize;
        if len == self.slots.len() {
            self.slots = Self::allocate(&self.slots, len + GROWTH_SLOTS);
        }
        let slots = Arc::make_mut(&mut self.slots);
        slots[at..=len].rotate_right(1);
        slots[at] = slot;
        self.len += 1;
    }

    fn remove(&mut self, at: usize) -> S {
        let len = self.len as usize;
        let slots = Arc::make_mut(&mut self.slots);
        let slot = std::mem::replace(&mut slots[at], S::unused());
        slots[at..len].rotate_left(1);
        self.len -= 1;
        self.release_spare_memory();
        slot
    }

    /// Shrinks the page if it has many unused slots.
    fn release_spare_memory(&mut self) {
        if self.slots.len() >= self.len as usize + SHRINK_SLOTS {
            *self = Page::of(self.used());
        }
    }

    /// Removes the slot at `first`, and the slots after it and before `end` for which `should_remove` returns `true`.
    /// Visits each slot once, in order. Returns the number removed.
    fn remove_where(&mut self, first: usize, end: usize, mut should_remove: impl FnMut(&S) -> bool) -> usize {
        let len = self.len as usize;
        let slots = &mut Arc::make_mut(&mut self.slots)[..len];
        let mut kept = first;
        for at in first + 1..end {
            if !should_remove(&slots[at]) {
                slots.swap(kept, at);
                kept += 1;
            }
        }
        let gone = end - kept;
        slots[kept..].rotate_left(gone);
        slots[len - gone..].fill(S::unused());
        self.len -= gone as u32;
        self.release_spare_memory();
        gone
    }

    /// Estimates a hash's slot, assuming uniform hashes. `rest` is the hash's offset in the page's range, as a fraction
    /// of 2^64.
    #[inline]
    fn guess(&self, rest: u64) -> usize {
        (((rest >> 32) * u64::from(self.len)) >> 32) as usize
    }

    /// Returns the slot that holds `key` or at which it would be inserted, and whether the key is present.
    #[inline]
    fn find(&self, key: Key, rest: u64) -> (usize, bool) {
        let used = self.used();
        let sought = key.fingerprint.table;
        let below = |slot: &S| slot.key().fingerprint.table < sought;
        let mut at = self.guess(rest);
        if used.len() > BINARY_SEARCH_SLOTS {
            at = used.partition_point(|slot| slot.key() < key);
        } else if used.get(at).is_some_and(below) {
            // The estimate is off by a few slots at most, so scan up or down to the first slot whose hash is not lower.
            at += 1;
            while used.get(at).is_some_and(below) {
                at += 1;
            }
        } else {
            while at > 0 && !below(&used[at - 1]) {
                at -= 1;
            }
        }
        while let Some(slot) = used.get(at) {
            let found = slot.key();
            if found == key {
                return (at, true);
            }
            if found > key {
                break;
            }
            at += 1;
        }
        (at, false)
    }
}

impl<S: Slot> Pages<S> {
    /// Returns the number of keys.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Locates a key. Borrows only the chunks, so that the caller can update the location hint while it holds the
    /// result.
    #[inline]
    fn find(chunks: &[Arc<Chunk<S>>], count: PageCount, key: Key) -> Location<'_, S> {
        let (number, rest) = count.page_of(key.fingerprint.table);
        let page = page_at(chunks, storage_index(number));
        let (slot, found) = page.find(key, rest);
        Location { number, page, slot, found }
    }

    /// Returns the page at a storage index for modification, first copying its chunk if a clone shares it.
    #[inline(always)]
    fn page_mut(&mut self, storage_index: u32) -> &mut Page<S> {
        &mut Arc::make_mut(&mut self.chunks[storage_index as usize / PAGES_PER_CHUNK])
            [storage_index as usize % PAGES_PER_CHUNK]
    }

    /// Returns the entry for `key`.
    pub(crate) fn get(&self, key: Key) -> Option<&S> {
        let location = Self::find(&self.chunks, self.count, key);
        if location.found { location.page.slots.get(location.slot) } else { None }
    }

    /// Returns the entry for `key`, and caches its location to speed up a following `put`.
    #[inline(always)]
    pub(crate) fn lookup(&mut self, key: Key) -> Option<&S> {
        let location = Self::find(&self.chunks, self.count, key);
        self.last = (storage_index(location.number), location.slot as u32);
        if location.found { location.page.slots.get(location.slot) } else { None }
    }

    /// Returns the entry for `key` for modification, and caches its location. The caller must not change the entry's key.
    pub(crate) fn get_mut(&mut self, key: Key) -> Option<&mut S> {
        let cached = page_at(&self.chunks, self.last.0).used().get(self.last.1 as usize);
        if cached.is_none_or(|slot| slot.key() != key) {
            self.lookup(key)?;
        }
        let (storage_index, at) = self.last;
        Some(&mut Arc::make_mut(&mut self.page_mut(storage_index).slots)[at as usize])
    }

    /// Inserts an entry and returns the entry that it replaced.
    #[inline(always)]
    pub(crate) fn put(&mut self, slot: S) -> Option<S> {
        let (storage_index, at) = self.last;
        let page = self.page_mut(storage_index);
        if page.used().get(at as usize).is_some_and(|found| found.key() == slot.key()) {
            return Some(std::mem::replace(&mut Arc::make_mut(&mut page.slots)[at as usize], slot));
        }
        self.put_anywhere(slot)
    }

    #[inline(never)]
    fn put_anywhere(&mut self, slot: S) -> Option<S> {
        let Location { number, slot: at, found, .. } = Self::find(&self.chunks, self.count, slot.key());
        let page = self.page_mut(storage_index(number));
        if found {
            return Some(std::mem::replace(&mut Arc::make_mut(&mut page.slots)[at], slot));
        }
        page.insert(at, slot);
        self.len += 1;
        if self.len > KEYS_PER_PAGE * u64::from(self.count.pages) && !self.count.is_halving() {
            self.add_page();
        }
        None
    }

    /// Removes and returns the entry for `key`.
    pub(crate) fn remove(&mut self, key: Key) -> Option<S> {
        let Location { number, slot, found, .. } = Self::find(&self.chunks, self.count, key);
        if !found {
            return None;
        }
        let slot = self.page_mut(storage_index(number)).remove(slot);
        self.gone(1);
        Some(slot)
    }

    /// Subtracts removed keys from the length, and merges pages if the map has become sparse.
    fn gone(&mut self, keys: usize) {
        self.len -= keys as u64;
        // Halving can leave the map much too sparse, and no call may then merge all the surplus at once.
        for _ in 0..keys {
            if self.len >= KEYS_PER_PAGE * 3 / 4 * u64::from(self.count.pages - 1) || self.count.is_halving() {
                break;
            }
            self.drop_page();
        }
    }

    /// Visits up to `max` entries in order, starting at `from`, and removes those for which `should_remove` returns
    /// `true`. Returns the number visited and the last key visited.
    pub(crate) fn remove_where(
        &mut self,
        from: Key,
        max: usize,
        mut should_remove: impl FnMut(&S) -> bool,
    ) -> (usize, Key) {
        let Location { mut number, slot: mut begin, .. } = Self::find(&self.chunks, self.count, from);
        let (mut seen, mut last, mut gone) = (0, from, 0);
        while seen < max {
            let used = page_at(&self.chunks, storage_index(number)).used();
            let end = used.len().min(begin + max - seen);
            if begin < end {
                last = used[end - 1].key();
                // Borrow the page mutably only if something is removed, to avoid copying a shared page.
                if let Some(first) = used[begin..end].iter().position(&mut should_remove) {
                    gone += self.page_mut(storage_index(number)).remove_where(begin + first, end, &mut should_remove);
                }
                seen += end - begin;
            }
            begin = 0;
            match self.count.after(number) {
                Some(next) => number = next,
                None => break,
            }
        }
        self.gone(gone);
        (seen, last)
    }

    /// Prefetches the memory that lookups of `keys` will most likely read. Changes nothing. Real lookups wait for one
    /// cache miss after another; these loads are independent, so their misses overlap.
    pub(crate) fn prefetch(&self, keys: impl Iterator<Item = Key>) {
        let read = keys.fold(0, |read, key| {
            let (number, rest) = self.count.page_of(key.fingerprint.table);
            let page = page_at(&self.chunks, storage_index(number));
            let slot = page.slots.get(page.guess(rest)).map_or(0, |slot| slot.key().fingerprint.table);
            read ^ slot ^ Arc::strong_count(&page.slots) as u64
        });
        std::hint::black_box(read);
    }

    /// Splits the lowest-numbered page in two.
    fn add_page(&mut self) {
        let PageCount { pages: first, bits, .. } = self.count;
        let cut = self.page_mut(storage_index(first));
        let used = cut.used();
        let (lower, upper) = used
            .split_at(used.partition_point(|slot| spiral_position(slot.key().fingerprint.table) << bits >> 63 == 0));
        let (lower, upper) = (Page::of(lower), Page::of(upper));
        *cut = lower;
        if first as usize / PAGES_PER_CHUNK == self.chunks.len() {
            self.chunks.push(empty_chunk());
        }
        *self.page_mut(first) = upper;
        self.count = PageCount::new(first + 1);
    }

    /// Merges the two highest-numbered pages.
    fn drop_page(&mut self) {
        let first = self.count.pages - 1;
        self.merge_into(first);
        self.truncate(first);
    }

    /// Merges pages `2 * number` and `2 * number + 1` into page `number`. The caller must update the page count.
    fn merge_into(&mut self, number: u32) {
        let upper = std::mem::take(self.page_mut(number));
        let lower = self.page_mut(storage_index(number));
        *lower = Page::of(&[lower.used(), upper.used()].concat());
    }

    /// Lowers the page count, once the pages that no longer exist have been merged.
    fn truncate(&mut self, pages: u32) {
        self.count = PageCount::new(pages);
        self.last = (0, 0);
        self.chunks.truncate((pages as usize).div_ceil(PAGES_PER_CHUNK));
        self.chunks.shrink_to(2 * self.chunks.len());
    }

    /// Iterates over the entries in key order, starting at `key`.
    pub(crate) fn from(&self, key: Key) -> Iter<'_, S> {
        let Location { number, page, slot, .. } = Self::find(&self.chunks, self.count, key);
        Iter { pages: self, number, slots: page.used()[slot..].iter() }
    }
}

/// An iterator over a map's entries in key order.
#[derive(Debug)]
pub(crate) struct Iter<'a, S> {
    pages: &'a Pages<S>,
    /// The number of the page that `slots` iterates over.
    number: u32,
    slots: std::slice::Iter<'a, S>,
}

impl<'a, S: Slot> Iterator for Iter<'a, S> {
    type Item = &'a S;

    fn next(&mut self) -> Option<&'a S> {
        loop {
            if let Some(slot) = self.slots.next() {
                return Some(slot);
            }
            self.number = self.pages.count.after(self.number)?;
            self.slots = page_at(&self.pages.chunks, storage_index(self.number)).used().iter();
        }
    }
}

#[cfg(test)]
mod tests;
