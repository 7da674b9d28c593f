//! The encoding of a [`ShardEntry`].
//!
//! ```text
//! entry = 1  batch                            version 2
//!       | version:uint  kind=0  batch         version 3 and later
//!       | version:uint  kind=1                an upgrade to that version
//!       | version:uint  kind=2  stamp:int  change               policies with options
//!       | version:uint  kind=3  stamp:int                       open the escrow
//!       | version:uint  kind=4  sequence:uint  steps:uint  step*
//!       | version:uint  kind=5  sequence:uint                   close the escrow
//!       | version:uint  kind=6  stamp:int                       forfeit
//!       | version:uint  kind=7  steps:uint  step*               steps outside the escrow
//!       | version:uint  kind=8  stamp:int  count:uint  policy:uint*   open the escrow of some policies; version 4
//!       | version:uint  kind=9  stamp:int  child:uint  at:fixed       split; version 4
//!       | version:uint  kind=10  stamp:int  behind:int                the lag of the time; version 6
//! batch = stamp:int  groups:uint  group*
//! step  = (stamp - the previous step's):int  flags:byte  group  [commands of later versions]
//! ```
//!
//! Release 0.1.0 refuses every entry that does not start with 1. From version 3 on, an entry is decoded strictly: an
//! unknown kind, flag or trailing field is an error. A later build can therefore add any of these, and a replica that
//! does not know them stops instead of diverging.

use super::fields::get_policy_id;
use super::group::{get_group, put_group};
use super::operation::{get_operations, put_operations};
use super::options::{get_change, put_change};
use super::{DecodeError, Reader, put_fixed};
use crate::caps;
use crate::entry::{Form, ShardEntry, ShardStep, StepList};
use crate::ids::{PolicyId, ShardId};
use crate::lag::TimeLag;
use crate::units::{Micros, Stamp};
use crate::varint::{put_int, put_uint};
use crate::version::ShardVersion;

/// The header of an entry of [`ShardVersion::FIRST`].
const FIRST_FORMAT: u8 = 1;

const BATCH: u64 = 0;
const UPGRADE: u64 = 1;
const POLICIES: u64 = 2;
const OPEN_ESCROW: u64 = 3;
const ESCROWED: u64 = 4;
const CLOSE_ESCROW: u64 = 5;
const FORFEIT: u64 = 6;
const STEPS: u64 = 7;
const OPEN_ESCROW_FOR: u64 = 8;
const SPLIT: u64 = 9;
const LAG: u64 = 10;

/// The flags of a step.
const EARLY: u8 = 1;
const HAS_OPERATIONS: u8 = 2;

const MIN_GROUP_BYTES: usize = 2;
const MIN_STEP_BYTES: usize = 4;

/// The reason why a log entry cannot be decoded or applied. A replica cannot continue past such an entry.
///
/// ```
/// use quorate_core::{EntryError, ShardEntry};
/// assert_eq!(ShardEntry::decode(&[99]), Err(EntryError::Version(99)));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EntryError {
    /// The entry's version is not supported.
    #[error("the entry has version {0}, which this build does not support; run a newer quorated on this node")]
    Version(u64),
    /// The entry holds a command, flag, field or value that this build does not know. The text describes it.
    #[error(
        "the entry holds something that this build does not know ({0}); run a newer quorated on this node, or rebuild \
         the node from the others if no newer version has run in this cluster"
    )]
    Unknown(String),
    /// The entry is corrupt.
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    /// An entry comes before the upgrade to its version.
    #[error("a batch of version {batch} is not valid in a shard of version {shard}; report this as a bug")]
    BeforeUpgrade {
        /// The entry's version.
        batch: ShardVersion,
        /// The shard's version.
        shard: ShardVersion,
    },
}

