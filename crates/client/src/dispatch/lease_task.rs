//! The background task of one lease. It sends the peeks, reservations and settlements that the lease asks for.
//!
//! The task keeps the dispatcher alive, so a client whose last clone is dropped still settles its leases.

use std::sync::Arc;

use quorate_core::{Answer, Cost, Receipt};
use tokio::time::{Instant, timeout};

use super::Dispatcher;
use crate::local::fallback::FallbackOptions;
use crate::local::leases::{LeaseHandle, Now, Step};
use crate::queue::frame::KeyCommand;
use crate::telemetry::observe;
use crate::time::to_micros;
use crate::types::charge::{LimitCharge, ShardCharge};
use crate::types::check_spec::{CheckSpec, limit};

/// Runs the lease until it has ended and is settled.
pub(super) async fn run(dispatcher: Arc<Dispatcher>, lease: LeaseHandle) {
    loop {
        let now = lease.leases.now();
        match lease.next_step(&dispatcher.engine.policy_version, now) {
            Step::Peek => request(&dispatcher, &lease, None, now).await,
            Step::Reserve(units) => request(&dispatcher, &lease, Some(units), now).await,
            Step::Settle { receipt, reserved, used } => settle(&dispatcher, &lease, receipt, reserved, used).await,
            Step::Wait(wait) => drop(timeout(wait, lease.wake.notified()).await),
            Step::Exit => return,
        }
    }
}

/// Reserves `units`, or peeks if that is `None`. `asked` is a time before anything is sent.
async fn request(dispatcher: &Arc<Dispatcher>, lease: &LeaseHandle, units: Option<u64>, asked: Now) {
    let policy = &lease.terms.policy.name;
    let mut spec = CheckSpec::from(limit(policy, lease.key.as_str()).cost(units.unwrap_or(1)));
    (spec.peek, spec.is_lease) = (units.is_none(), units.is_some());
    // A response that comes too late to spend the slice still allows settling it.
    let deadline = asked.timer + lease.terms.ttl();
    let options = FallbackOptions { fallback: None, reserve: units.map(|_| to_micros(lease.terms.ttl())) };
    let result = dispatcher.run_refundable(&mut spec, deadline, deadline, options).await;
    let now = lease.leases.now();
    match &result {
        Ok(decision) => lease.update(|lease| lease.on_response(decision, asked, now)),
        Err(error) => {
            tracing::debug!(policy = &**policy, %error, "failed to renew a lease; its checks go to the cluster");
            lease.update(|lease| lease.on_failure(units.is_some() && error.may_have_charged(), now))
        }
    };
    let Some(units) = units else { return };
    match result {
        Ok(decision) if decision.allowed => {
            dispatcher.invalidate_denials(lease.key.as_bytes());
            observe::lease_requested(policy, "granted");
            observe::lease_units(policy, "reserved", units);
        }
        Ok(_) => observe::lease_requested(policy, "denied"),
        Err(_) => observe::lease_requested(policy, "failed"),
    }
}

async fn settle(dispatcher: &Dispatcher, lease: &LeaseHandle, receipt: Receipt, reserved: u64, used: u64) {
    let (policy, ttl) = (&lease.terms.policy, lease.terms.ttl());
    let cost = |units| Cost::new(units).unwrap_or(Cost::MAX);
    let item = LimitCharge {
        policy: policy.id,
        key: lease.key.as_bytes().into(),
        cost: cost(reserved),
        mark: None,
        recovered_at: receipt.stamp,
        leased: false,
    };
    let part = ShardCharge { cluster: policy.cluster, receipt, items: vec![item] };
    let operation = KeyCommand::Settle { part: &part, ttl: to_micros(ttl), actual: &[cost(used)] };
    match dispatcher.adjust_charge(&part, Instant::now() + ttl, operation).await {
        Ok(settled) if settled.answer == Answer::Undone(0) => {}
        Ok(_) => observe::lease_units(&policy.name, "returned", reserved - used),
        Err(error) => {
            tracing::debug!(policy = &*policy.name, %error, "failed to settle a lease; all of it stays charged");
            let now = lease.leases.now();
            lease.update(|lease| lease.on_failure(true, now));
        }
    }
}
