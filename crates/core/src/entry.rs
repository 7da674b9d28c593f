//! The entries of a shard's log.
//!
//! ```text
//! log       batch 2   batch 2   upgrade to 3   batch 2   batch 3   batch 3
//! version   2         2         3              3         3         3
//! ```
//!
//! An entry is valid if its version is at most the shard's. Older batches stay valid because a leader keeps proposing
//! them until it has applied the upgrade.

use crate::command::CommandList;
use crate::ids::{PolicyId, ShardId};
use crate::lag::TimeLag;
use crate::policy::PolicyChange;
use crate::units::Stamp;
use crate::version::ShardVersion;

/// The commands of one frame, with the time at which they are applied.
///
/// ```
/// use quorate_core::{CommandList, ShardCommand, ShardStep, Stamp};
/// let step = ShardStep::new(Stamp(5), CommandList::of([ShardCommand::Tick]), false);
/// assert!(!step.early);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardStep {
    /// The time that the leader assigned to the commands. All replicas decide by it.
    pub stamp: Stamp,
    /// The commands.
    pub group: CommandList,
    /// Whether the leader has already granted the checks. They are then charged even if their session is gone or the
    /// table is full. Only [some lists](CommandList::can_be_early) can be early.
    pub early: bool,
}

impl ShardStep {
    /// Creates a step.
    pub fn new(stamp: Stamp, group: CommandList, early: bool) -> ShardStep {
        ShardStep { stamp, group, early }
    }
}

/// The contents of a [`ShardEntry::Steps`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepList {
    pub(crate) steps: Vec<ShardStep>,
    pub(crate) form: Form,
}

/// The encoding of a [`StepList`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// Basic commands with one stamp, in the encoding of the given version.
    Batch(ShardVersion, Stamp),
    /// Any steps, while the escrow is closed.
    Unnumbered,
    /// Any steps, with the entry's number since the escrow was opened.
    Escrowed(u64),
}

/// One entry of a shard's log.
///
/// While the escrow is [open](crate::Shard::escrow), only an upgrade, a forfeit, and the opening term's steps or
/// `CloseEscrow` with the next [`sequence`](Self::sequence) number have an effect. While it is closed, the last three
/// have none.
///
/// ```
/// use quorate_core::{HashRange, Index, Shard, ShardEntry, ShardId, ShardVersion, Term};
/// let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
/// shard.apply_log_entry(Term(1), Index(1), &ShardEntry::Upgrade(ShardVersion::NEWEST), false)?;
/// assert_eq!(shard.version(), ShardVersion::NEWEST);
/// # Ok::<(), quorate_core::EntryError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ShardEntry {
    /// Commands. [`batch`](Self::batch) and [`escrowed`](Self::escrowed) create this entry.
    Steps(StepList),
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
    /// Like [`OpenEscrow`](Self::OpenEscrow), for some policies only. Needs version 4.
    OpenEscrowFor {
        /// The time that the leader assigned to the entry.
        stamp: Stamp,
        /// The policies whose checks may be granted early, and that a forfeit charges.
        policies: Vec<PolicyId>,
    },
    /// Gives the upper part of the shard's range to a new shard, which [`Shard::take_child`](crate::Shard::take_child)
    /// then returns. Has no effect unless both would own some hashes. Needs version 4.
    Split {
        /// The time that the leader assigned to the entry.
        stamp: Stamp,
        /// The ID of the new shard.
        child: ShardId,
        /// The first hash of the new shard.
        at: u64,
    },
    /// Records the [lag](crate::Shard::time_lag) of the shard's time. Needs version 6.
    Lag(TimeLag),
}

impl ShardEntry {
    /// Creates the entry that applies `groups` at `stamp` while the escrow is closed, for a shard at `version`.
    pub fn batch(version: ShardVersion, stamp: Stamp, groups: impl IntoIterator<Item = CommandList>) -> ShardEntry {
        let steps: Vec<ShardStep> = groups.into_iter().map(|group| ShardStep::new(stamp, group, false)).collect();
        let is_basic = steps.iter().all(|step| step.group.is_basic());
        ShardEntry::Steps(StepList {
            steps,
            form: if is_basic { Form::Batch(version, stamp) } else { Form::Unnumbered },
        })
    }

    /// Creates the entry with this `sequence` number since the escrow was opened.
    pub fn escrowed(sequence: u64, steps: Vec<ShardStep>) -> ShardEntry {
        ShardEntry::Steps(StepList { steps, form: Form::Escrowed(sequence) })
    }

    /// Returns the version that a node must support to apply the entry.
    pub fn version(&self) -> ShardVersion {
        match self {
            Self::Steps(StepList { form: Form::Batch(version, _), .. }) | Self::Upgrade(version) => *version,
            Self::Steps(StepList { steps, .. }) => {
                let version = |step: &ShardStep| match step.group.min_version() {
                    ShardVersion::V3 if step.early && step.group.can_be_early(ShardVersion::V4) => ShardVersion::V4,
                    version => version,
                };
                steps.iter().map(version).fold(ShardVersion::V3, Ord::max)
            }
            Self::Policies { change, .. } => change.min_version(),
            Self::OpenEscrow { .. } | Self::CloseEscrow { .. } | Self::Forfeit { .. } => ShardVersion::V3,
            Self::OpenEscrowFor { .. } | Self::Split { .. } => ShardVersion::V4,
            Self::Lag(_) => ShardVersion::V6,
        }
    }

    /// Returns the steps in the order in which they are applied. Only a [`ShardEntry::Steps`] has any.
    pub fn steps(&self) -> &[ShardStep] {
        if let Self::Steps(list) = self { &list.steps } else { &[] }
    }

    /// Returns the entry's number since the escrow was opened, if the entry needs it open and is not a forfeit.
    pub fn sequence(&self) -> Option<u64> {
        match *self {
            Self::Steps(StepList { form: Form::Escrowed(sequence), .. }) | Self::CloseEscrow { sequence } => {
                Some(sequence)
            }
            _ => None,
        }
    }
}
