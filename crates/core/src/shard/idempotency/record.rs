//! The stored answer to one idempotency key or handle, and its encoding in a snapshot.
//!
//! ```text
//! record = id:16  digest:16  flags:byte  [layout:uint]  until:int  part(answers)     one answer; see `codec::answer`
//! owned  = record  owner:text                                                        an empty follow-up has no answer
//! ```

use std::sync::Arc;

use crate::answer::{Answer, Receipt};
use crate::codec::answer::{RunReader, RunWriter};
use crate::codec::fields::get_principal;
use crate::codec::{DecodeError, Reader, put_part, put_text};
use crate::digest::{Hash, Part};
use crate::ids::ShardId;
use crate::shard::Shard;
use crate::shard::keys::shares::Budget;
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};

/// The memory that a record takes besides its encoded answer: its fields, its slot and its place in the expiry order.
/// It decides when a shard is full, so it must never change.
const OVERHEAD_BYTES: u64 = 160;
/// The size of an owned record for a handle, whether or not it has its answer yet. It must never change either.
pub(super) const SMALL_RECORD_BYTES: u64 = OVERHEAD_BYTES + 32;
/// The bytes that each limit of a check is taken to add to its record. It must never change either.
pub(super) const BYTES_PER_LIMIT: u64 = 32;

/// The flags of an encoded record.
const HANDLE: u8 = 1;
const LAYOUT: u8 = 2;

/// The memory budget that a record counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum Pool {
    Keys = 0,
    Handles = 1,
}

impl Pool {
    pub(in crate::shard) fn budget(self) -> Budget {
        match self {
            Pool::Keys => Budget::IdempotencyKeys,
            Pool::Handles => Budget::Handles,
        }
    }
}

/// The first answer to an idempotency key or handle. A claim's is [`Answer::Done`], which no wrapped item gives.
#[derive(Debug)]
pub(crate) struct Record {
    pub(super) id: [u8; 16],
    pub(super) digest: [u8; 16],
    pub(super) pool: Pool,
    /// The time from which the record no longer counts.
    pub(super) until: Stamp,
    /// The principal, if the record was stored with [options](crate::RecordOptions).
    pub(crate) owner: Option<Arc<str>>,
    /// The [`layout`](crate::RecordOptions::layout) of the command that stored the record.
    pub(super) layout: u32,
    /// The encoded receipt and answer. Invariant: it decodes, or is empty in a follow-up that is only reserved.
    run: Box<[u8]>,
}

impl Record {
    /// Creates a record without an answer.
    pub(super) fn empty(id: [u8; 16], pool: Pool, until: Stamp, owner: Option<&Arc<str>>) -> Record {
        Record { id, digest: [0; 16], pool, until, owner: owner.cloned(), layout: 0, run: Box::default() }
    }

    /// Returns the record with the answer to the request that has this `digest`.
    pub(super) fn with_answer(self, digest: [u8; 16], receipt: &Receipt, answer: &Answer) -> Record {
        let mut run = Vec::with_capacity(64);
        RunWriter::begin(&mut run, receipt).add(&mut run, 0, receipt.place, answer);
        Record { digest, run: run.as_slice().into(), ..self }
    }

    /// Returns a copy of the record under another ID.
    pub(super) fn renamed(&self, id: [u8; 16]) -> Record {
        Record { id, owner: self.owner.clone(), run: self.run.clone(), ..*self }
    }

    /// Returns the stored receipt and answer, or `None` if the record is only reserved. `shard` holds the record.
    pub(super) fn answer(&self, shard: &Shard) -> Option<(Receipt, Answer)> {
        let stored = (!self.run.is_empty()).then(|| decode_run(&self.run))?;
        let (receipt, answer) = stored.expect("a record is validated when it is loaded");
        Some((Receipt { shard: shard.shard_at(receipt.index), ..receipt }, answer))
    }

    /// Returns the size that counts against the pool's budget.
    pub(super) fn bytes(&self) -> u64 {
        match (self.pool, &self.owner) {
            (Pool::Handles, Some(_)) => SMALL_RECORD_BYTES,
            _ => OVERHEAD_BYTES + self.run.len() as u64,
        }
    }

    pub(super) fn hash(&self) -> u128 {
        let hash = Hash::of(Part::Idempotency).bytes(&self.id).bytes(&self.digest);
        let hash = hash.word(self.pool as u64).word(self.until.0 as u64).bytes(&self.run);
        let hash = if self.layout > 0 { hash.word(self.layout.into()) } else { hash };
        self.owner.iter().fold(hash, |hash, owner| hash.bytes(owner.as_bytes())).end()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id);
        out.extend_from_slice(&self.digest);
        out.push(if self.pool == Pool::Handles { HANDLE } else { 0 } | if self.layout > 0 { LAYOUT } else { 0 });
        if self.layout > 0 {
            put_uint(out, self.layout.into());
        }
        put_int(out, self.until.0);
        put_part(out, |out| out.extend_from_slice(&self.run));
        if let Some(owner) = &self.owner {
            put_text(out, owner);
        }
    }

    pub(crate) fn decode(from: &mut Reader<'_>, is_owned: bool) -> Result<Record, DecodeError> {
        let (id, digest) = (from.array()?, from.array()?);
        let flags = from.flags(if is_owned { HANDLE | LAYOUT } else { HANDLE }, "an idempotency record's flags")?;
        let pool = if flags & HANDLE != 0 { Pool::Handles } else { Pool::Keys };
        let layout = if flags & LAYOUT != 0 { from.uint32("a layout")? } else { 0 };
        let (until, run) = (Stamp(from.int()?), from.part()?.rest());
        if !(is_owned && run.is_empty()) {
            decode_run(run)?;
        }
        let owner = is_owned.then(|| get_principal(from)).transpose()?;
        Ok(Record { id, digest, pool, until, owner, layout, run: run.into() })
    }
}

fn decode_run(run: &[u8]) -> Result<(Receipt, Answer), DecodeError> {
    let mut reader = RunReader::new(ShardId::default(), run)?;
    let result = reader.next()?.ok_or(DecodeError::Truncated)?;
    if reader.next()?.is_some() { Err(DecodeError::LeftOver) } else { Ok((result.receipt, result.answer)) }
}
