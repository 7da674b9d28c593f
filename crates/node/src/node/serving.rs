//! Connects a node to its port: the gRPC services, TLS, and the gate through which every call passes.

use std::future::Future;
use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use quorate_client::task;
use quorate_core::Stamp;
use quorate_proto::v1;
use quorate_proto::v1::checks_server::ChecksServer;
use quorate_proto::v1::keys_server::KeysServer;
use quorate_proto::v1::limits_batches_server::LimitsBatchesServer;
use quorate_proto::v1::limits_server::LimitsServer;
use quorate_proto::v1::monitoring_server::MonitoringServer;
use quorate_proto::v1::plans_server::PlansServer;
use quorate_proto::v1::requests_server::RequestsServer;
use quorate_proto::v1::versions_server::VersionsServer;
use tokio::net::TcpListener;
use tonic::service::Routes;

use super::Node;
use super::peer::Peers;
use crate::auth::{AuthMode, Gate};
use crate::metrics::{AccessCounts, SecurityReading};
use crate::services::admin::{self, Cluster};
use crate::services::monitoring::Monitoring;
use crate::services::{Admin, Checks, Keys, Limits, Topology, routes};
use crate::tls::NodeTls;
use crate::{caps, server};

/// Creates the gate of `node`, which may still be under construction, and makes `tls` follow its revocations.
pub(super) fn gate(node: &Weak<Node>, tls: &NodeTls) -> Gate {
    let mode = match (tls.is_enabled(), tls.is_auth_required()) {
        (false, _) => AuthMode::Off,
        (true, false) => AuthMode::Optional,
        (true, true) => AuthMode::Required,
    };
    let (for_state, for_time, for_tls) = (node.clone(), node.clone(), node.clone());
    tls.follow_revocations(move |key| {
        let state = for_tls.upgrade().and_then(|node| node.state());
        state.is_some_and(|state| state.revocations.get(key).is_some())
    });
    Gate::new(
        mode,
        move || for_state.upgrade()?.state(),
        move || for_time.upgrade().map_or(Stamp(0), |node| node.now()),
    )
}

impl Node {
    /// Serves the node on `listener`, with TLS and with every call authorized.
    pub fn serve(
        &self,
        listener: TcpListener,
        connection_limit: usize,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        self.serve_boxed(listener, connection_limit, stop.boxed())
    }

    /// Does the work of [`serve`](Self::serve). It is not generic, so that no caller compiles the server again.
    fn serve_boxed(&self, listener: TcpListener, limit: usize, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        task::spawn(admin::write_audit_log(self.me.clone(), self.gate.clone()));
        let gate = Arc::new(self.gate.clone());
        let unserved = Arc::clone(self.ingress.unserved());
        server::serve(listener, limit, self.routes(), self.tls.clone(), Some(gate), unserved, stop).boxed()
    }

    /// Returns the way in for the clients of this process, with every call authorized.
    pub(super) fn local_port(&self) -> server::LocalPort {
        let checks = Checks::new(Arc::clone(&self.ingress), Arc::clone(&self.reports), self.clients.subscribe());
        let (routes, gate) = (Routes::new(ChecksServer::new(checks)), Arc::new(self.gate.clone()));
        server::LocalPort::new(routes, &self.tls, gate, Arc::clone(self.ingress.unserved()))
    }

    /// Returns the node's gRPC services. They authenticate nobody: [`serve`](Self::serve) does that.
    fn routes(&self) -> Routes {
        let newest = self.clients.subscribe();
        let checks = Checks::new(Arc::clone(&self.ingress), Arc::clone(&self.reports), newest);
        let (node, watched) = (self.shared(), self.shared());
        let topology = Topology::new(self.clients.subscribe(), self.subscribers.clone())
            .with_freshness(move || watched.member().is_some_and(|member| member.is_up_to_date()));
        let versions =
            VersionsServer::new(Admin::new(Arc::clone(&node))).max_decoding_message_size(caps::ADMIN_MESSAGE_BYTES);
        let keys = KeysServer::new(self.keys()).max_decoding_message_size(caps::ADMIN_MESSAGE_BYTES);
        let limits = LimitsServer::new(self.limits()).max_decoding_message_size(caps::LIMITS_MESSAGE_BYTES);
        let batches = LimitsBatchesServer::new(self.limits()).max_decoding_message_size(caps::LIMITS_MESSAGE_BYTES);
        let requests = RequestsServer::new(self.limits()).max_decoding_message_size(caps::LIMITS_MESSAGE_BYTES);
        let plans = PlansServer::new(self.keys()).max_decoding_message_size(caps::ADMIN_MESSAGE_BYTES);
        let admin = || Admin::new(Arc::clone(&node)).with_keys(self.keys());
        let all = routes(checks, topology, admin(), Peers::new(Arc::clone(&node)), &self.health);
        let monitoring = MonitoringServer::new(Monitoring::new(Arc::clone(&node)));
        let all = all.add_service(monitoring.max_decoding_message_size(caps::CLIENT_MESSAGE_BYTES));
        admin::add_services(
            all.add_service(versions)
                .add_service(keys)
                .add_service(limits)
                .add_service(batches)
                .add_service(requests)
                .add_service(plans),
            admin,
            Arc::clone(&self.env.random),
        )
    }

    /// Returns the service for operations on single keys.
    pub fn keys(&self) -> Keys<Node> {
        Keys::new(self.shared(), Arc::clone(&self.ingress))
    }

    /// Returns the service for calls with idempotency keys and handles.
    pub fn limits(&self) -> Limits<Node> {
        Limits::new(self.keys(), Arc::clone(&self.env.random))
    }

    /// Returns the node's TLS state.
    pub fn tls(&self) -> &NodeTls {
        &self.tls
    }

    /// Collects the metrics of certificates, connections and refused calls.
    pub fn security_reading(&self) -> SecurityReading {
        let access = AccessCounts { unlogged_denials: self.ingress.hot_keys().omissions(), ..self.gate.counts() };
        SecurityReading { tls: self.tls.reading(), access }
    }

    /// Adds the state of TLS and authentication, and the advice on callers' credentials, to the node's `status`.
    pub(super) fn report_security(&self, status: &mut v1::NodeStatus) {
        self.gate.report(status);
        for advice in self.gate.advice(self.leadership().is_self) {
            status.advice.push(advice.to_string());
            status.advice_details.push(advice);
        }
        if let (Some(security), Some(tls)) = (&mut status.security, self.tls.reading()) {
            security.certificate_start = tls.certificate_start;
            security.certificate_expiry = tls.certificate_expiry;
            security.ca_expiry = tls.ca_expiry;
            security.reload_error = tls.reload_error.unwrap_or_default();
            security.plaintext_connections = tls.plaintext_connections;
        }
        if let (Some(security), Some(tls)) = (&mut status.security, self.tls.certificates()) {
            security.issuers = tls.issuers();
            security.certificate_fingerprint =
                tls.certificate().map(|own| own.fingerprint.as_bytes().to_vec()).unwrap_or_default().into();
            security.trusted_cas =
                Some(tls.trusted_cas()).filter(|all| all.len() <= caps::LISTED_CAS).unwrap_or_default();
        }
    }

    fn shared(&self) -> Arc<Node> {
        // The caller's reference keeps the `Arc` alive, so the upgrade cannot fail.
        self.me.upgrade().expect("a node is always inside its Arc")
    }
}
