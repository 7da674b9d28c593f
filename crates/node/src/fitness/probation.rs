//! Delays the return of leaderships to a node that was unfit, for longer after each relapse.
//!
//! The count is in the node's own memory, so it outlasts elections in the control group. Crashes, which erase it, are
//! counted by the [rebalancer](crate::control::placement), with the same maximum and decay.

use std::time::Duration;

use tokio::time::Instant;

use crate::caps;

#[derive(Debug, Default)]
pub(super) struct Probation {
    /// The number of episodes that count. It stops rising at the longest probation.
    episodes: u32,
    last_trouble: Option<Instant>,
}

impl Probation {
    /// Records that the node is unfit at `now`, or has lost an election. Trouble without a long pause is one episode.
    pub(super) fn record_trouble(&mut self, now: Instant) {
        let pause = self.last_trouble.replace(now).map_or(Duration::MAX, |last| now - last);
        let decayed = pause.as_secs() / caps::CRASH_DECAY_INTERVAL.as_secs();
        self.episodes = self.episodes.saturating_sub(u32::try_from(decayed).unwrap_or(u32::MAX));
        if pause > caps::PROBE_WINDOW && self.length() < caps::LEADER_BACKOFF_MAX {
            self.episodes += 1;
        }
    }

    pub(super) fn remaining(&self, now: Instant) -> Duration {
        self.last_trouble.map_or(Duration::ZERO, |last| (last + self.length()).saturating_duration_since(now))
    }

    pub(super) fn has_relapsed(&self) -> bool {
        self.episodes > 1
    }

    fn length(&self) -> Duration {
        (caps::FIRST_PROBATION * (1 << self.episodes.saturating_sub(1))).min(caps::LEADER_BACKOFF_MAX)
    }
}
