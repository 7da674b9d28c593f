//! A key's lots of credits, with the sums that a check needs, so that its work does not grow with their number.
//!
//! A lot that expires or is voided keeps its units, which then count as lost. So an expiry changes no state.
//!
//! Invariants:
//! - The lots are in spending order.
//! - A lot of which a partial void has not collected all units has none left.
//! - The sums follow from the lots. They are not stored, and only [`Lots::edit`] and [`Lots::edit_all`] change a lot.

use std::ops::Deref;

use crate::caps;
use crate::digest::{Hash, Part};
use crate::ids::Position;
use crate::units::Stamp;

/// The time of an event that does not happen.
pub(crate) const NEVER: Stamp = Stamp(i64::MAX);

/// The accounted sizes of the parts of a wallet, without the text of IDs. They are part of how commands decide.
pub(in crate::limit) struct Sizes {
    pub(in crate::limit) wallet: u64,
    pub(in crate::limit) lot: u64,
    pub(in crate::limit) draw: u64,
    pub(in crate::limit) closed: u64,
}

/// The format of a wallet. A shard of version 7 upgrades a wallet when it first changes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Format {
    /// It has no log positions, times of adding or partial voids.
    #[default]
    Version6,
    Version7,
}

impl Format {
    pub(in crate::limit) const fn sizes(self) -> Sizes {
        match self {
            Format::Version6 => Sizes { wallet: 64, lot: 80, draw: 32, closed: 64 },
            Format::Version7 => Sizes { wallet: 128, lot: 96, draw: 48, closed: 80 },
        }
    }
}

const PARTIAL_VOID_BYTES: u64 = 32;
const _: () = assert!(size_of::<Lot>() as u64 <= Format::Version7.sizes().lot);
const _: () = assert!(size_of::<Draw>() as u64 <= Format::Version7.sizes().draw);
const _: () = assert!(size_of::<PartialVoid>() as u64 <= PARTIAL_VOID_BYTES);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lot {
    pub(crate) id: Box<str>,
    /// 0 if the ID was voided first, wholly or in part.
    pub(crate) units: u64,
    pub(crate) left: u64,
    /// [`NEVER`] if the lot has not been added, or was added below version 7.
    pub(crate) added_at: Stamp,
    pub(crate) expires: Stamp,
    pub(crate) voided_at: Stamp,
    /// The time from which [`caps::LOT_ID_TTL`] counts.
    pub(crate) idle_from: Stamp,
    pub(crate) draws: Box<[Draw]>,
    pub(crate) partial_void: Option<Box<PartialVoid>>,
}

/// The units that one total has taken from a lot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Draw {
    pub(crate) account: u64,
    pub(crate) units: u64,
    pub(crate) last: Moment,
}

/// The time and the log position of a command. A wallet of version 6 has the default position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Moment {
    pub(crate) time: Stamp,
    pub(crate) position: Position,
}

/// The largest partial void that a lot has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartialVoid {
    pub(crate) units: u64,
    /// The units that it has taken from the lot.
    pub(crate) collected: u64,
    pub(crate) at: Stamp,
}

impl Lot {
    pub(in crate::limit) fn new(id: &str, units: u64, expires: Stamp, t: Stamp) -> Lot {
        Lot {
            id: id.into(),
            units,
            left: units,
            added_at: NEVER,
            expires,
            voided_at: NEVER,
            idle_from: expires.max(t),
            draws: Box::default(),
            partial_void: None,
        }
    }

    pub(crate) fn is_live(&self, t: Stamp) -> bool {
        t < self.expires && self.voided_at == NEVER
    }

    /// Returns whether only a partial void has named the ID, so that the lot can still be added.
    pub(crate) fn is_awaited(&self) -> bool {
        self.units == 0 && self.voided_at == NEVER
    }

    pub(in crate::limit) fn available(&self, t: Stamp) -> u64 {
        if self.is_live(t) { self.left } else { 0 }
    }

    fn unvoided(&self) -> u64 {
        if self.voided_at == NEVER { self.left } else { 0 }
    }

