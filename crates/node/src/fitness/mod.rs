//! Judges whether this node is fit to lead by comparing it with its peers, finds broken links, and ranks leaders.
//!
//! ```text
//!  round trips of probes ─┐               ┌► symptom ─► others are faster for 1.5 s: unfit ─┐  ┌► the node's transfers
//!  late timers, syncs ────┼► comparison ──┤                                                 ├► ranking ─► rebalancer
//!  peers' observations ───┘               └► detour ──► for 1.5 s: broken link ─────────────┘
//! ```
//!
//! A symptom belongs to a node. A broken link belongs to a pair, and counts only in the groups that contain both ends.
//!
//! The response to a probe carries the peer's observations, so every node has the whole picture and judges itself. That
//! needs no leader of the control group, which may be the sick node. A node that is too sick to act loses its
//! leaderships in elections.
//!
//! Invariant: the judgment affects only who leads and which way calls take. A wrong one cannot affect a count.
//!
//! [`Fitness`] does no I/O and reads no clock.

mod comparison;
mod measurements;
mod probation;
mod ranking;
mod symptom;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_core::NodeId;
use quorate_proto::v1::{self, NodeProblem, Observations};
use tokio::time::Instant;

use self::comparison::{Comparison, Load, stands_out};
use self::measurements::Measurements;
pub(crate) use self::measurements::{met_by, shortest_us};
use self::probation::Probation;
pub(crate) use self::ranking::{Condition, Rank, Ranking, Verdict};
use self::symptom::Symptom;
pub(crate) use self::symptom::{DELAYS_COMMITS, DISTANT, LINK_DOWN};
use self::window::Window;
use crate::caps;

/// One node's observations, those of its peers, and the judgment that follows from them.
#[derive(Debug)]
pub(crate) struct Fitness {
    me: NodeId,
    own: Observations,
    peers: BTreeMap<NodeId, Peer>,
    timer_delays: Window,
    syncs: Window,
    busy_at: Option<Instant>,
    saturated_at: Option<Instant>,
    /// The current symptom, and the time since which there has always been one.
    suspicion: Option<(Symptom, Instant)>,
    /// The current symptom, once it has lasted.
    symptom: Option<Symptom>,
    /// The times since which, and at which, other nodes would have led faster because of the symptom.
    outranked_since: Option<Instant>,
    outranked_at: Option<Instant>,
    is_unfit: bool,
    /// The broken links that this node warns of: the other end, and a node that reaches both.
    reported_links: Vec<(NodeId, NodeId)>,
    probation: Probation,
    /// Whether the current probation follows a reported fault, and not only a lost election.
    was_unfit: bool,
}

#[derive(Debug, Default)]
struct Peer {
    round_trips: Window,
    process: u64,
    has_missed_probe: bool,
    /// The peer's observations, with the time of their arrival, until they expire.
    observations: Option<(Arc<Observations>, Instant)>,
    /// The time of the peer's last response.
    heard_at: Option<Instant>,
    /// The last time at which a bulk transfer to the peer made progress.
    busy_at: Option<Instant>,
    /// A node through which the peer has been much nearer during the samples.
    detour: Option<NodeId>,
    /// A node that still hears from the peer, although this one has ceased to.
    early_detour: Option<NodeId>,
    /// The time since which there has been a detour that no bulk transfer explains.
    broken_since: Option<Instant>,
}

/// A node's own measurements in one round.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Round {
    /// The time by which the round is late.
    pub(crate) delay: Duration,
    pub(crate) latest_sync: Duration,
    pub(crate) longest_recent_sync: Duration,
    /// The condition that the node's warnings and advice show.
    pub(crate) condition: Condition,
    pub(crate) is_in_leader_zone: bool,
    pub(crate) has_lost_election: bool,
}

/// A node's recent use of the CPU, in percent of one core.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CpuUse {
    pub(crate) used_percent: u32,
    pub(crate) quota_percent: Option<u32>,
    pub(crate) is_saturated: bool,
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

impl Peer {
    fn observations(&self) -> Option<&Observations> {
        self.observations.as_ref().map(|(observations, _)| &**observations)
    }

