//! A leader's evidence of how fast each follower acknowledges entries. Heartbeats are no evidence, because a follower
//! answers them without its disk.

use std::collections::BTreeMap;

use quorate_core::{Micros, NodeId};

use crate::caps;
use crate::clock::Monotonic;

/// The recent appends with entries of one group's leader.
#[derive(Debug, Default)]
pub(super) struct Acknowledgments(BTreeMap<NodeId, Follower>);

#[derive(Debug, Default)]
struct Follower {
    /// A ring of the latest acknowledgments: the time of each, and the time that it took.
    latest: [Option<(Monotonic, Micros)>; caps::ACKNOWLEDGMENT_SAMPLES],
    next: usize,
    /// The time of the first append since the last acknowledgment.
    waiting_since: Option<Monotonic>,
}

impl Acknowledgments {
    pub(super) fn record_send(&mut self, follower: NodeId, now: Monotonic) {
        self.0.entry(follower).or_default().waiting_since.get_or_insert(now);
    }

    pub(super) fn record_answer(&mut self, follower: NodeId, sent: Monotonic, now: Monotonic) {
        let follower = self.0.entry(follower).or_default();
        follower.latest[follower.next] = Some((now, now.since(sent)));
        follower.next = (follower.next + 1) % follower.latest.len();
        follower.waiting_since = None;
    }

    /// Returns the time that `follower` needs for an entry at best, so that a single stall does not count. Returns `None`
    /// if there were too few entries lately. `is_behind` says whether it lacks entries now.
    pub(super) fn latency(&self, follower: NodeId, is_behind: bool, now: Monotonic) -> Option<Micros> {
        let follower = self.0.get(&follower)?;
        let wait = follower.waiting_since.map(|since| now.since(since));
        if is_behind && wait >= Some(caps::ACKNOWLEDGMENT_STALL) {
            return wait;
        }
        let recent = |sample: &Option<(Monotonic, Micros)>| {
            let (at, took) = (*sample)?;
            (now.since(at) < caps::ACKNOWLEDGMENT_TTL).then_some(took)
        };
        // A missing sample sorts first.
        follower.latest.iter().map(recent).min()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_is_the_best_recent_one_or_the_length_of_a_stall() {
        let (mut acks, node, ms) = (Acknowledgments::default(), NodeId(2), |ms: i64| Monotonic(ms * 1_000));
        for (sent, took) in (0..caps::ACKNOWLEDGMENT_SAMPLES as i64).zip([900, 70].into_iter().cycle()) {
            assert_eq!(acks.latency(node, false, ms(1_000)), None);
            acks.record_send(node, ms(sent));
            acks.record_answer(node, ms(sent), ms(sent + took));
        }
        acks.record_send(node, ms(1_000));
        assert_eq!(acks.latency(node, true, ms(1_500)), Some(Micros(70_000)));
        assert_eq!(acks.latency(node, true, ms(61_000)), Some(Micros(60_000_000)));
        assert_eq!(acks.latency(node, false, ms(61_000)), None, "a snapshot has brought it up to date");
    }
}
