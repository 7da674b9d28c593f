//! Restoring a shard from a snapshot, with validation of everything that is read.

use std::io::Read;

use super::block::{BlockReader, FIRST_STRICT_VERSION, FIRST_VERSION_WITH_CURRENT_DIGEST};
use super::error::SnapshotError;
use super::fractions::read_past_fractions;
use super::keys::{OmittedKeys, read_key};
use super::lowered_capacities::read_lowered_capacity;
use super::past_options::read_past_options;
use super::sections::{
    ANNOTATED_KEYS, ASSIGNMENT_HEAD, ASSIGNMENTS, CALLER_FORFEITS, COMPACT_RECORDS, END, ESCROW, ESCROW_POLICIES,
    FINAL_KEYS, FINAL_VERSION, FORFEITED_FRACTIONS, FRAMES, HEAD, IDEMPOTENCY, KEYS, LATER_OPTIONS, LATER_PAST_OPTIONS,
    LATER_VERSION, LINEAGE, OPTIONS, OWNED_RECORDS, PAST_FRACTIONS, PAST_OPTIONS, PLAN_HISTORIES, PLANNED_KEYS,
    POLICIES, RECORD_BOUNDS, RECORD_SWEEP, RESETS, SESSIONS, VERSION, get_frame, get_head, get_policies, get_session,
};
use super::sections::{
    ATTEMPTS, CORRECTIONS, CREDIT_OPTIONS, CREDIT_PAST_OPTIONS, CREDITED_KEYS, FINAL_OPTIONS, FINAL_PAST_OPTIONS, LAG,
    LOWERED_CAPACITIES, MEMBER_SWEEP, ORDERED_KEYS, PERIOD_KEYS, SCOPED_TIMELINES, SPARING_ESCROW, SPARING_FORFEITS,
    TIMELINES, VERSION_6, VERSION_7, VERSION_8, VERSION_9,
};
use super::{escrow, idempotency, lineage, plans};
use crate::codec::entry::get_lag;
use crate::codec::fields::{get_key, get_position};
use crate::codec::{DecodeError, Reader};
use crate::digest::Digest;
use crate::shard::Shard;
use crate::shard::keys::resets::Reset;
use crate::shard::session::Session;
use crate::units::Stamp;
use crate::version::ShardVersion;

impl Shard {
    /// Restores a shard from a snapshot written by [`CapturedState::write`](super::CapturedState::write). Reads nothing
    /// past the end of the snapshot.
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
            let is_strict = blocks.version >= FIRST_STRICT_VERSION;
            let mut from = if is_strict { Reader::strict(&blocks.payload) } else { Reader::new(&blocks.payload) };
            let read = restorer.read(section, &mut from);
            if let Some(stored) = read.map_err(|source| SnapshotError::Malformed { block, source })? {
                return restorer.finish(blocks.version, stored);
            }
        }
    }
}

/// A shard that is being restored from snapshot blocks.
#[derive(Default)]
pub(super) struct Restorer {
    shard: Option<Shard>,
    sessions: Vec<Session>,
    omitted: OmittedKeys,
    /// The lowest section number that may still appear.
    next_section: u32,
    /// A description of an inconsistency found so far, if any.
    pub(super) inconsistency: Option<&'static str>,
}

