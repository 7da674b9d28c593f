//! The `Requests` gRPC service: all operations on limits, with request IDs.
//!
//! It is a service of its own, because a node without request IDs would ignore a new field and charge every repeat.

use std::sync::Arc;

use quorate_proto::trailers;
use quorate_proto::v1::{self, limits_server, requests_server};
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};

use super::{Limits, Reply, mark_replay};
use crate::services::Cluster;
use crate::services::forward::ServiceCall;
use crate::services::forward::errors::{charged, has_reason, may_have_charged};

/// The refusals that a shard gives only after it has read the call's record, and that of a cluster without such records.
const CONCLUSIVE_REASONS: [&str; 6] = [
    trailers::KEY_REUSED,
    trailers::IDEMPOTENCY_FULL,
    trailers::TABLE_FULL,
    trailers::COST_ABOVE_MAX,
    trailers::UNSUPPORTED,
    trailers::SUPERSEDED,
];

/// The attempts for which the error of a call must answer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempts {
    This,
    AlsoEarlier,
}

impl Attempts {
    fn of(metadata: &MetadataMap, id: Option<&v1::RequestId>) -> Attempts {
        let is_attempt_only = metadata.get(trailers::ATTEMPT_ONLY).is_some_and(|value| value == "true");
        if id.is_some_and(|id| id.retry) && !is_attempt_only { Attempts::AlsoEarlier } else { Attempts::This }
    }

    /// Marks `status` as possibly charged, if it leaves the outcome of an earlier attempt open.
    fn cover(self, status: Status) -> Status {
        // A missing policy is reported only after a lookup of the record.
        let is_conclusive =
            status.code() == Code::NotFound || CONCLUSIVE_REASONS.iter().any(|reason| has_reason(&status, reason));
        if self == Attempts::This || is_conclusive || may_have_charged(&status) {
            return status;
        }
        let message = trailers::after_earlier_attempt(status.message());
        charged(Status::with_metadata(status.code(), message, status.metadata().clone()), true)
    }
}

#[tonic::async_trait]
impl<C: Cluster> requests_server::Requests for Limits<C> {
    async fn check(&self, request: Request<v1::CheckWithId>) -> Reply<v1::LimitsCheckResponse> {
        let random = Arc::clone(&self.random);
        let handler =
            |call: ServiceCall, wire: v1::CheckWithId| call.check(wire.call.unwrap_or_default(), wire.request, random);
        let attempts = Attempts::of(request.metadata(), request.get_ref().request.as_ref());
        self.handle(request, handler).await.map(mark_replay).map_err(|status| attempts.cover(status))
    }

    async fn reserve(&self, request: Request<v1::ReserveWithId>) -> Reply<v1::ReserveResponse> {
        let random = Arc::clone(&self.random);
        let handler = |call: ServiceCall, wire: v1::ReserveWithId| {
            call.reserve(wire.call.unwrap_or_default(), wire.request, random)
        };
        let attempts = Attempts::of(request.metadata(), request.get_ref().request.as_ref());
        self.handle(request, handler).await.map(mark_replay).map_err(|status| attempts.cover(status))
    }

    async fn adjust(&self, request: Request<v1::AdjustWithId>) -> Reply<v1::LimitsAdjustResponse> {
        let handler = |call: ServiceCall, wire: v1::AdjustWithId| {
            call.adjust_once(wire.call.unwrap_or_default(), Some(wire.request.unwrap_or_default()))
        };
        let attempts = Attempts::of(request.metadata(), request.get_ref().request.as_ref());
        self.handle(request, handler).await.map(mark_replay).map_err(|status| attempts.cover(status))
    }

    async fn refund_check(&self, request: Request<v1::CheckWithId>) -> Reply<v1::CorrectionResponse> {
        let random = Arc::clone(&self.random);
        self.handle(request, |call, wire| call.refund_check(wire, random)).await.map(mark_replay)
    }

    async fn give_up(&self, request: Request<v1::GiveUpRequest>) -> Reply<v1::CorrectionResponse> {
        let random = Arc::clone(&self.random);
        self.handle(request, |call, wire| call.give_up(wire, random)).await
    }

    async fn refund_handle(&self, request: Request<v1::HandleRequest>) -> Reply<v1::CorrectionResponse> {
        limits_server::Limits::refund(self, request).await
    }

    async fn settle_handle(&self, request: Request<v1::SettleRequest>) -> Reply<v1::CorrectionResponse> {
        limits_server::Limits::settle(self, request).await
    }

    async fn renew_handle(&self, request: Request<v1::HandleRequest>) -> Reply<v1::RenewResponse> {
        limits_server::Limits::renew(self, request).await
    }

    async fn release_handle(&self, request: Request<v1::HandleRequest>) -> Reply<v1::ReleaseResponse> {
        limits_server::Limits::release(self, request).await
    }

    async fn block(&self, request: Request<v1::BlockRequest>) -> Reply<v1::BlockResponse> {
        // Only the operator's API names its changes.
        let is_admin_call = request.metadata().contains_key(trailers::CHANGE_ID);
        self.handle(request, |call, request| call.block(request, is_admin_call)).await
    }
}
