//! Snapshots: a shard's state as a stream of checksummed blocks.
//!
//! ```text
//! snapshot = "QSNP"  version:u32  block*
//! block    = length:u32  section:u32  number:u32  crc:u32  payload
//! ```
//!
//! The CRC covers the length, section, number and payload. Blocks are numbered from 0, which detects lost, duplicated
//! and reordered blocks. A section is the concatenated payloads of all blocks with its number. Readers skip unknown
//! sections. Known sections must appear in ascending order, because each is validated against the earlier ones; the
//! head and the policies take one block each.
//!
//! The last block holds the digest. The reader recomputes it from the loaded state and fails if the two differ, so a
//! truncated, corrupt or misassembled snapshot is always an error. Format version 1 used a different digest, so those
//! snapshots are verified by their checksums alone.
//!
//! Sections are written in key and ID order, so equal states produce identical snapshots. Besides the state itself, the
//! writer and the reader hold only one block and a list of the sessions in memory.

use std::io::{self, Read, Write};
use std::sync;

use smallvec::SmallVec;

use crate::caps;
use crate::codec::state::{
    get_bounds, get_entry, get_key, get_policy, get_policy_set, get_position, put_bounds, put_entry, put_key,
    put_policy, put_policy_set, put_position,
};
use crate::codec::{DecodeError, Reader, put_fixed, put_int, put_part, put_uint};
use crate::digest::{Digest, Sum};
use crate::ids::{Index, PolicyId, Sequence, SessionId, ShardId};
use crate::installed::{InstalledPolicies, MAX_PAST_GENERATIONS, PastGeneration, PolicyHistory};
use crate::resets::Reset;
use crate::ring::HashRange;
use crate::session::{Frame, Session, Sessions};
use crate::shard::{Round, Shard, Sweep};
use crate::table::{Key, Table};
use crate::units::Stamp;

const MAGIC: [u8; 4] = *b"QSNP";
/// The format version that this build writes.
const VERSION: u32 = 2;
/// The first format version that uses the current digest function.
const FIRST_VERSION_WITH_CURRENT_DIGEST: u32 = 2;
/// The payload size at which a block is written. One key's log or one frame's answers can make a block larger.
const BLOCK_TARGET_BYTES: usize = 64 << 10;
/// The largest payload that the reader accepts.
const BLOCK_MAX_BYTES: u32 = 64 << 20;

// One key's sliding log fits in a block: each entry is two varints of at most 10 bytes.
const _: () = assert!(2 * BLOCK_TARGET_BYTES as u64 + 20 * caps::SLIDING_LOG_KEPT < BLOCK_MAX_BYTES as u64);
// All policies and their past generations fit in one block.
const _: () = assert!(
    (MAX_PAST_GENERATIONS + caps::POLICIES) * (caps::POLICY_NAME_BYTES + 128)
        + caps::POLICIES * (caps::POLICY_NAME_BYTES + caps::DESCRIPTION_BYTES + 128)
        < BLOCK_MAX_BYTES as usize
);

const HEAD: u32 = 1;
const POLICIES: u32 = 2;
const KEYS: u32 = 3;
const RESETS: u32 = 4;
const SESSIONS: u32 = 5;
const FRAMES: u32 = 6;
const END: u32 = u32::MAX;

