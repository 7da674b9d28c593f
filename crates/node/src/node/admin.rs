//! Implements [`Cluster`], through which the admin service and the rebalancer operate on the node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use quorate_core::{GroupId, Index, NodeId, ShardId, Stamp};
use quorate_proto::v1;
use quorate_proto::v1::peer_request::Kind;
use tokio::time::Instant;
use tonic::Status;

use super::readiness::Stage;
use super::{Node, bootstrap, upgrade};
use crate::auth::{Access, Action};
use crate::caps;
use crate::control::placement::growth;
use crate::control::{ControlAnswer, ControlCommand, ControlState};
use crate::raft::{Leadership, ProposeError};
use crate::services::admin::{Cluster, Turn, audit};
use crate::transport::{CallError, SnapshotOut};

impl Node {
    /// Commits a change that the rebalancer makes by itself, together with its audit entry.
    pub(super) async fn commit_own_change(
        &self,
        command: ControlCommand,
        action: Action,
        target: String,
        detail: String,
    ) -> Result<(), Status> {
        let entry = Access::default().entry(action, target, detail, self.now());
        let entry = v1::AuditEntry { principal: "rebalancer".to_owned(), ..entry };
        audit::commit_audited(self, command, &entry, true, Instant::now() + caps::FORWARD_TIMEOUT).await.map(drop)
    }

    /// Adds to a member's `status` the advice that needs more than the member's own state.
    pub(super) fn add_advice(&self, status: &mut v1::NodeStatus) {
        let others = [
            self.advice_on_deadlines(status),
            self.advice_on_repair(),
            self.advice_on_shortage(),
            self.advice_on_leader_zone(),
            self.state().and_then(|state| growth::advice(&state, status, self.settings.threads)),
        ];
        for advice in others.into_iter().flatten() {
            status.advice.push(advice.to_string());
            status.advice_details.push(advice);
        }
        self.report_security(status);
        for advice in self.advice_on_unserved(status) {
            status.advice.push(advice.to_string());
            status.advice_details.push(advice);
        }
    }
}

#[tonic::async_trait]
impl Cluster for Node {
    fn me(&self) -> Option<NodeId> {
        self.member().map(|member| member.identity().node)
    }

    fn state(&self) -> Option<Arc<ControlState>> {
        self.member().map(|member| member.state()).filter(|state| state.is_initialized())
    }

    fn leadership(&self) -> Leadership {
        self.member().map(|member| member.control_leadership()).unwrap_or_default()
    }

    fn confirm_leadership(&self) -> BoxFuture<'static, bool> {
        match self.member() {
            Some(member) => async move { member.confirm_control_leadership().await }.boxed(),
            None => ready(false).boxed(),
        }
    }

    fn is_starting(&self) -> bool {
        self.member().is_some_and(|member| member.is_starting())
    }

    fn is_up_to_date(&self) -> bool {
        self.member().is_some_and(|member| member.is_up_to_date())
    }

    fn is_responsive(&self, node: NodeId) -> bool {
        self.member.get().is_none_or(|member| member.fitness().is_responsive(node))
    }

    async fn probe_disk(&self) {
        if let Some(member) = self.member() {
            member.probe_disk().await;
        }
    }

    fn turn(&self) -> &Turn {
        &self.turn
    }

    async fn propose(&self, command: ControlCommand) -> Result<ControlAnswer, ProposeError> {
        match self.member() {
            Some(member) => upgrade::propose(self, &member, &command).await,
            None => Err(ProposeError::NotLeader { leader: None }),
        }
    }

    fn call(
        &self,
        node: NodeId,
        kind: Kind,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        match self.joined() {
            Ok(member) => member.call(node, kind, body, timeout),
            Err(error) => ready(Err(CallError::Unreachable { node, problem: error.to_string() })).boxed(),
        }
    }

    fn snapshot(
        &self,
        node: NodeId,
        group: GroupId,
        at_least: Index,
    ) -> BoxFuture<'static, Result<Option<SnapshotOut>, CallError>> {
        match self.joined() {
            Ok(member) => async move { member.snapshot(node, group, at_least).await }.boxed(),
            Err(error) => ready(Err(CallError::Unreachable { node, problem: error.to_string() })).boxed(),
        }
    }

    fn status(&self) -> v1::NodeStatus {
        let (clients, client_groups) = self.subscribers.count_by_group();
        let mut status = v1::NodeStatus {
            address: self.advertise(),
            zone: self.settings.zone.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            commands_version: self.env.commands_version,
            cluster_version: self.member().map_or(0, |member| member.state().cluster_version),
            clients,
            client_groups,
            load_percent: self.load_percent.load(Ordering::Relaxed),
            decisions: Some(self.ingress.latency().total().count()),
            uptime_us: self.env.clock.monotonic().since(self.started).0 as u64,
            crash_id: self.member().filter(|member| member.has_crashed()).map(|_| self.process),
            broken_links: self.member().map_or_else(Vec::new, |member| member.broken_links()),
            sync_us: self.member().map_or(0, |member| member.sync_latency().as_micros() as u64),
            deadline_us: self.ingress.latency().usual_deadline().unwrap_or_default().as_micros() as u64,
            round_trip_us: self.round_trip_to_majority().as_micros() as u64,
            false_positives: self.reports.counts().into_iter().collect(),
            ..self.member().map(|member| member.status()).unwrap_or_default()
        };
        self.add_advice(&mut status);
        status
    }

    fn now(&self) -> Stamp {
        match self.member() {
            Some(member) => member.clock().now(),
            None => Stamp(self.env.clock.wall().0),
        }
    }

    async fn go_over(&self, shard: ShardId, replicas: &[NodeId]) -> Result<bool, String> {
        let member = self.joined().map_err(|error| error.to_string())?;
        member.change_membership(shard, replicas).await.map_err(|error| error.to_string())
    }

    async fn hand_over_to(&self, group: GroupId, heir: NodeId) -> Result<(), String> {
        let member = self.joined().map_err(|error| error.to_string())?;
        member.transfer_leadership_to(group, heir).await.map_err(|error| error.to_string())
    }

    fn record_clients(&self, all: u64, groups: Vec<v1::ClientGroup>) {
        if let Some(member) = self.member() {
            member.set_clients(all, groups);
        }
        self.subscribers.note_total_received();
    }

    fn say_it_stops(&self, stops: bool) {
        // A refused drain must not withdraw what another drain or a signal has announced.
        let is_decided = *self.drained.borrow() || *self.readiness.watch().borrow() == Stage::Stopping;
        if let Some(member) = self.member() {
            member.set_stopping(stops || is_decided);
        }
    }

    fn drain(&self) {
        self.drained.send_replace(true);
    }

    async fn found(&self, request: v1::ClusterInitRequest) -> Result<v1::ClusterInitResponse, Status> {
        let _guard = self.bootstrap_lock.lock().await;
        bootstrap::create_cluster(self, request).await
    }
}
