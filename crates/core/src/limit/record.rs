//! The usage record of a key under a policy with `record_usage`: its text, and the totals of its windows.
//!
//! ```text
//!  running ── its window ends ─► closing ── final_after passes ─► final ── 40 days, or three later ones ─► dropped
//! ```
//!
//! From shard version 5 on, a total that is not final knows the log positions of its charges. A correction therefore finds
//! its total by its receipt alone, wherever a change of the window has moved that total.

use std::sync::Arc;

use super::State;
use crate::caps;
use crate::digest::{Hash, Part};
use crate::ids::Position;
use crate::units::{Micros, Stamp};

/// The accounted size of a record without its name. It includes [`INCLUDED_WINDOWS`].
const RECORD_BYTES: u64 = 192;
/// The ended windows that need no further memory: all final ones, and one that is closing.
const INCLUDED_WINDOWS: usize = caps::ENDED_WINDOWS + 1;
/// The accounted size of each further window.
const WINDOW_BYTES: u64 = 112;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UsageRecord {
    /// The key's text.
    pub(crate) name: Arc<[u8]>,
    /// Oldest first, so the final ones precede those that are closing.
    pub(crate) ended: Vec<EndedWindow>,
    /// `None` until a shard of version 5 charges or changes the key.
    pub(crate) running: Option<Box<Running>>,
}

/// The facts about a running total besides its units, which are the key's usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Running {
    /// Empty while the total is 0.
    pub(crate) charges: Charges,
    /// The end of the previous window, before which this one cannot have started.
    pub(crate) not_before: Stamp,
    /// The total in the key's own window, while an override that has an end gives the usage another.
    pub(crate) aside: Option<State>,
}

/// The log positions of the first and the last charge in a total. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Charges {
    pub(crate) first: Position,
    pub(crate) last: Position,
}

/// The total of one window, with the key's limit and plan at its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EndedWindow {
    pub(crate) start: Stamp,
    pub(crate) end: Stamp,
    pub(crate) used: u64,
    /// `None` if the key was unlimited.
    pub(crate) limit: Option<u64>,
    pub(crate) plan: Option<Arc<str>>,
    /// `None` once the total is final.
    pub(crate) closing: Option<Box<Charges>>,
}

impl Charges {
    pub(super) fn add(&mut self, position: Position) {
        if *self == Charges::default() {
            self.first = position;
        }
        self.last = position;
    }

    pub(super) fn contains(&self, receipt: Position) -> bool {
        *self != Charges::default() && (self.first..=self.last).contains(&receipt)
    }

    fn hash(&self, hash: Hash) -> Hash {
        hash.word(self.first.index.0).word(self.first.place.into()).word(self.last.index.0).word(self.last.place.into())
    }
}

impl EndedWindow {
    /// Returns the time from which the total is no longer kept.
    pub(crate) fn expires_at(&self) -> Stamp {
        Stamp(self.end.0 + caps::ENDED_WINDOW_TTL.0)
    }
}

impl UsageRecord {
    pub(crate) fn new(name: Arc<[u8]>) -> UsageRecord {
        UsageRecord { name, ended: Vec::new(), running: None }
    }

    pub(crate) fn bytes(&self) -> u64 {
        RECORD_BYTES + self.name.len() as u64 + WINDOW_BYTES * self.ended.len().saturating_sub(INCLUDED_WINDOWS) as u64
    }

    /// Returns the bytes that a charge must find space for, because ending its window cannot fail.
    pub(crate) fn growth(&self) -> u64 {
        if self.ended.len() > INCLUDED_WINDOWS { WINDOW_BYTES } else { 0 }
    }

    pub(crate) fn needs_version_5(&self) -> bool {
        self.running.is_some() || self.ended.iter().any(|window| window.closing.is_some())
    }

    /// Returns the digest of everything but the total that is set aside.
    pub(crate) fn digest(&self) -> u64 {
        let add = |hash: Hash, EndedWindow { start, end, used, limit, plan, closing }: &EndedWindow| {
            let hash = hash.word(start.0 as u64).word(end.0 as u64).word(*used).word(limit.unwrap_or(u64::MAX));
            let hash = hash.bytes(plan.as_deref().unwrap_or_default().as_bytes());
            closing.as_ref().map_or(hash, |charges| charges.hash(hash))
        };
        let hash = self.ended.iter().fold(Hash::of(Part::UsageRecord).bytes(&self.name), add);
        self.running.as_ref().map_or(hash, |it| it.charges.hash(hash.word(it.not_before.0 as u64))).end() as u64
    }

    pub(crate) fn aside(&self) -> Option<&State> {
        self.running.as_ref()?.aside.as_ref()
    }

    /// Ends the running total, which is that of `window`.
    pub(super) fn close(&mut self, window: EndedWindow) {
        let mut charges = Charges::default();
        if let Some(running) = &mut self.running {
            debug_assert!(running.not_before <= window.start && window.start <= window.end, "a key's windows overlap");
            running.not_before = window.end;
            charges = std::mem::take(&mut running.charges);
        }
        if crate::planted!(ClosingTotalForgetsCharges) {
            charges.first = charges.last;
        }
        if window.used > 0 {
            self.ended.reserve_exact(1);
            self.ended.push(EndedWindow { closing: Some(Box::new(charges)), ..window });
        }
    }

    /// Returns the time at which the next closing window becomes final.
    pub(super) fn next_final(&self, final_after: Micros) -> Option<Stamp> {
        self.ended.iter().find(|window| window.closing.is_some()).map(|window| window.end.saturating_add(final_after))
    }

    /// Makes the windows final that have ended `final_after` before `t`, and drops all but the latest final ones.
    pub(super) fn finalize(&mut self, final_after: Micros, t: Stamp) {
        let is_final = |it: &&EndedWindow| it.closing.is_none() || it.end.saturating_add(final_after) <= t;
        let count = self.ended.iter().take_while(is_final).count();
        let count = count.max(self.ended.len().saturating_sub(caps::CLOSING_WINDOWS));
        self.ended[..count].iter_mut().for_each(|window| window.closing = None);
        self.ended.drain(..count.saturating_sub(caps::ENDED_WINDOWS));
        self.ended.shrink_to_fit();
    }

    /// Takes `units` from the closing total that has the charge with `receipt`. Returns whether there is one.
    pub(super) fn lower_closing(&mut self, receipt: Position, units: u64) -> bool {
        let has_charge = |it: &&mut EndedWindow| it.closing.as_ref().is_some_and(|charges| charges.contains(receipt));
        let Some(window) = self.ended.iter_mut().find(has_charge) else { return false };
        window.used = window.used.saturating_sub(units);
        self.ended.retain(|window| window.used > 0);
        true
    }
}

impl State {
    pub(crate) fn record(&self) -> Option<&UsageRecord> {
        self.annotations()?.record.as_ref()
    }

    pub(super) fn record_mut(&mut self) -> Option<&mut UsageRecord> {
        if let State::WithMetadata(annotated) = self { annotated.record.as_mut() } else { None }
    }

    pub(crate) fn running(&self) -> Option<&Running> {
        self.record()?.running.as_deref()
    }

    pub(super) fn running_mut(&mut self) -> Option<&mut Running> {
        self.record_mut()?.running.as_deref_mut()
    }

    /// Discards the usage and the running total.
    pub(crate) fn clear(&mut self) {
        *self.usage_mut() = State::NEW;
        if let Some(running) = self.running_mut() {
            running.charges = Charges::default();
            if let Some(aside) = &mut running.aside {
                *aside = State::NEW;
            }
        }
    }
}