/// The reason why a snapshot could not be restored.
///
/// ```
/// use quorate_core::{Shard, SnapshotError};
/// let error = Shard::restore(&mut &b"something else"[..]).unwrap_err();
/// assert!(matches!(error, SnapshotError::NotASnapshot));
/// ```
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// Reading from the source failed.
    #[error("the snapshot could not be read; check the disk or the network, then retry")]
    Io(#[source] io::Error),
    /// The input does not start with the snapshot magic bytes.
    #[error("the data is not a shard snapshot; check that this is the right file")]
    NotASnapshot,
    /// The format version is unknown to this build.
    #[error("snapshot format version {0} is not supported by this build; upgrade this node")]
    Version(u32),
    /// The snapshot is truncated at the block with this number.
    #[error("the snapshot is truncated at block {0}; fetch it again from another replica")]
    Cut(u32),
    /// The block with this number has a wrong checksum, length or sequence number.
    #[error("block {0} of the snapshot is corrupt; fetch it again from another replica")]
    Damaged(u32),
    /// A block has a valid checksum, but its contents cannot be decoded.
    #[error("block {block} of the snapshot is malformed: {source}")]
    Malformed {
        /// The number of the block.
        block: u32,
        /// The decoding error.
        source: DecodeError,
    },
    /// The sections of the snapshot contradict each other.
    #[error("the snapshot is inconsistent ({0}); fetch it again from another replica")]
    Inconsistent(&'static str),
    /// The stored digest does not match the restored state.
    #[error(
        "the snapshot's stored digest is {said}, but its contents hash to {is}; fetch it again from another replica"
    )]
    Digest {
        /// The digest stored in the snapshot.
        said: Digest,
        /// The digest computed from the restored state.
        is: Digest,
    },
}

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
            let first = shard.table.from(Key::default()).next().map(|(key, _)| key);
            if let Some(key) = first
                && let Some((origin, _)) = shard.table.take(key)
            {
                shard.table.remove(key);
                shard.installed.uncount_key(key.policy, origin.generation);
            }
            let digest = shard.digest();
            return CapturedState { shard, digest };
        }
        CapturedState { shard: self.fork(), digest: self.digest() }
    }

    /// Restores a shard from a snapshot written by [`CapturedState::write`]. Reads nothing past the end of the snapshot.
    ///
    /// # Errors
    /// Fails, without loading anything, if the snapshot is invalid in any way. Each [`SnapshotError`] message gives the
    /// remedy.
    pub fn restore(from: &mut dyn Read) -> Result<Shard, SnapshotError> {
        let mut blocks = BlockReader::new(from)?;
        let mut restorer = Restorer::default();
        loop {
            let section = blocks.next()?;
            let block = blocks.number - 1;
            let read = restorer.read(section, &mut Reader::new(&blocks.payload));
            match read.map_err(|source| SnapshotError::Malformed { block, source })? {
                None => {}
                Some(stored) => {
                    return restorer
                        .finish(Some(stored).filter(|_| blocks.version >= FIRST_VERSION_WITH_CURRENT_DIGEST));
                }
            }
        }
    }
}

impl CapturedState {
    /// Writes the snapshot one block at a time, rehashing every key to verify the digest.
    ///
    /// # Errors
    /// Fails if writing to `to` fails, or if [`Shard::restore`] would reject the output. Also fails if the state in
    /// memory does not match its digest: memory is then corrupt, and this replica must be rebuilt from the others.
    pub fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&MAGIC)?;
        to.write_all(&VERSION.to_le_bytes())?;
        let mut blocks = BlockWriter { to, payload: Vec::with_capacity(BLOCK_TARGET_BYTES + 4096), number: 0 };
        let shard = &self.shard;
        put_head(&mut blocks.payload, shard);
        blocks.flush(HEAD)?;
        put_policies(&mut blocks.payload, &shard.installed);
        blocks.flush(POLICIES)?;
        let mut sum = Sum::default();
        for (key, entry) in shard.table.from(Key::default()) {
            sum.add(Table::hash(key, &entry));
            put_entry(&mut blocks.payload, key, &entry);
            blocks.flush_if_full(KEYS)?;
        }
        blocks.flush(KEYS)?;
        if sum != shard.table.sum() {
            let message = "the keys in memory do not match their digest: rebuild this replica from the others";
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        for (key, reset) in shard.resets.from(Key::default()) {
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
        blocks.payload.extend_from_slice(&self.digest.0.to_le_bytes());
        blocks.flush(END)
    }
}

struct BlockWriter<'a> {
    to: &'a mut dyn Write,
    payload: Vec<u8>,
    number: u32,
}

