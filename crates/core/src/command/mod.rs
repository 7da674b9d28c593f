//! The commands that a shard's log carries, and their parts.

mod check;
mod credits;
mod idempotency;
mod plans;
mod rollback;
mod shard_command;

use smallvec::SmallVec;

pub(crate) use self::check::any_check;
pub use self::check::{CheckCommand, CheckKind, LimitOptions};
pub use self::credits::{Credit, CreditChange, Credited, Expiry};
pub(crate) use self::idempotency::follow_up_id;
pub use self::idempotency::{AttemptStep, IdempotencyKey, Idempotent, RecordClass, RecordOptions, Retention};
pub(crate) use self::plans::AssignKind;
pub use self::plans::{Assign, Erase, Named};
pub use self::rollback::Rollback;
pub use self::shard_command::ShardCommand;
use crate::caps;
use crate::ids::{PolicyId, Sequence, SessionId};
use crate::key::Fingerprint;
use crate::units::{Cost, Micros};
use crate::version::ShardVersion;

/// One limit of a check: a policy, a key and a cost.
///
/// ```
/// use quorate_core::{Cost, Fingerprint, Limit, PolicyId};
/// let limit = Limit { policy: PolicyId(1), key: Fingerprint { ring: 1, table: 2 }, cost: Cost::ONE };
/// assert_eq!(limit.cost.get(), 1);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// The policy to evaluate.
    pub policy: PolicyId,
    /// The fingerprint of the key under that policy.
    pub key: Fingerprint,
    /// The number of units requested.
    pub cost: Cost,
}

/// A request to evaluate, and usually charge, one or more limits.
///
/// ```
/// use quorate_core::Check;
/// assert!(!Check::default().peek);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Check {
    /// The limits: at least one, at most [`caps::LIMITS_PER_CHECK`]. Either all grant the check, or none is charged.
    pub limits: SmallVec<[Limit; 1]>,
    /// If set, the check is evaluated but nothing is charged.
    pub peek: bool,
    /// The longest acceptable queueing delay. A leaky bucket denies the check if the request would wait longer.
    pub max_delay: Option<Micros>,
}

/// One limit charged by a granted check, as named in a refund or a settlement.
///
/// ```
/// use quorate_core::{Charge, Cost, Fingerprint, PolicyId};
/// let charge = Charge { policy: PolicyId(1), key: Fingerprint { ring: 1, table: 2 }, cost: Cost::ONE, mark: None };
/// assert!(charge.mark.is_none());
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Charge {
    /// The policy that was charged.
    pub policy: PolicyId,
    /// The key that was charged.
    pub key: Fingerprint,
    /// The number of units charged.
    pub cost: Cost,
    /// The [`LimitAnswer::mark`](crate::LimitAnswer::mark) returned with the charge.
    pub mark: Option<i128>,
}

/// A shard's capacity limits. They are replicated state, so that all replicas refuse keys and expire sessions
/// identically.
///
/// Lowering a bound below current usage drops no keys: new keys are refused or evict others. Sessions over the bound
/// expire.
///
/// ```
/// use quorate_core::{Bounds, caps};
/// assert_eq!(Bounds::default().keys, caps::KEYS);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The maximum number of keys in the table, including reset records.
    pub keys: u64,
    /// The memory budget for sliding logs, reservations, permits, overrides and blocks, in bytes. One check's charges
    /// may overshoot it.
    pub log_bytes: u64,
    /// The maximum number of sessions.
    pub sessions: u64,
    /// The memory budget for the answers that sessions store, in bytes. Idempotency keys and spent handles each have a
    /// separate budget of the same size, until the first [`ShardCommand::Resize`].
    pub session_bytes: u64,
}

impl Default for Bounds {
    fn default() -> Self {
        Bounds {
            keys: caps::KEYS,
            log_bytes: caps::LOG_BYTES,
            sessions: caps::SESSIONS,
            session_bytes: caps::SESSION_BYTES,
        }
    }
}

/// New bounds for a shard's memory budgets.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resize {
    /// The generation of the bounds that these replace. With any other, the command does nothing.
    pub generation: u64,
    /// The bound of each of [`Budget::ALL`](crate::Budget::ALL).
    pub bounds: [u64; 4],
}

impl Resize {
    /// The maximum number of keys that the cut of one bound samples for eviction. It is part of how commands decide.
    pub const SAMPLED_KEYS: u64 = 1 << 15;
}

impl From<Resize> for ShardCommand {
    fn from(resize: Resize) -> Self {
        ShardCommand::Resize(resize)
    }
}

/// Identifies a frame within its session.
///
/// ```
/// use quorate_core::{FrameId, Sequence, SessionId};
/// let frame = FrameId { session: SessionId(1), sequence: Sequence(4), lowest_unanswered: Sequence(3) };
/// assert!(frame.lowest_unanswered <= frame.sequence);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameId {
    /// The session that the frame belongs to.
    pub session: SessionId,
    /// The frame's sequence number.
    pub sequence: Sequence,
    /// The lowest frame for which the client still awaits answers. The shard may discard the answers of all earlier
    /// frames.
    pub lowest_unanswered: Sequence,
}

/// Commands that arrived together: the commands of one frame, or commands sent outside any session.
///
/// ```
/// use quorate_core::{CommandList, ShardCommand};
/// assert_eq!(CommandList::of([ShardCommand::Tick]), CommandList::new(None, vec![(0, ShardCommand::Tick)]));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CommandList {
    /// The frame's ID, or `None` outside a session, in which case a retry is charged again.
    pub frame: Option<FrameId>,
    /// Each command with its index in the frame. They are executed and answered in this order. If any needs more than
    /// [`ShardVersion::FIRST`], the indexes must ascend, because a log entry then stores the order by them.
    pub commands: Vec<(u32, ShardCommand)>,
}

impl CommandList {
    /// Creates a list.
    pub fn new(frame: Option<FrameId>, commands: Vec<(u32, ShardCommand)>) -> Self {
        CommandList { frame, commands }
    }

    /// Creates a list outside any session, whose commands are numbered from 0.
    pub fn of(commands: impl IntoIterator<Item = ShardCommand>) -> Self {
        CommandList::new(None, (0..).zip(commands).collect())
    }

    /// Returns the lowest shard version that accepts all commands.
    #[inline]
    pub fn min_version(&self) -> ShardVersion {
        self.commands.iter().map(|(_, command)| command.min_version()).fold(ShardVersion::FIRST, Ord::max)
    }

    /// Returns whether every shard version accepts the commands.
    #[inline]
    pub fn is_basic(&self) -> bool {
        self.min_version() == ShardVersion::FIRST
    }

    /// Returns whether the list can be an [early step](crate::ShardStep::early) in a shard of `version`: its commands
    /// are basic, or from version 4 on checks with caller-supplied limits, or with floors.
    #[inline]
    pub fn can_be_early(&self, version: ShardVersion) -> bool {
        let is_early = |command: &ShardCommand| {
            version >= command.min_version().max(ShardVersion::V4) && command.early_check().is_some()
        };
        self.commands.iter().all(|(_, command)| command.min_version() == ShardVersion::FIRST || is_early(command))
    }
}
