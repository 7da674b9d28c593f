//! The cluster clock as the rest of the node uses it, and the loop that samples the voters' wall clocks.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use quorate_core::{Micros, NodeId, Stamp, TimeLag};
use quorate_proto::v1::NodeProblem;
use tokio::sync::watch;

use super::{Clock, Estimate, Estimator, Monotonic, Sample, Wall, lag};
use crate::caps;
use crate::mutex::locked;

/// A function that queries another node's wall clock. It yields `None` if the node does not respond in time.
pub(crate) type ClockQuery = dyn Fn(NodeId) -> BoxFuture<'static, Option<Wall>> + Send + Sync;

/// The state of this node's clock, for status reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockStatus {
    /// This node's wall clock minus the cluster clock, in microseconds.
    pub own_offset_us: i64,
    /// The current estimate of the cluster clock.
    pub estimate: Estimate,
}

/// This node's estimate of the cluster clock. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct ClusterClock {
    clock: Arc<dyn Clock>,
    estimator: Arc<Mutex<Estimator>>,
    published: watch::Sender<Published>,
    steps: watch::Sender<TimeLag>,
}

/// The values that readers must see change together.
#[derive(Clone, Copy, Debug)]
struct Published {
    estimate: Estimate,
    /// The total time that the monotonic clock has missed in pauses. The estimate's offset includes it.
    paused: Micros,
}

impl ClusterClock {
    /// Creates the cluster clock of node `me`, with no known voters.
    pub(crate) fn new(me: NodeId, clock: Arc<dyn Clock>) -> ClusterClock {
        let estimator = Estimator::new(me, clock.monotonic(), clock.wall());
        let published = watch::Sender::new(Published { estimate: estimator.current(), paused: Micros(0) });
        ClusterClock { clock, estimator: Arc::new(Mutex::new(estimator)), published, steps: watch::Sender::default() }
    }

    /// Accepts samples from voters that are up to `round_trip` away, and a quarter more.
    pub(crate) fn support_round_trip(&self, round_trip: std::time::Duration) {
        locked(&self.estimator).accept_round_trip(Micros((round_trip * 5 / 4).as_micros() as i64));
    }

    /// Returns the local monotonic time and the current estimate.
    pub(crate) fn read(&self) -> (Monotonic, Estimate) {
        let (now, estimate, _) = self.read_with_pauses();
        (now, estimate)
    }

    /// Like [`read`](Self::read), with the total time that the monotonic clock has missed while the machine was paused.
    pub(crate) fn read_with_pauses(&self) -> (Monotonic, Estimate, Micros) {
        let now = self.clock.monotonic();
        let Published { estimate, paused } = *self.published.borrow();
        (now, estimate, paused)
    }

    /// Returns the current cluster time, without slewing.
    pub(crate) fn now(&self) -> Stamp {
        let (now, estimate) = self.read();
        estimate.at(now)
    }

    /// Returns a channel that changes with each step of the clocks. It has the lag that the last step causes.
    pub(crate) fn steps(&self) -> watch::Receiver<TimeLag> {
        self.steps.subscribe()
    }

    /// Returns whether the clocks were stepped since the last call with `seen`, a channel of [`steps`](Self::steps).
    pub(crate) fn has_stepped(&self, seen: &mut watch::Receiver<TimeLag>) -> bool {
        // An estimate is published just before its step, under this lock.
        let _estimator = locked(&self.estimator);
        seen.borrow_and_update().has_changed()
    }

    /// Waits until a majority of the voters' clocks have been sampled. Nothing may be stamped before that, because this
    /// node's own clock may be wrong.
    pub(crate) async fn trusted(&self) {
        // `wait_for` cannot fail, because `self` owns the sender.
        let _ = self.published.subscribe().wait_for(|published| published.estimate.trusted).await;
    }

    /// Returns the clock's state for the node's status report.
    pub(crate) fn status(&self) -> ClockStatus {
        let (now, estimate) = self.read();
        let own = self.clock.wall().0.saturating_sub(now.0);
        ClockStatus { own_offset_us: own.saturating_sub(estimate.offset), estimate }
    }