impl BlockWriter<'_> {
    fn flush_if_full(&mut self, section: u32) -> io::Result<()> {
        if self.payload.len() >= BLOCK_TARGET_BYTES { self.flush(section) } else { Ok(()) }
    }

    fn flush(&mut self, section: u32) -> io::Result<()> {
        if self.payload.is_empty() {
            return Ok(());
        }
        let length = u32::try_from(self.payload.len()).unwrap_or(u32::MAX);
        if length > BLOCK_MAX_BYTES {
            let message = format!(
                "block {} of the snapshot exceeds the size that can be restored: report this as a bug",
                self.number
            );
            return Err(io::Error::other(message));
        }
        let header = header(length, section, self.number);
        self.to.write_all(&header)?;
        self.to.write_all(&crc(&header, &self.payload).to_le_bytes())?;
        self.to.write_all(&self.payload)?;
        self.payload.clear();
        self.payload.shrink_to(2 * BLOCK_TARGET_BYTES);
        self.number += 1;
        Ok(())
    }
}

fn header(length: u32, section: u32, number: u32) -> [u8; 12] {
    let mut header = [0; 12];
    header[..4].copy_from_slice(&length.to_le_bytes());
    header[4..8].copy_from_slice(&section.to_le_bytes());
    header[8..].copy_from_slice(&number.to_le_bytes());
    header
}

fn crc(header: &[u8], payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(header);
    crc.update(payload);
    crc.finalize()
}

struct BlockReader<'a> {
    from: &'a mut dyn Read,
    version: u32,
    payload: Vec<u8>,
    number: u32,
}

impl<'a> BlockReader<'a> {
    fn new(from: &'a mut dyn Read) -> Result<Self, SnapshotError> {
        let mut reader = BlockReader { from, version: 0, payload: Vec::new(), number: 0 };
        if reader.array::<4>()? != MAGIC {
            return Err(SnapshotError::NotASnapshot);
        }
        reader.version = u32::from_le_bytes(reader.array()?);
        match reader.version {
            1..=VERSION => Ok(reader),
            other => Err(SnapshotError::Version(other)),
        }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], SnapshotError> {
        let mut bytes = [0; N];
        self.from.read_exact(&mut bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => SnapshotError::Cut(self.number),
            _ => SnapshotError::Io(error),
        })?;
        Ok(bytes)
    }

    /// Reads and verifies the next block into `payload`. Returns its section number.
    fn next(&mut self) -> Result<u32, SnapshotError> {
        let read: [u8; 12] = self.array()?;
        let word = |at: usize| u32::from_le_bytes([read[at], read[at + 1], read[at + 2], read[at + 3]]);
        let (length, section, number) = (word(0), word(4), word(8));
        let stored_crc = u32::from_le_bytes(self.array()?);
        if length > BLOCK_MAX_BYTES || number != self.number {
            return Err(SnapshotError::Damaged(self.number));
        }
        self.payload.clear();
        // Grow the buffer as bytes arrive, so that a forged length cannot force a large allocation.
        self.from.take(length.into()).read_to_end(&mut self.payload).map_err(SnapshotError::Io)?;
        if self.payload.len() < length as usize {
            return Err(SnapshotError::Cut(self.number));
        }
        if crc(&read, &self.payload) != stored_crc {
            return Err(SnapshotError::Damaged(self.number));
        }
        self.number += 1;
        Ok(section)
    }
}

/// A shard that is being restored from snapshot blocks.
#[derive(Default)]
struct Restorer {
    shard: Option<Shard>,
    sessions: Vec<Session>,
    /// The lowest section number that may still appear.
    next_section: u32,
    /// A description of an inconsistency found so far, if any.
    inconsistency: Option<&'static str>,
}

