//! The routes that load balancers and orchestrators probe.

use std::sync::Arc;

use axum::Router;
use axum::routing::any;
use http::StatusCode;

/// The entries of the probes in an [`Index`](super::Index).
pub const PROBE_PATHS: &[(&str, &str)] = &[("/healthcheck", "readiness"), ("/livez", "liveness")];

/// Returns whether the process is ready for calls.
pub type IsReady = Arc<dyn Fn() -> bool + Send + Sync>;

/// Returns `/healthcheck`, for readiness, and `/livez`, which passes as long as the process answers.
pub fn probes(is_ready: IsReady) -> Router {
    let readiness = move || {
        let failing = (StatusCode::INTERNAL_SERVER_ERROR, "not ready");
        std::future::ready(if is_ready() { (StatusCode::OK, "OK") } else { failing })
    };
    Router::new().route("/healthcheck", any(readiness)).route("/livez", any(async || "OK"))
}
