//! A table slot: a key and its state packed into 44 bytes.
//!
//! ```text
//! table hash 8 │ ring hash 8 │ kind 3 bits, generation 8 bits, number 53 bits │ 8 │ 8 │ policy 4
//! ```
//!
//! For a fixed window, `number` is the window number and the first word the units used. For a sliding counter, the two
//! words are `prev` and `curr`. For a bucket they are its 128-bit time, low half first.
//!
//! Sliding logs and buckets with reservations are stored outside the slot. `number` is then their accounted size and
//! the two words their digest, so the slot alone is enough to compute the shard's digest. The size is never 0, and
//! depends on the contents and not on allocations, or replicas would diverge.
//!
//! So are permits and annotated states, but their digest takes only the first word. The second is the time before which
//! the sweep has nothing to do for them. A calendar window has the units used and the window's end in the two words. So
//! has a first-use window, whose `number` is its length and never 0.

use super::key::Key;
use super::pages::Slot;
use crate::digest::{Hash, Part, hash_slot};
use crate::ids::PolicyId;
use crate::key::Fingerprint;
use crate::limit::{HashedOverride, HeldBucket, State, StateWithMetadata, UsageRecord};
use crate::policy::OwnPeriod;
use crate::units::Stamp;

/// The width of the `number` field, which takes the low bits of `head`.
const NUMBER_BITS: u32 = 53;
const KIND_SHIFT: u32 = 61;

const FIXED_WINDOW: u64 = 0;
const SLIDING_COUNTER: u64 = 1;
const TOKEN_BUCKET: u64 = 2;
const LEAKY_BUCKET: u64 = 3;
const SLIDING_LOG: u64 = 4;
const HELD_BUCKET: u64 = 5;
const PERMITS_OR_ANNOTATED: u64 = 6;
const CALENDAR: u64 = 7;

/// A key and its packed state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C, packed(4))]
pub(crate) struct Packed {
    table: u64,
    ring: u64,
    head: u64,
    low: u64,
    high: u64,
    policy: u32,
}

const _: () = assert!(size_of::<Packed>() == 44);

impl Slot for Packed {
    #[inline]
    fn key(&self) -> Key {
        Key { fingerprint: Fingerprint { table: self.table, ring: self.ring }, policy: PolicyId(self.policy) }
    }

    fn unused() -> Self {
        Packed::default()
    }
}

impl Packed {
    /// Packs a state. For a state too large for a slot, packs its accounted size and digest instead.
    #[inline]
    pub(crate) fn new(key: Key, generation: u8, state: &State) -> Packed {
        let (kind, number, (low, high)) = words(state);
        // A window number is below 2^53, because stamps are at most 2^62 and a window lasts at least 1,000
        // microseconds.
        debug_assert!(number >> NUMBER_BITS == 0);
        let head = kind << KIND_SHIFT | u64::from(generation) << NUMBER_BITS | number;
        let Key { fingerprint: Fingerprint { table, ring }, policy } = key;
        Packed { table, ring, head, low, high, policy: policy.0 }
    }

    pub(crate) fn generation(&self) -> u8 {
        (self.head >> NUMBER_BITS) as u8
    }

    /// Unpacks the state, or returns `None` if it is stored outside the slot.
    #[inline]
    pub(crate) fn state(&self) -> Option<State> {
        let (window, wide) = (self.number() as i64, (u128::from(self.high) << 64 | u128::from(self.low)) as i128);
        Some(match self.head >> KIND_SHIFT {
            FIXED_WINDOW => State::FixedWindow { window, used: self.low },
            SLIDING_COUNTER => State::SlidingCounter { window, prev: self.low, curr: self.high },
            TOKEN_BUCKET => State::TokenBucket { full_at: wide },
            LEAKY_BUCKET => State::LeakyBucket { next: wide },
            CALENDAR if window > 0 => State::FirstUse {
                start: Stamp(self.high as i64 - window),
                end: Stamp(self.high as i64),
                used: self.low,
            },
            CALENDAR => State::Calendar { end: Stamp(self.high as i64), used: self.low },
            _ => return None,
        })
    }

    /// Returns the bytes that the state counts against the memory budget for logs.
    pub(crate) fn log_bytes(&self) -> u64 {
        if (SLIDING_LOG..CALENDAR).contains(&(self.head >> KIND_SHIFT)) { self.number() } else { 0 }
    }

    /// Returns whether the state may be annotated.
    #[inline]
    pub(crate) fn may_be_annotated(&self) -> bool {
        self.head >> KIND_SHIFT == PERMITS_OR_ANNOTATED
    }

    /// Returns a time before which the sweep need not look at a state that is stored outside the slot.
    pub(crate) fn due(&self) -> Stamp {
        Stamp(if self.may_be_annotated() { self.high as i64 } else { 0 })
    }