impl Restorer {
    /// Loads one block of `section`. Returns the stored digest if this is the final block.
    fn read(&mut self, section: u32, from: &mut Reader<'_>) -> Result<Option<Digest>, DecodeError> {
        if (HEAD..=FRAMES).contains(&section) {
            if section < self.next_section {
                self.inconsistency = Some("sections out of order");
                return Ok(None);
            }
            self.next_section = if matches!(section, HEAD | POLICIES) { section + 1 } else { section };
        }
        if section == HEAD {
            self.shard = Some(get_head(from)?);
            return Ok(None);
        }
        let Some(shard) = &mut self.shard else {
            self.inconsistency = Some("the first section is not the head");
            return Ok(None);
        };
        match section {
            POLICIES => match get_policies(from)? {
                Some(installed) => shard.installed = installed,
                None => self.inconsistency = Some("invalid policies"),
            },
            KEYS => {
                while from.left() > 0 {
                    if !read_key(shard, from)? {
                        self.inconsistency = Some("invalid keys");
                    }
                }
            }
            RESETS => {
                while from.left() > 0 {
                    let key = get_key(from)?;
                    let at = get_position(from)?;
                    shard.resets.put(key, Reset { at, until: Stamp(from.int()?) });
                }
            }
            SESSIONS => {
                while from.left() > 0 {
                    self.sessions.push(get_session(from)?);
                }
            }
            FRAMES => {
                while from.left() > 0 {
                    let (id, frame) = get_frame(from)?;
                    match self.sessions.binary_search_by_key(&id, |session| session.id) {
                        Ok(at) => self.sessions[at].frames.push_back(frame),
                        Err(_) => self.inconsistency = Some("a frame of an unknown session"),
                    }
                }
            }
            END => {
                let (low, high) = (from.fixed()?, from.fixed()?);
                return Ok(Some(Digest(u128::from(high) << 64 | u128::from(low))));
            }
            _ => {}
        }
        Ok(None)
    }

    /// Returns the restored shard, after comparing its digest with `stored` if one is given.
    fn finish(self, stored: Option<Digest>) -> Result<Shard, SnapshotError> {
        let mut shard = self.shard.ok_or(SnapshotError::Inconsistent("no head section"))?;
        if let Some(inconsistency) = self.inconsistency {
            return Err(SnapshotError::Inconsistent(inconsistency));
        }
        for session in self.sessions {
            if !shard.sessions.restore(session) {
                return Err(SnapshotError::Inconsistent("invalid sessions"));
            }
        }
        let computed = shard.digest();
        match stored.filter(|stored| *stored != computed) {
            None => Ok(shard),
            Some(stored) => Err(SnapshotError::Digest { said: stored, is: computed }),
        }
    }
}

/// Loads one key and its state. Returns `false` if the key is a duplicate or impossible in this shard.
fn read_key(shard: &mut Shard, from: &mut Reader<'_>) -> Result<bool, DecodeError> {
    let (key, entry) = get_entry(from)?;
    // A key of a deleted policy is valid, because it is swept before that ID can be reused. A key with an ID that was
    // never installed would not be swept in time, so it is invalid.
    if shard.table.has(key) || key.policy > shard.installed.highest() {
        return Ok(false);
    }
    if let Some(at) = shard.installed.find(key.policy) {
        let written_under = shard.installed.algorithm(at, entry.generation);
        if !written_under.is_some_and(|algorithm| entry.state.is_possible(algorithm, shard.stamp)) {
            return Ok(false);
        }
        shard.installed.count_key(at, entry.generation);
    }
    shard.table.put(key, entry.generation, entry.state.into_owned());
    Ok(true)
}

fn put_head(out: &mut Vec<u8>, shard: &Shard) {
    put_uint(out, shard.shard.0.into());
    put_fixed(out, shard.arc.start);
    put_fixed(out, shard.arc.end_inclusive);
    put_int(out, shard.stamp.0);
    put_part(out, |out| put_bounds(out, &shard.bounds));
    put_uint(out, shard.sessions.next());
    put_uint(out, shard.evicted);
    for round in [&shard.sweep.keys, &shard.sweep.resets] {
        put_key(out, round.cursor);
        put_int(out, round.due.0);
        put_int(out, round.visited_due.0);
    }
    put_uint(out, shard.sweep.credit);
    put_uint(out, shard.sweep.peak_len);
}

