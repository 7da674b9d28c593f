//! A shard's responses to commands.
//!
//! A denial is a normal result and is reported as a [`Decision`]. A [`Refusal`] means that nothing was decided.

pub(crate) mod mark;

use smallvec::SmallVec;

#[doc(hidden)]
pub use self::mark::Mark;
use crate::ids::{Index, PolicyId, PolicyVersion, Position, SessionId, ShardId, Term};
use crate::reasons::Reason;
use crate::units::{Cost, Micros, Stamp};

/// The result for one limit of a check. `docs/semantics.md` defines each field.
///
/// ```
/// use quorate_core::{LimitAnswer, PolicyId, Micros};
/// let (policy, reset_after) = (PolicyId(1), Micros(1_000_000));
/// let answer = LimitAnswer { policy, allowed: true, limit: 5, remaining: 4, reset_after, ..Default::default() };
/// assert_eq!(answer.retry_after, None);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitAnswer {
    /// The policy that was evaluated.
    pub policy: PolicyId,
    /// The index of this limit among the check's limits, after duplicates were merged. The caller uses it to find the
    /// key.
    pub ordinal: u16,
    /// Whether this limit, evaluated alone, would grant the check.
    pub allowed: bool,
    /// Whether the cost was charged to this limit.
    pub charged: bool,
    /// Whether the policy is in shadow mode, in which its verdict never denies the check.
    pub shadow: bool,
    /// The maximum number of unit-cost requests that an idle key could be granted at once.
    pub limit: u64,
    /// The number of unit-cost requests that would be granted right after this decision.
    pub remaining: u64,
    /// For a denial, the shortest wait after which the same request would be granted. `None` if it never would be.
    pub retry_after: Option<Micros>,
    /// The time until the key has fully recovered, if no further requests arrive.
    pub reset_after: Micros,
    /// The time for which the caller must delay a granted request. Set for leaky buckets only. The answer to an
    /// adjustment has the units that it gave back here.
    pub delay: Option<Micros>,
    /// A token that a refund of this charge must present along with the receipt: the time at which a leaky bucket's
    /// queue drains after the charge, in 1/R microseconds (R is the rate's units per period). A negative one holds
    /// [`used`](Self::used), [`credits`](Self::credits) and [`reason`](Self::reason), and tells a refund whether the charge
    /// may have taken credits.
    pub mark: Option<i128>,
    /// The cost requested from this limit, summed over duplicates.
    pub cost: Cost,
}

/// The result of a check.
///
/// ```
/// use quorate_core::Decision;
/// assert!(Decision::default().limits.is_empty());
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Whether the request may proceed.
    pub allowed: bool,
    /// Whether a check of a single shadow-mode limit would have been denied if the policy were enforced.
    pub shadow_denied: bool,
    /// For a denial, the longest wait among the enforced limits that denied. `None` if one of them would never grant
    /// the check.
    pub retry_after: Option<Micros>,
    /// For a grant, the longest delay among the limits. `None` if no leaky bucket was charged.
    pub delay: Option<Micros>,
    /// The result for each limit, in order of first appearance in the check. Disabled limits are omitted.
    pub limits: SmallVec<[LimitAnswer; 1]>,
    /// The version of the policy set that made the decision.
    pub version: PolicyVersion,
    /// Whether a key was evicted from a full table for this check, or a shadow-mode limit was skipped because it could
    /// not be charged.
    pub degraded: bool,
}

impl Decision {
    /// Builds the decision for a check of a single enforced limit, made under policy set `version`.
    pub(crate) fn single(limit: LimitAnswer, version: PolicyVersion) -> Decision {
        Decision {
            allowed: limit.allowed,
            shadow_denied: false,
            retry_after: limit.retry_after,
            delay: limit.delay,
            limits: SmallVec::from_buf([limit]),
            version,
            degraded: false,
        }
    }
}

