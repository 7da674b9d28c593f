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
    last_overload: Option<Instant>,
    /// The time at which the window was last halved. Rejections of frames sent before then do not halve it again.
    last_halved: Option<Instant>,
}

impl Default for Window {
    fn default() -> Window {
        Window { commands: usize::MAX, last_overload: None, last_halved: None }
    }
}

impl Window {
    /// Returns whether the window has space for another command, with `outstanding` already queued or in flight.
    pub(crate) fn has_space(&mut self, outstanding: usize) -> bool {
        outstanding < self.commands || self.reset_if_expired(Instant::now())
    }

    fn reset_if_expired(&mut self, now: Instant) -> bool {
        let expired = self.last_overload.is_none_or(|last_overload| last_overload + caps::WINDOW_RESET_TIMEOUT <= now);
        if expired {
            *self = Window::default();
        }
        expired
    }

    /// Records an overload rejection of a frame sent at `sent`, while `outstanding` commands were queued or in flight.
    pub(crate) fn on_overload(&mut self, outstanding: usize, sent: Instant, now: Instant) {
        self.last_overload = Some(now);
        if self.last_halved.is_none_or(|last_halved| last_halved <= sent) {
            self.last_halved = Some(now);
            self.commands = (self.commands.min(outstanding) / 2).max(1);
        }
    }

    /// Grows the window after the shard answered `commands` commands.
    pub(crate) fn on_answered(&mut self, commands: usize) {
        self.commands = self.commands.saturating_add(commands.div_ceil(8));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn window_converges_on_the_shard_capacity() {
        let (mut window, mut rejections, mut sent) = (Window::default(), 0, 0);
        for _ in 0..1_000 {
            let now = Instant::now();
            let outstanding = (0..3_000).take_while(|outstanding| window.has_space(*outstanding)).count();
            sent += outstanding;
            if outstanding > 300 {
                rejections += 1;
                window.on_overload(outstanding, now, now);
            } else {
                window.on_answered(outstanding);
            }
            tokio::time::advance(Duration::from_millis(10)).await;
        }
        assert!((1_000 * 150..1_000 * 300).contains(&sent), "{sent}");
        assert!((50..200).contains(&rejections), "{rejections}");
    }

    #[tokio::test(start_paused = true)]
    async fn rejections_from_one_round_trip_halve_the_window_once() {
        let (mut window, sent) = (Window::default(), Instant::now());
        tokio::time::advance(Duration::from_millis(5)).await;
        (0..3).for_each(|_| window.on_overload(800, sent, Instant::now()));
        assert!(window.has_space(399) && !window.has_space(400));
        (0..20).for_each(|_| window.on_overload(1, Instant::now(), Instant::now()));
        assert!(window.has_space(0) && !window.has_space(1), "the window never shrinks below one command");
    }

    #[tokio::test(start_paused = true)]
    async fn window_is_unlimited_again_a_second_after_the_last_rejection() {
        let mut window = Window::default();
        window.on_overload(2, Instant::now(), Instant::now());
        tokio::time::advance(caps::WINDOW_RESET_TIMEOUT - Duration::from_micros(1)).await;
        assert!(!window.has_space(1));
        tokio::time::advance(Duration::from_micros(1)).await;
        assert!(window.has_space(1_000_000));
    }
}
