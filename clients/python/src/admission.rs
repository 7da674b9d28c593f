//! The check of a web request, which stays charged only if the request reaches the application.
//!
//! With a request ID, its charge is a hold on a grant that repeats share. Refunding it gives up only that hold.
//!
//! Concurrency limits are taken first, as a permit of their own, because the repeats of a request ID must not share one.
//! If another limit denies the request, dropping the permit releases them.

use std::time::Duration;

use futures::FutureExt as _;
use quorate_client::{AlgorithmDef, Charge, Check, Client, Decision, Error, Permit, PolicyDefs, RequestId, TakePermit};

use crate::arguments::{LimitSpec, With as _};
use crate::process::Process;
use crate::{decision, grants};

/// Refunds its charge in the background if it is dropped.
struct Unserved<'a> {
    client: &'a Client,
    charge: Option<Charge>,
}

impl Drop for Unserved<'_> {
    fn drop(&mut self) {
        if let Some(charge) = self.charge.take() {
            // The client completes a refund that was polled once, and waits for it when it closes.
            drop(self.client.refund(charge).into_future().now_or_never());
        }
    }
}

fn takes_permit(policies: &PolicyDefs, limit: &LimitSpec) -> bool {
    policies.named(&limit.policy).is_some_and(|policy| matches!(policy.algorithm, AlgorithmDef::Concurrency { .. }))
}

/// Adds the limits of a granted permit to `decision`, whose summary then describes the tightest of all.
fn merge(decision: &mut Decision, held: &Decision) {
    decision.limits.extend(held.limits.iter().cloned());
    decision.degraded |= held.degraded;
    let tightest =
        decision.limits.iter().min_by_key(|one| (one.shadow, one.remaining, std::cmp::Reverse(one.reset_after)));
    if let Some(one) = tightest {
        (decision.limit, decision.remaining, decision.reset_after) = (one.limit, one.remaining, one.reset_after);
    }
}

/// Decides a request, and waits for its turn under a leaky bucket.
pub(crate) async fn admit(
    process: &'static Process,
    client: &Client,
    limits: &[LimitSpec],
    id: Option<RequestId>,
    timeout: Option<Duration>,
) -> Result<(decision::Decision, grants::Permit), Error> {
    loop {
        let policies = client.policy_defs();
        let (held, charged): (Vec<_>, Vec<_>) = limits.iter().partition(|one| takes_permit(&policies, one));
        let mut permit = None;
        if !held.is_empty() {
            let take = client.permit_all(held.iter().map(|one| one.borrowed()));
            let taken = take.with(timeout, TakePermit::deadline).await?;
            if charged.is_empty() || !taken.allowed() {
                return Ok(grants::Permit::new(process, taken));
            }
            permit = Some(taken);
        }
        let check = client.check_all(charged.iter().map(|one| one.borrowed())).refund_if_late();
        let check = check.with(id.clone().map(RequestId::for_middleware), Check::request_id);
        let mut decided = check.with(timeout, Check::deadline).await?;
        let charge = decided.take_charge();
        if decided.allowed && decided.policy_version != policies.version() {
            // The client may have learned only during the check that a limit needs a permit.
            let latest = client.policy_defs();
            if charged.iter().any(|one| takes_permit(&latest, one)) {
                if let Some(charge) = charge {
                    client.refund(charge).await?;
                }
                continue;
            }
        }
        let mut unserved = Unserved { client, charge };
        if let Some(delay) = decided.delay.filter(|delay| !delay.is_zero()) {
            tokio::time::sleep(delay).await;
        }
        if !decided.allowed {
            permit = None;
        }
        if let Some(held) = permit.as_ref().map(Permit::decision) {
            merge(&mut decided, held);
        }
        let decision = decision::Decision::with_charge(process, decided, unserved.charge.take());
        return Ok((decision, grants::Permit::holding(process, permit)));
    }
}
