//! The `Keys` gRPC service: resets, erasures, overrides, hot keys and explanations.
//!
//! An operation has one file, with two parts. Its method of `ServiceCall` runs on the node that receives the call, and checks the
//! permission, and the request, and audits. Its method of `ShardLeader` builds the command and the reply.
//! `forward` connects them. The rules that the fake cluster shares are in `quorate_proto::convert::keys`.
//! The operations on plans, usage and credits are in `billing`.

mod batch;
mod billing;
mod inspect;
mod overrides;
mod paging;
mod reset;
mod unblock;

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use prost::Message as _;
use quorate_core::Resize;
use quorate_proto::capabilities::Capabilities;
use quorate_proto::v1::{self, keys_server};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::admin::Cluster;
use super::forward::{Forwarder, Repeat, ServiceCall, policy_named};
use super::ingress::{Ingress, error};
use crate::caps;
use crate::control::ControlState;

type Reply<T> = Result<Response<T>, Status>;

/// The `Keys` and `Plans` gRPC services.
#[derive(Debug)]
pub struct Keys<C> {
    pub(super) forwarder: Arc<Forwarder>,
    cluster: PhantomData<Arc<C>>,
}

impl<C> Keys<C> {
    /// Sets the bounds of the shard that owns `hash`.
    pub(crate) async fn resize(&self, state: Arc<ControlState>, hash: u64, resize: Resize) -> Result<(), Status> {
        let call = self.forwarder.own_call(state, Instant::now() + caps::RESIZE_TIMEOUT);
        let resize = v1::Resize { generation: resize.generation, bounds: resize.bounds.into() };
        let request = v1::KeysCall { call: Some(v1::keys_call::Call::Resize(resize)), ..Default::default() };
        call.ask_leader(hash, request, Repeat::Never).await.reply.map(drop)
    }
}

impl<C> Clone for Keys<C> {
    fn clone(&self) -> Self {
        Keys { forwarder: Arc::clone(&self.forwarder), cluster: PhantomData }
    }
}

impl<C: Cluster> Keys<C> {
    /// Creates the service for the node behind `cluster`, whose shards `ingress` serves.
    pub fn new(cluster: Arc<C>, ingress: Arc<Ingress>) -> Keys<C> {
        Keys { forwarder: Arc::new(Forwarder::new(cluster, ingress)), cluster: PhantomData }
    }

    /// Handles a call that another node has forwarded. The future resolves to the response body or an error message.
    pub fn answer(self, body: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        async move {
            let call = v1::KeysCall::decode(body).map_err(|error| error.to_string())?;
            Ok(self.forwarder.serve(call).await.encode_to_vec().into())
        }
        .boxed()
    }
}

impl ServiceCall {
    /// Returns the policy with this name, or `None` for an empty name. Fails if the caller may not use it.
    async fn optional_policy(&mut self, name: &str) -> Result<Option<quorate_core::PolicyId>, Status> {
        if name.is_empty() {
            return Ok(None);
        }
        self.access.permit_policy(name)?;
        self.validated(|state| Ok(Some(policy_named(state, name)?.id))).await
    }
}

/// Returns a leader's error for a request that it cannot decode or carry out.
fn invalid(problem: impl ToString) -> v1::Error {
    error(v1::ErrorCode::Invalid, problem.to_string())
}

#[tonic::async_trait]
impl<C: Cluster> keys_server::Keys for Keys<C> {
    async fn reset(&self, request: Request<v1::ResetRequest>) -> Reply<v1::ResetResponse> {
        self.forwarder.handle(request, ServiceCall::reset).await
    }

    async fn unblock(&self, request: Request<v1::NamedKey>) -> Reply<v1::UnblockResponse> {
        self.forwarder.handle_change(request, ServiceCall::unblock).await
    }

    async fn erase(&self, request: Request<v1::EraseRequest>) -> Reply<v1::EraseResponse> {
        self.forwarder.handle_change(request, ServiceCall::erase).await
    }

    async fn override_set(&self, request: Request<v1::OverrideSetRequest>) -> Reply<v1::OverrideSetResponse> {
        self.forwarder.handle_change(request, ServiceCall::set_overrides).await
    }

    async fn override_remove(&self, request: Request<v1::OverrideRemoveRequest>) -> Reply<v1::OverrideRemoveResponse> {
        self.forwarder.handle_change(request, ServiceCall::remove_overrides).await
    }

    async fn override_list(&self, request: Request<v1::OverrideListRequest>) -> Reply<v1::OverrideListResponse> {
        self.forwarder.handle(request, ServiceCall::list_overrides).await
    }

    async fn advance_time(&self, request: Request<v1::AdvanceTimeRequest>) -> Reply<v1::AdvanceTimeResponse> {
        self.forwarder.handle(request, ServiceCall::advance_time).await
    }

    async fn top(&self, request: Request<v1::TopRequest>) -> Reply<v1::TopResponse> {
        self.forwarder.handle(request, ServiceCall::top).await
    }

    async fn explain(&self, request: Request<v1::ExplainRequest>) -> Reply<v1::ExplainResponse> {
        let caller = Capabilities::of(request.metadata());
        self.forwarder.handle(request, |call, request| call.explain(request, caller)).await
    }
}
