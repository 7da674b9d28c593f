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
//! (`docs/adr/0008` describes the consequences). Two events could break the lease. First, a follower forgets it on
//! restart, so a starting node neither votes nor starts elections for one vote timeout (see [`super::dispatch`] and
//! [`super::group`]). Second, votes are granted immediately during a leadership transfer, so the leader revokes its
//! lease first.

use std::sync::{Arc, Mutex};

use quorate_core::{NodeId, Span, Term};

use crate::clock::{Clock, Monotonic};
use crate::locked;

/// One group's leader lease on this node. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Lease(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    clock: Arc<dyn Clock>,
    patience: Span,
    heard: Mutex<Heard>,
}

/// The followers' acknowledgments in one term in which this node leads.
#[derive(Debug, Default)]
struct Heard {
    term: Term,
    /// The newest append that each follower has acknowledged.
    answered: Vec<Answered>,
    /// True if the lease was revoked for this term, because leadership was offered to another node.
    is_over: bool,
}

#[derive(Clone, Copy, Debug)]
struct Answered {
    by: NodeId,
    /// The time at which the append was sent.
    sent: Monotonic,
    /// The follower's vote timeout, if it reported one.
    patience: Option<Span>,
}

impl Heard {
    /// Returns the newest acknowledgment of `follower` in `term`, if any.
    fn of(&self, term: Term, follower: NodeId) -> Option<&Answered> {
        self.answered.iter().filter(|_| self.term == term).find(|answered| answered.by == follower)
    }
}

/// Returns how long a leader may rely on a follower with the given vote timeout.
fn lasts(patience: Span) -> Span {
    Span(patience.0 / 4 * 3)
}

impl Lease {
    /// Creates a lease that is not yet held. `election_max` is how long this node refuses votes after hearing from a
    /// leader.
    pub fn new(clock: Arc<dyn Clock>, election_max: std::time::Duration) -> Lease {
        let patience = Span(i64::try_from(election_max.as_micros()).unwrap_or(i64::MAX));
        Lease(Arc::new(Shared { clock, patience, heard: Mutex::default() }))
    }

    /// Returns how long this node refuses votes after hearing from a leader.
    pub fn patience(&self) -> Span {
        self.0.patience
    }

    /// Returns the current time on the clock that measures the lease.
    pub fn now(&self) -> Monotonic {
        self.0.clock.monotonic()
    }

    /// Records that `follower` accepted an append that this node sent at time `sent` as the leader of `term`.
    /// `vote_timeout` is the timeout that the follower reported.
    pub fn accepted(&self, term: Term, follower: NodeId, sent: Monotonic, patience: Option<Span>) {
        let mut heard = locked(&self.0.heard);
        if term > heard.term {
            *heard = Heard { term, ..Heard::default() };
        } else if term < heard.term {
            return;
        }
        let answered = Answered { by: follower, sent, patience };
        match heard.answered.iter_mut().find(|answered| answered.by == follower) {
            Some(newest) if newest.sent > sent => {}
            Some(newest) => *newest = answered,
            None => heard.answered.push(answered),
        }
    }

    /// Revokes the lease for the rest of `term`. Call this before offering leadership to another node.
    pub fn give_up(&self, term: Term) {
        let mut heard = locked(&self.0.heard);
        if term >= heard.term {
            *heard = Heard { term, answered: Vec::new(), is_over: true };
        }
    }

    /// Returns true if `follower` has recently acknowledged an append that this node sent as the leader of `term`.
    pub fn hears(&self, term: Term, follower: NodeId) -> bool {
        let heard = locked(&self.0.heard);
        heard.of(term, follower).is_some_and(|newest| self.now().since(newest.sent) < lasts(self.0.patience))
    }