/// The reason why a shard rejected a command without deciding it. Nothing was charged.
///
/// ```
/// use quorate_core::{PolicyId, Refusal};
/// assert!(Refusal::UnknownPolicy(PolicyId(9)).to_string().contains("p9"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The installed policy set does not contain the policy.
    #[error("policy {0} is not installed; list the policies, or apply this one first")]
    UnknownPolicy(PolicyId),
    /// The check costs more than the policy's `max_cost`.
    #[error("the cost {cost} is above the policy's max_cost {max}; lower the cost, or raise max_cost")]
    CostAboveMax {
        /// The requested cost.
        cost: Cost,
        /// The policy's `max_cost`.
        max: Cost,
    },
    /// The check names the same limit more than once, and the summed cost exceeds [`Cost::MAX`].
    #[error("the check repeats a limit, and its costs add up to more than {}", Cost::MAX)]
    CostTooLarge,
    /// The policy has used its share of the shard's capacity, and no key can be evicted to free some.
    #[error(
        "the policy has used its share of one of the shard's memory budgets; `quorate cluster health` names it, and \
         says how to get more"
    )]
    TableFull,
    /// The session has expired or was never opened. If the frame was sent before, its outcome is unknown.
    #[error("session {0} has expired or is unknown to the shard; open a new session")]
    UnknownSession(SessionId),
    /// The frame's sequence number is too far ahead of the session's lowest unanswered frame.
    #[error(
        "the frame is too far ahead of the session's lowest unanswered frame; wait for responses before sending more"
    )]
    SessionSpan,
    /// The frame's answers are unavailable: the client has acknowledged them, or the stored copy cannot be decoded.
    #[error("the frame was already answered, and the shard no longer stores its answers")]
    Acknowledged,
    /// The policy's algorithm (a leaky bucket) does not support reservations.
    #[error("a leaky bucket cannot be reserved; use check or acquire instead")]
    NotReservable,
    /// The command, or a value in it, is invalid. The text gives the reason.
    #[error("invalid: {0}")]
    Invalid(&'static str),
}

impl Refusal {
    /// Returns the reason for an invalid command, if a node has to act on it.
    #[doc(hidden)]
    pub fn reason(&self) -> Option<Reason> {
        if let Refusal::Invalid(text) = self { Reason::of(text) } else { None }
    }
}

/// A shard's answer to one command.
///
/// ```
/// use quorate_core::{Answer, SessionId};
/// assert_ne!(Answer::SessionOpened(SessionId(1)), Answer::Done);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The result of a check, a peek or a reservation.
    Decision(Decision),
    /// The result of a refund or a settlement, and of some other [commands](crate::ShardCommand): the number of limits that it
    /// changed.
    Undone(u16),
    /// The ID of a newly opened session.
    SessionOpened(SessionId),
    /// Any other command succeeded.
    Done,
    /// The command was rejected, and nothing was decided.
    Refused(Refusal),
}

impl Answer {
    /// Returns the total that a [`Clear`](crate::ShardCommand::Clear) with this answer has cleared, if there was one.
    #[doc(hidden)]
    pub fn cleared(&self) -> Option<u64> {
        if let Answer::Decision(decision) = self { decision.limits.first().map(LimitAnswer::used) } else { None }
    }

    /// Returns whether the command found something to undo, such as a block or an override.
    #[doc(hidden)]
    pub fn was_present(&self) -> bool {
        matches!(self, Answer::Undone(1..))
    }

    /// Returns whether the command was refused because a split has moved one of its keys.
    #[doc(hidden)]
    pub fn is_moved(&self) -> bool {
        matches!(self, Answer::Refused(refusal) if refusal.reason() == Some(Reason::Moved))
    }
}

/// The log position and the time at which a command was decided.
///
/// ```
/// use quorate_core::{Index, Receipt};
/// let receipt = Receipt { index: Index(7), place: 2, ..Default::default() };
/// assert_eq!(receipt.position().place, 2);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Receipt {
    /// The shard that decided.
    pub shard: ShardId,
    /// The Raft term of the log entry.
    pub term: Term,
    /// The Raft index of the log entry.
    pub index: Index,
    /// The zero-based index of the command within the entry. Values from [`Receipt::UNLOGGED`] up mark a denial that is
    /// not in the log.
    pub place: u32,
    /// The logical time of the decision.
    pub stamp: Stamp,
}

impl Receipt {
    /// The first `place` value that marks an unlogged denial. Such a denial was computed from the state after the entry
    /// at `index`, is not in the log, and charged nothing.
    pub const UNLOGGED: u32 = 1 << 31;

    /// Returns whether the decision is recorded in the log.
    pub fn is_logged(&self) -> bool {
        self.place < Receipt::UNLOGGED
    }

    /// Returns the log position, which totally orders the decisions of one shard.
    pub fn position(&self) -> Position {
        Position { index: self.index, place: self.place }
    }
}

/// The answer to one command of a frame, with its receipt.
///
/// ```
/// use quorate_core::{Answer, CommandResult, Receipt};
/// let answer = CommandResult { place: 3, receipt: Receipt::default(), answer: Answer::Done };
/// assert_eq!(answer.place, 3);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandResult {
    /// The index of the command within its frame.
    pub place: u32,
    /// The receipt of the decision. For a retried frame, this is the receipt of the original decision.
    pub receipt: Receipt,
    /// The shard's answer to the command.
    pub answer: Answer,
}

/// The result of applying a batch.
///
/// ```
/// assert!(quorate_core::Applied::default().groups.is_empty());
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The answers for each command group, in batch order. Empty if the caller did not request answers.
    pub groups: Vec<Vec<CommandResult>>,
}