    fn number(&self) -> u64 {
        self.head & ((1 << NUMBER_BITS) - 1)
    }

    /// Returns the slot's contribution to the shard's digest.
    #[inline]
    pub(crate) fn hash(&self) -> u128 {
        // Pair each state word with a word derived from the key, so that every part of the state is bound to its key.
        let key_words = [self.table, self.ring, self.table.rotate_left(32) ^ u64::from(self.policy)];
        hash_slot(key_words, [self.head, self.low, self.high])
    }
}

/// Returns the kind, the number and the two words of a state's slot.
#[inline(always)]
fn words(state: &State) -> (u64, u64, (u64, u64)) {
    match state {
        State::FixedWindow { window, used } => (FIXED_WINDOW, *window as u64, (*used, 0)),
        State::SlidingCounter { window, prev, curr } => (SLIDING_COUNTER, *window as u64, (*prev, *curr)),
        State::TokenBucket { full_at } => (TOKEN_BUCKET, 0, halves(*full_at as u128)),
        State::LeakyBucket { next } => (LEAKY_BUCKET, 0, halves(*next as u128)),
        State::Calendar { end, used } => (CALENDAR, 0, (*used, end.0 as u64)),
        State::FirstUse { start, end, used } => (CALENDAR, (end.0 - start.0) as u64, (*used, end.0 as u64)),
        State::SlidingLog(log) => (SLIDING_LOG, 256 + 2 * log.coded_len() as u64, halves(log.digest())),
        State::HeldBucket(bucket) => (HELD_BUCKET, 256 + 64 * bucket.holds.len() as u64, halves(held_digest(bucket))),
        State::Permits(permits) => {
            (PERMITS_OR_ANNOTATED, 896 + 128 * permits.len() as u64, (permits.digest() as u64, 0))
        }
        State::WithMetadata(annotated) => {
            let (bytes, digest) = annotated_size_and_digest(annotated);
            (PERMITS_OR_ANNOTATED, bytes, (digest, annotated.due.0 as u64))
        }
    }
}

fn halves(wide: u128) -> (u64, u64) {
    (wide as u64, (wide >> 64) as u64)
}

#[inline(never)]
fn annotated_size_and_digest(annotated: &StateWithMetadata) -> (u64, u64) {
    let StateWithMetadata {
        usage,
        overridden,
        blocked_until,
        void,
        refundable_until,
        record,
        fraction,
        period,
        aside,
        due: _,
    } = annotated;
    let (kind, number, (low, high)) = words(usage);
    let (override_low, override_high) = halves(overridden.as_ref().map_or(0, |overridden| overridden.hash));
    let void = void.map_or([u64::MAX; 4], |void| {
        [void.position.index.0, void.position.place.into(), void.stamp.0 as u64, void.keep_until.0 as u64]
    });
    let all = [kind, number, low, high, override_low, override_high, blocked_until.0 as u64, refundable_until.0 as u64];
    let fraction = (fraction.ppm > 0).then_some([fraction.ppm.into(), fraction.until.0 as u64]);
    let own_aside = aside.as_deref().map(|state| (state.is_boxed(), words(state)));
    let aside = record.as_ref().and_then(UsageRecord::aside).map(words).into_iter().chain(own_aside.map(|it| it.1));
    let digest = all
        .into_iter()
        .chain(void)
        .chain(record.iter().map(UsageRecord::digest))
        .chain(fraction.into_iter().flatten())
        .chain(aside.flat_map(|(kind, number, (low, high))| [kind, number, low, high]))
        .chain(period.iter().flat_map(|period| period_words(period)))
        .fold(Hash::of(Part::Annotations), Hash::word)
        .end();
    let parts = [
        overridden.as_ref().map_or(0, HashedOverride::bytes),
        record.as_ref().map_or(0, UsageRecord::bytes),
        period.as_ref().map_or(0, |_| 96),
        own_aside.map_or(0, |(is_boxed, (_, bytes, _))| if is_boxed { bytes } else { 48 }),
        if usage.is_boxed() { number } else { 0 },
    ];
    (256 + parts.iter().sum::<u64>(), digest as u64)
}

fn period_words(period: &OwnPeriod) -> impl Iterator<Item = u64> {
    let OwnPeriod { start, since, end, until, expires, anchor, is_keys_anchor } = *period;
    let anchor =
        anchor.map_or([0, 4], |it| [it.seconds() as u64, u64::from(it.is_instant()) << 1 | u64::from(is_keys_anchor)]);
    [start, since, end, until, expires].into_iter().map(|time| time.0 as u64).chain(anchor)
}

fn held_digest(bucket: &HeldBucket) -> u128 {
    let hash = Hash::of(Part::Holds).word(bucket.full_at as u64).word((bucket.full_at >> 64) as u64);
    bucket.holds.hash(hash).end()
}
