//! The result of looking ahead at one command group.

use crate::answer::Answer;

/// Whether a command group is answered before its commit.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EarlyDecision {
    /// The whole group is answered now. Denials and peeks were removed from it. If any command is left,
    /// the leader must log the group as an early step.
    Early {
        /// The answer to each command of the original group, in order, with the command's index in its frame.
        answers: Vec<(u32, Answer)>,
        /// Whether a charged key has used half of its escrow in this entry, which should therefore be proposed now.
        running_low: bool,
    },
    /// The group is unchanged. The leader must log it as a normal step and answer it after the commit.
    Wait(WaitReason),
}

/// The reason why a command group waits for its commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WaitReason {
    /// The leader did not allow an early answer.
    NotAllowed,
    /// A command is never answered early: it is not a check, is invalid, passes a policy without escrow, or names a
    /// key that recovers slowly, or whose override has an end.
    NoEscrow,
    /// A key's uncommitted early grants would exceed its escrow.
    EscrowUsed,
    /// An uncommitted command has an uncertain effect on a key.
    UnknownKey,
    /// The frame's session may refuse the frame, or may already have answers for it.
    Session,
    /// The shard's table, or the lookahead itself, may have no capacity for a key.
    Capacity,
}

impl WaitReason {
    /// All reasons.
    pub const ALL: &'static [WaitReason] =
        &[Self::NotAllowed, Self::NoEscrow, Self::EscrowUsed, Self::UnknownKey, Self::Session, Self::Capacity];

    /// Returns the reason's name in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NotAllowed => "not_allowed",
            Self::NoEscrow => "no_escrow",
            Self::EscrowUsed => "escrow_used",
            Self::UnknownKey => "unknown_key",
            Self::Session => "session",
            Self::Capacity => "capacity",
        }
    }
}
