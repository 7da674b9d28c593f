//! The `LimitsBatches` gRPC service. Each call goes through its own handler, so it has the same rights, memory budget and
//! deadline as if it had come alone.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _};
use http::Extensions;
use prost::Message;
use quorate_proto::v1::batched_call::Method;
use quorate_proto::v1::limits_batches_server::LimitsBatches;
use quorate_proto::v1::limits_server::Limits as _;
use quorate_proto::v1::requests_server;
use quorate_proto::{BATCHED_CALLS, trailers, v1};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::{Limits, Reply};
use crate::caps;
use crate::metrics::reason_of_status;
use crate::services::admin::Cluster;

/// The metadata and extensions of a batch, for one of its calls.
struct Head {
    metadata: MetadataMap,
    extensions: Extensions,
    timeout: Duration,
}

impl Head {
    fn with<Q>(self, message: Q) -> Request<Q> {
        let mut request = Request::from_parts(self.metadata, self.extensions, message);
        request.set_timeout(self.timeout);
        request
    }
}

fn result<A: Message>(reply: Reply<A>) -> v1::BatchedResult {
    match reply {
        Ok(response) => v1::BatchedResult {
            replayed: response.metadata().contains_key(trailers::REPLAYED),
            request_ids: response.metadata().contains_key(trailers::REQUEST_IDS),
            response: response.get_ref().encode_to_vec().into(),
            ..v1::BatchedResult::default()
        },
        Err(status) => v1::BatchedResult {
            code: status.code().into(),
            message: status.message().to_owned(),
            reason: status.metadata().get(trailers::REASON).and_then(|it| it.to_str().ok()).unwrap_or("").to_owned(),
            may_have_charged: status.metadata().contains_key(trailers::MAY_HAVE_CHARGED),
            ..v1::BatchedResult::default()
        },
    }
}

impl<C: Cluster> Limits<C> {
    async fn run_batched(self, head: Head, method: Option<Method>) -> v1::BatchedResult {
        let result = match method {
            Some(Method::Check(request)) => result(self.check(head.with(request)).await),
            Some(Method::Reserve(request)) => result(self.reserve(head.with(request)).await),
            Some(Method::Refund(request)) => result(self.refund(head.with(request)).await),
            Some(Method::Settle(request)) => result(self.settle(head.with(request)).await),
            Some(Method::Adjust(request)) => result(self.adjust(head.with(request)).await),
            Some(Method::Renew(request)) => result(self.renew(head.with(request)).await),
            Some(Method::Release(request)) => result(self.release(head.with(request)).await),
            Some(Method::CheckWithId(request)) => {
                result(requests_server::Requests::check(&self, head.with(request)).await)
            }
            Some(Method::ReserveWithId(request)) => {
                result(requests_server::Requests::reserve(&self, head.with(request)).await)
            }
            Some(Method::AdjustWithId(request)) => {
                result(requests_server::Requests::adjust(&self, head.with(request)).await)
            }
            Some(Method::Block(request)) => result(requests_server::Requests::block(&self, head.with(request)).await),
            Some(Method::RefundCheck(request)) => {
                result(requests_server::Requests::refund_check(&self, head.with(request)).await)
            }
            Some(Method::GiveUp(request)) => {
                result(requests_server::Requests::give_up(&self, head.with(request)).await)
            }
            None => result::<()>(Err(Status::unimplemented("this node does not know the call; upgrade it"))),
        };
        let unserved = self.forwarder.ingress.unserved();
        match reason_of_status(result.code.into(), &result.reason, &result.message) {
            Some(reason) => unserved.add(reason, 1, &result.message),
            None => unserved.add_served(1),
        }
        result
    }
}

#[tonic::async_trait]
impl<C: Cluster> LimitsBatches for Limits<C> {
    type RunStream = BoxStream<'static, Result<v1::BatchedResult, Status>>;

    async fn run(&self, request: Request<v1::LimitsBatch>) -> Reply<Self::RunStream> {
        let (metadata, extensions, v1::LimitsBatch { calls }) = request.into_parts();
        if calls.len() > BATCHED_CALLS {
            let problem = format!("the batch has {} calls; at most {BATCHED_CALLS} are allowed", calls.len());
            return Err(Status::invalid_argument(problem));
        }
        let start = |(index, v1::BatchedCall { timeout_us, method })| {
            let timeout = Duration::from_micros(timeout_us).min(2 * caps::ADMIN_TIMEOUT);
            let head = Head { metadata: metadata.clone(), extensions: extensions.clone(), timeout };
            let service = Limits { forwarder: Arc::clone(&self.forwarder), random: Arc::clone(&self.random), ..*self };
            service.run_batched(head, method).map(move |result| Ok(v1::BatchedResult { index, ..result }))
        };
        Ok(Response::new((0..).zip(calls).map(start).collect::<FuturesUnordered<_>>().boxed()))
    }
}
