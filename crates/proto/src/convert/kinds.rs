//! Describes the commands of a frame without decoding them, so that a node can check them against the caller's rights.

use quorate_core::{PolicyId, caps};
use smallvec::SmallVec;

use super::frame::{PEEK, PRECHECK, checks};
use crate::v1::{self, operation::Operation};

/// The effect of a command of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CommandKind {
    /// A check that charges if it is granted.
    Check,
    /// A check that charges nothing.
    Peek,
    /// A refund, a rollback, or the release of a permit.
    Refund,
    /// A reservation or a lease.
    Reserve,
    /// The settlement of a reservation.
    Settle,
    /// The reset of a key.
    Reset,
    /// The opening of a session.
    OpenSession,
    /// The closing of a session.
    CloseSession,
    /// An adjustment of zero or more units.
    Charge,
    /// An adjustment that gives units back.
    GiveBack,
    /// The renewal of permits.
    Renew,
    /// A command that this build does not know.
    Unknown,
    /// A block of at most [`caps::CLIENT_BLOCK`].
    Block,
    /// A longer block.
    LongBlock,
}

impl CommandKind {
    /// Returns the kind of a block that lasts this long.
    #[doc(hidden)]
    pub fn of_block(duration_us: u64) -> CommandKind {
        if duration_us <= caps::CLIENT_BLOCK.0.unsigned_abs() { CommandKind::Block } else { CommandKind::LongBlock }
    }
}

/// The kind and the policies of one command of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FrameCommand {
    /// The command's position in the frame.
    pub place: u32,
    /// The effect of the command.
    pub kind: CommandKind,
    /// The policy of each of the command's keys, in order.
    pub policies: SmallVec<[PolicyId; 1]>,
    /// Whether the command is a peek whose denial is the answer to a check.
    #[doc(hidden)]
    pub is_precheck: bool,
}

/// Returns the kind of a command other than a check.
pub fn operation_kind(operation: &v1::Operation) -> CommandKind {
    match &operation.operation {
        None => CommandKind::Unknown,
        Some(Operation::Refund(_) | Operation::Rollback(_)) => CommandKind::Refund,
        Some(Operation::Reserve(_) | Operation::ReserveWithLimits(_) | Operation::ReserveWithOptions(_)) => {
            CommandKind::Reserve
        }
        Some(Operation::Block(block)) => CommandKind::of_block(block.duration_us),
        Some(Operation::Settle(_)) => CommandKind::Settle,
        Some(Operation::Reset(_)) => CommandKind::Reset,
        Some(Operation::OpenSession(_)) => CommandKind::OpenSession,
        Some(Operation::CloseSession(_)) => CommandKind::CloseSession,
        Some(Operation::Adjust(adjust)) if adjust.units < 0 => CommandKind::GiveBack,
        Some(Operation::Adjust(_)) => CommandKind::Charge,
        Some(Operation::Renew(_)) => CommandKind::Renew,
    }
}

/// Returns a frame's checks and then its other commands: the order in which [`unpack_commands`](super::unpack_commands)
/// hashes their keys. The result is incomplete only for a frame that `unpack_commands` rejects.
///
/// ```
/// use quorate_core::PolicyId;
/// use quorate_proto::convert::{CommandKind, FrameHead, FramePacker, frame_commands};
/// let mut packer = FramePacker::default();
/// packer.adjust(0, PolicyId(1), b"alice", -5);
/// let frame = packer.pack(&FrameHead::default());
/// assert_eq!(frame_commands(&frame).next().unwrap().kind, CommandKind::GiveBack);
/// ```
pub fn frame_commands(frame: &v1::Frame) -> impl Iterator<Item = FrameCommand> + '_ {
    let mut policies = frame.policies.iter().copied().map(PolicyId);
    let checks = (0..checks(frame)).map(move |at| {
        let count = frame.limit_counts.get(at).map_or(1, |count| *count as usize).min(caps::LIMITS_PER_CHECK);
        let is_peek = frame.flags.get(at).is_some_and(|flags| flags & PEEK != 0);
        FrameCommand {
            place: frame.places.get(at).copied().unwrap_or(at as u32),
            kind: if is_peek { CommandKind::Peek } else { CommandKind::Check },
            policies: policies.by_ref().take(count).collect(),
            is_precheck: is_peek && frame.flags[at] & PRECHECK != 0,
        }
    });
    let operations = frame.operations.iter().map(|operation| FrameCommand {
        place: operation.place,
        kind: operation_kind(operation),
        policies: operation_policies(operation),
        is_precheck: false,
    });
    checks.chain(operations).take(caps::COMMANDS_PER_FRAME)
}

fn operation_policies(operation: &v1::Operation) -> SmallVec<[PolicyId; 1]> {
    let charged = |charges: &[v1::Charge]| -> SmallVec<[PolicyId; 1]> {
        charges.iter().map(|charge| PolicyId(charge.policy)).collect()
    };
    match &operation.operation {
        None | Some(Operation::OpenSession(_) | Operation::CloseSession(_)) => SmallVec::new(),
        Some(Operation::Refund(refund) | Operation::Rollback(refund) | Operation::Renew(refund)) => {
            charged(&refund.charges)
        }
        Some(Operation::Settle(settle)) => charged(&settle.charges),
        Some(
            Operation::Reserve(reserve)
            | Operation::ReserveWithLimits(reserve)
            | Operation::ReserveWithOptions(reserve),
        ) => reserve.limits.iter().map(|limit| PolicyId(limit.policy)).collect(),
        Some(
            Operation::Reset(v1::Reset { policy, .. })
            | Operation::Adjust(v1::Adjust { policy, .. })
            | Operation::Block(v1::Block { policy, .. }),
        ) => SmallVec::from_buf([PolicyId(*policy)]),
    }
}
