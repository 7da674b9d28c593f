//! Lets the leaders on one node propose in step, so that they share peer messages and syncs.
//!
//! ```text
//!  shard 1   ├─ batch ─────┤  ├─ batch ────┤
//!  shard 2    ├─ batch ──────┤├─ batch ────┤
//!  shard 3        ·· waits ···├─ batch ─────┤
//!            └─── round 1 ───┘└── round 2 ──┘
//! ```
//!
//! On an idle node, a leader starts a round at once. Under load, frames collect while the current round commits, so
//! there are also fewer, larger entries. A round ends when its last [`Seat`] is dropped, or after
//! [`caps::ROUND_TIMEOUT`], so that a slow group or a distant peer delays the others by no more than that. Rounds only
//! delay proposals; no guarantee depends on them.

use std::sync::{Arc, Mutex};

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::caps;
use crate::mutex::locked;

/// The rounds of one node. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rounds(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The latest round.
    current: Mutex<Current>,
    ended: Notify,
}

#[derive(Clone, Copy, Debug, Default)]
struct Current {
    number: u64,
    /// The number of seats that have not been dropped.
    seats: usize,
    started: Option<Instant>,
}

impl Current {
    /// Returns the round's start, or `None` if it has ended.
    fn running_since(&self, now: Instant) -> Option<Instant> {
        self.started.filter(|started| self.seats > 0 && now < *started + caps::ROUND_TIMEOUT)
    }
}

/// One leader's access to its node's rounds.
#[derive(Debug)]
pub(crate) struct RoundMember {
    rounds: Rounds,
    /// The last round that this member joined.
    joined: u64,
    /// The round that refused this member, until that round has ended.
    refused_by: Option<u64>,
    /// True if this member has waited for the end of a round, and has joined none since.
    has_waited: bool,
}

/// The right to propose in a round. Drop it when the proposal has been applied or has failed.
#[derive(Debug)]
#[must_use]
pub(crate) struct Seat {
    rounds: Rounds,
    round: u64,
}

impl Rounds {
    /// Returns a new member.
    pub(crate) fn member(&self) -> RoundMember {
        RoundMember { rounds: self.clone(), joined: 0, refused_by: None, has_waited: false }
    }
}

impl RoundMember {
    /// Starts a round if none is running. Otherwise joins the running one if it has only just started, or if this
    /// member was waiting for it. Returns `None` if the member must wait for the [next round](Self::next_round).
    pub(crate) fn try_join(&mut self) -> Option<Seat> {
        let (shared, now) = (&self.rounds.0, Instant::now());
        let mut current = locked(&shared.current);
        if let Some(started) = current.running_since(now) {
            let has_waited = self.has_waited || self.refused_by.is_some_and(|round| round < current.number);
            let is_in_time = self.joined < current.number && now < started + caps::ROUND_JOIN_WINDOW;
            if !has_waited && !is_in_time {
                self.refused_by = Some(current.number);
                return None;
            }
        } else {
            if current.seats > 0 {
                shared.ended.notify_waiters();
            }
            *current = Current { number: current.number + 1, seats: 0, started: Some(now) };
        }
        current.seats += 1;
        (self.joined, self.refused_by, self.has_waited) = (current.number, None, false);
        Some(Seat { rounds: self.rounds.clone(), round: current.number })
    }

    /// Completes once after a refusal, when [`try_join`](Self::try_join) would succeed. Cancel safe.
    pub(crate) async fn next_round(&mut self) {
        let Some(refused_by) = self.refused_by else { return std::future::pending().await };
        let shared = &self.rounds.0;
        // Created before the state is read, so that no notification is missed.
        let ended = shared.ended.notified();
        let current = *locked(&shared.current);
        if let Some(started) = current.running_since(Instant::now()).filter(|_| current.number == refused_by) {
            let _ = timeout_at(started + caps::ROUND_TIMEOUT, ended).await;
        }
        (self.refused_by, self.has_waited) = (None, true);
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let shared = &self.rounds.0;
        let mut current = locked(&shared.current);
        if current.number == self.round {
            current.seats -= 1;
            if current.seats == 0 {
                shared.ended.notify_waiters();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::advance;

    use super::*;

    fn members() -> [RoundMember; 3] {
        let rounds = Rounds::default();
        [(); 3].map(|()| rounds.member())
    }

    #[tokio::test(start_paused = true)]
    async fn lone_leader_never_waits() {
        let [mut only, ..] = members();
        assert!((0..3).all(|_| only.try_join().is_some()));
    }

    #[tokio::test(start_paused = true)]
    async fn late_leaders_join_the_next_round_together() {
        let [mut first, mut prompt, mut late] = members();
        let mut seats = vec![first.try_join().unwrap(), prompt.try_join().unwrap()];
        assert!(first.try_join().is_none(), "a member has one seat per round");
        advance(caps::ROUND_JOIN_WINDOW).await;
        assert!(late.try_join().is_none());
        {
            let mut waiting = std::pin::pin!(late.next_round());
            seats.pop();
            assert!(waiting.as_mut().now_or_never().is_none(), "one seat is left");
            seats.pop();
            assert!(waiting.now_or_never().is_some());
        }
        assert!(late.next_round().now_or_never().is_none(), "one refusal causes one wake-up");
        let _seat = first.try_join().unwrap();
        advance(caps::ROUND_JOIN_WINDOW).await;
        assert!(late.try_join().is_some(), "a member that waited joins however late it runs");
        assert!(prompt.try_join().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_proposal_delays_only_one_round() {
        let [mut stuck, mut other, mut third] = members();
        let (started, stuck_seat) = (Instant::now(), stuck.try_join());
        advance(caps::ROUND_JOIN_WINDOW).await;
        assert!(other.try_join().is_none());
        other.next_round().await;
        assert_eq!(started.elapsed().as_millis(), caps::ROUND_TIMEOUT.as_millis(), "timers count whole milliseconds");
        assert!((0..3).all(|_| other.try_join().is_some()));

        let _seat = other.try_join().unwrap();
        drop(stuck_seat);
        advance(caps::ROUND_JOIN_WINDOW).await;
        assert!(third.try_join().is_none(), "a seat of an earlier round does not end this one");
    }
}
