//! Collects the evidence by which a drain, a removal or a move is judged: what works now.
//!
//! ```text
//!  each node syncs its log ─────────┐
//!                                   ├─► each node's status ─► corrected by what the probes found
//!  each node calls each other one ──┘
//! ```
//!
//! A node's own status lags a fault by seconds, and an idle disk hides one for good. So all probes start after the command
//! has arrived. A link is probed by a relayed call, which needs nothing new of either end.
//!
//! Invariant: a probe only adds faults to the status. A link that has failed of late stays broken, because it may flap.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{FutureExt as _, join, join_all, join3, select_ok};
use prost::Message as _;
use quorate_core::NodeId;
use quorate_proto::v1::{self, peer_request::Kind};
use tokio::time::{Instant, sleep, timeout};

use super::catch_up;
use super::cluster::Cluster;
use super::status::assemble;
use crate::auth::Access;
use crate::caps;
use crate::control::ControlState;
use crate::control::majority::DISK_PROBE_UNFINISHED;
use crate::fitness::met_by;
use crate::transport::{CallError, relay};

/// The body of a status request that asks for [`Cluster::probe_disk`].
pub(crate) const PROBE_DISK: Bytes = Bytes::from_static(&[2]);
/// The response to [`PROBE_DISK`] of a node that claims the [turn](super::turn). Others send an empty one.
const CLAIMS_TURN: Bytes = Bytes::from_static(&[1]);

/// The cluster, as the probes have found it.
#[derive(Default)]
pub(crate) struct Evidence {
    /// The control state, with all that was committed before the probes ended if its leader responds.
    pub(super) state: Arc<ControlState>,
    pub(crate) status: v1::ClusterStatusResponse,
    /// The lowest other node that claims the turn.
    pub(super) rival: Option<NodeId>,
}

/// The result of asking one node to call another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    /// The shortest time of the whole probe, including the way to the caller and back.
    Works(Duration),
    Broken,
    /// This node does not reach the caller directly.
    Unknown,
}

/// The probes that the node `me` has made, by caller and callee.
struct Links {
    me: NodeId,
    probes: BTreeMap<(NodeId, NodeId), Link>,
}

/// Probes all disks and links, and then collects the cluster's status.
pub(crate) async fn collect(cluster: &dyn Cluster) -> Evidence {
    let Some((me, state)) = cluster.me().zip(cluster.state()) else { return Evidence::default() };
    let peers = Vec::from_iter(state.nodes.keys().copied().filter(|node| *node != me));
    let disks = join_all(peers.iter().map(|node| ask(cluster, *node, PROBE_DISK)));
    let ((), disks, links) = join3(cluster.probe_disk(), disks, Links::probe(cluster, me, &peers)).await;
    let probed = || peers.iter().copied().zip(&disks);
    let rival = probed().find(|(_, answer)| answer.as_ref() == Ok(&CLAIMS_TURN)).map(|(node, _)| node);

    // A node that has given up the turn has finished its command, so what is read from here on shows that.
    let is_leader_silent = probed().any(|(node, answer)| answer.is_err() && Some(node) == cluster.leadership().leader);
    let catch_up = async {
        if !is_leader_silent {
            // Only a revoked caller makes this fail.
            let _ = catch_up::before_read(cluster, &Access::default(), caps::CATCH_UP_TIMEOUT).await;
        }
    };
    let statuses = join_all(probed().map(|(node, answer)| status_of(cluster, node, answer.clone())));
    let ((), statuses) = join(catch_up, statuses).await;
    let mut answers = BTreeMap::from_iter(peers.iter().copied().zip(statuses));
    answers.insert(me, Ok(cluster.status()));
    for (node, answer) in &mut answers {
        if let Ok(status) = answer {
            links.correct(*node, &peers, status);
            if u128::from(status.sync_us) >= caps::DISK_PROBE_TIMEOUT.as_micros() {
                status.warning_details.push(v1::NodeProblem::new(DISK_PROBE_UNFINISHED, "", ""));
            }
        }
    }
    let state = cluster.state().unwrap_or(state);
    answers.retain(|node, _| state.nodes.contains_key(node));
    Evidence { status: assemble(&state, answers.into_iter().collect()), state, rival }
}

