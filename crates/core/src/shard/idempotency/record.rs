//! The stored answer to one idempotency key or handle, and its encoding in a snapshot.
//!
//! ```text
//! record = id:16  digest:16  is handle:byte  until:int  part(answers)      one answer; see `codec::answer`
//! ```

use crate::answer::{Answer, Receipt};
use crate::codec::answer::{RunReader, RunWriter};
use crate::codec::{DecodeError, Reader, put_part};
use crate::digest::{Hash, Part};
use crate::ids::ShardId;
use crate::operation::IdempotencyKey;
use crate::units::Stamp;
use crate::varint::put_int;

/// The memory that a record takes besides its encoded answer: its fields, its slot and its place in the expiry order.
/// It decides when a shard is full, so it must never change.
const OVERHEAD_BYTES: u64 = 160;

/// The memory budget that a record counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pool {
    Keys = 0,
    Handles = 1,
}

/// The first answer to an idempotency key or handle. A claim's is [`Answer::Done`], which no wrapped item gives.
#[derive(Debug)]
pub(crate) struct Record {
    pub(super) id: [u8; 16],
    pub(super) digest: [u8; 16],
    pub(super) pool: Pool,
    /// The time from which the record no longer counts.
    pub(super) until: Stamp,
    /// The encoded receipt and answer. Invariant: it decodes.
    run: Box<[u8]>,
}

impl Record {
    pub(super) fn new(key: &IdempotencyKey, pool: Pool, until: Stamp, receipt: &Receipt, answer: &Answer) -> Record {
        let mut run = Vec::with_capacity(64);
        RunWriter::begin(&mut run, receipt).add(&mut run, 0, receipt.place, answer);
        Record { id: key.id, digest: key.digest, pool, until, run: run.as_slice().into() }
    }

    /// Returns the stored receipt and answer.
    pub(super) fn answer(&self, shard: ShardId) -> (Receipt, Answer) {
        decode_run(shard, &self.run).expect("a record is validated when it is loaded")
    }

    /// Returns the size that counts against the pool's budget.
    pub(super) fn bytes(&self) -> u64 {
        OVERHEAD_BYTES + self.run.len() as u64
    }

    pub(super) fn hash(&self) -> u128 {
        let hash = Hash::of(Part::Idempotency).bytes(&self.id).bytes(&self.digest);
        hash.word(self.pool as u64).word(self.until.0 as u64).bytes(&self.run).end()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id);
        out.extend_from_slice(&self.digest);
        out.push(self.pool as u8);
        put_int(out, self.until.0);
        put_part(out, |out| out.extend_from_slice(&self.run));
    }

    pub(crate) fn decode(from: &mut Reader<'_>) -> Result<Record, DecodeError> {
        let (id, digest) = (from.array()?, from.array()?);
        let pool = if from.flags(1, "an idempotency record's flags")? == 1 { Pool::Handles } else { Pool::Keys };
        let (until, run) = (Stamp(from.int()?), from.part()?.rest());
        decode_run(ShardId::default(), run)?;
        Ok(Record { id, digest, pool, until, run: run.into() })
    }
}

fn decode_run(shard: ShardId, run: &[u8]) -> Result<(Receipt, Answer), DecodeError> {
    let mut reader = RunReader::new(shard, run)?;
    let result = reader.next()?.ok_or(DecodeError::Truncated)?;
    if reader.next()?.is_some() { Err(DecodeError::LeftOver) } else { Ok((result.receipt, result.answer)) }
}
