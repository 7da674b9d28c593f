//! The stored answer to one idempotency key, request ID or handle, and its encodings.
//!
//! ```text
//! record  = id:16  digest:16  flags:byte  [layout:uint]  until:int  part(answers)    one answer; see `codec::answer`
//! owned   = record  owner:text                                                       an empty follow-up has no answer
//! compact = id:16  until:int  part(body)  (owner:text)?                              version 5
//! body    = flags:byte  [layout:uint]  [part(home:2*)]  [charged]  [attempts]  [digest:(8 | 16)  answers]
//! charged = count:uint  units:uint*                                                  version 6
//! ```
//!
//! A body is also the form in memory. Its [attempts](super::attempts) need version 7.

use std::sync::Arc;

use smallvec::SmallVec;

use super::attempts::Attempts;
use super::homes::Homes;
use crate::answer::{Answer, Receipt};
use crate::codec::answer::{RunReader, RunWriter};
use crate::codec::fields::{get_principal, record_class};
use crate::codec::{DecodeError, Reader, put_optional, put_part, put_text};
use crate::command::RecordClass;
use crate::digest::{Hash, Part};
use crate::ids::ShardId;
use crate::shard::Shard;
use crate::shard::keys::shares::Budget;
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};

// These sizes decide when a shard is full, so they must never change.

/// The bytes that a record counts besides its encoded answer.
const OVERHEAD_BYTES: u64 = 160;
/// The same for a compact record: 38 in its block, 12 in the index, and the rest for the slack of both.
const COMPACT_OVERHEAD_BYTES: u64 = 56;
/// The bytes that each limit of a check is taken to add to its record.
pub(super) const BYTES_PER_LIMIT: u64 = 32;

/// The flags of an encoded record.
const HANDLE: u8 = 1;
const LAYOUT: u8 = 2;
const COMPACT: u8 = 4;
const CLASS_SHIFT: u8 = 3;
const HOMES: u8 = 32;
const CHARGED: u8 = 64;
const ATTEMPTS: u8 = 128;

/// The memory budget that a record counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum Pool {
    Keys = 0,
    Handles = 1,
}

impl Pool {
    pub(in crate::shard) const ALL: [Pool; 2] = [Pool::Keys, Pool::Handles];

    pub(in crate::shard) fn budget(self) -> Budget {
        match self {
            Pool::Keys => Budget::IdempotencyKeys,
            Pool::Handles => Budget::Handles,
        }
    }
}

/// The first answer to an idempotency key or handle. A claim's is [`Answer::Done`], which no wrapped item gives.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(super) id: [u8; 16],
    /// A compact record uses only the first half.
    digest: [u8; 16],
    pub(super) pool: Pool,
    /// The time from which the record no longer counts.
    pub(super) until: Stamp,
    /// The principal, if the record was stored with [options](crate::RecordOptions).
    pub(crate) owner: Option<Arc<str>>,
    /// The [`layout`](crate::RecordOptions::layout) of the command that stored the record.
    pub(super) layout: u32,
    /// Whether the record was stored from version 5 on.
    pub(crate) is_compact: bool,
    /// Invariant: only a compact record has another class than the default.
    pub(super) class: RecordClass,
    /// Only a compact record has any.
    pub(super) homes: Homes,
    /// For a refund or settlement from version 6 on: the units that stay of each
    /// charge whose key the shard owned.
    pub(crate) charged: Vec<u64>,
    /// Only the record of a request ID has any.
    pub(crate) attempts: Attempts,
    /// The encoded receipt and answer. Invariant: it decodes, or is empty in a record that is only reserved or has only give-ups.
    run: SmallVec<[u8; 64]>,
}

impl Record {
    /// Creates a record without an answer.
    pub(super) fn empty(id: [u8; 16], pool: Pool, until: Stamp, owner: Option<Arc<str>>, is_compact: bool) -> Record {
        let (digest, layout, class, homes, charged, attempts, run) = Default::default();
        Record { id, digest, pool, until, owner, layout, is_compact, class, homes, charged, attempts, run }
    }

    pub(super) fn has_answer(&self) -> bool {
        !self.run.is_empty()
    }

