//! Refunds the late grants of request IDs where the cluster has no [give-ups](super::give_up): below version 7, and for
//! idempotency keys.
//!
//! The call goes on without its caller, and refunds its answer unless that is a replay. The repeats in this process wait for
//! that. One in another process can still be served just before the refund.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use quorate_core::key::route;
use tokio::time::{Instant, timeout_at};

use super::life_cycle::Cleanup;
use super::{Request, to_spec};
use crate::dispatch::Dispatcher;
use crate::dispatch::background::Detachable;
use crate::queue::reply::Cancellation;
use crate::types::request::Origin;
use crate::{Decision, Error, ErrorKind, caps};

/// The state of a call that outlives its caller.
pub(super) struct Late {
    /// The caller's deadline.
    pub(super) abandoned_at: Instant,
    /// Set once the caller has gone. The call is then sent only if it may have been executed.
    pub(super) cancellation: Arc<Cancellation>,
}

type Answer = Result<Decision, Error>;
/// A call in flight. Dropping it refunds what the cluster still grants.
type LateGrant<'a> = Detachable<Answer, Box<dyn FnOnce(BoxFuture<'static, Answer>) + Send + 'a>>;

impl Dispatcher {
    /// Runs a copy of `original` until `deadline`, and leaves that in `late_grant`.
    pub(super) async fn run_detachable<'a>(
        self: &'a Arc<Self>,
        original: &Request,
        max_delay: Option<Duration>,
        deadline: Instant,
        late_grant: &mut Option<LateGrant<'a>>,
    ) -> Answer {
        let shared = shared_name(original);
        // A repeat must not be served on a grant that this client is about to refund.
        if let Some(mut refund) = shared.as_ref().and_then(|name| self.late_requests.latest(name))
            && timeout_at(deadline, refund.changed()).await.is_err()
        {
            return Err(no_response());
        }
        let cancellation = Arc::<Cancellation>::default();
        let mut request = Request::new(original.unary.clone(), original.id.clone());
        request.call = original.call.clone();
        request.late = Some(Late { abandoned_at: deadline, cancellation: Arc::clone(&cancellation) });
        let run = async move {
            let (limits, until) = (request.call.limits().to_vec(), deadline + caps::BACKGROUND_REFUND_TIMEOUT);
            Ok(request.run(&mut to_spec(&limits, max_delay), until, Cleanup::Never).await?.decision)
        };
        let detach = move |rest| {
            if quorate_core::planted!(RefusedCallSentLater) {
                return self.refund_late_grant(shared, rest);
            }
            cancellation.cancel();
            self.refund_late_grant(shared, rest);
        };
        let run = late_grant.insert(Detachable::new(run.boxed(), Box::new(detach)));
        timeout_at(deadline, run).await.unwrap_or_else(|_| Err(no_response()))
    }

    /// Waits in the background for the answer to a call whose caller has gone, and refunds a grant.
    fn refund_late_grant(self: &Arc<Self>, shared: Option<Box<[u8]>>, answer: BoxFuture<'static, Answer>) {
        let is_shared = shared.is_some();
        let earlier = shared.as_ref().and_then(|name| self.late_requests.latest(name));
        let pending = shared.map(|name| self.late_requests.start(vec![name]));
        let dispatcher = Arc::clone(self);
        self.background_refunds.spawn(Box::pin(async move {
            // A replay may be the grant of another call, which has been served.
            if let Ok(Decision { stored: Some(stored), replayed, .. }) = answer.await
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
    let route = route(call.limits()[0].key.as_bytes());
    (id.origin != Origin::Generated).then(|| [&route.len().to_le_bytes(), route, id.text.as_bytes()].concat().into())
}

fn no_response() -> Error {
    let text = "the cluster did not respond in time; the call may have been charged";
    Error::new(ErrorKind::Deadline, text).charged(true)
}