fn get_head(from: &mut Reader<'_>) -> Result<Shard, DecodeError> {
    let id = ShardId(from.uint32("a shard ID")?);
    let mut shard = Shard::new(id, HashRange { start: from.fixed()?, end_inclusive: from.fixed()? });
    shard.stamp = Stamp(from.int()?);
    if !(0..=caps::LONGEST_US).contains(&shard.stamp.0) {
        return Err(DecodeError::OutOfBounds("a stamp"));
    }
    shard.bounds = get_bounds(&mut from.part()?)?;
    shard.sessions = Sessions::restored(id, get_count(from)?);
    shard.evicted = get_count(from)?;
    let mut round = || Ok(Round { cursor: get_key(from)?, due: Stamp(from.int()?), visited_due: Stamp(from.int()?) });
    let (keys, resets) = (round()?, round()?);
    shard.sweep = Sweep { keys, resets, credit: from.uint()?, peak_len: from.uint()? };
    Ok(shard)
}

/// Reads a counter, rejecting values so large that further increments could overflow.
fn get_count(from: &mut Reader<'_>) -> Result<u64, DecodeError> {
    let count = from.uint()?;
    if count <= u64::MAX / 2 { Ok(count) } else { Err(DecodeError::OutOfBounds("a count")) }
}

fn put_policies(out: &mut Vec<u8>, installed: &InstalledPolicies) {
    put_uint(out, installed.highest().0.into());
    put_part(out, |out| put_policy_set(out, installed.set()));
    for history in installed.histories() {
        put_part(out, |out| {
            put_uint(out, history.generation);
            put_position(out, history.void_before);
            put_uint(out, history.past.len() as u64);
            for past in &history.past {
                put_part(out, |out| {
                    put_int(out, past.until.0);
                    put_part(out, |out| put_policy(out, &past.policy));
                });
            }
        });
    }
}

/// Decodes the installed policies. Key counts start at 0 and are rebuilt as the keys are loaded.
fn get_policies(from: &mut Reader<'_>) -> Result<Option<InstalledPolicies>, DecodeError> {
    let highest = PolicyId(from.uint32("a policy ID")?);
    let set = get_policy_set(&mut from.part()?)?;
    let mut histories = Vec::with_capacity(set.policies.len());
    for policy in &set.policies {
        let part = &mut from.part()?;
        let (generation, void_before) = (get_count(part)?, get_position(part)?);
        let mut past = std::collections::VecDeque::new();
        for _ in 0..part.count(4)? {
            let part = &mut part.part()?;
            let until = Stamp(part.int()?);
            past.push_back(PastGeneration { until, policy: get_policy(&mut part.part()?)?, keys: 0 });
        }
        histories.push(PolicyHistory { id: policy.id, generation, keys: 0, past, void_before });
    }
    Ok(InstalledPolicies::restored(set, histories, highest))
}

fn put_session(out: &mut Vec<u8>, session: &Session) {
    put_part(out, |out| {
        put_uint(out, session.id.0);
        put_uint(out, session.lowest.0);
        put_uint(out, session.used.0);
        put_int(out, session.used_at.0);
    });
}

fn get_session(from: &mut Reader<'_>) -> Result<Session, DecodeError> {
    let from = &mut from.part()?;
    let (id, lowest) = (SessionId(from.uint()?), Sequence(from.uint()?));
    let (used, used_at) = (Index(from.uint()?), Stamp(from.int()?));
    Ok(Session { id, lowest, used, used_at, frames: Default::default(), lru_index: used })
}

