//! Judges whether this node is fit to lead, by comparing it with its peers.
//!
//! ```text
//!  round trips of probes ─┐                                          ┌► the node transfers its leaderships
//!  late timers, syncs ────┼► comparison ─► symptom ─► for 1.5 s: ────┼► status: placement, health, metrics
//!  peers' observations ───┘       │                   unfit          └► probation, once the symptom has gone
//!                                 └► detours around broken links
//! ```
//!
//! The response to a probe carries the peer's observations, so every node has the whole picture and judges itself. That
//! needs no leader of the control group, which may be the sick node. A node that is too sick to act loses its
//! leaderships in elections.
//!
//! Invariant: the judgment affects only who leads and which way calls take. A wrong one cannot affect a count.
//!
//! [`Fitness`] does no I/O and reads no clock.

mod comparison;
mod probation;
mod symptom;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_core::NodeId;
use quorate_proto::v1::{self, NodeProblem, Observations};
use tokio::time::Instant;

use self::comparison::{Comparison, Load, stands_out};
use self::probation::Probation;
pub(crate) use self::symptom::DISTANT;
use self::symptom::Symptom;
use self::window::Window;
use crate::caps;

/// One node's observations, those of its peers, and the judgment that follows from them.
#[derive(Debug)]
pub(crate) struct Fitness {
    me: NodeId,
    own: Observations,
    peers: BTreeMap<NodeId, Peer>,
    timer_delays: Window,
    busy_at: Option<Instant>,
    saturated_at: Option<Instant>,
    /// The current symptom, and the time since which there has always been one.
    suspicion: Option<(Symptom, Instant)>,
    /// The current symptom, once it has lasted.
    symptom: Option<Symptom>,
    probation: Probation,
    /// Whether the current probation follows a symptom, and not only a lost election.
    was_unfit: bool,
}

#[derive(Debug, Default)]
struct Peer {
    round_trips: Window,
    process: u64,
    has_missed_probe: bool,
    /// The peer's observations, with the time of their arrival, until they expire.
    observations: Option<(Observations, Instant)>,
    detour: Option<NodeId>,
}

