//! Halves the number of pages behind a sweep that drops half of the keys, as after a split.
//!
//! Half-empty pages would be allocated in smaller sizes than those that are freed, so the allocator could reuse little,
//! and the process would nearly double in size. Two of them merged have the usual size. The map's own merging does not
//! help, because it goes against the sweep's order.
//!
//! The page count stays the same until all pairs are merged.

use super::count::spiral_position;
use super::{Key, Pages, Slot};

impl<S: Slot> Pages<S> {
    /// Starts to halve the map, unless that is in progress. The caller must finish it with
    /// [`halve_before`](Self::halve_before).
    pub(crate) fn start_halving(&mut self) {
        if self.count.is_halving() || self.count.pages < 2 {
            return;
        }
        if self.count.pages % 2 == 1 {
            self.drop_page();
        }
        self.count.merged_below = self.count.cuts().start;
    }

    /// Merges the pairs of pages before `key`, or all remaining ones, if the map is being halved.
    pub(crate) fn halve_before(&mut self, key: Option<Key>) {
        if !self.count.is_halving() {
            return;
        }
        let last = self.count.cuts().end;
        let end = key.map_or(last, |key| self.count.cut_at(spiral_position(key.fingerprint.table)));
        while self.count.merged_below < last {
            let cut = self.count.merged_below;
            let width = self.count.width_at(cut) + 1;
            if cut + (1 << width) > end {
                return;
            }
            self.merge_into(cut >> width);
            self.count.merged_below += 1 << width;
        }
        self.truncate(self.count.pages / 2);
    }
}
