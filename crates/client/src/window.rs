//! The congestion window: bounds this client's queued and in-flight commands for a shard that was recently overloaded.
//!
//! A shard rejects commands that it could not answer in time, and each rejection costs both sides a message. So after
//! some rejections, the client rejects most of the excess itself, in under a microsecond:
//!
//! ```text
//!   frame rejected ─► window = half of the outstanding commands
//!   frame answered ─► window grows by an eighth of the answered commands
//!   no rejection for a second ─► window is unlimited
//! ```
//!
//! Halving and growing make the clients of a shard converge on roughly equal shares of its capacity, whichever started
//! first.

use tokio::time::Instant;

use crate::caps;

/// The congestion window of one shard, initially unlimited.
#[derive(Debug)]
pub(crate) struct Window {
    commands: usize,
    /// The time of the shard's last overload rejection.
    refused: Option<Instant>,
    /// The time at which the window was last halved. Rejections of frames sent before then do not halve it again.
    cut: Option<Instant>,
}

impl Default for Window {
    fn default() -> Window {
        Window { commands: usize::MAX, refused: None, cut: None }
    }
}

impl Window {
    /// Returns whether the window has space for another command, with `outstanding` already queued or in flight.
    pub(crate) fn takes(&mut self, held: usize) -> bool {
        held < self.commands || self.is_over(Instant::now())
    }

    fn is_over(&mut self, now: Instant) -> bool {
        let over = self.refused.is_none_or(|refused| refused + caps::REFUSAL_MEMORY <= now);
        if over {
            *self = Window::default();
        }
        over
    }

    /// Records an overload rejection of a frame sent at `sent`, while `outstanding` commands were queued or in flight.
    pub(crate) fn refused(&mut self, held: usize, sent: Instant, now: Instant) {
        self.refused = Some(now);
        if self.cut.is_none_or(|cut| cut <= sent) {
            self.cut = Some(now);
            self.commands = (self.commands.min(held) / 2).max(1);
        }
    }

    /// Grows the window after the shard answered `commands` commands.
    pub(crate) fn answered(&mut self, commands: usize) {
        self.commands = self.commands.saturating_add(commands.div_ceil(8));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn window_converges_on_the_shard_capacity() {
        let (mut window, mut refusals, mut sent) = (Window::default(), 0, 0);
        for _ in 0..1_000 {
            let now = Instant::now();
            let held = (0..3_000).take_while(|held| window.takes(*held)).count();
            sent += held;
            if held > 300 {
                refusals += 1;
                window.refused(held, now, now);
            } else {
                window.answered(held);
            }
            tokio::time::advance(Duration::from_millis(10)).await;
        }
        assert!((1_000 * 150..1_000 * 300).contains(&sent), "{sent}");
        assert!((50..200).contains(&refusals), "{refusals}");
    }

    #[tokio::test(start_paused = true)]
    async fn rejections_from_one_round_trip_halve_the_window_once() {
        let (mut window, sent) = (Window::default(), Instant::now());
        tokio::time::advance(Duration::from_millis(5)).await;
        (0..3).for_each(|_| window.refused(800, sent, Instant::now()));
        assert!(window.takes(399) && !window.takes(400));
        (0..20).for_each(|_| window.refused(1, Instant::now(), Instant::now()));
        assert!(window.takes(0) && !window.takes(1), "the window never shrinks below one command");
    }

    #[tokio::test(start_paused = true)]
    async fn window_is_unlimited_again_a_second_after_the_last_rejection() {
        let mut window = Window::default();
        window.refused(2, Instant::now(), Instant::now());
        tokio::time::advance(caps::REFUSAL_MEMORY - Duration::from_micros(1)).await;
        assert!(!window.takes(1));
        tokio::time::advance(Duration::from_micros(1)).await;
        assert!(window.takes(1_000_000));
    }
}
