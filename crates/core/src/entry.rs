//! The entries of a shard's log, and the shard version that decides which of them are valid.
//!
//! ```text
//! log       batch 2   batch 2   upgrade to 3   batch 2   batch 3   batch 3
//! version   2         2         3              3         3         3
//! ```
//!
//! A batch is valid if its version is at most the shard's. Older batches stay valid because a leader keeps proposing
//! them until it has applied the upgrade.

use std::fmt;

use crate::command::{Batch, CommandGroup};
use crate::ids::PolicyId;
use crate::operation::{Item, Operation};
use crate::policy::amendment::PolicyChange;
use crate::units::Stamp;

/// The version of a shard: the commands that it accepts, and the formats in which it is stored. It is replicated state,
/// is numbered like the cluster version, and follows that version through [`LogEntry::Upgrade`].
///
/// ```
/// use quorate_core::{HashRange, Shard, ShardId, ShardVersion};
/// assert_eq!(Shard::new(ShardId(1), HashRange::WHOLE).version(), ShardVersion::FIRST);
/// assert_eq!(ShardVersion::for_cluster(3).get(), 3);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardVersion(u32);

impl ShardVersion {
    /// The version of release 0.1.0, at which every shard starts.
    pub const FIRST: ShardVersion = ShardVersion(2);
    /// The first version with policy options, the escrow and operations.
    pub const ESCROW: ShardVersion = ShardVersion(3);
    /// The first version in which owners get [shares](crate::MemoryShare) of the memory, corrections have reserved
    /// space, and the escrow opens per policy.
    pub const SHARES: ShardVersion = ShardVersion(4);
    /// The newest version that this build supports.
    pub const NEWEST: ShardVersion = ShardVersion(4);

    /// Returns the newest version that this build may give a shard in a cluster at `cluster_version`.
    pub fn for_cluster(cluster_version: u32) -> ShardVersion {
        ShardVersion(cluster_version.clamp(Self::FIRST.0, Self::NEWEST.0))
    }

    /// Returns the lowest version that accepts `operation`.
    pub(crate) fn for_operation(operation: &Operation) -> ShardVersion {
        match operation {
            Operation::Idempotent(operation) if operation.options().is_some() => ShardVersion::SHARES,
            _ => ShardVersion::ESCROW,
        }
    }

    /// Returns the version with this number if it is supported and above [`FIRST`](Self::FIRST), which is never stored.
    pub(crate) fn from_stored(number: u64) -> Option<ShardVersion> {
        let version = ShardVersion(u32::try_from(number).ok()?);
        (Self::FIRST < version && version <= Self::NEWEST).then_some(version)
    }

    /// Returns the version's number.
    pub const fn get(self) -> u32 {
        self.0
    }
}

impl fmt::Display for ShardVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One command group of a [`LogEntry::Escrowed`] or [`LogEntry::Steps`], with the time at which it is applied.
///
/// ```
/// use quorate_core::{Command, CommandGroup, Stamp, Step};
/// let step = Step::new(Stamp(5), CommandGroup { frame: None, commands: vec![(0, Command::Tick)] }, false);
/// assert!(!step.early);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Step {
    /// The time that the leader assigned to the group.
    pub stamp: Stamp,
    /// The commands.
    pub group: CommandGroup,
    /// Whether the leader has already granted the group's checks. They are then charged even if their session is gone
    /// or the table is full.
    pub early: bool,
    /// The operations of the group's frame, each with its index in the frame. An early step has none.
    pub operations: Vec<(u32, Operation)>,
}

impl Step {
    /// Creates a step.
    pub fn new(stamp: Stamp, group: CommandGroup, early: bool) -> Step {
        Step { stamp, group, early, operations: Vec::new() }
    }

    /// Returns the step with these operations.
    pub fn with_operations(self, operations: Vec<(u32, Operation)>) -> Step {
        Step { operations, ..self }
    }