    /// Returns the time from which the answer no longer counts. A superseded record lasts longer.
    pub(super) fn answer_until(&self) -> Stamp {
        self.attempts.answer_until.unwrap_or(self.until)
    }

    /// Returns the record with the answer to the request that has this `digest`.
    pub(super) fn with_answer(self, digest: [u8; 16], receipt: &Receipt, answer: &Answer) -> Record {
        let mut run = Vec::with_capacity(64);
        RunWriter::begin(&mut run, receipt).add(&mut run, 0, receipt.place, answer);
        Record { digest: self.stored_digest(digest), run: SmallVec::from_slice(&run), ..self }
    }

    /// Returns whether the record answers the request that has this `digest`.
    pub(super) fn matches(&self, digest: [u8; 16]) -> bool {
        self.digest == self.stored_digest(digest)
    }

    fn stored_digest(&self, digest: [u8; 16]) -> [u8; 16] {
        if !self.is_compact {
            return digest;
        }
        u128::from(Hash::of(Part::Idempotency).bytes(&digest).end() as u64).to_le_bytes()
    }

    fn digest_bytes(&self) -> usize {
        if self.is_compact { 8 } else { 16 }
    }

    /// Returns the stored receipt and answer, or `None` if the record is only reserved. `shard` holds the record.
    pub(super) fn answer(&self, shard: &Shard) -> Option<(Receipt, Answer)> {
        let stored = self.has_answer().then(|| decode_run(&self.run))?;
        let (receipt, answer) = stored.expect("a record is validated when it is loaded");
        Some((Receipt { shard: shard.shard_at(receipt.index), ..receipt }, answer))
    }

    /// Returns the size that counts against the pool's budget.
    pub(super) fn bytes(&self) -> u64 {
        match (self.pool, &self.owner) {
            (Pool::Handles, Some(_)) => self.small_bytes(),
            _ if self.is_compact => COMPACT_OVERHEAD_BYTES + self.run.len() as u64 + self.attempts.bytes(),
            _ => OVERHEAD_BYTES + self.run.len() as u64,
        }
    }

    /// Returns the size of an owned record for a handle, whether or not it has its answer yet.
    pub(super) fn small_bytes(&self) -> u64 {
        if self.is_compact { COMPACT_OVERHEAD_BYTES + 16 } else { OVERHEAD_BYTES + 32 }
    }

    pub(super) fn hash(&self) -> u128 {
        let hash = Hash::of(Part::Idempotency).bytes(&self.id).bytes(&self.digest);
        let hash = hash.word((self.flags() & !LAYOUT).into()).word(self.until.0 as u64).bytes(&self.run);
        let hash = if self.layout > 0 { hash.word(self.layout.into()) } else { hash };
        let hash = if self.homes.are_known() { hash.bytes(self.homes.as_bytes()) } else { hash };
        let hash = self.attempts.add_to(self.charged.iter().copied().fold(hash, Hash::word));
        self.owner.iter().fold(hash, |hash, owner| hash.bytes(owner.as_bytes())).end()
    }

    fn flags(&self) -> u8 {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        flag(self.pool == Pool::Handles, HANDLE)
            | flag(self.layout > 0, LAYOUT)
            | flag(self.is_compact, COMPACT)
            | flag(self.homes.are_known(), HOMES)
            | flag(!self.charged.is_empty(), CHARGED)
            | flag(!self.attempts.is_empty(), ATTEMPTS)
            | (self.class as u8) << CLASS_SHIFT
    }

    fn put_flags(&self, out: &mut Vec<u8>) {
        out.push(self.flags());
        if self.layout > 0 {
            put_uint(out, self.layout.into());
        }
        if self.homes.are_known() {
            put_part(out, |out| out.extend_from_slice(self.homes.as_bytes()));
        }
        if !self.charged.is_empty() {
            put_uint(out, self.charged.len() as u64);
            self.charged.iter().for_each(|units| put_uint(out, *units));
        }
        if !self.attempts.is_empty() {
            self.attempts.encode(out);
        }
    }

