//! The gateway's health, over HTTP and gRPC.
//!
//! A gateway is ready once it has reached the cluster, and until it is told to stop. It stays ready during an outage:
//! all gateways would fail together, and each policy's `on_unavailable` already says what to answer. It is not
//! ready while the cluster refuses its credentials or [lacks its rules' policies](crate::missing), because no fallback covers
//! that. Envoy Gateway restarts a gateway that is not ready, so nothing that the last good rules outlast may count.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use quorate_http::server::probes;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use crate::metrics;

/// The names that gRPC health checks may ask about: the server, the name in envoyproxy/ratelimit, and the service.
const SERVICES: [&str; 3] = ["", "ratelimit", "envoy.service.ratelimit.v3.RateLimitService"];

#[derive(Clone)]
pub(crate) struct Health {
    is_ready: Arc<AtomicBool>,
    reporter: HealthReporter,
}

impl Health {
    /// Returns the health of a gateway that is not ready yet.
    pub(crate) async fn new() -> Health {
        let health = Health { is_ready: Arc::new(AtomicBool::new(true)), reporter: HealthReporter::new() };
        health.set(false).await;
        health
    }

    /// Sets whether the gateway is ready, and returns whether that is a change.
    pub(crate) async fn set(&self, is_ready: bool) -> bool {
        if self.is_ready.load(Ordering::Relaxed) == is_ready {
            return false;
        }
        let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        for service in SERVICES {
            self.reporter.set_service_status(service, status).await;
        }
        metrics::ready(is_ready);
        self.is_ready.store(is_ready, Ordering::Relaxed);
        true
    }

    pub(crate) fn routes(&self) -> Router {
        let is_ready = Arc::clone(&self.is_ready);
        probes(Arc::new(move || is_ready.load(Ordering::Relaxed)))
    }

    pub(crate) fn grpc(&self) -> HealthServer<HealthService> {
        HealthServer::new(HealthService::from_health_reporter(self.reporter.clone()))
    }
}
