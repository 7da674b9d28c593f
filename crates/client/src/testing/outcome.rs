//! The faults that the fake nodes can inject into the handling of a frame.

use std::time::Duration;

use quorate_proto::v1::ErrorCode;
use rand::RngExt as _;
use rand::rngs::SmallRng;

/// The way in which a fake node handles one frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameOutcome {
    /// The frame is executed and answered normally.
    Served,
    /// The stream breaks before the frame is executed.
    BrokenBefore,
    /// The stream breaks after the frame is executed.
    BrokenAfter,
    /// The frame is rejected with this error code, and not executed.
    Refused(ErrorCode),
    /// The frame is executed, but answered with this error code.
    Denounced(ErrorCode),
    /// The frame is executed and answered after this delay, even if the leader has changed by then.
    Delayed(Duration),
    /// The frame is executed immediately, and answered after this delay.
    AnsweredLate(Duration),
    /// The frame is denied without a log entry, as in a leader's early denial, and answered after this delay.
    DeniedLate(Duration),
    /// The frame is executed but never answered.
    Swallowed,
    /// The frame is neither executed nor answered.
    Lost,
    /// The frame is executed twice and answered twice.
    Twice,
    /// The frame is split into two log entries and two responses. The second response is sent after this delay.
    Halves(Duration),
    /// Only the first half of the frame is executed and answered, and then the stream breaks.
    HalfThenBroken,
}

impl FrameOutcome {
    /// Picks a random outcome. `Served` is the most likely one.
    pub(super) fn draw(rng: &mut SmallRng) -> FrameOutcome {
        let mut wait = |most: u64| Duration::from_micros(rng.random_range(0..most));
        let (short, long) = (wait(20_000), wait(2_000_000));
        match rng.random_range(0..40) {
            0 => FrameOutcome::BrokenBefore,
            1 => FrameOutcome::BrokenAfter,
            2 => FrameOutcome::Refused(ErrorCode::Overloaded),
            3 => FrameOutcome::Refused(ErrorCode::PoliciesBehind),
            4 => FrameOutcome::Refused(ErrorCode::Unavailable),
            5 => FrameOutcome::Refused(ErrorCode::Unknown),
            6 => FrameOutcome::Denounced(ErrorCode::Unknown),
            7 => FrameOutcome::Delayed(long),
            8 => FrameOutcome::AnsweredLate(long),
            9 => FrameOutcome::Swallowed,
            10 => FrameOutcome::Lost,
            11 => FrameOutcome::Twice,
            12 => FrameOutcome::Halves(short),
            13 => FrameOutcome::HalfThenBroken,
            14 => FrameOutcome::Refused(ErrorCode::Deadline),
            15..20 => FrameOutcome::Delayed(short),
            20..25 => FrameOutcome::AnsweredLate(short),
            _ => FrameOutcome::Served,
        }
    }
}
