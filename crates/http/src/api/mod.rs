//! The HTTP/JSON API under `/v1/`, and its OpenAPI document.
//!
//! ```text
//! request ──► headers, body ──► Call ──┬─ check, peek or reset ─► the token's `Client`: batching, leases, fallback
//!                                      ├─ key, handle or adjust ─► `Limits`: one call, on shared connections
//!                                      └─ billing, support ─► `Admin`: one call, on a connection of its own
//! ```
//!
//! A check with a request ID first tries a frame of the token's `Client`. If it, or one with an idempotency key, gets no
//! answer, it is left to that client's fallback.
//!
//! Invariant: a caller acts under its own token, or anonymously. This module never sees the gateway's credentials.

mod attempt;
mod batch;
mod billing;
mod call;
mod callers;
mod caps;
mod cluster;
mod execute;
mod fields;
mod host;
mod json;
mod options;
mod policy_header;
mod problem;
mod remote_callers;
mod request;
mod response;
mod routes;
mod schema;
#[cfg(test)]
mod tests;
mod times;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::{any, get, post};
use http::header::CONTENT_TYPE;

use self::call::Route;
use self::cluster::Remote;
use self::execute::Executor;
pub use self::host::{Host, Leader};
pub use self::options::{Options, SetupError};
pub use self::problem::reason_of;
use self::problem::{Code, Problem};
pub use self::remote_callers::RemoteCallers;
use self::request::read_body;
use self::routes::ROUTES;

/// Generated from [`ROUTES`] and from `openapi.base.json`, which is written by hand and describes the responses.
const OPENAPI: &str = include_str!("openapi.json");

/// The entries of the API in a server's index.
pub const PATHS: &[(&str, &str)] = &[("/v1/*", "the HTTP API"), ("/openapi.json", "the description of that API")];

/// The HTTP API of one cluster. Clones share their connections.
#[derive(Clone)]
pub struct Api(Arc<Executor>);

impl Api {
    /// Creates the API, which connects to the cluster on demand. Must be called within a tokio runtime.
    pub fn new(options: Options) -> Result<Api, SetupError> {
        Ok(Api(Arc::new(Executor::new(Arc::new(Remote::new(&options)?), &options))))
    }

    /// Returns the routes `/v1/*` and `/openapi.json`. They bound the size of request bodies, but not their duration.
    pub fn router(&self) -> Router {
        let document = get(async || ([(CONTENT_TYPE, "application/json")], OPENAPI));
        let mut router = Router::new().route("/openapi.json", document.fallback(async || wrong_method("GET")));
        for route in ROUTES {
            let handler =
                move |State(api): State<Api>, request: Request| async move { api.serve(route, request).await };
            router = router.route(route.path, post(handler).fallback(async || wrong_method("POST")));
        }
        let batch = |State(api): State<Api>, request: Request| batch::serve(api.0, request);
        router = router.route(batch::PATH, post(batch).fallback(async || wrong_method("POST")));
        for unknown in ["/v1/", "/v1/{*unknown}"] {
            router = router.route(unknown, any(async || unknown_route()));
        }
        router.with_state(self.clone())
    }

    /// Calls `forget` with the policy and key after a change that may end a denial, so that other clients can drop their
    /// cached denials. The policy is empty if the key's blocks stay. Only the first call has an effect.
    pub fn on_stale_denials(&self, forget: impl Fn(&str, &str) + Send + Sync + 'static) {
        let _ = self.0.on_stale_denials.set(Box::new(forget));
    }

    /// Closes the callers' clients, which settles their leases. Call it once the requests in flight have finished.
    pub async fn close(&self) {
        self.0.close().await;
    }

    async fn serve(&self, route: &Route, request: Request) -> Result<Response, Problem> {
        let (parts, body) = request.into_parts();
        // Reading the body first keeps the connection usable after a refusal.
        let body = read_body(body).await;
        let context = self.0.context(&parts);
        let result = match body {
            Ok(body) => self.0.serve(&context, route.decode(&body)).await,
            Err(problem) => Err(problem),
        };
        let mut response = result.unwrap_or_else(|problem| self.0.refuse(&context, problem));
        if parts.headers.contains_key(batch::DISCOVERY) {
            response.headers_mut().insert(batch::DISCOVERY, caps::BATCH_CALLS.into());
        }
        self.0.name_leader(response.headers_mut());
        Ok(response.map(Body::from))
    }
}

impl std::fmt::Debug for Api {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Api").finish_non_exhaustive()
    }
}

fn wrong_method(allowed: &str) -> Problem {
    Problem::new(Code::MethodNotAllowed, format!("this route takes {allowed}"))
}

fn unknown_route() -> Problem {
    let paths: Vec<&str> = ROUTES.iter().map(|route| route.path).chain([batch::PATH]).collect();
    Problem::new(Code::NotFound, format!("unknown route; the routes are {}", paths.join(", ")))
}