/// Returns whether `node` responds that it claims the turn.
pub(super) async fn claims_turn(cluster: &dyn Cluster, node: NodeId) -> bool {
    ask(cluster, node, PROBE_DISK).await == Ok(CLAIMS_TURN)
}

/// Responds to [`PROBE_DISK`].
pub(crate) async fn answer(cluster: &dyn Cluster) -> Bytes {
    cluster.probe_disk().await;
    if cluster.turn().is_claimed() { CLAIMS_TURN } else { Bytes::new() }
}

/// Returns the status of `node`, unless it has not answered its `probe`.
async fn status_of(
    cluster: &dyn Cluster,
    node: NodeId,
    probe: Result<Bytes, CallError>,
) -> Result<v1::NodeStatus, String> {
    probe.map_err(CallError::into_problem)?;
    let body = ask(cluster, node, Bytes::new()).await.map_err(CallError::into_problem)?;
    v1::NodeStatus::decode(body).map_err(|error| error.to_string())
}

/// Sends a status request to `node`, and soon also through other nodes, because its link may have broken too recently for
/// a detour. An error is that of the direct call.
async fn ask(cluster: &dyn Cluster, node: NodeId, body: Bytes) -> Result<Bytes, CallError> {
    let direct = cluster.call(node, Kind::Status, body.clone(), caps::EVIDENCE_TIMEOUT).shared();
    let nodes = Vec::from_iter(cluster.state().iter().flat_map(|state| state.nodes.keys().copied()));
    let thirds = nodes.into_iter().filter(|via| *via != node && Some(*via) != cluster.me());
    let relayed = thirds.filter(|via| cluster.is_responsive(*via)).take(caps::EVIDENCE_RELAYS).map(|via| {
        let request = relay::request(node, Kind::Status, body.clone(), caps::EVIDENCE_TIMEOUT);
        async move {
            sleep(caps::EVIDENCE_HEDGE_DELAY).await;
            relay::response(via, node, cluster.call(via, Kind::Relay, request, caps::EVIDENCE_TIMEOUT).await)
        }
        .boxed()
    });
    let first = select_ok(relayed.chain([direct.clone().boxed()])).await.map(|(body, _)| body);
    match first {
        Ok(body) => Ok(body),
        Err(_) => direct.await,
    }
}

/// Has `from` call `to` until that is fast once, or [`caps::EVIDENCE_TIMEOUT`] has passed.
async fn probe_link(cluster: &dyn Cluster, from: NodeId, to: NodeId) -> Link {
    let (callee, kind, request) = match cluster.me() == Some(from) {
        true => (to, Kind::Clock, Bytes::new()),
        false => (from, Kind::Relay, relay::request(to, Kind::Clock, Bytes::new(), caps::PROBE_TIMEOUT)),
    };
    let (mut link, mut best) = (Link::Unknown, Duration::MAX);
    let samples = async {
        for _ in 0..caps::EVIDENCE_SAMPLES {
            let sent = Instant::now();
            match cluster.call(callee, kind, request.clone(), caps::EVIDENCE_TIMEOUT).await {
                Ok(_) => {
                    best = best.min(sent.elapsed());
                    link = Link::Works(best);
                }
                Err(CallError::Remote { .. }) => {
                    link = Link::Broken;
                    break;
                }
                Err(_) => break,
            }
            if best < caps::EVIDENCE_FAST {
                break;
            }
        }
    };
    let _ = timeout(caps::EVIDENCE_TIMEOUT, samples).await;
    link
}

impl Links {
    async fn probe(cluster: &dyn Cluster, me: NodeId, peers: &[NodeId]) -> Links {
        let mut pairs = Vec::new();
        for from in peers.iter().chain([&me]) {
            pairs.extend(peers.iter().chain([&me]).filter(|to| *to != from).map(|to| (*from, *to)));
        }
        let links = join_all(pairs.iter().map(|(from, to)| probe_link(cluster, *from, *to))).await;
        Links { me, probes: pairs.into_iter().zip(links).collect() }
    }