    /// Returns a warning for the operator if `last`, the latest stamp of a shard that this node leads, is far ahead of
    /// the cluster clock.
    pub(crate) fn time_ahead_problem(&self, last: Stamp) -> Option<NodeProblem> {
        const MINUTE: i64 = 60_000_000;
        const DAY: i64 = 24 * 60 * MINUTE;
        let (now, estimate) = self.read();
        let ahead = last.0.saturating_sub(estimate.at(now).0);
        let unit = if ahead < DAY { MINUTE } else { DAY };
        (estimate.trusted && ahead > caps::TIME_AHEAD_THRESHOLD.0).then(|| {
            let summary = format!(
                "the time of shards that this node leads is {} ahead of the cluster clock because the clocks once ran \
                 ahead, so their limits refill more slowly for at least twice that long",
                Micros(ahead / unit * unit)
            );
            NodeProblem::new("time_ahead", summary, "if that is too long, create a new cluster with the same policies")
        })
    }

    /// Sets the voters of the control group, whose clocks determine the cluster time.
    pub(crate) fn set_voters(&self, voters: Vec<NodeId>) {
        locked(&self.estimator).set_voters(voters);
        self.update_estimate();
    }

    /// Records a stamp found in a shard's log. If the sampled clocks disagree, the stamp serves as a lower bound for
    /// the current time.
    pub(crate) fn observe_stamp(&self, stamp: Stamp) {
        locked(&self.estimator).observe_stamp(self.clock.monotonic(), stamp);
        self.update_estimate();
    }

    fn update_estimate(&self) {
        let mut estimator = locked(&self.estimator);
        let now = self.clock.monotonic();
        let had_converged = estimator.has_converged();
        let fresh = estimator.estimate(now, self.clock.wall());
        let Published { estimate: mut old, paused } = *self.published.borrow();
        let pause = estimator.take_pause(&old);
        old.offset = old.offset.saturating_add(pause.0);
        self.published.send_replace(Published { estimate: fresh, paused: Micros(paused.0.saturating_add(pause.0)) });
        let mut step = TimeLag::default();
        if fresh.offset.abs_diff(old.offset) > caps::CLOCK_STEP_THRESHOLD.0.unsigned_abs() {
            if had_converged && fresh.offset > old.offset {
                step = TimeLag::between(old.at(now), fresh.at(now));
            }
            self.steps.send_replace(step);
        }
        drop(estimator);
        if pause > Micros(0) {
            tracing::warn!(
                "this machine was paused for about {}, which its monotonic clock has missed; the shards' time is not \
                 affected",
                lag::rounded(pause)
            );
        }
        if step.behind > caps::CLOCK_SKEW_THRESHOLD {
            tracing::warn!(
                "the cluster clock was stepped forward by about {}, and the shards' time takes ten times as long to \
                 catch up; if the clocks are right, `quorate cluster advance-time` ends that at once",
                lag::rounded(step.behind)
            );
        }
        let is_uncertain = |estimate: &Estimate| estimate.doubt > caps::CLOCK_MAX_UNCERTAINTY;
        if is_uncertain(&fresh) && !is_uncertain(&old) {
            tracing::warn!(
                doubt_us = fresh.doubt.0,
                heard = fresh.heard,
                voters = fresh.voters,
                "the reachable nodes' clocks disagree and there is no majority to decide between them, so cluster time \
                 continues from the previous estimate; check the nodes' time synchronization"
            );
        }
        if fresh.is_cut_off && !old.is_cut_off {
            tracing::warn!(
                heard = fresh.heard,
                voters = fresh.voters,
                "cannot sample the clocks of a majority of voters, so cluster time continues from the previous \
                 estimate; start the missing nodes or fix the network (`quorate cluster health` names them)"
            );
        }
    }

    /// Returns a query that sends its requests with `call`. It also records the voters' monotonic clocks, without which
    /// a pause of this machine looks like a step.
    pub(crate) fn query(
        &self,
        call: impl Fn(NodeId, Bytes) -> BoxFuture<'static, Option<Bytes>> + Send + Sync + 'static,
    ) -> Box<ClockQuery> {
        let this = self.clone();
        Box::new(move |node| {
            let (this, asked) = (this.clone(), this.clock.monotonic());
            let response = call(node, Bytes::from_static(BOTH_CLOCKS_REQUEST));
            Box::pin(async move {
                let (wall, monotonic) = both_clocks_from_wire(&response.await?)?;
                if let Some(monotonic) = monotonic {
                    let sample = Sample { asked, answered: this.clock.monotonic(), wall };
                    locked(&this.estimator).record_monotonic(node, sample, monotonic);
                }
                Some(wall)
            })
        })
    }

