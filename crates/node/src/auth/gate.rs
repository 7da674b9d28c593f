//! The gate that every call passes: it authenticates the caller, and applies the rules to the call.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{Extensions, HeaderMap, Request, Response};
use quorate_core::Stamp;
use quorate_http::unserved::Reason;
use quorate_proto::v1::security_status::Mode;
use quorate_proto::{ANONYMOUS, NODE, v1};
use quorate_tls::KeyFingerprint;
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::access::{Access, Admitted};
use super::advice::{Callers, Cause};
use super::audit::AuditQueue;
use super::body::{guard_request, guard_response};
use super::context::{Context, revoked};
use super::insecure::{InsecureCallers, OpenCall, Source};
use super::principal::Principal;
use super::secret::{Lookup, Presented};
use crate::caps;
use crate::control::ControlState;
use crate::metrics::AccessCounts;
use crate::mutex::locked;
use crate::server::authorizer::Authorizer;
use crate::server::connections::Caller;
use crate::server::counted::refuse;

const NO_CREDENTIALS: &str = "no credentials: this node requires authentication; give a token (QUORATE_TOKEN), or a \
    client certificate (QUORATE_TLS_CERT and QUORATE_TLS_KEY)";
const MALFORMED_TOKEN: &str = "invalid token: it does not have the form of a Quorate token; give the whole \
    output of `quorate token create`: with --token or --token-file, or in gRPC as `authorization: Bearer TOKEN`";
const UNKNOWN_TOKEN: &str =
    "invalid token: this cluster did not issue it; check that it is unchanged, and meant for this cluster";
const NO_STATE: &str = "cannot verify the token: this node is starting, or is in no cluster; retry shortly, ask \
    another node, or use a client certificate";
const BEHIND: &str =
    "cannot verify the token: this node is behind the control group; retry shortly, or ask another node";

/// The way in which a node treats credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AuthMode {
    /// The node has no certificate. Credentials are ignored, and every caller may do everything.
    Off,
    /// Credentials are verified and binding. A caller without any may do everything, and is counted.
    Optional,
    /// Every caller needs credentials.
    Required,
}

/// Admits or refuses each call. Clones share all state.
#[derive(Clone, Debug)]
pub(crate) struct Gate {
    mode: AuthMode,
    context: Arc<Context>,
    observed: Arc<Observed>,
}

#[derive(Debug, Default)]
struct Observed {
    plaintext: AtomicU64,
    anonymous: AtomicU64,
    unauthenticated: AtomicU64,
    forbidden: AtomicU64,
    insecure: InsecureCallers,
    /// The time of the last log line about a refusal, and the number of refusals since then.
    logged: Mutex<Option<(Instant, u64)>>,
}

/// The reason why a caller is not authenticated.
enum Failure {
    /// The token is genuine, but this node has not received it yet.
    Behind,
    /// The credentials are those of this principal, but are no longer valid.
    Ended(String, Cause, Status),
    Final(Status),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        Failure::Final(status)
    }
}

impl Gate {
    /// Creates the gate of a node whose control state and cluster time the two functions return.
    pub(crate) fn new(
        mode: AuthMode,
        state: impl Fn() -> Option<Arc<ControlState>> + Send + Sync + 'static,
        now: impl Fn() -> Stamp + Send + Sync + 'static,
    ) -> Gate {
        let (audit, callers) = (AuditQueue::default(), Callers::default());
        let context = Context { state: Box::new(state), now: Box::new(now), audit, callers };
        Gate { mode, context: Arc::new(context), observed: Arc::default() }
    }

    /// Returns the numbers of insecure and of refused calls.
    pub(crate) fn counts(&self) -> AccessCounts {
        AccessCounts {
            plaintext: self.observed.plaintext.load(Relaxed),
            anonymous: self.observed.anonymous.load(Relaxed),
            unauthenticated: self.observed.unauthenticated.load(Relaxed),
            forbidden: self.observed.forbidden.load(Relaxed),
            ..AccessCounts::default()
        }
    }

    /// Sets `status.security`, apart from the fields about certificates and connections.
    pub(crate) fn report(&self, status: &mut v1::NodeStatus) {
        let mode = match self.mode {
            AuthMode::Off => Mode::Off,
            AuthMode::Optional => Mode::Optional,
            AuthMode::Required => Mode::Required,
        };
        let counts = self.counts();
        status.security = Some(v1::SecurityStatus {
            mode: mode.into(),
            plaintext_calls: counts.plaintext,
            anonymous_calls: counts.anonymous,
            insecure_callers: self.observed.insecure.to_wire(),
            now: (self.context.now)().0 / 1_000_000,
            last_audit_entry: (self.context.state)().map_or(0, |state| state.audit.last_sequence()),
            ..v1::SecurityStatus::default()
        });
    }

