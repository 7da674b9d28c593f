//! Capturing a shard's state and writing it as a snapshot.

use std::io::{self, Write};

use super::block::{BLOCK_TARGET_BYTES, BlockWriter, MAGIC};
use super::keys::KeyWriter;
use super::sections::{
    ANNOTATED_KEYS, CREDITED_KEYS, END, FINAL_KEYS, FINAL_VERSION, FRAMES, HEAD, LAG, LATER_VERSION, ORDERED_KEYS,
    PERIOD_KEYS, PLANNED_KEYS, POLICIES, RESETS, SCOPED_TIMELINES, SESSIONS, VERSION, VERSION_6, VERSION_7, VERSION_8,
    VERSION_9, put_frame, put_head, put_policies, put_session,
};
use super::{escrow, fractions, idempotency, lineage, lowered_capacities, past_options, plans};
use crate::codec::entry::put_lag;
use crate::codec::fields::{put_key, put_position};
use crate::digest::Digest;
use crate::shard::Shard;
use crate::table::Key;
use crate::varint::{put_int, put_uint};
use crate::version::ShardVersion;

/// A point-in-time copy of a shard's state, which can be written as a snapshot while the shard keeps applying entries.
///
/// ```
/// use quorate_core::{HashRange, Shard, ShardId};
/// let shard = Shard::new(ShardId(1), HashRange::WHOLE);
/// let mut bytes = vec![];
/// shard.capture().write(&mut bytes).unwrap();
/// assert_eq!(Shard::restore(&mut bytes.as_slice()).unwrap().digest(), shard.digest());
/// ```
#[derive(Debug)]
pub struct CapturedState {
    shard: Shard,
    digest: Digest,
}

impl Shard {
    /// Captures the current state. This takes microseconds and a few thousand reference count updates regardless of the
    /// state's size, because memory is shared and copied on write.
    pub fn capture(&self) -> CapturedState {
        if crate::planted!(SnapshotDropsKey) {
            let mut shard = self.fork();
            let first = shard.keys.table().from(Key::default()).next().map(|(key, _)| key);
            if let Some(key) = first {
                shard.keys.remove(key);
            }
            let digest = shard.contents_digest();
            return CapturedState { shard, digest };
        }
        CapturedState { shard: self.fork(), digest: self.contents_digest() }
    }
}

impl CapturedState {
    /// Writes the snapshot in the format of the shard's version, one block at a time, rehashing every key to verify the
    /// digest.
    ///
    /// # Errors
    /// Fails if writing to `to` fails, or if [`Shard::restore`] would reject the output. Also fails if the state in
    /// memory does not match its digest: memory is then corrupt, and this replica must be rebuilt from the others.
    pub fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&MAGIC)?;
        to.write_all(&self.shard.version().get().to_le_bytes())?;
        let mut blocks = BlockWriter { to, payload: Vec::with_capacity(BLOCK_TARGET_BYTES + 4096), number: 0 };
        let shard = &self.shard;
        put_head(&mut blocks.payload, shard);
        blocks.flush(HEAD)?;
        put_policies(&mut blocks.payload, &shard.keys.installed);
        blocks.flush(POLICIES)?;
        let mut keys = KeyWriter::start(&mut blocks, shard)?;
        for (key, reset) in shard.keys.resets().from(Key::default()) {
            if crate::planted!(SnapshotOmitsResets) {
                break;
            }
            put_key(&mut blocks.payload, key);
            put_position(&mut blocks.payload, reset.at);
            put_int(&mut blocks.payload, reset.until.0);
            blocks.flush_if_full(RESETS)?;
        }
        blocks.flush(RESETS)?;
        let sessions = shard.sessions.sorted();
        for session in &sessions {
            put_session(&mut blocks.payload, session);
            blocks.flush_if_full(SESSIONS)?;
        }
        blocks.flush(SESSIONS)?;
        for session in &sessions {
            for frame in &session.frames {
                put_frame(&mut blocks.payload, session.id, frame);
                blocks.flush_if_full(FRAMES)?;
            }
        }
        blocks.flush(FRAMES)?;
        if shard.version() > ShardVersion::FIRST {
            put_uint(&mut blocks.payload, ShardVersion::V3.get().into());
            blocks.flush(VERSION)?;
            escrow::write(&mut blocks, shard)?;
            past_options::write(&mut blocks, shard)?;
            keys.write(&mut blocks, ANNOTATED_KEYS)?;
            idempotency::write(&mut blocks, shard)?;
        }
        if shard.keys.has_shares() {
            put_uint(&mut blocks.payload, ShardVersion::V4.get().into());
            blocks.flush(LATER_VERSION)?;
            escrow::write_per_policy(&mut blocks, shard)?;
            idempotency::write_owned(&mut blocks, shard)?;
            lineage::write(&mut blocks, shard)?;
            plans::write(&mut blocks, shard)?;
            keys.write(&mut blocks, PLANNED_KEYS)?;
            escrow::write_caller_forfeits(&mut blocks, shard)?;
        }
        if shard.version() >= ShardVersion::V5 {
            put_uint(&mut blocks.payload, ShardVersion::V5.get().into());
            blocks.flush(FINAL_VERSION)?;
            fractions::write(&mut blocks, shard)?;
            keys.write(&mut blocks, FINAL_KEYS)?;
            idempotency::write_compact(&mut blocks, shard)?;
            plans::write_final(&mut blocks, shard)?;
        }
        if shard.version() >= ShardVersion::V6 {
            put_uint(&mut blocks.payload, ShardVersion::V6.get().into());
            blocks.flush(VERSION_6)?;
            put_lag(&mut blocks.payload, shard.lag);
            blocks.flush(LAG)?;
            plans::write_timelines(&mut blocks, shard, SCOPED_TIMELINES)?;
            idempotency::write_corrections(&mut blocks, shard)?;
            plans::write_credit_options(&mut blocks, shard)?;
            keys.write(&mut blocks, CREDITED_KEYS)?;
        }
        if shard.version() >= ShardVersion::V7 {
            put_uint(&mut blocks.payload, ShardVersion::V7.get().into());
            blocks.flush(VERSION_7)?;
            idempotency::write_attempts(&mut blocks, shard)?;
            keys.write(&mut blocks, ORDERED_KEYS)?;
            lowered_capacities::write(&mut blocks, shard)?;
        }
        if shard.version() >= ShardVersion::V8 {
            put_uint(&mut blocks.payload, ShardVersion::V8.get().into());
            blocks.flush(VERSION_8)?;
        }
        if shard.version() >= ShardVersion::V9 {
            put_uint(&mut blocks.payload, ShardVersion::V9.get().into());
            blocks.flush(VERSION_9)?;
            escrow::write_sparing(&mut blocks, shard)?;
            keys.write(&mut blocks, PERIOD_KEYS)?;
        }
        blocks.payload.extend_from_slice(&keys.omitted.subtract_from(self.digest, shard).0.to_le_bytes());
        blocks.flush(END)
    }
}
