//! Checks that only requests that were sent can lock a customer out.
//!
//! A stall can deliver a steady customer's requests at once, which starts a block with or without request IDs. A lockout is
//! therefore a violation only if the requests that were sent before their refusal cannot have exceeded the limit.

use std::collections::HashMap;
use std::convert::Infallible;

use quorate_core::Fingerprint;
use quorate_proto::convert::unpack_commands;
use quorate_proto::v1::batched_call::Method;

use super::CLOCK_SLACK_US;
use crate::check::{CheckResult, KeySpace};
use crate::common::coverage::{Coverage, Fault};
use crate::environment::tap::Messages;
use crate::workload::service::policies::{Gate, LOCKOUT_ORDERS};
use crate::workload::service::{Order, Reply};

/// The time at which each key first left a client, in a frame or in a unary check.
pub(super) type FirstSent = HashMap<Vec<u8>, i64>;

pub(super) fn first_sent(messages: &Messages, key_space: &KeySpace) -> FirstSent {
    let mut first_sent = FirstSent::new();
    let mut record = |key: &[u8], sent_at: i64| {
        let first = first_sent.entry(key.to_vec()).or_insert(sent_at);
        *first = sent_at.min(*first);
    };
    for sent in &messages.frames {
        // The checker `receipts` reports a malformed frame.
        let _ = unpack_commands(&sent.frame, |policy, key: &[u8]| {
            record(key, sent.sent_at);
            Ok::<_, Infallible>(Fingerprint::new(&key_space.ring, &key_space.table, policy, key))
        });
    }
    for (sent_at, call) in &messages.calls {
        let Some(Method::CheckWithId(check)) = &call.method else { continue };
        for limit in check.call.iter().flat_map(|call| &call.limits) {
            record(limit.key.as_bytes(), *sent_at);
        }
    }
    first_sent
}

/// Checks the orders of one customer. Under [`Gate::Lockout`], each has one attempt.
pub(super) fn check(gate: Gate, orders: &[Order], first_sent: &FirstSent, coverage: &Coverage) -> CheckResult {
    if gate != Gate::Lockout {
        return Ok(());
    }
    // The times within which the cluster may have decided each request that was sent.
    let mut spans = Vec::new();
    let mut denied_at = i64::MAX;
    for order in orders {
        let attempt = order.record().attempts[0];
        let is_sent = first_sent.get(order.calls_key().as_bytes()).is_some_and(|at| *at <= attempt.ended_at);
        match attempt.reply {
            Reply::Canceled | Reply::Unavailable { .. } if is_sent => spans.push((attempt.started_at, i64::MAX)),
            Reply::Canceled | Reply::Unavailable { .. } => coverage.count(Fault::RefusedBeforeSent),
            _ => spans.push((attempt.started_at, attempt.ended_at)),
        }
        if matches!(attempt.reply, Reply::Denied(_)) {
            denied_at = denied_at.min(attempt.ended_at);
        }
    }
    if denied_at == i64::MAX {
        return Ok(());
    }
    let in_window_until =
        |to: i64| spans.iter().filter(|(start, end)| *start <= to && *end >= to - 1_000_000 - CLOCK_SLACK_US).count();
    let starts = spans.iter().map(|(start, _)| *start).filter(|start| *start <= denied_at);
    let most = starts.map(in_window_until).max().unwrap_or(0);
    if most as u64 <= LOCKOUT_ORDERS {
        return Err(format!(
            "a customer was locked out at {denied_at} us, although at most {most} requests of {LOCKOUT_ORDERS} a second \
             were sent; {} more were refused before they were sent",
            orders.len() - spans.len()
        ));
    }
    coverage.count(Fault::LockedOutByStall);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::check::served::test_orders;

    #[test]
    fn only_requests_sent_before_their_refusal_explain_a_lockout() {
        let refused = Reply::Unavailable { retry_after: Duration::ZERO, keeps_charge: false };
        let mut attempts: Vec<_> = (0..12).map(|nth| (nth * 250, nth * 250 + 300, refused)).collect();
        attempts.push((5_000, 5_050, Reply::Denied(None)));
        let orders = test_orders(Gate::Lockout, &attempts);
        let is_ok = |sent_after_us: i64| {
            let sent = |it: &Order| (it.calls_key().into_bytes(), it.record().attempts[0].started_at + sent_after_us);
            check(Gate::Lockout, &orders, &orders.iter().map(sent).collect(), &Coverage::default()).is_ok()
        };
        assert_eq!([0, 400_000].map(is_ok), [true, false]);
    }
}
