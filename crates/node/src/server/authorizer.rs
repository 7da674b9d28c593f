//! The interface through which the server asks who may make a call. It applies to gRPC calls and to the framing's
//! handshake alike.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use quorate_http::unserved::Reason;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::Service;

use super::connections::Caller;
use super::counted::refuse;

const PLAINTEXT_REFUSAL: &str = "plaintext connection to a TLS port: this node requires TLS and authentication; give \
    the client the cluster's CA certificate (QUORATE_TLS_CA), and a token or a client certificate";
const PLAINTEXT_PEER_REFUSAL: &str = "plaintext connection to a TLS port: the cluster requires TLS and authentication; \
    start the calling node with --tls-ca, --tls-cert and --tls-key";

/// Decides which calls are served.
pub(crate) trait Authorizer: Send + Sync + 'static {
    /// Returns whether the caller is an authenticated node, operator or admin. The server asks only if authentication
    /// is required, and only for calls that claim reserved capacity.
    fn is_privileged(&self, request: &Request<Body>) -> bool;

    /// Passes `request` to `services`, which are always ready, or refuses it. The response keeps its extensions.
    fn call(&self, request: Request<Body>, services: Routes) -> BoxFuture<'static, Response<Body>>;
}

/// A tower service that passes each call through the authorizer.
#[derive(Clone)]
pub(super) struct Authorized {
    pub(super) services: Routes,
    pub(super) authorizer: Option<Arc<dyn Authorizer>>,
    pub(super) is_tls_required: bool,
}

impl Service<Request<Body>> for Authorized {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if self.is_tls_required && !request.extensions().get::<Caller>().is_some_and(|caller| caller.is_tls) {
            let is_peer = request.uri().path().starts_with("/quorate.v1.Peer/");
            let refusal = if is_peer { PLAINTEXT_PEER_REFUSAL } else { PLAINTEXT_REFUSAL };
            return ready(Ok(refuse(Reason::Unauthenticated, Status::unauthenticated(refusal)))).boxed();
        }
        match &self.authorizer {
            Some(authorizer) => authorizer.call(request, self.services.clone()).map(Ok).boxed(),
            None => self.services.call(request).boxed(),
        }
    }
}