impl Restorer {
    /// Loads one block of `section`. Returns the stored digest if this is the final block.
    pub(super) fn read(&mut self, section: u32, from: &mut Reader<'_>) -> Result<Option<Digest>, DecodeError> {
        if (HEAD..=PERIOD_KEYS).contains(&section) {
            if section < self.next_section {
                self.inconsistency = Some("sections out of order");
                return Ok(None);
            }
            let is_single = matches!(
                section,
                HEAD | POLICIES
                    | VERSION
                    | OPTIONS
                    | ESCROW
                    | LATER_VERSION
                    | ESCROW_POLICIES
                    | LINEAGE
                    | LATER_OPTIONS
                    | ASSIGNMENT_HEAD
                    | FINAL_VERSION
                    | RECORD_BOUNDS
                    | RECORD_SWEEP
                    | FINAL_OPTIONS
                    | MEMBER_SWEEP
                    | VERSION_6
                    | LAG
                    | CREDIT_OPTIONS
                    | VERSION_7
                    | VERSION_8
                    | VERSION_9
                    | SPARING_ESCROW
            );
            self.next_section = section + u32::from(is_single);
        }
        if section == HEAD {
            self.shard = Some(get_head(from)?);
            from.end_record()?;
            return Ok(None);
        }
        let Some(shard) = &mut self.shard else {
            self.inconsistency = Some("the first section is not the head");
            return Ok(None);
        };
        match section {
            POLICIES => match get_policies(from)? {
                Some(installed) => shard.keys.installed = installed,
                None => self.inconsistency = Some("invalid policies"),
            },
            KEYS => {
                while from.left() > 0 {
                    if !read_key(shard, from, KEYS, &mut self.omitted)? {
                        self.inconsistency = Some("invalid keys");
                    }
                }
            }
            RESETS => {
                while from.left() > 0 {
                    let key = get_key(from)?;
                    let at = get_position(from)?;
                    shard.keys.restore_reset(key, Reset { at, until: Stamp(from.int()?) });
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
            VERSION | LATER_VERSION | FINAL_VERSION | VERSION_6 | VERSION_7 | VERSION_8 | VERSION_9 => {
                let number = from.uint()?;
                shard.set_version(ShardVersion::from_stored(number).ok_or(DecodeError::Version(number))?);
            }
            OPTIONS..=ESCROW
            | FORFEITED_FRACTIONS
            | ESCROW_POLICIES
            | CALLER_FORFEITS
            | SPARING_ESCROW
            | SPARING_FORFEITS => {
                let payload = from.take(from.left())?;
                if !escrow::read(shard, section, payload)? {
                    self.inconsistency = Some("invalid policy options or escrow");
                }
            }
            PAST_OPTIONS | ANNOTATED_KEYS | LATER_PAST_OPTIONS | PLANNED_KEYS | PAST_FRACTIONS | FINAL_KEYS
            | FINAL_PAST_OPTIONS | CREDIT_PAST_OPTIONS | CREDITED_KEYS | ORDERED_KEYS | LOWERED_CAPACITIES
            | PERIOD_KEYS => {
                let version = match section {
                    VERSION_9.. => ShardVersion::V9,
                    VERSION_7.. => ShardVersion::V7,
                    VERSION_6.. => ShardVersion::V6,
                    FINAL_VERSION.. => ShardVersion::V5,
                    LATER_VERSION.. => ShardVersion::V4,
                    _ => ShardVersion::V3,
                };
                let from = &mut Reader::strict(from.take(from.left())?);
                while from.left() > 0 {
                    let fits = match section {
                        PAST_OPTIONS | LATER_PAST_OPTIONS | FINAL_PAST_OPTIONS | CREDIT_PAST_OPTIONS => {
                            read_past_options(shard, from)?
                        }
                        PAST_FRACTIONS => read_past_fractions(shard, from)?,
                        LOWERED_CAPACITIES => read_lowered_capacity(shard, from)?,
                        _ => read_key(shard, from, section, &mut self.omitted)?,
                    };
                    if !fits || shard.version() < version {
                        self.inconsistency = Some("invalid calendar windows, permits or overrides");
                    }
                }
            }
            IDEMPOTENCY | OWNED_RECORDS | COMPACT_RECORDS | RECORD_BOUNDS | RECORD_SWEEP | CORRECTIONS | ATTEMPTS => {
                let payload = from.take(from.left())?;
                if !idempotency::read(shard, section, payload)? {
                    self.inconsistency = Some("invalid idempotency records");
                }
            }
            LINEAGE => {
                let payload = from.take(from.left())?;
                if !lineage::read(shard, payload)? {
                    self.inconsistency = Some("an invalid history of splits");
                }
            }
            LATER_OPTIONS | PLAN_HISTORIES | ASSIGNMENT_HEAD | ASSIGNMENTS | FINAL_OPTIONS | MEMBER_SWEEP
            | TIMELINES | SCOPED_TIMELINES | CREDIT_OPTIONS => {
                let payload = from.take(from.left())?;
                if !plans::read(shard, section, payload)? {
                    self.inconsistency = Some("invalid plans or assignments");
                }
            }
            LAG => {
                shard.lag = get_lag(from)?;
                if shard.version() < ShardVersion::V6 {
                    self.inconsistency = Some("a lag below version 6");
                }
            }
            END => {
                let (low, high) = (from.fixed()?, from.fixed()?);
                from.end_record()?;
                return Ok(Some(Digest(u128::from(high) << 64 | u128::from(low))));
            }
            _ if from.is_strict() => return Err(DecodeError::UnknownKind(section.into())),
            _ => {}
        }
        from.end_record()?;
        Ok(None)
    }

    /// Returns the restored shard, after comparing it with the snapshot's `format` version and `stored` digest.
    fn finish(self, format: u32, stored: Digest) -> Result<Shard, SnapshotError> {
        let mut shard = self.shard.ok_or(SnapshotError::Inconsistent("no head section"))?;
        if let Some(inconsistency) = self.inconsistency {
            return Err(SnapshotError::Inconsistent(inconsistency));
        }
        let t = shard.stamp();
        if shard.keys.installed.histories().iter().flat_map(|it| &it.past).any(|past| past.until > t) {
            return Err(SnapshotError::Inconsistent("a change of a policy after the snapshot's time"));
        }
        if !shard.keys.installed.histories_mut().all(|(policy, it)| it.default.finish_restore(&policy.algorithm, t)) {
            return Err(SnapshotError::Inconsistent("invalid policy options or escrow"));
        }
        if shard.version().get() < format {
            return Err(SnapshotError::Inconsistent("the shard's version is missing"));
        }
        for session in self.sessions {
            if !shard.sessions.restore(session) {
                return Err(SnapshotError::Inconsistent("invalid sessions"));
            }
        }
        let computed = self.omitted.subtract_from(shard.contents_digest(), &shard);
        if format >= FIRST_VERSION_WITH_CURRENT_DIGEST && stored != computed {
            return Err(SnapshotError::Digest { said: stored, is: computed });
        }
        Ok(shard)
    }
}
