//! The commands that a shard's log carries.
//!
//! One [`Batch`] is one log entry and has one stamp. The kind number of each command is part of the log format and
//! never changes.

use smallvec::SmallVec;

use crate::caps;
use crate::ids::{PolicyId, Position, Sequence, SessionId};
use crate::key::Fingerprint;
use crate::policy::PolicySet;
use crate::policy::amendment::Amendment;
use crate::units::{Cost, Micros, Stamp};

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

/// A command to a shard.
///
/// ```
/// use quorate_core::{Command, Check};
/// assert_ne!(Command::Tick, Command::Check(Check::default()));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Advances logical time, so that keys are swept and sessions expire. Kind 0.
    Tick,
    /// Evaluates a check and charges it if granted. Kind 1.
    Check(Check),
    /// Undoes a granted check. Kind 2.
    Refund {
        /// The log position from the check's receipt.
        receipt: Position,
        /// The stamp from the check's receipt.
        at: Stamp,
        /// The charges to undo.
        charges: SmallVec<[Charge; 1]>,
    },
    /// A check whose charges can be settled until the reservation expires. Kind 3.
    Reserve {
        /// The check to evaluate and charge.
        check: Check,
        /// The time until the unsettled reservation expires; at most [`caps::RESERVATION`].
        ttl: Micros,
    },
    /// Corrects a reservation to the cost that was actually used. Kind 4.
    Settle {
        /// The log position from the reservation's receipt.
        receipt: Position,
        /// The stamp from the reservation's receipt.
        at: Stamp,
        /// The time to live that the reservation was made with.
        ttl: Micros,
        /// The reservation's charges.
        charges: SmallVec<[Charge; 1]>,
        /// The actual cost of each charge, in the same order.
        actual: SmallVec<[Cost; 1]>,
    },
    /// Discards a key's state, restoring its full allowance. Kind 5.
    Reset {
        /// The policy whose state is discarded.
        policy: PolicyId,
        /// The key to reset.
        key: Fingerprint,
    },
    /// Installs a policy set. Ignored unless its version is newer than the installed one. Kind 6.
    Install(PolicySet),
    /// Opens a session with the next ID, regardless of the Raft term. Appears only in logs written by older builds.
    /// Kind 7.
    OpenNextSession,
    /// Closes a session when its client shuts down cleanly. Kind 8.
    CloseSession(SessionId),
    /// Sets the shard's capacity bounds. Kind 9.
    Bounds(Bounds),
    // Kinds 10 to 13 are reserved for lease commands: take, renew, return and end.
    /// Opens a session with an ID from a range that belongs to the current Raft term. Kind 14.
    OpenSession,
    /// Changes the installed policy set. Ignored unless the installed version is the amendment's base version. Kind 15.
    Amend(Amendment),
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
    /// separate budget of the same size.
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
/// use quorate_core::{Command, CommandGroup};
/// let group = CommandGroup { frame: None, commands: vec![(0, Command::Tick)] };
/// assert_eq!(group.commands.len(), 1);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandGroup {
    /// The frame's ID, or `None` outside a session, in which case a retry is charged again.
    pub frame: Option<FrameId>,
    /// Each command with its index in the frame.
    pub commands: Vec<(u32, Command)>,
}

/// The commands of one [`LogEntry`](crate::LogEntry).
///
/// ```
/// use quorate_core::{Batch, Stamp};
/// let batch = Batch { stamp: Stamp(1), groups: vec![] };
/// assert!(batch.groups.is_empty());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The time that the leader assigned to the entry. All replicas decide by it.
    pub stamp: Stamp,
    /// The command groups, in the order in which they are applied.
    pub groups: Vec<CommandGroup>,
}

impl Batch {
    /// Returns the total number of commands in all groups.
    pub fn commands(&self) -> usize {
        self.groups.iter().map(|group| group.commands.len()).sum()
    }
}

// Names from release 0.1.0.
#[doc(hidden)]
#[deprecated(note = "renamed to `CommandGroup`")]
pub use self::CommandGroup as Group;
