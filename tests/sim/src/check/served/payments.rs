//! Checks that a denied order is served once its customer has paid, and uses up no successor before that.

use std::collections::HashMap;

use quorate_proto::v1;
use quorate_proto::v1::batched_call::Method;

use crate::check::CheckResult;
use crate::environment::tap::Messages;
use crate::workload::service::Order;
use crate::workload::service::policies::Gate;

/// The time at which a unary check first left a client with a successor's ID, by the key of its first limit.
pub(super) type FirstSuccessors<'a> = HashMap<&'a str, i64>;

pub(super) fn first_successors(messages: &Messages) -> FirstSuccessors<'_> {
    let mut first = FirstSuccessors::new();
    for (sent_at, call) in &messages.calls {
        if let Some(Method::CheckWithId(v1::CheckWithId { request: Some(request), call: Some(call) })) = &call.method
            && request.id.starts_with("after:")
        {
            first.entry(&call.limits[0].key).or_insert(*sent_at);
        }
    }
    first
}

/// Returns the time at which the customer of these `orders` began its first payment, or `i64::MAX` if it made none.
pub(super) fn first_payment<'a>(orders: impl Iterator<Item = &'a Order>) -> i64 {
    orders.filter_map(|order| order.record().paid_at).min().unwrap_or(i64::MAX)
}

/// Checks the orders of one customer.
pub(super) fn check(gate: Gate, orders: &[Order], first_successors: &FirstSuccessors<'_>) -> CheckResult {
    let paid_at = first_payment(orders.iter());
    for order in orders {
        let record = order.record();
        if record.paid_at.is_some() && record.served.is_none() {
            return Err(format!("{order} is still denied, although its customer has paid: {record:?}"));
        }
        // An empty wallet grants nothing, so nothing can lead to a successor.
        if gate == Gate::Wallet && first_successors.get(&*order.calls_key()).is_some_and(|sent_at| *sent_at < paid_at) {
            return Err(format!("{order} has used up a successor while the wallet was empty"));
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
    fn paid_order_is_served_under_a_successor_from_after_the_payment() {
        let is_ok = |(reply, successor_at): (Reply, i64)| {
            let orders = test_orders(Gate::Wallet, &[(0, 9, reply)]);
            orders[0].record().paid_at = Some(5);
            check(Gate::Wallet, &orders, &[(&*orders[0].calls_key(), successor_at)].into()).is_ok()
        };
        assert_eq!([(Reply::Served, 6), (Reply::Served, 4), (Reply::Denied(None), 6)].map(is_ok), [true, false, false]);
    }
}
