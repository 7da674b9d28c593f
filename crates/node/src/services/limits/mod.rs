//! The `Limits` gRPC service: checks and corrections that are safe to repeat, through idempotency keys and handles.
//!
//! ```text
//!  caller ─► any node: authorize, validate ─► claim the key on its home shard ─► one command per shard ─► seal handles
//! ```
//!
//! The node that receives a call keeps no state about it. The shards store the answers, so any node can serve a repeat.
//! Commands reach the shards' leaders in the same way as those of [`Keys`].

mod amounts;
mod batch;
mod blocks;
mod charges;
mod corrections;
mod denials;
mod ended;
mod execute;
mod handle;
mod holders;
mod multi_shard;
mod precheck;
mod records;
mod refund_check;
mod requests;
mod response;
mod sharded;
#[cfg(test)]
mod tests;

use std::marker::PhantomData;
use std::sync::Arc;

use prost::Message;
use quorate_proto::trailers;
use quorate_proto::v1::{self, limits_server};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Request, Response, Status};

pub(crate) use self::records::{correction_id, refund_digest};
use super::admin::Cluster;
use super::errors::check_cluster_id;
use super::forward::{Forwarder, ServiceCall};
use super::keys::Keys;
use crate::auth::{Access, Permission};
use crate::random::Random;

/// The `Limits` gRPC service.
#[derive(Debug)]
pub struct Limits<C> {
    forwarder: Arc<Forwarder>,
    cluster: PhantomData<Arc<C>>,
    random: Arc<dyn Random>,
}

impl<C: Cluster> Limits<C> {
    /// Creates the service, which reaches the shards through `keys`.
    pub fn new(keys: Keys<C>, random: Arc<dyn Random>) -> Limits<C> {
        Limits { forwarder: keys.forwarder, cluster: PhantomData, random }
    }

    /// Fails if the call is meant for another cluster. Its caller may have this address from an outdated topology, so the
    /// status tells it to try another node.
    fn check_cluster(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let Some(state) = self.forwarder.cluster.state() else { return Ok(()) };
        check_cluster_id(&state.name, state.cluster(), metadata).map_err(|status| Status::unavailable(status.message()))
    }

    async fn handle<Q: Message, A: Send + 'static, F>(
        &self,
        request: Request<Q>,
        handler: impl FnOnce(ServiceCall, Q) -> F,
    ) -> Reply<A>
    where
        F: Future<Output = Result<A, Status>> + Send + 'static,
    {
        self.check_cluster(request.metadata())?;
        self.forwarder.handle(request, handler).await
    }
}

/// Fails for the options that only `Requests` takes.
fn refuse_later_options(limits: &[v1::CallerLimit]) -> Result<(), Status> {
    if limits.iter().any(|limit| limit.options().has_floor_or_fixed()) {
        let problem = "leave_units, leave_ppm and fixed are valid only in the service quorate.v1.Requests; call that";
        return Err(Status::invalid_argument(problem));
    }
    Ok(())
}

type Reply<T> = Result<Response<T>, Status>;

/// A handler's response, and whether it is the stored answer to an earlier call.
type Answered<T> = Result<(T, bool), Status>;

/// Marks a stored answer in the metadata, so that its message equals the first one.
fn mark_replay<T>(response: Response<(T, bool)>) -> Response<T> {
    let (mut metadata, (message, is_replayed), extensions) = response.into_parts();
    if is_replayed {
        metadata.insert(trailers::REPLAYED, MetadataValue::from_static("true"));
    }
    Response::from_parts(metadata, message, extensions)
}

#[tonic::async_trait]
impl<C: Cluster> limits_server::Limits for Limits<C> {
    async fn check(&self, request: Request<v1::LimitsCheckRequest>) -> Reply<v1::LimitsCheckResponse> {
        refuse_later_options(&request.get_ref().limits)?;
        let random = Arc::clone(&self.random);
        self.handle(request, |call, request| call.check(request, None, random)).await.map(mark_replay)
    }

    async fn reserve(&self, request: Request<v1::ReserveRequest>) -> Reply<v1::ReserveResponse> {
        refuse_later_options(&request.get_ref().limits)?;
        let random = Arc::clone(&self.random);
        self.handle(request, |call, request| call.reserve(request, None, random)).await.map(mark_replay)
    }

    async fn refund(&self, request: Request<v1::HandleRequest>) -> Reply<v1::CorrectionResponse> {
        self.handle(request, ServiceCall::refund).await.map(mark_replay)
    }

    async fn settle(&self, request: Request<v1::SettleRequest>) -> Reply<v1::CorrectionResponse> {
        self.handle(request, ServiceCall::settle).await.map(mark_replay)
    }

    async fn adjust(&self, request: Request<v1::LimitsAdjustRequest>) -> Reply<v1::LimitsAdjustResponse> {
        self.handle(request, |call, request| call.adjust_once(request, None)).await.map(mark_replay)
    }

    async fn renew(&self, request: Request<v1::HandleRequest>) -> Reply<v1::RenewResponse> {
        self.handle(request, ServiceCall::renew).await.map(mark_replay)
    }

    async fn release(&self, request: Request<v1::HandleRequest>) -> Reply<v1::ReleaseResponse> {
        self.handle(request, ServiceCall::release).await.map(mark_replay)
    }

    async fn authenticate(&self, request: Request<v1::AuthenticateRequest>) -> Reply<v1::AuthenticateResponse> {
        self.check_cluster(request.metadata())?;
        let access = Access::of(request.extensions());
        Ok(Response::new(v1::AuthenticateResponse {
            principal: if access.is_authenticated() { access.name().to_owned() } else { String::new() },
            may_check: access.may(Permission::Check),
            may_peek: access.may(Permission::Peek),
            policies: access.scope().patterns(),
        }))
    }
}