    pub(crate) fn collected(&self) -> u64 {
        self.partial_void.as_ref().map_or(0, |void| void.collected)
    }

    /// Returns the units that a partial void will take if they return to the lot.
    pub(in crate::limit) fn uncollected(&self) -> u64 {
        self.partial_void.as_ref().map_or(0, |void| void.units.min(self.units) - void.collected)
    }

    /// Gives a partial void what it lacks, as far as the lot has units left.
    pub(in crate::limit) fn collect(&mut self) {
        let units = self.uncollected().min(self.left);
        if let Some(void) = &mut self.partial_void {
            void.collected += units;
            self.left -= units;
        }
    }

    pub(in crate::limit) fn draw_of(&self, account: u64) -> Option<usize> {
        self.draws.iter().position(|draw| draw.account == account)
    }

    pub(in crate::limit) fn forget_at(&self) -> Stamp {
        if self.draws.is_empty() { Stamp(self.idle_from.0.saturating_add(caps::LOT_ID_TTL.0)) } else { NEVER }
    }

    /// Returns whether a decoded lot has no more units than were added.
    pub(in crate::limit) fn adds_up(&self) -> bool {
        let kept = self.left.saturating_add(self.collected());
        let units = self.draws.iter().map(|draw| draw.units).fold(kept, u64::saturating_add);
        units <= self.units
            && self.units <= caps::UNITS
            && self.partial_void.as_ref().is_none_or(|void| void.collected <= void.units)
            && (self.left == 0 || self.uncollected() == 0)
    }

    fn bytes(&self, format: Format) -> u32 {
        let Sizes { lot, draw, .. } = format.sizes();
        let partial_void = if self.partial_void.is_some() { PARTIAL_VOID_BYTES } else { 0 };
        (lot + self.id.len() as u64 + draw * self.draws.len() as u64 + partial_void) as u32
    }

    /// Adds the fields of version 6 to `hash`.
    fn hash(&self, hash: Hash) -> Hash {
        let hash = hash.bytes(self.id.as_bytes()).word(self.units).word(self.left);
        let hash = hash.word(self.expires.0 as u64).word(self.voided_at.0 as u64).word(self.idle_from.0 as u64);
        self.draws
            .iter()
            .fold(hash, |hash, draw| hash.word(draw.account).word(draw.units).word(draw.last.time.0 as u64))
    }

    /// Returns the lot's part of [`Lots::digest`], which version 6 does not use.
    fn digest(&self, format: Format) -> u64 {
        if format == Format::Version6 {
            return 0;
        }
        let mut hash = self.hash(Hash::of(Part::Lot)).word(self.added_at.0 as u64);
        for Position { index, place } in self.draws.iter().map(|draw| draw.last.position) {
            hash = hash.word(index.0).word(place.into());
        }
        if let Some(void) = &self.partial_void {
            hash = hash.word(void.units).word(void.collected).word(void.at.0 as u64);
        }
        hash.end() as u64
    }
}

/// The lots whose IDs a key keeps.
#[derive(Clone, Debug)]
pub(crate) struct Lots {
    all: Vec<Lot>,
    format: Format,
    /// No lot before this index has units that can be spent.
    next: u32,
    /// The units that the lots from `next` on have left, unless they are voided.
    unvoided: u64,
    bytes: u32,
    /// The sum of the lots' digests.
    digest: u64,
    /// The earliest time at which an ID is dropped.
    forget_at: Stamp,
}

impl Default for Lots {
    fn default() -> Lots {
        Lots::new(Vec::new(), Format::default())
    }
}

impl PartialEq for Lots {
    fn eq(&self, other: &Lots) -> bool {
        self.format == other.format && self.all == other.all
    }
}

impl Eq for Lots {}

impl Deref for Lots {
    type Target = [Lot];

    fn deref(&self) -> &[Lot] {
        &self.all
    }
}

