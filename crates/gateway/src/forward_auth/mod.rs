//! Forward auth: a proxy asks about each request, and passes it on if the answer is a success.
//!
//! Only the rules choose a policy. The URL of the proxy's request plays no part, because Caddy can append the caller's
//! query to it.

mod document;
mod file;
mod key;
mod lint;
mod method;
mod path;
mod rules;
mod target;
#[cfg(test)]
mod tests;
mod unlisted;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::routing::any;
use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use problem_details::ProblemDetails;
use quorate_client::identity::{Parts, Peer};
use quorate_client::layer::Responder;
use quorate_client::{Client, ErrorKind, Floor, Limit, Mode, limit};
use quorate_http::api::reason_of;
use quorate_http::error::Error as FileError;
use quorate_http::reload::{self, Current};
use quorate_http::throttle::Throttle;
use quorate_http::unserved::{NotServed, Reason};

pub(crate) use self::file::parse;
#[cfg(feature = "fuzzing")]
pub(crate) use self::path::Readings;
use self::rules::{Found, Rules};
use self::target::{BadHeader, Target};
use self::unlisted::UnlistedProxies;
use crate::caps;
use crate::error::Error;
use crate::missing::MissingPolicies;

/// The header in which nginx gets the status that it should answer with.
const STATUS: HeaderName = HeaderName::from_static("x-quorate-status");

pub(crate) struct ForwardAuth {
    /// `None` if the gateway has no rules file.
    rules: Option<Current<Rules>>,
    client: Client,
    responder: Responder,
    log: Throttle,
    unlisted: UnlistedProxies,
    pub(crate) missing: MissingPolicies,
}

/// The reason why a request was not checked.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("forward auth has no rules; set QUORATE_GATEWAY_RULES")]
    NoRules,
    #[error("{0} is not in the rules' trusted_proxies")]
    Untrusted(String),
    #[error(transparent)]
    Header(#[from] BadHeader),
}

impl ForwardAuth {
    /// Loads the rules at `path`, and follows their changes.
    pub(crate) async fn new(path: Option<&Path>, client: Client, responder: Responder) -> Result<Arc<Self>, Error> {
        let rules = match path.map(Path::to_owned) {
            Some(path) => Some(
                reload::follow("rules", vec![path.clone()], move |files| {
                    parse(&files[0], &path).map_err(FileError::contents)
                })
                .await?,
            ),
            None => None,
        };
        let (log, unlisted, missing) = Default::default();
        Ok(Arc::new(ForwardAuth { rules, client, responder, log, unlisted, missing }))
    }

    /// Returns `/auth` and `/auth/nginx`.
    pub(crate) fn routes(self: &Arc<Self>) -> Router {
        let plain = async |State(auth): State<Arc<Self>>, request: Request| {
            auth.answer(request.into_parts().0).await.map(Body::from)
        };
        let nginx = async |State(auth): State<Arc<Self>>, request: Request| {
            for_nginx(auth.answer(request.into_parts().0).await)
        };
        Router::new().route("/auth", any(plain)).route("/auth/nginx", any(nginx)).with_state(Arc::clone(self))
    }

    /// Warns whenever the rules start to name a policy that the cluster does not have. It runs until it is dropped.
    pub(crate) async fn watch_policies(self: Arc<Self>) {
        let Some(rules) = &self.rules else { return };
        let mut reported = BTreeSet::new();
        loop {
            tokio::time::sleep(caps::RELOAD_INTERVAL).await;
            if self.client.topology().shards.is_empty() {
                continue;
            }
            let mut unknown: BTreeSet<_> = rules.load().policies().map(str::to_owned).collect();
            let named = unknown.len();
            self.client.policy_defs().iter().for_each(|policy| _ = unknown.remove(&policy.name));
            self.missing.record("forward_auth", unknown.len(), named > 0 && unknown.len() == named);
            for policy in unknown.difference(&reported) {
                tracing::warn!(policy, "a rule names a policy that the cluster does not have, so its requests get 500");
            }
            reported = unknown;
        }
    }

