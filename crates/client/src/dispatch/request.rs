//! Sends a check with a request ID in an ordinary frame, straight to its leader.
//!
//! A frame serves only the usual case: the first use of an ID, with keys that no split can divide. `Limits`
//! serves all others, and reaches the same record.

use quorate_core::ShardVersion;
use quorate_core::key::route;
use quorate_proto::v1;
use tokio::time::Instant;

use super::{Dispatcher, into_decision};
use crate::queue::outcome::Failure;
use crate::{CheckSpec, Decision, Error};

impl Dispatcher {
    /// Makes one attempt to decide a validated check, without the denial cache, leases or the fallback. Returns `None`
    /// if no frame can carry it.
    pub(crate) async fn try_request(
        &self,
        mut spec: CheckSpec<'_>,
        request: v1::RequestId,
        deadline: Instant,
    ) -> Option<Result<Decision, Error>> {
        let version = self.engine.routes.load().as_ref()?.topology.cluster_version;
        let has_one_route =
            spec.limits.windows(2).all(|two| route(two[0].key.as_bytes()) == route(two[1].key.as_bytes()));
        if version < ShardVersion::REQUEST_IDS.get() || spec.peek || !has_one_route || self.takes_permit(&spec) {
            return None;
        }
        spec.request = Some(Box::new(request));
        let outcome = self.submit(&mut spec, deadline.min(self.deadline_from(Instant::now(), None))).ok()?.await;
        let decision = outcome.map_err(Failure::into_error).and_then(|answer| into_decision(&answer, &mut spec));
        // A refund through the client would leave the stored grant standing.
        Some(decision.map(|decision| Decision { charge_taken: true, ..decision }))
    }
}