impl Lots {
    pub(crate) fn new(mut all: Vec<Lot>, format: Format) -> Lots {
        all.shrink_to_fit();
        Lots {
            format,
            next: 0,
            // A damaged snapshot is refused only later.
            unvoided: all.iter().map(Lot::unvoided).fold(0, u64::wrapping_add),
            bytes: all.iter().map(|lot| lot.bytes(format)).fold(0, u32::wrapping_add),
            digest: all.iter().map(|lot| lot.digest(format)).fold(0, u64::wrapping_add),
            forget_at: first_forget_at(&all),
            all,
        }
    }

    pub(crate) fn format(&self) -> Format {
        self.format
    }

    pub(in crate::limit) fn upgrade(&mut self) {
        if self.format != Format::Version7 {
            *self = Lots::new(std::mem::take(&mut self.all), Format::Version7);
        }
    }

    pub(in crate::limit) fn find(&self, id: &str) -> Option<usize> {
        self.all.iter().position(|lot| *lot.id == *id)
    }

    /// Returns the units that can be spent at `t`, which must not be before the last change.
    pub(in crate::limit) fn available(&self, t: Stamp) -> u64 {
        let expired = self.all[self.next as usize..].iter().take_while(|lot| lot.expires <= t);
        let available = self.unvoided - expired.map(Lot::unvoided).sum::<u64>();
        debug_assert_eq!(available, self.all.iter().map(|lot| lot.available(t)).sum::<u64>(), "the sum is out of date");
        available
    }

    /// Returns the index of the first lot that has units at `t`.
    pub(in crate::limit) fn next_available(&mut self, t: Stamp) -> Option<usize> {
        while let Some(lot) = self.all.get(self.next as usize) {
            if lot.available(t) > 0 {
                return Some(self.next as usize);
            }
            self.unvoided -= lot.unvoided();
            self.next += 1;
        }
        None
    }

    /// Changes the lot at index `at`, at time `t`. `change` must keep its expiry.
    pub(in crate::limit) fn edit<T>(&mut self, at: usize, t: Stamp, change: impl FnOnce(&mut Lot) -> T) -> T {
        let lot = &mut self.all[at];
        let forget_at = lot.forget_at();
        self.bytes -= lot.bytes(self.format);
        self.digest = self.digest.wrapping_sub(lot.digest(self.format));
        if at >= self.next as usize {
            self.unvoided -= lot.unvoided();
        }
        let result = change(lot);
        self.bytes += lot.bytes(self.format);
        self.digest = self.digest.wrapping_add(lot.digest(self.format));
        if lot.available(t) > 0 {
            // The lots in between expire no sooner, so they were skipped for having no units.
            self.next = self.next.min(at as u32);
        }
        if at >= self.next as usize {
            self.unvoided += lot.unvoided();
        }
        if lot.forget_at() <= self.forget_at {
            self.forget_at = lot.forget_at();
        } else if forget_at == self.forget_at {
            self.forget_at = first_forget_at(&self.all);
        }
        result
    }

    /// Adds, removes or changes any lots.
    pub(crate) fn edit_all(&mut self, change: impl FnOnce(&mut Vec<Lot>)) {
        let mut all = std::mem::take(&mut self.all);
        change(&mut all);
        debug_assert!(all.is_sorted_by_key(|lot| lot.expires), "the lots are not in spending order");
        *self = Lots::new(all, self.format);
    }

    /// Drops the IDs that have been kept long enough at `t`.
    pub(in crate::limit) fn tidy(&mut self, t: Stamp) {
        if self.forget_at <= t {
            self.edit_all(|lots| lots.retain(|lot| t < lot.forget_at()));
        }
        self.next_available(t);
    }

    pub(in crate::limit) fn forget_at(&self) -> Stamp {
        self.forget_at
    }

    pub(in crate::limit) fn bytes(&self) -> u64 {
        self.bytes.into()
    }

    pub(in crate::limit) fn hash(&self, hash: Hash) -> Hash {
        match self.format {
            Format::Version6 => self.all.iter().fold(hash, |hash, lot| lot.hash(hash)),
            Format::Version7 => hash.word(self.digest),
        }
    }
}

fn first_forget_at(lots: &[Lot]) -> Stamp {
    lots.iter().map(Lot::forget_at).min().unwrap_or(NEVER)
}
