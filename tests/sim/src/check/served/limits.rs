//! Checks that a customer is not served beyond its limit.
//!
//! A repeat can be served long after its grant. So an order counts against an interval only if its first attempt and its
//! work both lie within it.

use super::CLOCK_SLACK_US;
use super::payments::first_payment;
use crate::check::CheckResult;
use crate::workload::service::Order;
use crate::workload::service::policies::{
    BURST_ORDERS, FREE_ORDERS, Gate, LOCKOUT_ORDERS, ORDERS_PER_SECOND, QUOTA_ORDERS,
};

/// Returns the most orders that `gate` allows within `span_us`, without a payment.
fn allowance(gate: Gate, span_us: u64) -> u64 {
    let refilled = span_us * ORDERS_PER_SECOND / 1_000_000;
    match gate {
        Gate::Quota => QUOTA_ORDERS,
        Gate::Wallet => 0,
        Gate::Plan => FREE_ORDERS,
        Gate::Burst => BURST_ORDERS + refilled,
        Gate::Pace => 1 + refilled,
        Gate::Lockout => LOCKOUT_ORDERS * (1 + span_us / 1_000_000),
    }
}

/// Checks the orders of one customer.
pub(super) fn check(gate: Gate, orders: &[&Order]) -> CheckResult {
    let span_of = |order: &&Order| {
        let record = order.record();
        record.served.map(|(_, served_at)| (record.attempts[0].started_at, served_at))
    };
    let paid_at = first_payment(orders.iter().copied());
    let spans: Vec<(i64, i64)> = orders.iter().filter_map(span_of).filter(|(_, end)| *end < paid_at).collect();
    for (from, _) in &spans {
        for (_, to) in spans.iter().filter(|(_, to)| to >= from) {
            let served = spans.iter().filter(|(start, end)| start >= from && end <= to).count() as u64;
            let allowed = allowance(gate, (to - from + CLOCK_SLACK_US) as u64);
            if served > allowed {
                return Err(format!("{served} orders were served from {from} to {to} us; the limit allows {allowed}"));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::served::test_orders;
    use crate::workload::service::Reply;

    #[test]
    fn paced_orders_must_wait_for_their_turns() {
        let is_ok = |served_ms: [i64; 3]| {
            let orders = test_orders(Gate::Pace, &served_ms.map(|at| (0, at, Reply::Served)));
            check(Gate::Pace, &orders.iter().collect::<Vec<_>>()).is_ok()
        };
        assert_eq!([[0, 500, 1_000], [1_000, 1_000, 1_000], [0, 500, 600]].map(is_ok), [true, true, false]);
    }
}
