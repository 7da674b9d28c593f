//! Computes the number of a hash's page, and the place where that page is stored.
//!
//! A *cut* is the number that the page would have if every page of this doubling were already split. Cuts are in hash
//! order, and a page covers one, two or four of them.

/// The number of pages, which determines the page of every hash.
#[derive(Clone, Copy, Debug)]
pub(super) struct PageCount {
    pub(super) pages: u32,
    /// The base-2 logarithm of `pages`, rounded down.
    pub(super) bits: u32,
    /// While the map is [halved](super::halving), the cut below which the pages are merged in pairs. Otherwise 0.
    pub(super) merged_below: u32,
}

/// Maps a hash to its position on the spiral, as a fraction of 2^64. For a hash at fraction `x` this is about
/// `2^x - 1`, and it is monotonic.
///
/// As a result, a range at the end of the spiral holds half as many keys as an equally long range at its start.
#[inline]
pub(super) fn spiral_position(hash: u64) -> u64 {
    let x = hash >> 34;
    // 11/16 x + 5/16 x² approximates 2^x - 1 closely enough.
    x * ((11 << 30) + 5 * x)
}

/// Returns the storage index of a page number. After a split, the lower half keeps the original index and the upper
/// half is appended.
#[inline]
pub(super) fn storage_index(number: u32) -> u32 {
    (number >> number.trailing_zeros()) / 2
}

impl PageCount {
    pub(super) fn new(pages: u32) -> PageCount {
        PageCount { pages, bits: pages.ilog2(), merged_below: 0 }
    }

    pub(super) fn is_halving(self) -> bool {
        self.merged_below > 0
    }

    pub(super) fn cuts(self) -> std::ops::Range<u32> {
        2 << self.bits..4 << self.bits
    }

    /// Returns the cut of a position on the spiral.
    #[inline]
    pub(super) fn cut_at(self, spiral_position: u64) -> u32 {
        self.cuts().start + (spiral_position >> (63 - self.bits)) as u32
    }

    /// Returns the base-2 logarithm of the number of cuts in the page that covers `cut`.
    #[inline]
    pub(super) fn width_at(self, cut: u32) -> u32 {
        u32::from(cut >= 2 * self.pages) + u32::from(cut < self.merged_below)
    }

    /// Returns the number of the page that holds `hash`, and the hash's offset in that page's range as a fraction of
    /// 2^64.
    #[inline]
    pub(super) fn page_of(self, hash: u64) -> (u32, u64) {
        let spiral_position = spiral_position(hash);
        let cut = self.cut_at(spiral_position);
        let width = self.width_at(cut);
        (cut >> width, spiral_position << (self.bits + 1 - width))
    }

    /// Returns the number of the page that follows page `number` in hash order.
    pub(super) fn after(self, number: u32) -> Option<u32> {
        let next = (number + 1) << (self.bits + 1 - number.ilog2());
        (next < self.cuts().end).then(|| next >> self.width_at(next))
    }
}