    /// Samples all other voters' clocks concurrently, then updates the estimate.
    pub(crate) async fn sample(&self, query: &ClockQuery) {
        let others: Vec<NodeId> = locked(&self.estimator).others().collect();
        let asked = others.into_iter().map(|node| async move {
            let asked = self.clock.monotonic();
            let wall = query(node).await?;
            Some((node, Sample { asked, answered: self.clock.monotonic(), wall }))
        });
        for (node, sample) in join_all(asked).await.into_iter().flatten() {
            locked(&self.estimator).record_sample(node, sample);
        }
        self.update_estimate();
    }
}

/// Periodically samples the clocks of the control group's current and incoming voters: frequently until a majority has
/// responded once, then about once per second. Returns when the sender of `incoming` is dropped.
pub(crate) async fn run_sampler(
    clock: ClusterClock,
    query: Box<ClockQuery>,
    voters: impl Fn() -> BTreeSet<NodeId>,
    mut incoming: watch::Receiver<BTreeSet<NodeId>>,
) {
    loop {
        let next = incoming.borrow_and_update().clone();
        locked(&clock.estimator).set_incoming_voters(next);
        clock.set_voters(voters().into_iter().collect());
        clock.sample(&*query).await;
        let pause = if clock.read().1.trusted { caps::CLOCK_POLL_INTERVAL } else { caps::CLOCK_INITIAL_POLL_INTERVAL };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            changed = incoming.changed() => if changed.is_err() { return },
        }
    }
}

/// Encodes this node's wall clock as the response to a `KIND_CLOCK` request.
pub(crate) fn clock_to_wire(clock: &dyn Clock) -> Bytes {
    Bytes::copy_from_slice(&clock.wall().0.to_le_bytes())
}

/// Decodes the response to a `KIND_CLOCK` request. Returns `None` if it is malformed.
pub(crate) fn clock_from_wire(body: &[u8]) -> Option<Wall> {
    body.try_into().ok().map(i64::from_le_bytes).map(Wall)
}

/// The body of a `KIND_CLOCK` request for the wall clock and the monotonic clock.
pub(crate) const BOTH_CLOCKS_REQUEST: &[u8] = &[2];

/// Encodes the response to [`BOTH_CLOCKS_REQUEST`]: the wall clock, a zero byte, and the monotonic clock.
/// The zero byte tells it from the response to a probe, which appends a protobuf message to the wall clock.
pub(crate) fn both_clocks_to_wire(clock: &dyn Clock) -> Bytes {
    [&clock_to_wire(clock)[..], &[0], &clock.monotonic().0.to_le_bytes()].concat().into()
}

fn both_clocks_from_wire(body: &[u8]) -> Option<(Wall, Option<Monotonic>)> {
    let (wall, rest) = body.split_at_checked(size_of::<Wall>())?;
    let monotonic = rest.strip_prefix(&[0]).and_then(<[u8]>::first_chunk);
    Some((clock_from_wire(wall)?, monotonic.map(|bytes| Monotonic(i64::from_le_bytes(*bytes)))))
}

#[cfg(test)]
mod tests {
    use super::super::ManualClock;
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn peer_clocks(walls: [Option<i64>; 2]) -> Box<ClockQuery> {
        Box::new(move |node| Box::pin(std::future::ready(walls[node.0 as usize - 2].map(Wall))))
    }

    #[tokio::test(start_paused = true)]
    async fn estimate_is_untrusted_until_a_majority_responds() {
        let manual = ManualClock::at(Wall(5_000));
        let clock = ClusterClock::new(NODES[0], Arc::new(manual.clone()));
        clock.set_voters(NODES.to_vec());
        clock.sample(&*peer_clocks([None, None])).await;
        assert!(!clock.read().1.trusted);
        clock.sample(&*peer_clocks([Some(100), Some(105)])).await;
        clock.trusted().await;
        assert_eq!((clock.now(), clock.status().own_offset_us), (Stamp(105), 4_895));
        manual.advance(Micros(10));
        assert_eq!(clock.now(), Stamp(115));
    }