fn put_frame(out: &mut Vec<u8>, session: SessionId, frame: &Frame) {
    put_uint(out, session.0);
    put_uint(out, frame.sequence.0);
    put_uint(out, frame.runs.len() as u64);
    for run in &frame.runs {
        put_part(out, |out| out.extend_from_slice(run));
    }
}

fn get_frame(from: &mut Reader<'_>) -> Result<(SessionId, Frame), DecodeError> {
    let (session, sequence) = (SessionId(from.uint()?), Sequence(from.uint()?));
    let count = from.count(1)?;
    let mut runs = SmallVec::with_capacity(count);
    for _ in 0..count {
        let part = from.part()?;
        runs.push(sync::Arc::from(part.rest()));
    }
    Ok((session, Frame { sequence, runs }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{PolicyVersion, Position};
    use crate::limit::State;
    use crate::policy::{Algorithm, Policy, PolicySet};
    use crate::units::Micros;

    /// Returns a shard with policy 2 installed and one key that belongs to `policy`.
    fn with_key_of(policy: u32) -> Shard {
        let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
        let algorithm = Algorithm::FixedWindow { limit: 5, window: Micros(1_000) };
        let policies = vec![Policy { id: PolicyId(2), ..Policy::new("p", algorithm) }];
        shard.installed.install(PolicySet { version: PolicyVersion(1), policies }, Position::default(), Stamp(0));
        let key = Key { policy: PolicyId(policy), ..Key::default() };
        shard.table.put(key, 0, State::FixedWindow { window: 0, used: 1 });
        shard
    }

    /// Loads the given sections of `shard` in order and returns the inconsistency found, ignoring the digest.
    fn inconsistency(shard: &Shard, sections: &[u32]) -> Option<&'static str> {
        let mut restorer = Restorer::default();
        for &section in sections {
            let mut payload = Vec::new();
            match section {
                HEAD => put_head(&mut payload, shard),
                POLICIES => put_policies(&mut payload, &shard.installed),
                KEYS => shard.table.from(Key::default()).for_each(|(key, entry)| put_entry(&mut payload, key, &entry)),
                _ => {}
            }
            restorer.read(section, &mut Reader::new(&payload)).unwrap();
        }
        restorer.inconsistency
    }

    #[test]
    fn sections_out_of_order_are_rejected() {
        let shard = with_key_of(2);
        assert_eq!(inconsistency(&shard, &[HEAD, 99, POLICIES, 0, KEYS, RESETS, RESETS, FRAMES]), None);
        for sections in [
            &[HEAD, POLICIES, KEYS, POLICIES][..],
            &[HEAD, POLICIES, KEYS, HEAD],
            &[HEAD, KEYS, POLICIES],
            &[HEAD, POLICIES, POLICIES],
            &[HEAD, POLICIES, FRAMES, SESSIONS],
        ] {
            assert_eq!(inconsistency(&shard, sections), Some("sections out of order"), "{sections:?}");
        }
    }

    #[test]
    fn key_of_a_deleted_policy_is_accepted_but_not_of_a_future_one() {
        assert_eq!(inconsistency(&with_key_of(1), &[HEAD, POLICIES, KEYS]), None);
        assert_eq!(inconsistency(&with_key_of(3), &[HEAD, POLICIES, KEYS]), Some("invalid keys"));
    }

    #[test]
    fn policy_id_above_the_recorded_highest_is_rejected() {
        let installed = with_key_of(2).installed;
        let restored = |id| {
            InstalledPolicies::restored(PolicySet::clone(installed.set()), installed.histories().to_vec(), PolicyId(id))
        };
        assert!(restored(2).is_some());
        assert!(restored(1).is_none());
    }

    #[test]
    fn oversized_block_is_not_written() {
        let mut written = Vec::new();
        let mut blocks = BlockWriter { to: &mut written, payload: vec![0; BLOCK_MAX_BYTES as usize + 1], number: 0 };
        assert!(blocks.flush(KEYS).is_err());
        assert!(written.is_empty());
    }
}
