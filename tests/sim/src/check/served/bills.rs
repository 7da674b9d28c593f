//! Compares the bills of one customer with the orders that it was served.

use super::Excuse;
use crate::workload::service::policies::{CALLS, UNITS};
use crate::workload::service::{Customer, Ledger, Order, Record, Reply};

/// The time in which a healthy cluster completes a give-up, in microseconds.
const GIVE_UP_US: i64 = 500_000;

/// A limit that bills an order.
pub(super) struct BilledLimit {
    pub(super) policy: &'static str,
    pub(super) key: String,
    /// The units that a grant charges.
    charged: u64,
    /// The units to bill if the order is served.
    price: u64,
}

pub(super) fn limits_of(order: &Order) -> [BilledLimit; 2] {
    [
        BilledLimit { policy: CALLS, key: order.calls_key(), charged: 1, price: 1 },
        BilledLimit { policy: UNITS, key: order.units_key(), charged: order.charged_units(), price: order.units },
    ]
}

/// Returns the limits under which all orders of `customer` have one bill.
fn shared_limits(customer: &Customer, orders: &[Order]) -> Vec<BilledLimit> {
    let mut limits = Vec::new();
    if customer.gate.is_billed() {
        limits.push(BilledLimit { policy: customer.gate.policy(), key: customer.gate_key(), charged: 1, price: 1 });
    }
    if customer.chooses_ids {
        limits.extend(limits_of(&orders[0]));
    }
    limits
}

/// Checks each bill of the customer. Returns the excuse that each of its orders needs, if any.
pub(super) fn check(
    ledger: &Ledger,
    customer: &Customer,
    orders: &[Order],
    long_outage_at: Option<i64>,
) -> Result<Vec<Option<Excuse>>, String> {
    let bill = |policy, key| ledger.bills.get(&(policy, key)).copied().unwrap_or(0);
    let mut excuses = vec![None; orders.len()];
    for (order, excuse) in orders.iter().zip(&mut excuses).filter(|_| !customer.chooses_ids) {
        let record = order.record();
        for BilledLimit { policy, key, charged, price } in limits_of(order) {
            let (billed, due) = (bill(policy, key), if record.served.is_some() { price } else { 0 });
            if billed == due {
                continue;
            }
            *excuse = if billed == due + charged && lost_give_up(&record, long_outage_at) {
                Some(Excuse::Outage)
            } else if raced_with_refund(&record) && (billed == 0 || billed == charged && left_successor(&record)) {
                Some(Excuse::RefundById)
            } else {
                return Err(format!("{order} is billed {billed} under {policy}, but {due} were served: {record:?}"));
            };
        }
    }
    for BilledLimit { policy, key, price, .. } in shared_limits(customer, orders) {
        let served = orders.iter().filter(|order| order.record().served.is_some()).count() as u64;
        let billed = bill(policy, key);
        // The orders share this bill. Its excess is put down to those that are excused already, and then to others.
        let mut lost: Vec<usize> =
            (0..orders.len()).filter(|nth| lost_give_up(&orders[*nth].record(), long_outage_at)).collect();
        lost.sort_by_key(|nth| excuses[*nth].is_none());
        let excess = billed.checked_sub(served * price).filter(|excess| excess.is_multiple_of(price));
        let Some(excused) = excess.and_then(|excess| lost.get(..(excess / price) as usize)) else {
            return Err(format!(
                "{policy} has billed {billed}, but {served} orders were served at {price} each: {orders:?}"
            ));
        };
        for nth in excused {
            excuses[*nth] = Some(Excuse::Outage);
        }
    }
    Ok(excuses)
}

/// Returns whether an attempt that did not do the work could have charged before the outage, and not given up in time.
fn lost_give_up(record: &Record, long_outage_at: Option<i64>) -> bool {
    let Some(outage_at) = long_outage_at else { return false };
    record.attempts.iter().enumerate().any(|(index, attempt)| {
        let did_work = record.served.is_some_and(|(by, _)| by == index);
        !did_work && attempt.started_at < outage_at && attempt.ended_at > outage_at - GIVE_UP_US
    })
}

/// Returns whether the attempt that did the work had started before a refund by the order's ID was complete.
pub(super) fn raced_with_refund(record: &Record) -> bool {
    let Some((by, _)) = record.served else { return false };
    record.refunds_by_id.iter().any(|(_, ended_at)| record.attempts[by].started_at < *ended_at)
}