    #[tokio::test(start_paused = true)]
    async fn node_without_a_responding_majority_is_cut_off_after_a_delay() {
        let manual = ManualClock::at(Wall(5_000));
        let clock = ClusterClock::new(NODES[0], Arc::new(manual.clone()));
        let is_cut_off = || clock.status().estimate.is_cut_off;
        manual.advance(Micros(caps::ISOLATION_TIMEOUT.0 + 1));
        clock.set_voters(Vec::new());
        clock.set_voters(NODES.to_vec());
        clock.sample(&*peer_clocks([None, None])).await;
        assert!(!is_cut_off(), "the other nodes may still be starting");
        manual.advance(Micros(caps::ISOLATION_TIMEOUT.0 + 1));
        clock.sample(&*peer_clocks([None, None])).await;
        assert!(is_cut_off());
        clock.sample(&*peer_clocks([Some(100), None])).await;
        assert!(!is_cut_off(), "this node and one peer form a majority");
    }

    #[tokio::test(start_paused = true)]
    async fn sampler_tracks_incoming_voters_and_ends_when_the_channel_closes() {
        let clock = ClusterClock::new(NODES[0], Arc::new(ManualClock::at(Wall(7))));
        let voters = || BTreeSet::from([NODES[0]]);
        let (incoming, receiver) = watch::channel(BTreeSet::new());
        let sampler = tokio::spawn(run_sampler(clock.clone(), peer_clocks([Some(3), Some(5)]), voters, receiver));
        clock.trusted().await;
        assert_eq!(clock.now(), Stamp(7));
        incoming.send(NODES.into()).unwrap();
        let mut estimates = clock.published.subscribe();
        estimates.wait_for(|published| published.estimate.heard == 3).await.unwrap();
        assert_eq!(clock.now(), Stamp(5));
        drop(incoming);
        sampler.await.unwrap();
    }

    #[test]
    fn advice_reports_shard_time_far_ahead_of_the_cluster_clock() {
        const HOUR: i64 = 3_600_000_000;
        let clock = ClusterClock::new(NODES[0], Arc::new(ManualClock::at(Wall(5_000))));
        let advice = |ahead: i64| clock.time_ahead_problem(Stamp(5_000 + ahead)).map(|problem| problem.to_string());
        assert_eq!(advice(HOUR), None, "no advice while the estimate is untrusted");
        clock.set_voters(vec![NODES[0]]);
        assert_eq!([advice(-HOUR), advice(0), advice(caps::TIME_AHEAD_THRESHOLD.0)], [None, None, None]);
        for (ahead, expected) in [(HOUR + 9, "is 1h ahead"), (50 * HOUR, "is 2d ahead")] {
            assert!(advice(ahead).is_some_and(|advice| advice.contains(expected)), "{:?}", advice(ahead));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pause_of_this_machine_is_no_step() {
        const GAP: Micros = Micros(30_000_000);
        for (is_pause, responding) in [(true, 2), (true, 1), (false, 2), (false, 1)] {
            let (own, peers) = (ManualClock::at(Wall(0)), ManualClock::at(Wall(0)));
            let clock = ClusterClock::new(NODES[0], Arc::new(own.clone()));
            clock.set_voters(NODES.to_vec());
            let theirs = peers.clone();
            let query = clock.query(move |node, _| {
                Box::pin(std::future::ready((node.0 - 1 <= responding).then(|| both_clocks_to_wire(&theirs))))
            });
            clock.sample(&*query).await;
            if is_pause {
                peers.advance(GAP);
            }
            peers.set_wall(Wall(GAP.0));
            clock.sample(&*query).await;
            own.set_wall(Wall(GAP.0));
            clock.sample(&*query).await;
            let found = (clock.read_with_pauses().2, clock.steps().borrow().behind);
            assert_eq!(found, if is_pause { (GAP, Micros(0)) } else { (Micros(0), GAP) }, "{responding} respond");
            assert_eq!(clock.now(), Stamp(GAP.0));
        }
    }

    #[test]
    fn response_of_an_earlier_release_has_only_a_wall_clock() {
        let clock = ManualClock::at(Wall(9));
        clock.advance(Micros(4));
        assert_eq!(both_clocks_from_wire(&both_clocks_to_wire(&clock)), Some((Wall(13), Some(Monotonic(4)))));
        for appended in [&[][..], &[8; 9]] {
            let body = [&clock_to_wire(&clock)[..], appended].concat();
            assert_eq!(both_clocks_from_wire(&body), Some((Wall(13), None)));
        }
        assert_eq!(both_clocks_from_wire(b"short"), None);
    }

    #[test]
    fn wall_clock_round_trips_over_the_wire() {
        assert_eq!(clock_from_wire(&clock_to_wire(&ManualClock::at(Wall(-9)))), Some(Wall(-9)));
        assert_eq!(clock_from_wire(b"short"), None);
    }
}