impl ShardEntry {
    /// Appends the entry's encoding to `out`. An upgrade to [`ShardVersion::FIRST`] is meaningless, and cannot be
    /// decoded.
    ///
    /// ```
    /// use quorate_core::{ShardEntry, ShardVersion};
    /// let (entry, mut bytes) = (ShardEntry::Upgrade(ShardVersion::NEWEST), vec![]);
    /// entry.encode(&mut bytes);
    /// assert_eq!(ShardEntry::decode(&bytes), Ok(entry));
    /// ```
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            ShardEntry::Steps(StepList { steps, form: Form::Batch(version, stamp) }) => {
                if *version == ShardVersion::FIRST {
                    out.push(FIRST_FORMAT)
                } else {
                    put_header(out, *version, BATCH)
                }
                put_int(out, stamp.0);
                put_uint(out, steps.len() as u64);
                steps.iter().for_each(|step| put_group(out, &step.group, step.group.commands.len()));
            }
            ShardEntry::Upgrade(version) => put_header(out, *version, UPGRADE),
            ShardEntry::Policies { stamp, change } => {
                put_header(out, self.version(), POLICIES);
                put_int(out, stamp.0);
                put_change(out, change);
            }
            ShardEntry::OpenEscrow { stamp } => {
                put_header(out, self.version(), OPEN_ESCROW);
                put_int(out, stamp.0);
            }
            ShardEntry::Steps(StepList { steps, form: Form::Escrowed(sequence) }) => {
                put_header(out, self.version(), ESCROWED);
                put_uint(out, *sequence);
                put_steps(out, steps);
            }
            ShardEntry::CloseEscrow { sequence } => {
                put_header(out, self.version(), CLOSE_ESCROW);
                put_uint(out, *sequence);
            }
            ShardEntry::Forfeit { stamp } => {
                put_header(out, self.version(), FORFEIT);
                put_int(out, stamp.0);
            }
            ShardEntry::Steps(StepList { steps, form: Form::Unnumbered }) => {
                put_header(out, self.version(), STEPS);
                put_steps(out, steps);
            }
            ShardEntry::OpenEscrowFor { stamp, policies } => {
                put_header(out, self.version(), OPEN_ESCROW_FOR);
                put_int(out, stamp.0);
                put_policy_ids(out, policies);
            }
            ShardEntry::Split { stamp, child, at } => {
                put_header(out, self.version(), SPLIT);
                put_int(out, stamp.0);
                put_uint(out, child.0.into());
                put_fixed(out, *at);
            }
            ShardEntry::Lag(lag) => {
                put_header(out, self.version(), LAG);
                put_lag(out, *lag);
            }
        }
    }

    /// Returns whether `bytes` are the encoding of a [split](Self::Split), without decoding them.
    pub fn is_split(bytes: &[u8]) -> bool {
        matches!(*bytes, [version, kind, ..] if version != FIRST_FORMAT && u64::from(kind) == SPLIT)
    }

    /// Decodes an entry of any version that this build supports.
    ///
    /// # Errors
    /// Fails if the bytes are corrupt, or hold anything that this build does not know.
    pub fn decode(bytes: &[u8]) -> Result<ShardEntry, EntryError> {
        if let [FIRST_FORMAT, batch @ ..] = bytes {
            let mut reader = Reader::new(batch);
            let entry = get_batch(&mut reader, ShardVersion::FIRST)?;
            reader.end()?;
            return Ok(entry);
        }
        let mut reader = Reader::strict(bytes);
        let number = reader.uint()?;
        let version = ShardVersion::from_stored(number).ok_or(EntryError::Version(number))?;
        let entry = match reader.uint()? {
            BATCH => get_batch(&mut reader, version).map_err(unknown)?,
            UPGRADE => ShardEntry::Upgrade(version),
            POLICIES => {
                ShardEntry::Policies { stamp: Stamp(reader.int()?), change: get_change(&mut reader).map_err(unknown)? }
            }
            OPEN_ESCROW => ShardEntry::OpenEscrow { stamp: Stamp(reader.int()?) },
            ESCROWED => ShardEntry::escrowed(reader.uint()?, get_steps(&mut reader).map_err(unknown)?),
            CLOSE_ESCROW => ShardEntry::CloseEscrow { sequence: reader.uint()? },
            FORFEIT => ShardEntry::Forfeit { stamp: Stamp(reader.int()?) },
            STEPS => {
                ShardEntry::Steps(StepList { steps: get_steps(&mut reader).map_err(unknown)?, form: Form::Unnumbered })
            }
            OPEN_ESCROW_FOR if version >= ShardVersion::V4 => ShardEntry::OpenEscrowFor {
                stamp: Stamp(reader.int()?),
                policies: get_policy_ids(&mut reader).map_err(unknown)?,
            },
            SPLIT if version >= ShardVersion::V4 => ShardEntry::Split {
                stamp: Stamp(reader.int()?),
                child: ShardId(reader.uint32("a shard ID").map_err(unknown)?),
                at: reader.fixed()?,
            },
            LAG if version >= ShardVersion::V6 => ShardEntry::Lag(get_lag(&mut reader).map_err(unknown)?),
            kind => return Err(EntryError::Unknown(format!("entry kind {kind}"))),
        };
        reader.end().map_err(unknown)?;
        if entry.version() > version {
            return Err(EntryError::Unknown(format!("a part of version {} in version {version}", entry.version())));
        }
        Ok(entry)
    }
}

