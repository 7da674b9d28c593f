//! Tells a pause of this machine from a step of the cluster's clocks.
//!
//! A hypervisor that pauses a machine may stop its monotonic clock too. Afterward the voters' wall clocks are further
//! ahead of that clock than before, exactly as after a step. The voters' monotonic clocks show the difference:
//!
//! ```text
//!                             against this node's monotonic clock, a voter's
//!                             wall clock     monotonic clock
//!  the clocks were stepped    gains          stays
//!  this machine was paused    gains          gains as much
//! ```
//!
//! Invariant: one voter's monotonic clock cannot move the time. It only explains a jump of the estimate, which takes a
//! majority of the wall clocks.

use std::collections::BTreeMap;

use quorate_core::{Micros, NodeId};

use crate::caps;

/// A voter's clocks minus this node's monotonic clock, in microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Offsets {
    pub(super) wall: i64,
    pub(super) monotonic: i64,
}

/// The history of the voters' monotonic clocks.
#[derive(Clone, Debug, Default)]
pub(super) struct PauseDetector {
    latest: BTreeMap<NodeId, Offsets>,
    /// Each voter's monotonic offset when its wall clock last agreed with the estimate. After a pause, it keeps its
    /// value until the estimate has followed the wall clocks.
    agreed: BTreeMap<NodeId, i64>,
}

impl PauseDetector {
    pub(super) fn record(&mut self, voter: NodeId, offsets: Offsets) {
        self.latest.insert(voter, offsets);
    }

    /// Forgets the nodes that are not voters.
    pub(super) fn retain(&mut self, is_voter: impl Fn(&NodeId) -> bool) {
        self.latest.retain(|node, _| is_voter(node));
        self.agreed.retain(|node, _| is_voter(node));
    }

    /// Follows a change of the estimate's offset from `old` to `new`. Returns the part of it that is time which this
    /// node's monotonic clock has missed.
    pub(super) fn follow(&mut self, old: i64, new: i64) -> Micros {
        let is_close = |one: i64, other: i64| one.abs_diff(other) <= caps::CLOCK_SKEW_THRESHOLD.0.unsigned_abs();
        let (jump, mut missed) = (new.saturating_sub(old), 0);
        if jump.saturating_abs() > caps::CLOCK_STEP_THRESHOLD.0 {
            for (voter, before) in std::mem::take(&mut self.agreed) {
                let Some(latest) = self.latest.get(&voter) else { continue };
                let gained = latest.monotonic.saturating_sub(before);
                // A monotonic clock also changes when its machine boots, but by an unrelated amount.
                if gained > caps::CLOCK_STEP_THRESHOLD.0 && is_close(gained, jump) {
                    missed = missed.max(gained.min(jump));
                }
            }
        }
        let agreeing = self.latest.iter().filter(|(_, latest)| is_close(latest.wall, new));
        self.agreed.extend(agreeing.map(|(voter, latest)| (*voter, latest.monotonic)));
        Micros(missed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000;

    /// Feeds rounds of a voter's wall offset, its monotonic offset and the new estimate, all in seconds and starting
    /// from zero. Returns the seconds missed in each round.
    fn missed<const N: usize>(rounds: [(i64, i64, i64); N]) -> [i64; N] {
        let (mut detector, mut old) = (PauseDetector::default(), 0);
        detector.record(NodeId(2), Offsets { wall: 0, monotonic: 0 });
        detector.follow(0, 0);
        rounds.map(|(wall, monotonic, new)| {
            detector.record(NodeId(2), Offsets { wall: wall * SECOND, monotonic: monotonic * SECOND });
            detector.follow(std::mem::replace(&mut old, new) * SECOND, new * SECOND).0 / SECOND
        })
    }

    #[test]
    fn each_pause_counts_once_when_the_estimate_follows() {
        assert_eq!(missed([(30, 30, 30), (30, 30, 30), (90, 90, 90)]), [30, 0, 60]);
        assert_eq!(missed([(30, 30, 0), (30, 30, 0), (30, 30, 30)]), [0, 0, 30]);
    }

    #[test]
    fn step_is_no_pause() {
        assert_eq!(missed([(30, 0, 30), (0, 0, 0), (30, 0, 30)]), [0, 0, 0]);
        assert_eq!(missed([(30, 30, 30), (60, 30, 60)]), [30, 0], "after a pause");
        assert_eq!(missed([(30, -500, 30), (60, 500, 60)]), [0, 0], "while the voter boots");
    }

    #[test]
    fn fault_of_a_voter_is_no_pause() {
        assert_eq!(missed([(30, 30, 0), (0, 30, 0), (30, 30, 30)]), [0, 0, 0]);
        assert_eq!(missed([(0, -30, 0), (30, -30, 30)]), [0, 0]);
    }
}