    /// Returns the advice on refused callers and expiring tokens. `is_leader` tells if this node leads the control group.
    pub(crate) fn advice(&self, is_leader: bool) -> Vec<v1::NodeProblem> {
        let mut advice = self.context.callers.advice_on_refusals();
        if let Some(state) = (self.context.state)().filter(|_| self.mode != AuthMode::Off) {
            advice.extend(self.context.callers.advice_on_expiry(&state, (self.context.now)(), is_leader));
        }
        advice
    }

    /// Waits until calls have queued audit entries, and takes them all.
    pub(crate) async fn take_audit_entries(&self) -> Vec<v1::AuditEntry> {
        self.context.audit.take().await
    }

    /// Returns the caller's principal, or `None` if it is anonymous and that is allowed. A token takes precedence over
    /// a certificate, and so does a request to be anonymous, unless the certificate is revoked.
    fn authenticate(&self, headers: &HeaderMap, extensions: &Extensions) -> Result<Option<Principal>, Failure> {
        if self.mode == AuthMode::Off {
            return Ok(None);
        }
        let presented = extensions.get::<Caller>().and_then(|caller| caller.certificate.as_deref());
        if let Some(key) = certificate_key(extensions)
            && let Err(refusal) = self.context.ensure_not_revoked(&key)
        {
            let Some(Ok(identity)) = presented else { return Err(refusal.into()) };
            return Err(Failure::Ended(Principal::of_certificate(identity).name, Cause::CertificateRevoked, refusal));
        }
        let certificate = match headers.get(AUTHORIZATION) {
            Some(authorization) if authorization == ANONYMOUS => None,
            Some(authorization) => return self.verify_token(authorization.as_bytes()).map(Some),
            None => presented,
        };
        match certificate {
            Some(Ok(identity)) => Ok(Some(Principal::of_certificate(identity))),
            _ if self.mode == AuthMode::Optional => Ok(None),
            Some(Err(problem)) => Err(Status::unauthenticated(format!("client certificate refused: {problem}")).into()),
            None => Err(Status::unauthenticated(NO_CREDENTIALS).into()),
        }
    }

    fn verify_token(&self, authorization: &[u8]) -> Result<Principal, Failure> {
        const SCHEME: &[u8] = b"bearer ";
        let bearer = authorization.split_at_checked(SCHEME.len()).filter(|(name, _)| name.eq_ignore_ascii_case(SCHEME));
        let presented = bearer.and_then(|(_, text)| Presented::parse(text.trim_ascii()));
        let presented = presented.ok_or_else(|| Status::unauthenticated(MALFORMED_TOKEN))?;
        let state = (self.context.state)().ok_or_else(|| Status::unavailable(NO_STATE))?;
        match presented.look_up(&state) {
            Lookup::Found(token) => {
                let principal =
                    Principal::of_token(&token.info).ok_or_else(|| Status::unauthenticated(UNKNOWN_TOKEN))?;
                match self.context.ensure_unexpired(token) {
                    Ok(()) => Ok(principal),
                    Err(refusal) => Err(Failure::Ended(principal.name, Cause::TokenExpired, refusal)),
                }
            }
            Lookup::NotReceived => Err(Failure::Behind),
            Lookup::Revoked(id) => {
                Err(Failure::Ended(self.context.callers.revoked_principal(id, &state), Cause::TokenRevoked, revoked()))
            }
            Lookup::Unknown => Err(Status::unauthenticated(UNKNOWN_TOKEN).into()),
        }
    }

    /// Authenticates the caller and applies the rules. A token that was just created may need a moment to arrive.
    async fn admit(&self, call: &Parts) -> Result<Option<Principal>, (Reason, Status)> {
        let mut deadline = None;
        let principal = loop {
            match self.authenticate(&call.headers, &call.extensions) {
                Ok(principal) => break principal,
                // A node that cannot verify a token does not know whether the caller is a stranger.
                Err(Failure::Final(status)) => return Err((Reason::Unauthenticated, status)),
                Err(Failure::Ended(principal, cause, status)) => {
                    self.context.callers.note_refusal(principal, cause, address(&call.extensions));
                    return Err((Reason::CredentialsEnded, status));
                }
                Err(Failure::Behind) => {}
            }
            let now = Instant::now();
            if now >= *deadline.get_or_insert(now + caps::CATCH_UP_TIMEOUT) {
                return Err((Reason::Unavailable, Status::unavailable(BEHIND)));
            }
            sleep(caps::CATCH_UP_INTERVAL).await;
        };
        if let Some(principal) = &principal
            && let Err(refusal) = principal.permit_call(call.uri.path())
        {
            if is_optional(call) {
                return Err((Reason::Redirect, refusal));
            }
            self.context.note_forbidden(principal, Cause::Role, address(&call.extensions));
            return Err((Reason::Forbidden, refusal));
        }
        Ok(principal)
    }

