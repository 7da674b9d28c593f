//! Holds back new elections while the current one waits for slow disks.
//!
//! An election takes four syncs in a row, and a replica does nothing else while it syncs a vote:
//!
//! ```text
//!  candidate  sync own vote ─► request ─┐              ┌─► sync as leader ─► append ─┐
//!  voter                                └─► sync vote ─┘                             └─► sync the leader's vote
//! ```
//!
//! If that takes longer than an election timeout, each election would be displaced by the next. So after a replica has
//! synced, requested or granted a vote, it neither sends nor grants pre-votes for a multiple of the sync latency: its
//! own, or the one that the other side reported. Every timed election starts with a pre-vote, and dropping one is
//! always safe. On fast disks, the hold ends long before the election timeout. A stall of the replica's own disk stops
//! counting once its recent syncs are fast again.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_core::NodeId;
use tokio::time::Instant;

use crate::caps;
use crate::log::Log;
use crate::mutex::locked;

/// One replica's hold on elections. Clones share the same state. The default is for a disk without latency.
#[derive(Clone, Debug, Default)]
pub(super) struct ElectionHold {
    log: Option<Log>,
    /// The longest time for which openraft suspends the heartbeats of a leader without a quorum.
    heartbeat_pause: Duration,
    state: Arc<Mutex<State>>,
    /// Whether `State::until` is set, so that accepted appends need not take the lock. Written only under the lock.
    is_set: Arc<AtomicBool>,
}

#[derive(Debug, Default)]
struct State {
    until: Option<Instant>,
    /// The end of the hold if this node's disk is fast by then.
    until_if_fast: Option<Instant>,
    /// The sync latency that each voter reported with its last pre-vote, until it is asked for its vote.
    voters: BTreeMap<NodeId, Duration>,
}

impl ElectionHold {
    pub(super) fn new(log: Log, heartbeat_pause: Duration) -> ElectionHold {
        ElectionHold { log: Some(log), heartbeat_pause, state: Arc::default(), is_set: Arc::default() }
    }

    /// Returns this node's sync latency.
    pub(super) fn own_latency(&self) -> Duration {
        self.log.as_ref().map_or(Duration::ZERO, Log::sync_latency)
    }

    /// Returns true while the replica must neither send nor grant pre-votes.
    pub(super) fn is_active(&self) -> bool {
        let is_fast = self.own_latency() < caps::SUSTAINED_SYNC_ADVICE_THRESHOLD;
        let state = locked(&self.state);
        let until = if is_fast { state.until_if_fast } else { state.until };
        until.is_some_and(|until| Instant::now() < until)
    }

    /// Ends the hold if this node's disk is fast. Call it when the replica has accepted an append, because the election
    /// is then over. Otherwise one stall, here or on a peer, would delay the next election by several times its length.
    pub(super) fn release_if_fast(&self) {
        let is_fast = |log: &Log| log.latest_sync_latency() < caps::SUSTAINED_SYNC_ADVICE_THRESHOLD;
        if self.is_set.load(Ordering::Relaxed) && self.log.as_ref().is_none_or(is_fast) {
            let mut state = locked(&self.state);
            state.until = None;
            state.until_if_fast = None;
            self.is_set.store(false, Ordering::Relaxed);
        }
    }

    /// Records the sync latency that `voter` reported with a pre-vote.
    pub(super) fn record_latency(&self, voter: NodeId, latency: Duration) {
        locked(&self.state).voters.insert(voter, latency);
    }

    /// Holds elections until `voter` has had time to sync the vote that it is being asked for.
    pub(super) fn extend_for_voter(&self, voter: NodeId) {
        let reported = locked(&self.state).voters.remove(&voter);
        self.extend(reported.unwrap_or_default());
    }

    /// Holds elections for one more step of the current one. `peer_latency` is the sync latency of the node that takes
    /// the step, or zero if it is unknown.
    pub(super) fn extend(&self, peer_latency: Duration) {
        let own_latency = self.own_latency();
        let until = self.end_of_step(peer_latency.max(own_latency));
        let until_if_fast = self.end_of_step(peer_latency.max(own_latency.min(caps::SUSTAINED_SYNC_ADVICE_THRESHOLD)));
        let mut state = locked(&self.state);
        state.until = state.until.max(Some(until));
        state.until_if_fast = state.until_if_fast.max(Some(until_if_fast));
        self.is_set.store(true, Ordering::Relaxed);
    }

    /// Returns the time by which a step that starts now has ended, if a sync takes `latency`.
    fn end_of_step(&self, latency: Duration) -> Instant {
        let latency = latency.min(caps::HUNG_SYNC_THRESHOLD);
        // openraft takes a new leader whose first responses are late for one without a quorum, and pauses its
        // heartbeats. That cannot happen on fast disks, so the allowance for it grows with the latency.
        let pause = self.heartbeat_pause.min(latency * caps::ELECTION_HOLD_PAUSE_SYNCS);
        Instant::now() + latency * caps::ELECTION_HOLD_SYNCS + pause
    }
}
