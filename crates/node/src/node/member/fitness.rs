//! The tasks that feed the member's [`Fitness`], pass its ranking to the groups, and give leaderships away.

use std::collections::BTreeSet;
use std::sync::{Arc, MutexGuard, Weak};

use bytes::Bytes;
use futures::future::join_all;
use prost::Message as _;
use quorate_client::task;
use quorate_core::{GroupId, NodeId};
use quorate_proto::v1::{self, peer_request::Kind};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::RunningMember;
use crate::caps;
use crate::clock::{Wall, clock_to_wire};
use crate::control::MembershipState;
use crate::fitness::{Condition, Fitness, Round};
use crate::mutex::locked;
use crate::transport::Call;

impl RunningMember {
    pub(in crate::node) fn fitness(&self) -> MutexGuard<'_, Fitness> {
        locked(&self.fitness)
    }

    /// Returns the response to a peer's probe. A probe is a call for the clock.
    pub(in crate::node) fn answer_probe(&self) -> Bytes {
        [&clock_to_wire(&*self.env.clock)[..], &self.fitness().observations().encode_to_vec()].concat().into()
    }

    /// Probes the peers and judges the node, until it stops.
    pub(in crate::node) async fn monitor_fitness(member: Weak<RunningMember>, leader_zone: Option<String>) {
        let mut transfer: Option<JoinHandle<()>> = None;
        loop {
            let due = Instant::now() + caps::PROBE_INTERVAL;
            sleep_until(due).await;
            let Some(member) = member.upgrade().filter(|member| member.control.is_running()) else { return };
            let peers = member.peers();
            member.fitness().set_peers(&peers);
            for peer in peers {
                let busy_at = member.transport.busy_at(peer);
                member.fitness().record_transfer(peer, busy_at);
                task::spawn(Arc::clone(&member).probe(peer));
            }
            member.judge(member.measure(due, leader_zone.as_deref()));
            member.publish_ranking();
            let gives_way = member.fitness().gives_way();
            if gives_way && transfer.as_ref().is_none_or(JoinHandle::is_finished) {
                transfer = Some(task::spawn(member.give_way()));
            }
        }
    }

    /// Returns the nodes that share a shard with this one, or may lead the control group for it, or the reverse.
    fn peers(&self) -> BTreeSet<NodeId> {
        let (me, state) = (self.identity().node, self.state());
        let mut peers = self.control.voters();
        if peers.contains(&me) {
            peers.extend(state.nodes.keys());
        } else {
            peers.extend(state.shards_of(me).flat_map(|shard| shard.holders()));
        }
        let has_joined =
            |node: &NodeId| state.nodes.get(node).is_some_and(|it| it.standing != MembershipState::Joining);
        peers.retain(|node| *node != me && has_joined(node));
        peers
    }

    async fn probe(self: Arc<Self>, peer: NodeId) {
        let call = Call { group: GroupId::CONTROL, kind: Kind::Clock, body: Bytes::from_static(&[1]) };
        let sent = Instant::now();
        let Ok(body) = self.transport.call(peer, call, caps::PROBE_TIMEOUT).await else {
            return self.fitness().record_lost_probe(peer);
        };
        let appended = body.get(size_of::<Wall>()..).filter(|rest| !rest.is_empty());
        let observations = appended.and_then(|rest| v1::Observations::decode(rest).ok());
        self.fitness().record_response(peer, sent.elapsed(), observations, Instant::now());
    }

    fn measure(&self, due: Instant, leader_zone: Option<&str>) -> Round {
        let (state, delay) = (self.state(), due.elapsed());
        let own = state.nodes.get(&self.identity().node);
        let mut has_lost_election = self.control.handover().take_deposed();
        for replica in self.replicas().values() {
            has_lost_election |= replica.group().handover().take_deposed();
        }
        let advice = Vec::from_iter(locked(&self.disk_guard).advice());
        let is_leaving = own.is_none_or(|own| own.is_leaving());
        Round {
            delay,
            latest_sync: self.log.latest_sync_latency(),
            longest_recent_sync: self.log.sync_latency(),
            condition: if is_leaving { Condition::Unable } else { Condition::of(&self.warnings(), &advice) },
            is_in_leader_zone: own.is_some_and(|own| Some(&*own.zone) == leader_zone),
            has_lost_election,
        }
    }

    /// Updates the judgment and logs any change.
    fn judge(&self, round: Round) {
        let mut fitness = self.fitness();
        let (before, links_before) = (fitness.problem(), fitness.link_problem());
        fitness.judge(round, Instant::now());
        let (after, suspects_disk) = (fitness.problem(), fitness.suspects_disk());
        let links = fitness.link_problem();
        let seconds = fitness.status(Instant::now()).probation_us.div_ceil(1_000_000);
        drop(fitness);
        let node = self.identity().node.0;
        if round.has_lost_election {
            tracing::info!(node, "this node has lost a leadership in an election, and receives none for {seconds} s");
        }
        match (&before, &after) {
            (None, Some(problem)) => tracing::warn!(node, code = problem.code, "this node is unfit to lead: {problem}"),
            (Some(_), None) => {
                tracing::info!(node, "this node is fit again, and can receive leaderships in {seconds} s")
            }
            _ => {}
        }
        match (&links_before, &links) {
            (None, Some(problem)) => {
                tracing::warn!(node, code = problem.code, "this node has a broken link: {problem}")
            }
            (Some(_), None) => tracing::info!(node, "this node no longer reports a broken link"),
            _ => {}
        }
        if suspects_disk && !self.log.is_syncing() && locked(&self.disk_guard).has_space() {
            self.log.probe_sync();
        }
    }

    fn publish_ranking(&self) {
        let ranking = Arc::new(self.fitness().ranking());
        self.control.set_ranking(Arc::clone(&ranking));
        for replica in self.replicas().values() {
            replica.group().set_ranking(Arc::clone(&ranking));
        }
    }

    /// Transfers the leaderships for which the ranking has a better node.
    async fn give_way(self: Arc<Self>) {
        let replicas = self.replicas();
        let shards = join_all(replicas.values().map(|replica| replica.group().give_way()));
        futures::join!(shards, self.control.give_way());
        sleep(caps::UNFIT_TRANSFER_INTERVAL).await;
    }
}
