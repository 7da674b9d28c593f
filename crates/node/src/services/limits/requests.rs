//! The `Requests` gRPC service: the calls that need cluster version 5.
//!
//! It is a service of its own, because a node without request IDs would ignore a new field and charge every repeat.

use std::sync::Arc;

use quorate_proto::v1::{self, requests_server};
use tonic::Request;

use super::{Limits, Reply, mark_replay};
use crate::services::Cluster;
use crate::services::forward::Call;

#[tonic::async_trait]
impl<C: Cluster> requests_server::Requests for Limits<C> {
    async fn check(&self, request: Request<v1::CheckWithId>) -> Reply<v1::LimitsCheckResponse> {
        let random = Arc::clone(&self.random);
        let handler =
            |call: Call, wire: v1::CheckWithId| call.check(wire.call.unwrap_or_default(), wire.request, random);
        self.forwarder.handle(request, handler).await.map(mark_replay)
    }

    async fn reserve(&self, request: Request<v1::ReserveWithId>) -> Reply<v1::ReserveResponse> {
        let random = Arc::clone(&self.random);
        let handler =
            |call: Call, wire: v1::ReserveWithId| call.reserve(wire.call.unwrap_or_default(), wire.request, random);
        self.forwarder.handle(request, handler).await.map(mark_replay)
    }

    async fn adjust(&self, request: Request<v1::AdjustWithId>) -> Reply<v1::LimitsAdjustResponse> {
        let handler = |call: Call, wire: v1::AdjustWithId| {
            call.adjust_once(wire.call.unwrap_or_default(), Some(wire.request.unwrap_or_default()))
        };
        self.forwarder.handle(request, handler).await.map(mark_replay)
    }

    async fn block(&self, request: Request<v1::BlockRequest>) -> Reply<v1::BlockResponse> {
        self.forwarder.handle(request, Call::block).await
    }
}
