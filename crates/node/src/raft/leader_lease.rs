//! The leader lease: the period during which a leader knows that no other leader can have been elected.
//!
//! A follower that has heard from a leader refuses all votes for its *vote timeout*, which is its maximum election
//! timeout. So while a majority has heard from this leader within that time, it is the only leader, and its state
//! includes every decision returned to any client.
//!
//! ```text
//!  leader    sends an append at s ────────────────────────► acknowledged; the lease counts from s
//!  follower            receives it later ─► refuses votes for its vote timeout, which it reports in the response
//!  lease               s ├──── ¾ of the shortest vote timeout ────┤ the rest allows for clock drift
//! ```
//!
//! Vote timeouts differ between nodes while the setting is being changed. A follower that has not reported its timeout
//! does not count toward the lease. One gap remains: the first node that restarts with a shorter timeout may vote
//! before a lease that it granted under the longer one has expired.
//!
//! The lease uses a clock that keeps running while the machine is suspended, unless a hypervisor stops that clock too
//! (`docs/adr/0008-denials-without-the-log.md` describes the consequences). Two events could break the lease. First, a follower forgets it on
//! restart, so a starting node neither votes nor starts elections for one vote timeout (see [`super::dispatch`] and
//! [`super::group`]). Second, votes are granted immediately during a leadership transfer, so the leader revokes its
//! lease first.

use std::sync::{Arc, Mutex};

use quorate_core::{Micros, NodeId, Term};

use super::acknowledgments::Acknowledgments;
use crate::clock::{Clock, Monotonic};
use crate::mutex::locked;

/// One group's leader lease on this node. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct LeaderLease(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    clock: Arc<dyn Clock>,
    vote_timeout: Micros,
    acks: Mutex<TermAcks>,
}

/// The followers' acknowledgments in one term in which this node leads.
#[derive(Debug, Default)]
struct TermAcks {
    term: Term,
    /// The newest append that each follower has acknowledged.
    latest: Vec<Ack>,
    /// True if the lease was revoked for this term, because leadership was offered to another node.
    is_revoked: bool,
    /// The appends that had entries. The lease does not depend on them.
    entries: Acknowledgments,
}

#[derive(Clone, Copy, Debug)]
struct Ack {
    follower: NodeId,
    /// The time at which the append was sent.
    sent: Monotonic,
    round_trip: Micros,
    /// The follower's vote timeout, if it reported one.
    vote_timeout: Option<Micros>,
}

impl TermAcks {
    /// Returns the newest acknowledgment of `follower` in `term`, if any.
    fn of(&self, term: Term, follower: NodeId) -> Option<&Ack> {
        self.latest.iter().filter(|_| self.term == term).find(|ack| ack.follower == follower)
    }
}

/// Returns how long a leader may rely on a follower with the given vote timeout.
fn lease_duration(vote_timeout: Micros) -> Micros {
    Micros(vote_timeout.0 / 4 * 3)
}

impl LeaderLease {
    /// Creates a lease that is not yet held. `election_max` is how long this node refuses votes after hearing from a
    /// leader.
    pub(crate) fn new(clock: Arc<dyn Clock>, election_max: std::time::Duration) -> LeaderLease {
        let vote_timeout = Micros(i64::try_from(election_max.as_micros()).unwrap_or(i64::MAX));
        LeaderLease(Arc::new(Shared { clock, vote_timeout, acks: Mutex::default() }))
    }

    /// Returns how long this node refuses votes after hearing from a leader.
    pub(crate) fn vote_timeout(&self) -> Micros {
        self.0.vote_timeout
    }

    /// Returns the current time on the clock that measures the lease.
    pub(crate) fn now(&self) -> Monotonic {
        self.0.clock.monotonic()
    }

    /// Records that `follower` accepted an append that this node sent at time `sent` as the leader of `term`.
    /// `vote_timeout` is the timeout that the follower reported.
    pub(crate) fn accepted(&self, term: Term, follower: NodeId, sent: Monotonic, vote_timeout: Option<Micros>) {
        let mut acks = locked(&self.0.acks);
        if term > acks.term {
            *acks = TermAcks { term, ..TermAcks::default() };
        } else if term < acks.term {
            return;
        }
        let ack = Ack { follower, sent, round_trip: self.now().since(sent), vote_timeout };
        match acks.latest.iter_mut().find(|ack| ack.follower == follower) {
            Some(newest) if newest.sent > sent => {}
            Some(newest) => *newest = ack,
            None => acks.latest.push(ack),
        }
    }