    /// Counts a call that would be refused if authentication were required.
    fn note_insecure(&self, call: &Parts, is_anonymous: bool) -> Option<OpenCall> {
        let caller = call.extensions.get::<Caller>().filter(|_| self.mode == AuthMode::Optional)?;
        let is_plaintext = !caller.is_tls;
        if !is_plaintext && !is_anonymous {
            return None;
        }
        self.observed.plaintext.fetch_add(is_plaintext.into(), Relaxed);
        self.observed.anonymous.fetch_add(is_anonymous.into(), Relaxed);
        let is_node = call.headers.contains_key(NODE) || call.uri.path().starts_with("/quorate.v1.Peer/");
        self.observed.insecure.open(Source { address: address(&call.extensions)?, is_plaintext, is_anonymous, is_node })
    }

    /// Counts a refusal. Logs it unless another one was logged recently, so that callers cannot flood the log.
    fn note_refusal(&self, call: &Parts, refusal: &Status) {
        let counter = match refusal.code() {
            Code::Unauthenticated => &self.observed.unauthenticated,
            Code::PermissionDenied => &self.observed.forbidden,
            _ => return,
        };
        counter.fetch_add(1, Relaxed);
        let not_logged_before = match &mut *locked(&self.observed.logged) {
            Some((at, since)) if at.elapsed() < caps::REFUSAL_LOG_INTERVAL => {
                *since += 1;
                return;
            }
            logged => logged.replace((Instant::now(), 0)).map_or(0, |(_, since)| since),
        };
        let from = address(&call.extensions).map(tracing::field::display);
        tracing::warn!(from, reason = refusal.message(), not_logged_before, "refused a call");
    }

    async fn serve(self, request: Request<Body>, services: Routes) -> Response<Body> {
        let (mut call, body) = request.into_parts();
        let principal = match self.admit(&call).await {
            Ok(principal) => principal,
            Err((reason, refusal)) => {
                if reason != Reason::Redirect {
                    self.note_refusal(&call, &refusal);
                }
                return refuse(reason, refusal);
            }
        };
        call.headers.remove(AUTHORIZATION);
        let open = self.note_insecure(&call, principal.is_none());
        let access = Access::from(Admitted {
            context: self.context,
            principal,
            address: address(&call.extensions),
            certificate: certificate_key(&call.extensions),
        });
        let ended = || access.ended().map(|ended| ended.boxed());
        let (body, ended) = (guard_request(body, ended()), ended());
        call.extensions.insert(access);
        let Ok(response) = services.oneshot(Request::from_parts(call, body)).await;
        response.map(|body| guard_response(body, ended, open))
    }

    /// Returns the access of an anonymous call that this gate has admitted.
    #[cfg(test)]
    pub(crate) fn anonymous(&self) -> Access {
        Access::from(Admitted { context: Arc::clone(&self.context), principal: None, address: None, certificate: None })
    }

    /// Returns the access of a call with a certificate that this gate has admitted.
    #[cfg(test)]
    pub(crate) fn certified(&self, identity: &quorate_tls::Identity) -> Access {
        let principal = Some(Principal::of_certificate(identity));
        Access::from(Admitted { context: Arc::clone(&self.context), principal, address: None, certificate: None })
    }
}

/// Returns whether a service goes on without the answer to `call`.
fn is_optional(call: &Parts) -> bool {
    match call.uri.path() {
        // A gateway asks for the nodes' addresses with any caller's token. A client that needs them sets no timeout.
        "/quorate.v1.Topology/Watch" => call.headers.contains_key("grpc-timeout"),
        // The CLI looks for other spellings of a key with any token.
        "/quorate.v1.Keys/Top" => true,
        _ => false,
    }
}

fn certificate_key(extensions: &Extensions) -> Option<KeyFingerprint> {
    extensions.get::<Caller>()?.key
}

fn address(extensions: &Extensions) -> Option<IpAddr> {
    extensions.get::<Caller>().map(|caller| caller.remote.ip().to_canonical())
}

impl Authorizer for Gate {
    fn is_privileged(&self, request: &Request<Body>) -> bool {
        let principal = self.authenticate(request.headers(), request.extensions());
        matches!(principal, Ok(Some(principal)) if principal.is_privileged())
    }

    fn call(&self, request: Request<Body>, services: Routes) -> BoxFuture<'static, Response<Body>> {
        self.clone().serve(request, services).boxed()
    }
}