/// Returns whether an attempt started after a refund by ID, and so charged the successor, and was then canceled. Its
/// reservation stays open at the estimate, because the attempt that did the work has settled the refunded one.
fn left_successor(record: &Record) -> bool {
    let follows_refund = |started_at| record.refunds_by_id.iter().any(|(refunded_at, _)| *refunded_at <= started_at);
    record.attempts.iter().any(|attempt| attempt.reply == Reply::Canceled && follows_refund(attempt.started_at))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::served::test_orders;
    use crate::workload::service::policies::Gate;
    use crate::workload::service::{Admission, Attempt};

    /// Checks one order, with an attempt from 1 s to 2 s, that was billed `times` times.
    fn excuse(reply: Reply, times: u64, long_outage_at: Option<i64>) -> Result<Option<Excuse>, String> {
        let orders = test_orders(Gate::Burst, &[(1_000, 2_000, reply)]);
        let bills = limits_of(&orders[0]).map(|limit| ((limit.policy, limit.key), times * limit.price));
        let ledger = Ledger { customers: Vec::new(), bills: bills.into() };
        check(&ledger, &orders[0].customer, &orders, long_outage_at).map(|excuses| excuses[0])
    }

    #[test]
    fn order_is_billed_once_if_served_and_otherwise_never() {
        assert_eq!([0, 1, 2].map(|times| excuse(Reply::Served, times, None).is_ok()), [false, true, false]);
        assert_eq!([0, 1].map(|times| excuse(Reply::Canceled, times, None).is_ok()), [true, false]);
    }

    #[test]
    fn orders_with_chosen_ids_are_each_billed() {
        let is_ok = |times: u64| {
            let mut orders =
                test_orders(Gate::Burst, &[(0, 1, Reply::Served), (0, 1, Reply::Served), (0, 1, Reply::Failed)]);
            orders.iter_mut().for_each(|order| order.customer.chooses_ids = true);
            let bills = limits_of(&orders[0]).map(|limit| ((limit.policy, limit.key), times * limit.price));
            check(&Ledger { customers: Vec::new(), bills: bills.into() }, &orders[0].customer, &orders, None).is_ok()
        };
        assert_eq!([1, 2, 3].map(is_ok), [false, true, false]);
    }

    #[test]
    fn estimate_is_excused_only_for_a_canceled_successor_of_a_raced_refund() {
        let excuse = |refund_ms: i64, later: Reply| {
            let mut customer = Customer::clone(&test_orders(Gate::Pace, &[(0, 0, later)])[0].customer);
            customer.admission = Admission::Reserve;
            let order = Order::new(&customer, 0, 7);
            let attempt = |started_at, reply| Attempt { started_at, ended_at: 3_000_000, reply };
            order.record().attempts = vec![attempt(1_000_000, Reply::Served), attempt(2_000_000, later)];
            order.record().served = Some((0, 3_000_000));
            order.record().refunds_by_id = vec![(refund_ms * 1_000, refund_ms * 1_000)];
            let bills = limits_of(&order).map(|limit| ((limit.policy, limit.key), limit.charged));
            check(&Ledger { customers: Vec::new(), bills: bills.into() }, &customer, &[order], None).ok()
        };
        assert_eq!(excuse(1_500, Reply::Canceled), Some(vec![Some(Excuse::RefundById)]));
        assert_eq!(excuse(500, Reply::Canceled), None, "the served attempt came after the refund");
        assert_eq!(excuse(2_500, Reply::Canceled), None, "no attempt came after the refund");
        assert_eq!(excuse(1_500, Reply::Served), None, "the later attempt had to settle");
    }

    #[test]
    fn outage_excuses_only_the_charge_of_an_attempt_in_flight() {
        assert_eq!(excuse(Reply::Canceled, 1, Some(1_500_000)), Ok(Some(Excuse::Outage)));
        assert!(excuse(Reply::Canceled, 1, Some(900_000)).is_err(), "the attempt began during the outage");
        assert!(excuse(Reply::Canceled, 1, Some(3_000_000)).is_err(), "the give-up had time");
        assert!(excuse(Reply::Served, 0, Some(1_500_000)).is_err());
        assert!(excuse(Reply::Served, 2, Some(1_500_000)).is_err());
    }
}