    /// Returns whether a call from `from` has reached `to`, or `None` if none could be made.
    fn reaches(&self, from: NodeId, to: NodeId) -> Option<bool> {
        // This node's own probe may have taken a detour, which a relayed call cannot.
        if from == self.me {
            return Some(self.probes.get(&(to, from)).is_some_and(|link| *link != Link::Unknown));
        }
        match self.probes.get(&(from, to))? {
            Link::Works(_) => Some(true),
            Link::Broken => Some(false),
            Link::Unknown => None,
        }
    }

    /// Returns the round trip of a call from `from` to `to`, without the way to `from` and back.
    fn round_trip(&self, from: NodeId, to: NodeId) -> Option<Duration> {
        let took = |from, to| match self.probes.get(&(from, to)) {
            Some(Link::Works(took)) => Some(*took),
            _ => None,
        };
        let way = if from == self.me { Duration::ZERO } else { took(self.me, from)? };
        Some(took(from, to)?.saturating_sub(way))
    }

    /// Adds the broken and slow links of `node` to its `status`.
    fn correct(&self, node: NodeId, peers: &[NodeId], status: &mut v1::NodeStatus) {
        let mut round_trips = Vec::new();
        for other in peers.iter().copied().chain([self.me]).filter(|other| *other != node) {
            // A link that could be probed from neither end is not known to work.
            let works = self.reaches(node, other).unwrap_or_else(|| self.reaches(other, node) == Some(true));
            if !works && !status.broken_links.contains(&other.0) {
                status.broken_links.push(other.0);
            }
            round_trips.extend(self.round_trip(node, other).into_iter().chain(self.round_trip(other, node)).min());
        }
        let to_majority = met_by(peers.len().div_ceil(2), round_trips.into_iter()).unwrap_or_default();
        // A node that can call no other has measured only timeouts.
        let own_us = if status.broken_links.len() < peers.len() { status.round_trip_us } else { 0 };
        status.round_trip_us = own_us.max(to_majority.as_micros() as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the broken links and the round trip in milliseconds of n1 to n3, after the `probes` that n1 has made.
    fn corrected(probes: [Link; 6]) -> [(Vec<u64>, u64); 3] {
        let pairs = [(1, 2), (2, 1), (2, 3), (1, 3), (3, 1), (3, 2)].map(|(from, to)| (NodeId(from), NodeId(to)));
        let links = Links { me: NodeId(1), probes: pairs.into_iter().zip(probes).collect() };
        [1, 2, 3].map(|node| {
            let mut status = v1::NodeStatus::default();
            links.correct(NodeId(node), &[NodeId(2), NodeId(3)], &mut status);
            status.broken_links.sort_unstable();
            (status.broken_links, status.round_trip_us / 1_000)
        })
    }

    #[test]
    fn probes_show_which_end_cannot_call_and_which_node_is_far() {
        let (works, broken, unknown) = (|ms| Link::Works(Duration::from_millis(ms)), Link::Broken, Link::Unknown);
        let (near, relayed, far) = (works(2), works(4), works(200));
        for (probes, expected) in [
            ([near, relayed, relayed, near, relayed, relayed], [(vec![], 2), (vec![], 2), (vec![], 2)]),
            ([near, relayed, broken, near, relayed, relayed], [(vec![], 2), (vec![3], 2), (vec![], 2)]),
            ([unknown, unknown, unknown, near, relayed, relayed], [(vec![2], 2), (vec![1], 2), (vec![], 2)]),
            ([unknown; 6], [(vec![2, 3], 0), (vec![1, 3], 0), (vec![1, 2], 0)]),
            ([near, relayed, works(202), far, works(400), works(400)], [(vec![], 2), (vec![], 2), (vec![], 200)]),
            // n2 cannot call out. First n3 is far, and then n1.
            ([near, broken, broken, far, works(400), works(400)], [(vec![], 2), (vec![1, 3], 2), (vec![], 200)]),
            ([far, broken, broken, far, works(400), works(202)], [(vec![], 200), (vec![1, 3], 2), (vec![], 2)]),
        ] {
            assert_eq!(corrected(probes), expected, "{probes:?}");
        }
    }
}