    /// Returns an empty record with the output of [`put_flags`](Self::put_flags), which may set the `known` flags.
    fn get_flags(id: [u8; 16], from: &mut Reader<'_>, known: u8) -> Result<Record, DecodeError> {
        let flags = from.flags(known, "an idempotency record's flags")?;
        let pool = if flags & HANDLE != 0 { Pool::Handles } else { Pool::Keys };
        let layout = if flags & LAYOUT != 0 { from.uint32("a layout")? } else { 0 };
        let homes = if flags & HOMES != 0 { Homes::from_bytes(from.part()?.rest())? } else { Homes::default() };
        let count = if flags & CHARGED != 0 { from.count(1)? } else { 0 };
        let charged = (0..count).map(|_| from.uint()).collect::<Result<_, _>>()?;
        let attempts = if flags & ATTEMPTS != 0 { Attempts::decode(from)? } else { Attempts::default() };
        let class = record_class((flags & !(HOMES | CHARGED | ATTEMPTS)) >> CLASS_SHIFT)?;
        let empty = Record::empty(id, pool, Stamp(0), None, flags & COMPACT != 0);
        Ok(Record { layout, class, homes, charged, attempts, ..empty })
    }

    /// Appends all but the ID, the expiry and the owner.
    pub(super) fn put_body(&self, out: &mut Vec<u8>) {
        self.put_flags(out);
        if !self.run.is_empty() {
            out.extend_from_slice(&self.digest[..self.digest_bytes()]);
            out.extend_from_slice(&self.run);
        }
    }

    /// Decodes the output of [`put_body`](Self::put_body), without validating the answer.
    pub(super) fn get_body(id: [u8; 16], until: Stamp, mut body: Reader<'_>) -> Result<Record, DecodeError> {
        let mut record = Record { until, ..Record::get_flags(id, &mut body, u8::MAX)? };
        if body.left() > record.digest_bytes() {
            let digest = body.take(record.digest_bytes())?;
            record.digest[..digest.len()].copy_from_slice(digest);
            record.run = SmallVec::from_slice(body.take(body.left())?);
        }
        body.end().map(|()| record)
    }

    /// Appends the record's encoding for a snapshot.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id);
        if self.is_compact {
            put_int(out, self.until.0);
            put_part(out, |out| self.put_body(out));
            return put_optional(out, self.owner.as_deref(), put_text);
        }
        out.extend_from_slice(&self.digest);
        self.put_flags(out);
        put_int(out, self.until.0);
        put_part(out, |out| out.extend_from_slice(&self.run));
        if let Some(owner) = &self.owner {
            put_text(out, owner);
        }
    }

    pub(crate) fn decode(from: &mut Reader<'_>, is_owned: bool) -> Result<Record, DecodeError> {
        let (id, digest) = (from.array()?, from.array()?);
        let record = Record::get_flags(id, from, if is_owned { HANDLE | LAYOUT } else { HANDLE })?;
        let (until, run) = (Stamp(from.int()?), from.part()?.rest().into());
        let owner = is_owned.then(|| get_principal(from)).transpose()?;
        Record { digest, until, owner, run, ..record }.validated()
    }

    pub(crate) fn decode_compact(from: &mut Reader<'_>) -> Result<Record, DecodeError> {
        let record = Record::get_body(from.array()?, Stamp(from.int()?), from.part()?)?;
        if !record.is_compact {
            return Err(DecodeError::OutOfBounds("an idempotency record's flags"));
        }
        Record { owner: from.optional(get_principal)?, ..record }.validated()
    }

    fn validated(self) -> Result<Record, DecodeError> {
        let is_reserved = self.owner.is_some() && self.run.is_empty() && self.digest == [0; 16];
        if !is_reserved {
            decode_run(&self.run)?;
        }
        Ok(self)
    }
}

fn decode_run(run: &[u8]) -> Result<(Receipt, Answer), DecodeError> {
    let mut reader = RunReader::new(ShardId::default(), run)?;
    let result = reader.next()?.ok_or(DecodeError::Truncated)?;
    if reader.next()?.is_some() { Err(DecodeError::LeftOver) } else { Ok((result.receipt, result.answer)) }
}