    fn is_unstable(&self) -> bool {
        stands_out(self.round_trips.usual().saturating_sub(caps::DETOUR_MARGIN), self.round_trips.best())
    }
}

impl Fitness {
    /// Creates the judgment of node `me`. `process` tells this run of the node from others.
    pub(crate) fn new(me: NodeId, process: u64) -> Fitness {
        Fitness {
            me,
            own: Observations { process, ..Observations::default() },
            peers: BTreeMap::new(),
            timer_delays: Window::default(),
            syncs: Window::default(),
            busy_at: None,
            saturated_at: None,
            suspicion: None,
            symptom: None,
            outranked_since: None,
            outranked_at: None,
            is_unfit: false,
            reported_links: Vec::new(),
            probation: Probation::default(),
            was_unfit: false,
        }
    }

    /// Sets the nodes that are probed.
    pub(crate) fn set_peers(&mut self, peers: &BTreeSet<NodeId>) {
        debug_assert!(!peers.contains(&self.me));
        self.peers.retain(|node, _| peers.contains(node));
        for node in peers {
            self.peers.entry(*node).or_default();
        }
    }

    /// Records the response to a probe.
    pub(crate) fn record_response(&mut self, node: NodeId, took: Duration, sent: Option<Observations>, now: Instant) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let process = sent.as_ref().map_or(0, |sent| sent.process);
        if peer.process != process || (sent.is_none() && peer.has_missed_probe) {
            // The probes that were lost during a restart say nothing about the link.
            *peer = Peer { process, ..Peer::default() };
        }
        peer.round_trips.push(took.min(caps::PROBE_TIMEOUT));
        peer.has_missed_probe = false;
        peer.heard_at = Some(now);
        peer.observations = sent.map(|sent| (Arc::new(sent), now));
    }

    /// Records the last time at which a bulk transfer to `node` made progress.
    pub(crate) fn record_transfer(&mut self, node: NodeId, at: Option<Instant>) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.busy_at = at;
        }
    }

    pub(crate) fn record_lost_probe(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.round_trips.push(caps::PROBE_TIMEOUT);
            peer.has_missed_probe = true;
        }
    }

    pub(crate) fn record_cpu(&mut self, cpu: CpuUse, now: Instant) {
        self.own.cpu_quota_percent = cpu.quota_percent.unwrap_or_default();
        let quotas = self.peers.values().filter_map(Peer::observations).map(|peer| peer.cpu_quota_percent);
        let available = quotas.map(|quota| if quota == 0 { 100 } else { quota.min(100) }).max().unwrap_or(100);
        if cpu.used_percent >= available * caps::BUSY_PERCENT / 100 {
            self.busy_at = Some(now);
            if cpu.is_saturated {
                self.saturated_at = Some(now);
            }
        }
    }

    /// Takes in one round's measurements, and judges the node again. Call it every [`caps::PROBE_INTERVAL`].
    pub(crate) fn judge(&mut self, round: Round, now: Instant) {
        self.observe(round, now);
        let measurements = &self.measurements();
        let was_unstable = matches!(self.symptom, Some(Symptom::Unstable(_)));
        let comparison = Comparison { me: self.me, measurements, count: self.peers.len() + 1, was_unstable };
        let mut symptom = comparison.symptom(self.load(now), round.latest_sync);
        // A step to a longer round trip looks like jitter until the earlier samples have left their window.
        if matches!(symptom, Some(Symptom::Unstable(_)))
            && !was_unstable
            && let Some(distance) = self.plateau()
        {
            symptom = Some(Symptom::Distant(distance));
        }
        let has_link_healed = self.judge_links(&comparison, now);
        self.judge_symptom(symptom, round, now);
        if self.is_unfit || has_link_healed || round.has_lost_election {
            self.probation.record_trouble(now);
        }
        let is_slow = self.is_unfit || self.outranked_since.is_some();
        let condition = if is_slow { round.condition.max(Condition::Slow) } else { round.condition };
        self.own.is_fit = condition == Condition::Fit;
        self.own.has_slow_disk = condition.has_slow_disk();
        self.own.is_slow = condition == Condition::Slow;
        self.own.is_on_probation = !self.probation.remaining(now).is_zero();
        let had_fault = self.is_unfit || (has_link_healed && !self.reported_links.is_empty());
        self.was_unfit = self.own.is_on_probation && (self.was_unfit || had_fault);
        self.reported_links = self.links_to_report(measurements);
    }

    /// Updates the detours and the broken links. Returns whether one of those works again.
    fn judge_links(&mut self, comparison: &Comparison<'_>, now: Instant) -> bool {
        let early_detours = Vec::from_iter(self.peers.keys().map(|node| self.early_detour(*node, now)));
        let were_broken = std::mem::take(&mut self.own.broken_links);
        let mut has_healed = false;
        for ((node, peer), early_detour) in self.peers.iter_mut().zip(early_detours) {
            peer.early_detour = early_detour;
            peer.detour = comparison.detour(*node);
            let is_broken = peer.detour.is_some() && !comparison.measurements.is_congested(self.me, *node);
            peer.broken_since = is_broken.then(|| peer.broken_since.unwrap_or(now));
            if peer.broken_since.is_some_and(|since| now >= since + caps::SYMPTOM_DELAY) {
                self.own.broken_links.push(node.0);
            } else if were_broken.contains(&node.0) && !peer.has_missed_probe {
                has_healed = true;
            }
        }
        has_healed
    }

    /// Returns a peer that has heard from `node` well after this node last did.
    fn early_detour(&self, node: NodeId, now: Instant) -> Option<NodeId> {
        let missed_at = self.peers.get(&node)?.heard_at? + caps::PROBE_INTERVAL;
        let heard_by = |via: &Peer| {
            let (observations, arrival) = via.observations.as_ref()?;
            let silence =
                Duration::from_micros(observations.links.iter().find(|link| link.peer == node.0)?.silence_us?);
            // The peer has made its observations up to one round before it sent them.
            let heard_at = arrival.checked_sub(silence + via.round_trips.usual() + caps::PROBE_INTERVAL)?;
            (now < *arrival + 2 * caps::PROBE_INTERVAL && silence < 2 * caps::PROBE_INTERVAL).then_some(heard_at)
        };
        if now < missed_at + caps::PROBE_INTERVAL {
            return None;
        }
        let mut thirds = self.peers.iter();
        thirds.find(|(_, via)| heard_by(via).is_some_and(|at| at > missed_at)).map(|(via, _)| *via)
    }

    /// Returns the broken links whose other end has no more of them than this node. So a node behind a firewall is named,
    /// and not each of its peers.
    fn links_to_report(&self, measurements: &Measurements) -> Vec<(NodeId, NodeId)> {
        let mut links = Vec::new();
        for (node, peer) in self.peers.iter().filter(|(node, _)| self.own.broken_links.contains(&node.0)) {
            let peer_reports = peer.process != 0 && measurements.broken_links(*node) > self.own.broken_links.len();
            if !peer_reports && let Some(via) = peer.detour {
                links.push((*node, via));
            }
        }
        links
    }

    /// Decides whether `symptom` has lasted, and whether it makes the node unfit.
    fn judge_symptom(&mut self, mut symptom: Option<Symptom>, round: Round, now: Instant) {
        let usual_sync = if round.condition == Condition::SlowDisk { self.syncs.worst() } else { self.syncs.usual() };
        let (delay, sync) = match symptom {
            Some(Symptom::Starved(delay) | Symptom::Unstable(delay)) => (delay, usual_sync),
            Some(Symptom::SlowDisk(sync)) => (Duration::ZERO, sync),
            // The shortest round trips do not show a step yet. In the leader zone, it also takes the others farther away.
            Some(Symptom::Distant(distance)) if !round.is_in_leader_zone => {
                let shortest = self.peers.values().map(|peer| peer.round_trips.best()).max().unwrap_or_default();
                (distance.saturating_sub(shortest), usual_sync)
            }
            _ => (Duration::ZERO, usual_sync),
        };
        self.own.symptom_delay_us = micros(delay);
        self.own.usual_sync_us = Some(micros(sync));
        let nodes = Vec::from_iter(self.peers.keys().copied().chain([self.me]));
        let is_outranked = symptom.is_some() && self.ranking().has_faster_than(self.me, &nodes);
        self.outranked_since = is_outranked.then(|| self.outranked_since.unwrap_or(now));
        if is_outranked {
            self.outranked_at = Some(now);
        }
        let stays_unfit = self.is_unfit && self.outranked_at.is_some_and(|at| now < at + caps::PROBE_WINDOW);
        if matches!(symptom, Some(Symptom::Distant(_))) && !is_outranked && !stays_unfit {
            // A node beside the callers is meant to be far from the others.
            symptom = None;
        }
        let since = self.suspicion.map_or(now, |(_, since)| since);
        self.suspicion = symptom.map(|symptom| (symptom, since));
        self.symptom = if now >= since + caps::SYMPTOM_DELAY { symptom } else { None };
        let becomes_unfit = self.outranked_since.is_some_and(|since| now >= since + caps::SYMPTOM_DELAY);
        self.is_unfit = self.symptom.is_some() && (stays_unfit || becomes_unfit);
    }

    fn measurements(&self) -> Measurements {
        let peers =
            self.peers.iter().filter_map(|(node, peer)| Some((*node, Arc::clone(&peer.observations.as_ref()?.0))));
        Measurements(peers.chain([(self.me, Arc::new(self.own.clone()))]).collect())
    }

    fn observe(&mut self, round: Round, now: Instant) {
        // A long pause has also delayed the rounds that it skipped.
        let delays = std::iter::successors(Some(round.delay), |delay| delay.checked_sub(caps::PROBE_INTERVAL));
        for delay in delays.take(caps::PROBE_SAMPLES) {
            self.timer_delays.push(delay);
        }
        self.own.timer_delay_us = micros(self.timer_delays.usual());
        self.syncs.push(round.latest_sync);
        self.own.sync_us = micros(round.longest_recent_sync);
        self.own.is_in_leader_zone = round.is_in_leader_zone;
        let last_heard = self.peers.values().filter_map(|peer| Some(peer.observations.as_ref()?.1)).max();
        let is_alone = self.symptom.is_none() && last_heard.is_none_or(|at| now > at + caps::PEERS_SILENT_TIMEOUT);
        self.own.links.clear();
        self.own.busy_links.clear();
        for (node, peer) in &mut self.peers {
            if peer.busy_at.is_some_and(|at| now < at + caps::PROBE_WINDOW) {
                self.own.busy_links.push(node.0);
            }
            peer.observations.take_if(|(_, at)| is_alone || now > *at + caps::OBSERVATIONS_TTL);
            if peer.round_trips.is_conclusive() {
                self.own.links.push(v1::LinkObservation {
                    peer: node.0,
                    process: peer.process,
                    best_us: micros(peer.round_trips.best()),
                    usual_us: micros(peer.round_trips.usual()),
                    worst_us: micros(peer.round_trips.worst()),
                    silence_us: peer.heard_at.map(|at| micros(now - at)),
                });
            }
        }
    }

    /// Returns the shortest round trip, if all peers that respond have lately been steadily far.
    fn plateau(&self) -> Option<Duration> {
        let responding = self.peers.values().filter(|peer| peer.observations.is_some());
        responding.map(|peer| peer.round_trips.plateau()).min().flatten()
    }

    /// Returns the highest load during the samples.
    fn load(&self, now: Instant) -> Load {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now < at + caps::PROBE_WINDOW);
        match (is_recent(self.saturated_at), is_recent(self.busy_at)) {
            (true, _) => Load::Saturated,
            (false, true) => Load::Busy,
            (false, false) => Load::Light,
        }
    }

    /// Returns what this node tells the peers that probe it.
    pub(crate) fn observations(&self) -> &Observations {
        &self.own
    }

    /// Returns what the peers that respond have last told this node.
    pub(crate) fn peer_observations(&self) -> impl Iterator<Item = &Observations> {
        self.peers.values().filter_map(Peer::observations)
    }

    /// Returns the reason why the node is unfit to lead, if it is.
    pub(crate) fn problem(&self) -> Option<NodeProblem> {
        self.symptom.filter(|_| self.is_unfit).map(|symptom| symptom.problem(true))
    }

    /// Returns the broken links that this node warns of, if there are any.
    pub(crate) fn link_problem(&self) -> Option<NodeProblem> {
        symptom::broken_links(&self.reported_links)
    }

    /// Returns whether the node should transfer leaderships without waiting for the rebalancer.
    pub(crate) fn gives_way(&self) -> bool {
        self.is_unfit || !self.reported_links.is_empty()
    }

    /// Returns whether calls through this node are slow, whichever node leads.
    pub(crate) fn delays_callers(&self) -> bool {
        matches!(self.symptom, Some(Symptom::Starved(_) | Symptom::Unstable(_)))
    }

    /// Returns whether the judgment needs another sync, which an idle log would not make.
    pub(crate) fn suspects_disk(&self) -> bool {
        matches!(self.suspicion, Some((Symptom::SlowDisk(_), _)))
    }

    /// Returns the ranking of leaders by the latest observations.
    pub(crate) fn ranking(&self) -> Ranking {
        Ranking::new(self.measurements())
    }

    /// Returns the node through which calls to `node` should go, if the direct link is broken.
    pub(crate) fn detour(&self, node: NodeId) -> Option<NodeId> {
        let peer = self.peers.get(&node)?;
        peer.detour.or(peer.early_detour)
    }

    /// Returns false if calls to `node` are known to fail or to be late.
    pub(crate) fn is_responsive(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_none_or(|peer| peer.detour.is_some() || !(peer.has_missed_probe || peer.is_unstable()))
    }

    /// Returns the peers that this node cannot reach directly. The status reports them, for the test of who is left.
    pub(crate) fn broken_links(&self) -> Vec<NodeId> {
        let broken = self.peers.iter().filter(|(_, peer)| peer.round_trips.usual() >= caps::PROBE_TIMEOUT);
        broken.map(|(node, _)| *node).collect()
    }

    pub(crate) fn status(&self, now: Instant) -> v1::NodeFitness {
        let slow = self.peers.values().filter(|peer| peer.detour.is_some() || peer.is_unstable());
        v1::NodeFitness {
            unfit: self.is_unfit,
            probation_us: micros(self.probation.remaining(now)),
            slow_links: slow.count() as u32,
        }
    }

    pub(crate) fn warning(&self) -> Option<NodeProblem> {
        let fault = self.symptom.filter(|symptom| symptom.is_fault());
        fault.map(|symptom| symptom.problem(self.is_unfit)).or_else(|| self.link_problem())
    }

    /// Returns a symptom that is no fault, or the reason why a node without one still leads nothing.
    pub(crate) fn advice(&self, now: Instant) -> Option<NodeProblem> {
        if let Some(symptom) = self.symptom {
            return (!symptom.is_fault()).then(|| symptom.problem(self.is_unfit));
        }
        let seconds = self.probation.remaining(now).as_millis().div_ceil(1_000);
        (seconds > 0 && (self.was_unfit || self.probation.has_relapsed())).then(|| {
            let summary =
                format!("it was recently slow or cut off, so it receives no leaderships for another {seconds} s");
            NodeProblem::new("probation", summary, "its log has the symptoms")
        })
    }

    /// Returns advice if a peer is farther away than the `supported` round trip.
    pub(crate) fn advice_on_distance(&self, supported: Duration) -> Option<NodeProblem> {
        let steady = self
            .own
            .links
            .iter()
            .filter(|link| link.worst_us < (link.best_us * 3 / 2).min(micros(caps::PROBE_TIMEOUT)));
        let farthest = steady.max_by_key(|link| link.best_us).filter(|link| link.best_us > micros(supported))?;
        let (peer, ms) = (NodeId(farthest.peer), farthest.best_us.div_ceil(1_000));
        let summary =
            format!("its round trip to {peer} takes {ms} ms, but its settings support {} ms", supported.as_millis());
        let remedy = match farthest.best_us > micros(caps::ROUND_TRIP_MAX) {
            true => "no settings support that, so check the network, or move the nodes closer together".to_owned(),
            false => format!(
                "check the network, or set `raft.election_min_ms = {}` and `raft.election_max_ms = {}` on all nodes",
                (2 * ms).next_multiple_of(100),
                (5 * ms).next_multiple_of(100) + 100
            ),
        };
        Some(NodeProblem::new("round_trip_too_long", summary, &remedy))
    }
}

#[cfg(test)]
mod tests;
