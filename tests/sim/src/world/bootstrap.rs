//! Bootstraps a world's cluster, with concurrent requests to several nodes and crashes during the process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use quorate_node::internals::node::Node;
use quorate_node::internals::services::{Admin, Cluster};
use quorate_node::internals::settings;
use quorate_proto::v1;
use quorate_proto::v1::admin_server::Admin as _;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::{PHASE_TIMEOUT_US, World};
use crate::common::layout::{MachineId, SHARDS, address};
use crate::environment::wire::with_capabilities;
use crate::schedule::action::Action;

/// Retries the cluster initialization on `node` until it succeeds, then sets `made`.
async fn retry_init(node: Arc<Node>, made: Arc<AtomicBool>, request: v1::ClusterInitRequest) {
    while Cluster::found(&*node, request.clone()).await.is_err() {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    made.store(true, Ordering::Relaxed);
}

/// Retries the policy request on `node` until it succeeds, then sets `applied`.
async fn retry_apply(node: Arc<Node>, applied: Arc<AtomicBool>, request: v1::PolicyApplyRequest) {
    let admin = Admin::new(node);
    while admin.policy_apply(with_capabilities(request.clone())).await.is_err() {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    applied.store(true, Ordering::Relaxed);
}

impl World {
    /// Sends the same initialization request to a random subset of the nodes at once, and kills up to three machines
    /// meanwhile. Returns whether all nodes joined the same cluster in time.
    pub(super) fn bootstrap(&mut self) -> bool {
        let nodes = self.plan.nodes;
        let mut targets: Vec<MachineId> = (0..nodes).collect();
        targets.shuffle(&mut self.random);
        targets.truncate(self.random.random_range(1..=nodes));
        let kills = if self.plan.is_timed() { 0 } else { self.random.random_range(0..4) };
        for _ in 0..kills {
            let (at, victim) = (self.random.random_range(0..1_500_000), self.random.random_range(0..nodes));
            let (down, power) = (self.random.random_range(50_000..1_500_000), self.random.random::<bool>());
            let power = power && self.plan.sync == settings::Sync::Always;
            self.schedule(at, Action::Kill(vec![victim], down, power));
        }
        let request = v1::ClusterInitRequest {
            nodes: (0..nodes).map(address).collect(),
            shards: SHARDS,
            replicas: self.plan.replicas,
            ..v1::ClusterInitRequest::default()
        };
        if !self.request_until_done(&targets, |node, made| retry_init(node, made, request.clone()).boxed()) {
            return false;
        }
        let all_joined = |world: &World| {
            let clusters = (0..nodes).map(|machine_id| world.shared.nodes.get(machine_id).map(|node| node.identify()));
            let clusters: Option<Vec<_>> = clusters.collect();
            clusters.is_some_and(|nodes| nodes.iter().all(|node| node.began && node.cluster_id == nodes[0].cluster_id))
        };
        self.run_until(PHASE_TIMEOUT_US, all_joined)
    }

    /// Applies the current policy set to every shard through the node on machine `via`. Returns whether that finished
    /// in time.
    pub(super) fn apply_policies(&mut self, via: MachineId) -> bool {
        self.apply_until_done(via, &self.policy_request())
    }

    /// Retries `request` on the node on machine `via`. Returns whether it succeeded in time.
    pub(super) fn apply_until_done(&mut self, via: MachineId, request: &v1::PolicyApplyRequest) -> bool {
        self.request_until_done(&[via], |node, applied| retry_apply(node, applied, request.clone()).boxed())
    }

    /// Spawns `request` on each of the machines `targets`, and again after each restart, until one of the tasks sets
    /// its flag. Returns whether that happened in time.
    pub(super) fn request_until_done(
        &mut self,
        targets: &[MachineId],
        request: impl Fn(Arc<Node>, Arc<AtomicBool>) -> BoxFuture<'static, ()>,
    ) -> bool {
        let done: Arc<AtomicBool> = Arc::default();
        let mut requested_in_boot = vec![0; self.machines.len()];
        let end = self.now + PHASE_TIMEOUT_US;
        while !done.load(Ordering::Relaxed) {
            if self.now >= end {
                return false;
            }
            for &machine_id in targets {
                let boot = self.machines[machine_id].boots();
                if let Some(node) = self.shared.nodes.get(machine_id).filter(|_| requested_in_boot[machine_id] != boot)
                {
                    requested_in_boot[machine_id] = boot;
                    self.machines[machine_id].spawn(request(node, Arc::clone(&done)));
                }
            }
            self.tick();
        }
        true
    }
}
