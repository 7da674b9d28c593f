//! Restart backoff for a child process. Reads no clock: the caller passes in how long the child ran.

use std::time::Duration;

/// A child that ran for this long started successfully, which resets the backoff.
pub(super) const STABLE_UPTIME: Duration = Duration::from_secs(10);
/// The maximum delay before a restart.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Counts a child's consecutive early exits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Restarts {
    early_exits: u32,
}

impl Restarts {
    /// Records an exit after running for `uptime`, and returns the delay before the restart. The delay doubles with
    /// each consecutive early exit.
    pub(super) fn after(&mut self, uptime: Duration) -> Duration {
        if uptime >= STABLE_UPTIME {
            self.early_exits = 0;
            return Duration::ZERO;
        }
        self.early_exits = self.early_exits.saturating_add(1);
        match self.early_exits {
            1 => Duration::ZERO,
            more => Duration::from_secs(1 << (more - 2).min(5)).min(MAX_BACKOFF),
        }
    }

    /// Returns whether the child has exited early more than once in a row, so that the reason is worth showing.
    pub(super) fn failing(self) -> bool {
        self.early_exits > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_with_early_exits_and_resets_after_a_stable_run() {
        let mut restarts = Restarts::default();
        let waits: Vec<u64> = (0..8).map(|_| restarts.after(Duration::from_millis(5)).as_secs()).collect();
        assert_eq!(waits, [0, 1, 2, 4, 8, 16, 30, 30]);
        assert!(restarts.failing());
        assert_eq!(restarts.after(Duration::from_secs(11)), Duration::ZERO);
        assert!(!restarts.failing());
        assert_eq!(restarts.after(Duration::from_secs(1)), Duration::ZERO);
    }
}