    /// Returns true if this node, the leader of `term`, holds the lease: a majority of each voter set has acknowledged
    /// it recently.
    pub fn holds<'v, V>(&self, term: Term, me: NodeId, voters: impl IntoIterator<Item = V>) -> bool
    where
        V: IntoIterator<Item = &'v NodeId>,
    {
        let heard = locked(&self.0.heard);
        if heard.term > term || (heard.term == term && heard.is_over) {
            return false;
        }
        // Read the clock last, so that the lease is checked at a time after all the reads that it protects.
        let now = self.now();
        // Use the shortest known timeout, because a follower that reported a longer one may since have restarted with
        // the shorter one.
        let least = heard.answered.iter().filter_map(|answered| answered.patience).fold(self.0.patience, Span::min);
        let is_fresh = |voter: &NodeId| {
            let told = heard.of(term, *voter).filter(|newest| newest.patience.is_some());
            if quorate_core::planted!(LeaseNeverEnds) {
                return told.is_some();
            }
            told.is_some_and(|newest| now.since(newest.sent) < lasts(least))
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
    use crate::clock::{HandClock, Wall};

    const ME: NodeId = NodeId(1);
    const T: Term = Term(3);

    fn lease() -> (Lease, HandClock) {
        let hand = HandClock::at(Wall(1_000_000_000));
        (Lease::new(Arc::new(hand.clone()), Duration::from_millis(1000)), hand)
    }

    fn accepted(lease: &Lease, term: Term, follower: NodeId, sent: Monotonic) {
        lease.accepted(term, follower, sent, Some(Span(1_000_000)));
    }

    fn holds(lease: &Lease, voters: &[u64]) -> bool {
        let voters: Vec<NodeId> = voters.iter().copied().map(NodeId).collect();
        lease.holds(T, ME, [&voters])
    }

    #[test]
    fn lease_lasts_three_quarters_of_the_vote_timeout_from_the_send_time() {
        let (lease, hand) = lease();
        assert!(!holds(&lease, &[1, 2, 3]) && holds(&lease, &[1]));
        let sent = lease.now();
        hand.advance(Span(400_000));
        accepted(&lease, T, NodeId(2), sent);
        assert!(holds(&lease, &[1, 2, 3]) && !holds(&lease, &[1, 2, 3, 4]) && !holds(&lease, &[1, 3, 4]));
        hand.advance(Span(349_999));
        assert!(holds(&lease, &[1, 2, 3]));
        hand.advance(Span(1));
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
        let (lease, hand) = lease();
        lease.accepted(T, NodeId(2), lease.now(), Some(Span(5_000_000)));
        hand.advance(Span(749_999));
        assert!(holds(&lease, &[1, 2, 3]));
        hand.advance(Span(1));
        assert!(!holds(&lease, &[1, 2, 3]), "the leader's own timeout limits the lease");
        lease.accepted(T, NodeId(2), lease.now(), Some(Span(5_000_000)));
        lease.accepted(T, NodeId(3), lease.now(), Some(Span(400_000)));
        hand.advance(Span(299_999));
        assert!(holds(&lease, &[1, 2, 3]));
        hand.advance(Span(1));
        assert!(!holds(&lease, &[1, 2, 3]));
    }

    #[test]
    fn follower_without_a_reported_vote_timeout_does_not_count() {
        let (lease, _) = lease();
        lease.accepted(T, NodeId(2), lease.now(), None);
        assert!(!holds(&lease, &[1, 2, 3]) && lease.hears(T, NodeId(2)));
        accepted(&lease, T, NodeId(3), lease.now());
        assert!(holds(&lease, &[1, 2, 3]));
    }

    #[test]
    fn follower_is_responsive_only_after_a_recent_acknowledgment() {
        let (lease, hand) = lease();
        accepted(&lease, T, NodeId(2), lease.now());
        assert_eq!([2, 3].map(|node| lease.hears(T, NodeId(node))), [true, false]);
        assert!(!lease.hears(Term(4), NodeId(2)), "an acknowledgment counts only in its own term");
        hand.advance(Span(750_000));
        assert!(!lease.hears(T, NodeId(2)));
    }

    #[test]
    fn lease_is_per_term_and_ends_when_revoked() {
        let (lease, _) = lease();
        accepted(&lease, Term(2), NodeId(2), lease.now());
        assert!(!holds(&lease, &[1, 2, 3]), "an acknowledgment from an earlier term does not count");
        accepted(&lease, T, NodeId(2), lease.now());
        accepted(&lease, Term(2), NodeId(3), lease.now());
        assert!(holds(&lease, &[1, 2, 3]));
        lease.give_up(T);
        accepted(&lease, T, NodeId(2), lease.now());
        assert!(!holds(&lease, &[1, 2, 3]) && !holds(&lease, &[1]));
        accepted(&lease, Term(4), NodeId(2), lease.now());
        assert!(lease.holds(Term(4), ME, [&[ME, NodeId(2), NodeId(3)]]), "revoking does not affect a later term");
        assert!(!holds(&lease, &[1, 2, 3]));
    }
}