/// A node's own measurements in one round.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Round {
    /// The time by which the round is late.
    pub(crate) delay: Duration,
    pub(crate) latest_sync: Duration,
    pub(crate) longest_recent_sync: Duration,
    pub(crate) has_warnings: bool,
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
        self.observations.as_ref().map(|(observations, _)| observations)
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
            busy_at: None,
            saturated_at: None,
            suspicion: None,
            symptom: None,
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

    /// Records the response to a probe. Nodes of releases up to 0.4.0 send no observations.
    pub(crate) fn record_response(&mut self, node: NodeId, took: Duration, sent: Option<Observations>, now: Instant) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let process = sent.as_ref().map_or(0, |sent| sent.process);
        if peer.process != process || (sent.is_none() && peer.has_missed_probe) {
            // The probes that were lost during a restart say nothing about the link.
            *peer = Peer { process, ..Peer::default() };
        }
        peer.round_trips.push(took.min(caps::PROBE_TIMEOUT));
        peer.has_missed_probe = false;
        peer.observations = sent.map(|sent| (sent, now));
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
        let peers = self.peers.iter().filter_map(|(node, peer)| Some((*node, peer.observations()?)));
        let nodes = peers.chain([(self.me, &self.own)]).collect();
        let was_unstable = matches!(self.symptom, Some(Symptom::Unstable(_)));
        let comparison = Comparison { me: self.me, nodes, count: self.peers.len() + 1, was_unstable };
        let mut symptom = comparison.symptom(self.load(now), round.latest_sync);
        // A step to a longer round trip looks like jitter until the earlier samples have left their window.
        if matches!(symptom, Some(Symptom::Unstable(_)))
            && !was_unstable
            && let Some(distance) = self.plateau()
        {
            symptom = Some(Symptom::Distant(distance));
        }
        let detours = Vec::from_iter(self.peers.keys().map(|peer| comparison.detour(*peer)));
        for (peer, detour) in self.peers.values_mut().zip(detours) {
            peer.detour = detour;
        }
        let since = self.suspicion.map_or(now, |(_, since)| since);
        self.suspicion = symptom.map(|symptom| (symptom, since));
        self.symptom = if now >= since + caps::SYMPTOM_DELAY { symptom } else { None };
        if self.symptom.is_some() || round.has_lost_election {
            self.probation.record_trouble(now);
        }
        self.own.is_fit = symptom.is_none() && !round.has_warnings;
        self.own.is_on_probation = !self.probation.remaining(now).is_zero();
        self.was_unfit = self.own.is_on_probation && (self.was_unfit || self.symptom.is_some());
    }

    fn observe(&mut self, round: Round, now: Instant) {
        // A long pause has also delayed the rounds that it skipped.
        let delays = std::iter::successors(Some(round.delay), |delay| delay.checked_sub(caps::PROBE_INTERVAL));
        for delay in delays.take(caps::PROBE_SAMPLES) {
            self.timer_delays.push(delay);
        }
        self.own.timer_delay_us = micros(self.timer_delays.usual());
        self.own.sync_us = micros(round.longest_recent_sync);
        self.own.is_in_leader_zone = round.is_in_leader_zone;
        let last_heard = self.peers.values().filter_map(|peer| Some(peer.observations.as_ref()?.1)).max();
        let is_alone = self.symptom.is_none() && last_heard.is_none_or(|at| now > at + caps::PEERS_SILENT_TIMEOUT);
        self.own.links.clear();
        for (node, peer) in &mut self.peers {
            peer.observations.take_if(|(_, at)| is_alone || now > *at + caps::OBSERVATIONS_TTL);
            if peer.round_trips.is_conclusive() {
                self.own.links.push(v1::LinkObservation {
                    peer: node.0,
                    process: peer.process,
                    best_us: micros(peer.round_trips.best()),
                    usual_us: micros(peer.round_trips.usual()),
                    worst_us: micros(peer.round_trips.worst()),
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
        self.symptom.map(Symptom::problem)
    }

    /// Returns whether calls through this node are slow, whichever node leads.
    pub(crate) fn delays_callers(&self) -> bool {
        matches!(self.symptom, Some(Symptom::Starved(_) | Symptom::Unstable(_)))
    }

    /// Returns whether the judgment needs another sync, which an idle log would not make.
    pub(crate) fn suspects_disk(&self) -> bool {
        matches!(self.suspicion, Some((Symptom::SlowDisk(_), _)))
    }

    /// Returns the peers that are fit to lead, best first.
    pub(crate) fn successors(&self) -> Vec<NodeId> {
        let direct = self.peers.iter().filter(|(_, peer)| peer.detour.is_none());
        let known = direct.filter_map(|(node, peer)| Some((*node, peer.observations()?)));
        let mut fit = Vec::from_iter(known.filter(|(_, peer)| peer.is_fit));
        fit.sort_by_key(|(_, peer)| (peer.is_on_probation, !peer.is_in_leader_zone));
        fit.into_iter().map(|(node, _)| node).collect()
    }

    /// Returns the node through which calls to `node` should go, if the direct link is broken.
    pub(crate) fn detour(&self, node: NodeId) -> Option<NodeId> {
        self.peers.get(&node)?.detour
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
            unfit: self.symptom.is_some(),
            probation_us: micros(self.probation.remaining(now)),
            slow_links: slow.count() as u32,
        }
    }

    pub(crate) fn warning(&self) -> Option<NodeProblem> {
        self.symptom.filter(|symptom| symptom.is_fault()).map(Symptom::problem)
    }

    /// Returns a symptom that is no fault, or the reason why a node without one still leads nothing.
    pub(crate) fn advice(&self, now: Instant) -> Option<NodeProblem> {
        if let Some(symptom) = self.symptom {
            return (!symptom.is_fault()).then(|| symptom.problem());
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
