//! Tests of the service against shards in memory.

mod cluster;
mod credits;
mod ended;
mod handles;
mod holders;
mod keys;
mod memory;
mod multi_shard;
mod refund_check;
mod replays;
mod requests;
mod stale;
mod stored_denials;
mod totals;

use quorate_proto::trailers;
use quorate_proto::v1::limits_server::Limits as _;
use quorate_proto::v1::{self, CallerLimit};
use tonic::{Request, Response, Status};

use self::cluster::MemoryCluster;

fn limit(policy: &str, key: &str, cost: u64) -> CallerLimit {
    CallerLimit { policy: policy.into(), key: key.into(), cost: Some(cost), ..Default::default() }
}

/// Returns a refundable check.
fn request(limits: &[CallerLimit], idempotency_key: &str) -> v1::LimitsCheckRequest {
    let (limits, idempotency_key) = (limits.to_vec(), idempotency_key.to_owned());
    v1::LimitsCheckRequest { limits, refundable: true, idempotency_key, ..Default::default() }
}

impl MemoryCluster {
    async fn send(&self, request: v1::LimitsCheckRequest) -> Result<v1::LimitsCheckResponse, Status> {
        self.service().check(Request::new(request)).await.map(Response::into_inner)
    }

    async fn check(&self, limits: &[CallerLimit], idempotency_key: &str) -> Result<v1::LimitsCheckResponse, Status> {
        self.send(request(limits, idempotency_key)).await
    }
}

fn is_allowed(response: &v1::LimitsCheckResponse) -> bool {
    response.decision.as_ref().unwrap().allowed
}

/// Returns the reason of a failed call, or its code if it has none.
fn reason<T: std::fmt::Debug>(result: Result<T, Status>) -> String {
    let status = result.unwrap_err();
    let reason = status.metadata().get(trailers::REASON).map(|reason| reason.to_str().unwrap().to_owned());
    reason.unwrap_or_else(|| format!("{:?}", status.code()))
}