fn get_batch(reader: &mut Reader<'_>, version: ShardVersion) -> Result<ShardEntry, DecodeError> {
    let stamp = Stamp(reader.int()?);
    let count = reader.count(MIN_GROUP_BYTES)?;
    if count > caps::COMMANDS_PER_DECODED_BATCH {
        return Err(DecodeError::OutOfBounds("the number of groups"));
    }
    let mut steps = Vec::with_capacity(count);
    let mut commands_left = caps::COMMANDS_PER_DECODED_BATCH;
    for _ in 0..count {
        steps.push(ShardStep::new(stamp, get_group(reader, &mut commands_left)?, false));
    }
    Ok(ShardEntry::Steps(StepList { steps, form: Form::Batch(version, stamp) }))
}

fn put_header(out: &mut Vec<u8>, version: ShardVersion, kind: u64) {
    put_uint(out, version.get().into());
    put_uint(out, kind);
}

pub(crate) fn put_policy_ids(out: &mut Vec<u8>, policies: &[PolicyId]) {
    put_uint(out, policies.len() as u64);
    policies.iter().for_each(|policy| put_uint(out, policy.0.into()));
}

pub(crate) fn get_policy_ids(from: &mut Reader<'_>) -> Result<Vec<PolicyId>, DecodeError> {
    match from.count(1)? {
        count @ ..=caps::POLICIES => (0..count).map(|_| get_policy_id(from)).collect(),
        _ => Err(DecodeError::OutOfBounds("the number of policies")),
    }
}

pub(crate) fn put_lag(out: &mut Vec<u8>, lag: TimeLag) {
    put_int(out, lag.stamp.0);
    put_int(out, lag.behind.0);
}

pub(crate) fn get_lag(from: &mut Reader<'_>) -> Result<TimeLag, DecodeError> {
    match (from.int()?, from.int()?) {
        (stamp @ 0.., behind @ 0..) => Ok(TimeLag { stamp: Stamp(stamp), behind: Micros(behind) }),
        _ => Err(DecodeError::OutOfBounds("the lag of the time")),
    }
}

fn put_steps(out: &mut Vec<u8>, steps: &[ShardStep]) {
    put_uint(out, steps.len() as u64);
    let mut before = 0;
    for step in steps {
        put_int(out, step.stamp.0.wrapping_sub(before));
        before = step.stamp.0;
        let commands = &step.group.commands;
        let operations = commands.iter().filter(|(_, command)| command.min_version() > ShardVersion::FIRST).count();
        out.push(if step.early { EARLY } else { 0 } | if operations > 0 { HAS_OPERATIONS } else { 0 });
        put_group(out, &step.group, commands.len() - operations);
        if operations > 0 {
            put_operations(out, commands, operations);
        }
    }
}

fn get_steps(reader: &mut Reader<'_>) -> Result<Vec<ShardStep>, DecodeError> {
    let count = reader.count(MIN_STEP_BYTES)?;
    if count > caps::COMMANDS_PER_DECODED_BATCH {
        return Err(DecodeError::OutOfBounds("the number of steps"));
    }
    let mut steps = Vec::with_capacity(count);
    let (mut stamp, mut commands_left) = (0_i64, caps::COMMANDS_PER_DECODED_BATCH);
    for _ in 0..count {
        stamp = stamp.wrapping_add(reader.int()?);
        let flags = reader.flags(EARLY | HAS_OPERATIONS, "a step's flags")?;
        let mut step = ShardStep::new(Stamp(stamp), get_group(reader, &mut commands_left)?, flags & EARLY != 0);
        if flags & HAS_OPERATIONS != 0 {
            step.group.commands = get_operations(reader, step.group.commands, &mut commands_left)?;
        }
        steps.push(step);
    }
    Ok(steps)
}

/// Converts an error of the strict reader. The log's checksums cover every entry, so an unexpected value most likely
/// comes from a newer build.
fn unknown(error: DecodeError) -> EntryError {
    EntryError::Unknown(match error {
        DecodeError::Truncated => return EntryError::Malformed(error),
        DecodeError::LeftOver => "a trailing field".to_owned(),
        DecodeError::UnknownKind(kind) => format!("command kind {kind}"),
        DecodeError::Version(kind) => format!("policy kind {kind}"),
        DecodeError::OutOfBounds(what) => format!("the value of {what}"),
    })
}