    /// Returns the commands and the operations, merged by their indexes. They are executed and answered in this order.
    pub fn items(&self) -> impl Iterator<Item = (u32, Item<'_>)> {
        let (mut commands, mut operations) = (self.group.commands.iter().peekable(), self.operations.iter().peekable());
        std::iter::from_fn(move || {
            match operations.next_if(|(place, _)| commands.peek().is_none_or(|(next, _)| place < next)) {
                Some((place, operation)) => Some((*place, Item::Operation(operation))),
                None => commands.next().map(|(place, command)| (*place, Item::Command(command))),
            }
        })
    }
}

/// One entry of a shard's log.
///
/// While the escrow is [open](crate::Shard::escrow), only an upgrade, a forfeit, and the opening term's `Escrowed` or
/// `CloseEscrow` with the next sequence number have an effect. While it is closed, the last three have none.
///
/// ```
/// use quorate_core::{HashRange, Index, LogEntry, Shard, ShardId, ShardVersion, Term};
/// let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
/// shard.apply_entry(Term(1), Index(1), &LogEntry::Upgrade(ShardVersion::NEWEST), false)?;
/// assert_eq!(shard.version(), ShardVersion::NEWEST);
/// # Ok::<(), quorate_core::EntryError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogEntry {
    /// Commands, in the encoding of the given version.
    Batch(ShardVersion, Batch),
    /// Raises the shard's version. Has no effect on a shard that is already at this version or a later one.
    Upgrade(ShardVersion),
    /// Changes the policies and their options. Has no effect unless the resulting version is newer than the shard's.
    Policies {
        /// The time at which the change comes into force.
        stamp: Stamp,
        /// The change.
        change: PolicyChange,
    },
    /// Opens the escrow of every policy for the entry's term. The next sequence number is 1.
    OpenEscrow {
        /// The time that the leader assigned to the entry.
        stamp: Stamp,
    },
    /// Commands that are applied while the escrow is open.
    Escrowed {
        /// The entry's number since the escrow was opened.
        sequence: u64,
        /// The command groups, in the order in which they are applied.
        steps: Vec<Step>,
    },
    /// Closes the escrow without charging anything. Its number proves that every early grant is committed.
    CloseEscrow {
        /// The entry's number since the escrow was opened.
        sequence: u64,
    },
    /// Closes the escrow and charges it to every key of its policies, in place of the early grants that may have been
    /// lost.
    Forfeit {
        /// The time of the charge. The leader chooses one that is later than every early grant.
        stamp: Stamp,
    },
    /// Commands and operations that are applied while the escrow is closed.
    Steps {
        /// The command groups, in the order in which they are applied.
        steps: Vec<Step>,
    },
    /// Like [`OpenEscrow`](Self::OpenEscrow), for some policies only. Needs [`ShardVersion::SHARES`].
    OpenEscrowFor {
        /// The time that the leader assigned to the entry.
        stamp: Stamp,
        /// The policies whose checks may be granted early, and that a forfeit charges.
        policies: Vec<PolicyId>,
    },
}

impl LogEntry {
    /// Returns the version that a node must support to apply the entry.
    pub fn version(&self) -> ShardVersion {
        match self {
            LogEntry::Batch(version, _) | LogEntry::Upgrade(version) => *version,
            LogEntry::Policies { .. }
            | LogEntry::OpenEscrow { .. }
            | LogEntry::CloseEscrow { .. }
            | LogEntry::Forfeit { .. } => ShardVersion::ESCROW,
            LogEntry::Escrowed { steps, .. } | LogEntry::Steps { steps } => {
                let operations = steps.iter().flat_map(|step| &step.operations);
                let versions = operations.map(|(_, operation)| ShardVersion::for_operation(operation));
                versions.fold(ShardVersion::ESCROW, Ord::max)
            }
            LogEntry::OpenEscrowFor { .. } => ShardVersion::SHARES,
        }
    }

    /// Returns the steps of a [`LogEntry::Escrowed`] or a [`LogEntry::Steps`]. Other entries have none.
    pub fn steps(&self) -> &[Step] {
        match self {
            LogEntry::Escrowed { steps, .. } | LogEntry::Steps { steps } => steps,
            _ => &[],
        }
    }

    /// Returns the batch of a [`LogEntry::Batch`].
    pub fn batch(&self) -> Option<&Batch> {
        match self {
            LogEntry::Batch(_, batch) => Some(batch),
            _ => None,
        }
    }
}