    /// Calls `with` with the record of the entries that this node has sent as the leader of `term`, if it is the latest.
    pub(super) fn with_entries<T>(&self, term: Term, with: impl FnOnce(&mut Acknowledgments) -> T) -> Option<T> {
        let mut acks = locked(&self.0.acks);
        (acks.term == term).then(|| with(&mut acks.entries))
    }

    /// Revokes the lease for the rest of `term`. Call this before offering leadership to another node.
    pub(crate) fn revoke(&self, term: Term) {
        let mut acks = locked(&self.0.acks);
        if term >= acks.term {
            *acks = TermAcks { term, is_revoked: true, ..TermAcks::default() };
        }
    }

    /// Returns true if `follower` has recently acknowledged an append that this node sent as the leader of `term`.
    pub(crate) fn is_responsive(&self, term: Term, follower: NodeId) -> bool {
        let acks = locked(&self.0.acks);
        acks.of(term, follower)
            .is_some_and(|newest| self.now().since(newest.sent) < lease_duration(self.0.vote_timeout))
    }

    /// Returns true if `follower` is responsive, its last answer took at most an eighth of the vote timeout, and its own
    /// vote timeout is no shorter.
    pub(super) fn is_prompt(&self, term: Term, follower: NodeId) -> bool {
        let timeout = self.0.vote_timeout;
        let is_fast = |ack: &Ack| ack.round_trip.0 <= timeout.0 / 8 && ack.vote_timeout >= Some(timeout);
        self.is_responsive(term, follower) && locked(&self.0.acks).of(term, follower).is_some_and(is_fast)
    }

