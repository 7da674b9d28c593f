//! The attempts that hold the grant of one request ID, and their encoding.
//!
//! ```text
//! attempts = head:byte  holder:5*  [count:uint  given-up:5*]  [answer's end:int]
//! head     = the number of holders, and the flags
//! ```
//!
//! An answer without holders that is not abandoned is *pinned*: no give-up ends it. That is also the state of every record
//! from below version 7, and it takes no memory.

use smallvec::SmallVec;

use crate::caps;
use crate::codec::{DecodeError, Reader};
use crate::digest::{Hash, Part};
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};

/// The bytes that stand for an attempt's number. They only have to differ among the few attempts of one ID.
pub(super) const TAG_BYTES: usize = 5;

const HOLDER_COUNT: u8 = 31;
const GIVEN_UP: u8 = 32;
const ABANDONED: u8 = 64;
const SUPERSEDED: u8 = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tag([u8; TAG_BYTES]);

impl Tag {
    pub(super) fn of(number: u64) -> Tag {
        let hash = Hash::of(Part::Attempt).word(number).end().to_le_bytes();
        Tag(std::array::from_fn(|at| hash[at]))
    }
}

/// Invariant: no attempt both holds and is given up, and an abandoned answer has no holders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attempts {
    holders: SmallVec<[Tag; 2]>,
    /// Oldest first.
    given_up: Vec<Tag>,
    /// Whether the last holder has given up. The grant must then be refunded, and no attempt holds it again.
    pub(super) is_abandoned: bool,
    /// Set if the ID is superseded: the time at which its answer expires. The record lasts longer.
    pub(super) answer_until: Option<Stamp>,
}

impl Attempts {
    pub(crate) fn is_empty(&self) -> bool {
        self.head() == 0
    }

    pub(super) fn has_holders(&self) -> bool {
        !self.holders.is_empty()
    }

    pub(super) fn holds(&self, attempt: Tag) -> bool {
        self.holders.contains(&attempt)
    }

    pub(super) fn has_given_up(&self, attempt: Tag) -> bool {
        self.given_up.contains(&attempt)
    }

    /// Adds a holder. Without one, or beyond the maximum, pins the charge.
    pub(super) fn hold(&mut self, attempt: Option<Tag>) {
        debug_assert!(!self.is_abandoned && attempt.is_none_or(|attempt| !self.has_given_up(attempt)));
        match attempt {
            Some(attempt) if self.holds(attempt) => {}
            Some(attempt) if self.holders.len() < caps::HOLDERS => self.holders.push(attempt),
            _ => (self.holders, self.given_up) = Default::default(),
        }
    }

    pub(super) fn give_up(&mut self, attempt: Tag) {
        let was_holder = self.holds(attempt);
        self.holders.retain(|holder| *holder != attempt);
        if crate::planted!(GiveUpIgnoresHolders) && was_holder {
            self.holders.clear();
        }
        if was_holder && self.holders.is_empty() {
            self.is_abandoned = true;
            self.given_up.clear();
        } else if !self.has_given_up(attempt) {
            if self.given_up.len() == caps::GIVEN_UP_ATTEMPTS {
                self.given_up.remove(0);
            }
            self.given_up.push(attempt);
        }
    }

    /// Returns the size that counts against a budget. It decides when a shard is full, so it must never change.
    pub(super) fn bytes(&self) -> u64 {
        let tags = TAG_BYTES * (self.holders.len() + self.given_up.len());
        (usize::from(!self.is_empty()) + tags + 8 * usize::from(self.answer_until.is_some())) as u64
    }

    fn head(&self) -> u8 {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        self.holders.len() as u8
            | flag(!self.given_up.is_empty(), GIVEN_UP)
            | flag(self.is_abandoned, ABANDONED)
            | flag(self.answer_until.is_some(), SUPERSEDED)
    }

    pub(super) fn add_to(&self, hash: Hash) -> Hash {
        if self.is_empty() {
            return hash;
        }
        let hash = hash.word(self.head().into()).word(self.answer_until.map_or(0, |until| until.0.cast_unsigned()));
        self.holders.iter().chain(&self.given_up).fold(hash, |hash, tag| hash.bytes(&tag.0))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.head());
        out.extend(self.holders.iter().flat_map(|tag| tag.0));
        if !self.given_up.is_empty() {
            put_uint(out, self.given_up.len() as u64);
            out.extend(self.given_up.iter().flat_map(|tag| tag.0));
        }
        if let Some(until) = self.answer_until {
            put_int(out, until.0);
        }
    }

    pub(super) fn decode(from: &mut Reader<'_>) -> Result<Attempts, DecodeError> {
        let head = from.byte()?;
        let holders = (0..head & HOLDER_COUNT).map(|_| from.array().map(Tag)).collect::<Result<_, _>>()?;
        let count = if head & GIVEN_UP != 0 { from.count(TAG_BYTES)? } else { 0 };
        let given_up = (0..count).map(|_| from.array().map(Tag)).collect::<Result<_, _>>()?;
        let answer_until = if head & SUPERSEDED != 0 { Some(Stamp(from.int()?)) } else { None };
        let attempts = Attempts { holders, given_up, is_abandoned: head & ABANDONED != 0, answer_until };
        let is_valid = attempts.holders.len() <= caps::HOLDERS
            && count <= caps::GIVEN_UP_ATTEMPTS
            && !(attempts.is_abandoned && attempts.has_holders())
            && !attempts.holders.iter().any(|holder| attempts.has_given_up(*holder));
        if is_valid { Ok(attempts) } else { Err(DecodeError::OutOfBounds("a record's attempts")) }
    }
}
