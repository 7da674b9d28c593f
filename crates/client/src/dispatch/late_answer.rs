//! Refunds the late grants of request IDs where the cluster has no [give-ups](super::give_up): below version 7, and for
//! idempotency keys.
//!
//! The call goes on without its caller, and refunds its answer unless that is a replay. The repeats in this process wait for
//! that. One in another process can still be served just before the refund.

use std::sync::Arc;

use futures::FutureExt as _;
use quorate_core::key::route;
use tokio::time::{Instant, timeout_at};

use super::Dispatcher;
use super::background::Detachable;
use super::request::Request;
use crate::queue::reply::Cancellation;
use crate::types::request::{Origin, RequestId};
use crate::{Decision, Error, ErrorKind, caps};

/// The state of a call that outlives its caller.
#[derive(Clone)]
pub(super) struct Late {
    /// The caller's deadline.
    pub(super) abandoned_at: Instant,
    /// Set once the caller has gone. The call is then sent only if it may have been executed.
    pub(super) cancellation: Arc<Cancellation>,
}

impl Dispatcher {
    /// Runs `request` until `deadline`, and returns what `finish` makes of its result. Unless that is a grant, or if the
    /// future is dropped, refunds what the cluster still grants. Afterwards `id` is the successor that has the answer.
    pub(super) async fn run_and_refund_if_late(
        self: &Arc<Self>,
        mut request: Request,
        id: &mut RequestId,
        deadline: Instant,
        finish: impl FnOnce(Result<Decision, Error>) -> Result<Decision, Error>,
    ) -> Result<Decision, Error> {
        let shared = shared_name(&request);
        // A repeat must not be served on a grant that this client is about to refund.
        if let Some(mut refund) = shared.as_ref().and_then(|name| self.late_requests.latest(name))
            && timeout_at(deadline, refund.changed()).await.is_err()
        {
            return finish(Err(no_response()));
        }
        let late = Late { abandoned_at: deadline, cancellation: Arc::default() };
        let cancellation = Arc::clone(&late.cancellation);
        let run = async move {
            let decision = request.run(deadline + caps::BACKGROUND_REFUND_TIMEOUT, Some(late)).await?;
            Ok((decision, request.id.clone()))
        };
        let mut run = Detachable::new(run.boxed(), move |rest| {
            if quorate_core::planted!(RefusedCallSentLater) {
                return self.refund_late_grant(shared, rest);
            }
            cancellation.cancel();
            self.refund_late_grant(shared, rest);
        });
        let result = timeout_at(deadline, &mut run).await.unwrap_or_else(|_| Err(no_response()));
        let result = finish(result.map(|(decision, answered)| {
            *id = answered;
            decision
        }));
        if let Ok(Decision { allowed: true, .. }) = result {
            run.cancel();
        }
        result
    }

    /// Waits in the background for the answer to a call whose caller has gone, and refunds a grant.
    fn refund_late_grant(
        self: &Arc<Self>,
        shared: Option<Box<[u8]>>,
        answer: impl Future<Output = Result<(Decision, RequestId), Error>> + Send + 'static,
    ) {
        let is_shared = shared.is_some();
        let earlier = shared.as_ref().and_then(|name| self.late_requests.latest(name));
        let pending = shared.map(|name| self.late_requests.start(vec![name]));
        let dispatcher = Arc::clone(self);
        self.background_refunds.spawn(Box::pin(async move {
            // A replay may be the grant of another call, which has been served.
            if let Ok((Decision { stored: Some(stored), replayed, .. }, _)) = answer.await
                && !(replayed && is_shared)
            {
                dispatcher.refund_unused(stored).await;
            }
            // Repeats wait only for the latest call, but an overlapping one may be the one that refunds.
            if let Some(mut earlier) = earlier {
                drop(earlier.changed().await);
            }
            drop(pending);
        }));
    }
}

/// Returns what the repeats of a call have in common, or `None` if the client has generated its ID.
fn shared_name(Request { id, call, .. }: &Request) -> Option<Box<[u8]>> {
    let route = route(call.limits[0].key.as_bytes());
    (id.origin != Origin::Generated).then(|| [&route.len().to_le_bytes(), route, id.text.as_bytes()].concat().into())
}

fn no_response() -> Error {
    let text = "the cluster did not respond in time; the call may have been charged";
    Error::new(ErrorKind::Deadline, text).charged(true)
}