    /// Returns true if this node, the leader of `term`, holds the lease: a majority of each voter set has acknowledged
    /// it recently.
    pub(crate) fn holds<'v, V>(&self, term: Term, me: NodeId, voters: impl IntoIterator<Item = V>) -> bool
    where
        V: IntoIterator<Item = &'v NodeId>,
    {
        let acks = locked(&self.0.acks);
        if acks.term > term || (acks.term == term && acks.is_revoked) {
            return false;
        }
        // Read the clock last, so that the lease is checked at a time after all the reads that it protects.
        let now = self.now();
        // Use the shortest known timeout, because a follower that reported a longer one may since have restarted with
        // the shorter one.
        let shortest = acks.latest.iter().filter_map(|ack| ack.vote_timeout).fold(self.0.vote_timeout, Micros::min);
        let is_fresh = |voter: &NodeId| {
            let reported = acks.of(term, *voter).filter(|newest| newest.vote_timeout.is_some());
            if quorate_core::planted!(LeaseNeverEnds) {
                return reported.is_some();
            }
            reported.is_some_and(|newest| now.since(newest.sent) < lease_duration(shortest))
        };
        voters.into_iter().all(|voters| {
            let (mut all, mut fresh) = (0, 0);
            for voter in voters {
                all += 1;
                fresh += usize::from(*voter == me || is_fresh(voter));
            }
            fresh * 2 > all
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock::{ManualClock, Wall};

    const ME: NodeId = NodeId(1);
    const T: Term = Term(3);

    fn lease() -> (LeaderLease, ManualClock) {
        let clock = ManualClock::at(Wall(1_000_000_000));
        (LeaderLease::new(Arc::new(clock.clone()), Duration::from_millis(1000)), clock)
    }

    fn accepted(lease: &LeaderLease, term: Term, follower: NodeId, sent: Monotonic) {
        lease.accepted(term, follower, sent, Some(Micros(1_000_000)));
    }

    fn holds(lease: &LeaderLease, voters: &[u64]) -> bool {
        let voters: Vec<NodeId> = voters.iter().copied().map(NodeId).collect();
        lease.holds(T, ME, [&voters])
    }

    #[test]
    fn lease_lasts_three_quarters_of_the_vote_timeout_from_the_send_time() {
        let (lease, clock) = lease();
        assert!(!holds(&lease, &[1, 2, 3]) && holds(&lease, &[1]));
        let sent = lease.now();
        clock.advance(Micros(400_000));
        accepted(&lease, T, NodeId(2), sent);
        assert!(holds(&lease, &[1, 2, 3]) && !holds(&lease, &[1, 2, 3, 4]) && !holds(&lease, &[1, 3, 4]));
        clock.advance(Micros(349_999));
        assert!(holds(&lease, &[1, 2, 3]));
        clock.advance(Micros(1));
        assert!(!holds(&lease, &[1, 2, 3]));
        // A late acknowledgment of an older append does not shorten the lease.
        accepted(&lease, T, NodeId(3), lease.now());
        accepted(&lease, T, NodeId(3), sent);
        assert!(holds(&lease, &[1, 2, 3]));
        // During a membership change, the outgoing voter set needs a majority too.
        let (old, new) = ([NodeId(1), NodeId(2), NodeId(4)], [NodeId(1), NodeId(2), NodeId(3)]);
        assert!(!lease.holds(T, ME, [&old, &new]));
    }

    #[test]
    fn lease_is_limited_by_the_shortest_vote_timeout() {
        let (lease, clock) = lease();
        lease.accepted(T, NodeId(2), lease.now(), Some(Micros(5_000_000)));
        clock.advance(Micros(749_999));
        assert!(holds(&lease, &[1, 2, 3]));
        clock.advance(Micros(1));
        assert!(!holds(&lease, &[1, 2, 3]), "the leader's own timeout limits the lease");
        lease.accepted(T, NodeId(2), lease.now(), Some(Micros(5_000_000)));
        lease.accepted(T, NodeId(3), lease.now(), Some(Micros(400_000)));
        clock.advance(Micros(299_999));
        assert!(holds(&lease, &[1, 2, 3]));
        clock.advance(Micros(1));
        assert!(!holds(&lease, &[1, 2, 3]));
    }

    #[test]
    fn follower_without_a_reported_vote_timeout_does_not_count() {
        let (lease, _) = lease();
        lease.accepted(T, NodeId(2), lease.now(), None);
        assert!(!holds(&lease, &[1, 2, 3]) && lease.is_responsive(T, NodeId(2)));
        accepted(&lease, T, NodeId(3), lease.now());
        assert!(holds(&lease, &[1, 2, 3]));
    }

    #[test]
    fn follower_is_responsive_only_after_a_recent_acknowledgment() {
        let (lease, clock) = lease();
        accepted(&lease, T, NodeId(2), lease.now());
        assert_eq!([2, 3].map(|node| lease.is_responsive(T, NodeId(node))), [true, false]);
        assert!(!lease.is_responsive(Term(4), NodeId(2)), "an acknowledgment counts only in its own term");
        clock.advance(Micros(750_000));
        assert!(!lease.is_responsive(T, NodeId(2)));
    }

    #[test]
    fn follower_with_a_shorter_or_unknown_vote_timeout_is_not_prompt() {
        let (lease, _) = lease();
        for (vote_timeout, expected) in [(None, false), (Some(999_999), false), (Some(1_000_000), true)] {
            lease.accepted(T, NodeId(2), lease.now(), vote_timeout.map(Micros));
            assert_eq!(lease.is_prompt(T, NodeId(2)), expected, "{vote_timeout:?}");
        }
    }

    #[test]
    fn lease_is_per_term_and_ends_when_revoked() {
        let (lease, _) = lease();
        accepted(&lease, Term(2), NodeId(2), lease.now());
        assert!(!holds(&lease, &[1, 2, 3]), "an acknowledgment from an earlier term does not count");
        accepted(&lease, T, NodeId(2), lease.now());
        accepted(&lease, Term(2), NodeId(3), lease.now());
        assert!(holds(&lease, &[1, 2, 3]));
        lease.revoke(T);
        accepted(&lease, T, NodeId(2), lease.now());
        assert!(!holds(&lease, &[1, 2, 3]) && !holds(&lease, &[1]));
        accepted(&lease, Term(4), NodeId(2), lease.now());
        assert!(lease.holds(Term(4), ME, [&[ME, NodeId(2), NodeId(3)]]), "revoking does not affect a later term");
        assert!(!holds(&lease, &[1, 2, 3]));
    }
}
