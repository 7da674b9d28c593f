//! [`Responder`]: the layer's HTTP responses, for services that call the client directly.

use std::time::Duration;

use bytes::Bytes;
use http::Response;

use super::dialect::{Dialect, add_headers};
use super::responses;
use super::windows::{self, Window};
use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::transport::wall;
use crate::types::decision::{Decision, LimitDecision};

/// Builds the same headers and problem details as [`RateLimitLayer`](super::RateLimitLayer), for a service that makes
/// its own checks.
///
/// ```
/// # async fn f(client: quorate_client::Client) -> http::Response<bytes::Bytes> {
/// use quorate_client::layer::{Dialect, Responder};
/// let responder = Responder::new([Dialect::Draft10]).with_policies(client.clone());
/// match client.check("per-user", "alice").await {
///     Ok(decision) if decision.allowed => {
///         let mut response = http::Response::new("hello".into());
///         responder.add_headers(&decision, &mut response);
///         response
///     }
///     Ok(decision) => responder.denied(&decision),
///     Err(error) => responder.failed(&["per-user"], &error),
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Responder {
    dialects: Vec<Dialect>,
    client: Option<Client>,
}

impl Responder {
    /// Creates a responder that writes the headers of `dialects`.
    pub fn new(dialects: impl IntoIterator<Item = Dialect>) -> Responder {
        Responder { dialects: dialects.into_iter().collect(), client: None }
    }

    /// Looks up policies in `client`, so that `RateLimit-Policy` can state their windows.
    #[must_use]
    pub fn with_policies(self, client: Client) -> Responder {
        Responder { client: Some(client), ..self }
    }

    /// Adds the rate limit headers for a decision that has just been made.
    pub fn add_headers<B>(&self, decision: &Decision, response: &mut Response<B>) {
        let window = |limit: &LimitDecision| {
            self.client.as_ref().map_or(Window::Unknown, |client| windows::look_up(client, limit, decision.aged_by))
        };
        add_headers(&self.dialects, decision, Duration::ZERO, window, wall::now, response);
    }

    /// Builds the 429 for a denial, with `Retry-After` if waiting can help.
    pub fn denied(&self, decision: &Decision) -> Response<Bytes> {
        let mut response = responses::problem(&responses::denial(decision), &self.dialects);
        self.add_headers(decision, &mut response);
        response
    }

    /// Builds the response for a check of `policies` that failed: 429 for a cost above `max_cost`, 422 for a reused
    /// request ID, 500 if the service
    /// is misconfigured or its credentials are refused, and 503 otherwise. It does not reveal the error's message.
    pub fn failed(&self, policies: &[&str], error: &Error) -> Response<Bytes> {
        let rejection = match error.kind() {
            ErrorKind::CostAboveMax => responses::above_max(policies.to_vec()),
            ErrorKind::KeyReused => responses::reused_id(),
            kind if responses::is_misconfiguration(kind) => responses::misconfiguration(),
            _ => responses::no_decision(policies.to_vec()),
        };
        responses::problem(&rejection, &self.dialects)
    }

    /// Builds the 400 for a request that has no key for `policy`.
    pub fn missing_key(&self, policy: &str) -> Response<Bytes> {
        responses::problem(&responses::no_key(policy), &self.dialects)
    }
}