    async fn answer(&self, mut request: Parts) -> Response<Bytes> {
        let Some(rules) = self.rules.as_ref().map(|rules| rules.load_full()) else {
            return self.refuse(&Refusal::NoRules, &request);
        };
        let target = match read_target(&rules, &request) {
            Ok(target) => target,
            Err(refusal) => return self.refuse(&refusal, &request),
        };
        let selected = match rules.select(&request, &target) {
            Ok(selected) => selected,
            Err(header) => return self.refuse(&header.into(), &request),
        };
        self.unlisted.observe(&request, &rules.client_ip);
        // A counter that several rules name is charged once, at the highest of their costs and floors.
        let mut charges: Vec<(&str, String, u64, Floor)> = Vec::new();
        for one in selected {
            let rule = one.limit;
            match one.key(&mut request) {
                Found::Key(key) => match charges.iter_mut().find(|other| other.0 == rule.policy && other.1 == key) {
                    Some((_, _, cost, floor)) => (*cost, *floor) = (rule.cost.max(*cost), rule.floor.max(*floor)),
                    None => charges.push((&rule.policy, key, rule.cost, rule.floor)),
                },
                Found::Missing if self.is_enforced(&rule.policy) => return self.responder.missing_key(&rule.policy),
                Found::Missing | Found::Skip => {}
            }
        }
        let policies: Vec<_> = charges.iter().map(|(policy, ..)| *policy).collect();
        let limits =
            charges.into_iter().map(|(policy, key, cost, floor)| limit(policy, key).cost(cost).leave(floor)).collect();
        self.check(&policies, limits, rules.max_delay).await
    }

    async fn check(&self, policies: &[&str], limits: Vec<Limit<'_>>, max_delay: Duration) -> Response<Bytes> {
        let mut granted = Response::new(Bytes::new());
        granted.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if limits.is_empty() {
            return granted;
        }
        let result = self.client.check_all(limits).refund_if_late().max_delay(max_delay).await;
        let reason = match &result {
            Ok(decision) => decision.degraded.then_some(Reason::Unavailable),
            Err(error) => Some(reason_of(error)),
        };
        let mut response = match result {
            Ok(decision) if decision.allowed => {
                self.responder.add_headers(&decision, &mut granted);
                // A leaky bucket spaces requests out: the proxy holds this one until it has its answer.
                if let Some(delay) = decision.delay {
                    tokio::time::sleep(delay).await;
                }
                granted
            }
            Ok(decision) => self.responder.denied(&decision),
            Err(error) => {
                if error.kind() != ErrorKind::CostAboveMax && self.log.admits() {
                    tracing::warn!(policies = policies.join(","), %error, "forward auth got no decision");
                }
                self.responder.failed(policies, &error)
            }
        };
        if let Some(reason) = reason {
            NotServed::mark(&mut response, reason, "");
        }
        response
    }

    /// Returns false if the policy is in shadow mode or disabled, and so must not reject any request.
    fn is_enforced(&self, name: &str) -> bool {
        !self.client.policy_defs().iter().any(|policy| policy.name == name && policy.mode != Mode::Enforce)
    }

    fn refuse(&self, refusal: &Refusal, request: &Parts) -> Response<Bytes> {
        if self.log.admits() {
            tracing::warn!("forward auth refused a request: {refusal}");
        }
        let (status, reason) = match refusal {
            Refusal::NoRules if peer(request).is_some_and(|peer| peer.to_canonical().is_loopback()) => {
                (StatusCode::INTERNAL_SERVER_ERROR, Reason::NoRules)
            }
            // Without rules, no other machine is a trusted proxy.
            Refusal::NoRules => (StatusCode::FORBIDDEN, Reason::NoRules),
            Refusal::Untrusted(_) => (StatusCode::FORBIDDEN, Reason::UntrustedProxy),
            Refusal::Header(BadHeader::Missing(_)) => (StatusCode::BAD_REQUEST, Reason::Invalid),
            // Any visitor of the site can cause the others.
            Refusal::Header(_) => (StatusCode::BAD_REQUEST, Reason::Unauthenticated),
        };
        let reason = if target::is_from_proxy(&request.headers) { reason } else { Reason::Unauthenticated };
        let problem = ProblemDetails::from_status_code(status).with_detail(refusal.to_string());
        // Serializing strings and numbers cannot fail.
        let mut response = Response::new(Bytes::from(serde_json::to_vec(&problem).unwrap_or_default()));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        NotServed::mark(&mut response, reason, "");
        response
    }
}

fn peer(request: &Parts) -> Option<IpAddr> {
    request.extensions.get::<Peer>().map(|peer| peer.0.ip())
}

/// Returns the request that a trusted proxy asks about.
fn read_target(rules: &Rules, request: &Parts) -> Result<Target, Refusal> {
    match peer(request) {
        Some(peer) if rules.trusts(peer) => {}
        peer => return Err(Refusal::Untrusted(peer.map_or_else(|| "the peer".to_owned(), |peer| peer.to_string()))),
    }
    Ok(Target::read(&request.headers, rules.needs)?)
}

/// Adapts an answer to `auth_request`, which turns any rejection but 401 and 403 into a 500, and which closes its
/// connection after an answer with a body.
fn for_nginx(response: Response<Bytes>) -> Response<Body> {
    let (mut head, _) = response.into_parts();
    if !head.status.is_success() {
        head.headers.insert(STATUS, head.status.as_u16().into());
        head.headers.remove(CONTENT_TYPE);
        head.status = StatusCode::FORBIDDEN;
    }
    Response::from_parts(head, Body::empty())
}
