//! Checker `billed equals served`: for any attempts of one request ID through any instances, each limit is billed once if
//! the order was served, and otherwise not at all. Nobody is served beyond a limit, or locked out by requests that were
//! refused before they were sent. Different orders never share a grant, and a denied order is served once it is paid for.
//!
//! It reads no log and no decision, only the service's [`Ledger`]. The clients' messages tell it which requests were sent.
//!
//! Two of the documented exceptions can occur in a run. Each order that needs one is counted as an `Excuse`.

mod bills;
mod grants;
mod limits;
mod lockouts;
mod payments;

use super::{CheckResult, KeySpace};
use crate::common::coverage::{Coverage, Fault};
use crate::environment::tap::Messages;
use crate::workload::service::policies::Gate;
use crate::workload::service::{Ledger, Order, Reply};

/// The most by which a shard's time differs from the true time while all clocks are right, in microseconds.
const CLOCK_SLACK_US: i64 = 100_000;

/// An exception under which an order's bill may differ from what was served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Excuse {
    /// An outage outlasted the give-up of an attempt, whose charge stays.
    Outage,
    /// A job refunded the order by its ID while another attempt was being served on the same grant.
    RefundById,
}

/// Checks the bills, the limits, the lockouts, the grants and the payments, and returns the first violation of each. `long_outage_at` is the start of
/// an outage that outlasts a give-up, if the run had one.
pub fn check(
    ledger: &Ledger,
    long_outage_at: Option<i64>,
    messages: &Messages,
    key_space: &KeySpace,
    coverage: &Coverage,
) -> [CheckResult; 5] {
    let first_sent = lockouts::first_sent(messages, key_space);
    let first_successors = payments::first_successors(messages);
    let [mut billed, mut limited, mut locked, mut granted, mut paid] = [const { Ok(()) }; 5];
    for (customer, orders) in &ledger.customers {
        let described = |problem: String| format!("{problem}; {customer:?}");
        let found = bills::check(ledger, customer, orders, long_outage_at);
        let mut excuses = found.clone().unwrap_or_else(|_| vec![None; orders.len()]);
        billed = billed.and(found.map(drop).map_err(described));
        limited = limited.and(check_limit(customer.gate, orders, &mut excuses).map_err(described));
        for (order, excuse) in orders.iter().zip(excuses) {
            count_events(order, key_space, coverage);
            coverage.add(Fault::ExcusedByOutage, (excuse == Some(Excuse::Outage)).into());
            coverage.add(Fault::ExcusedByRefundById, (excuse == Some(Excuse::RefundById)).into());
        }
        locked = locked.and(lockouts::check(customer.gate, orders, &first_sent, coverage).map_err(described));
        granted = granted.and(grants::check(orders).map_err(described));
        paid = paid.and(payments::check(customer.gate, orders, &first_successors).map_err(described));
    }
    [billed, limited, locked, granted, paid]
}

/// Checks a customer's limit. If it is exceeded, excuses the orders that were served on a grant that a job was refunding.
/// That refund has returned their units, even if a later repeat has put their bills right.
fn check_limit(gate: Gate, orders: &[Order], excuses: &mut [Option<Excuse>]) -> CheckResult {
    if limits::check(gate, &Vec::from_iter(orders)).is_ok() {
        return Ok(());
    }
    let mut counted = Vec::new();
    for (order, excuse) in orders.iter().zip(excuses) {
        if bills::raced_with_refund(&order.record()) {
            *excuse = Some(Excuse::RefundById);
        } else {
            counted.push(order);
        }
    }
    limits::check(gate, &counted)
}

fn count_events(order: &Order, key_space: &KeySpace, coverage: &Coverage) {
    let shard_of = |(policy, key): (&str, String)| key_space.shard_of(key_space.fingerprint(policy, &key)?.1);
    let [calls, units] = bills::limits_of(order).map(|limit| shard_of((limit.policy, limit.key)));
    let record = order.record();
    coverage.count(Fault::OrderPlaced);
    coverage.add(Fault::OrderServed, record.served.is_some().into());
    coverage.add(Fault::OrderOnSeveralShards, (calls != units).into());
    coverage.add(Fault::OrderRepeated, (record.attempts.len() > 1).into());
    coverage.add(Fault::ServedAfterPayment, (record.paid_at.is_some() && record.served.is_some()).into());
    coverage.add(Fault::OrderWithChosenId, order.customer.chooses_ids.into());
    coverage.add(Fault::HandlerRefunded, record.refunds);
    for attempt in &record.attempts {
        match attempt.reply {
            Reply::Canceled => coverage.count(Fault::AttemptCanceled),
            Reply::Denied(_) => coverage.count(Fault::AttemptDenied),
            Reply::Unavailable { .. } => coverage.count(Fault::AttemptUnanswered),
            Reply::Served | Reply::Failed => {}
        }
    }
}

/// Returns orders with one attempt each, from the start and the end of that attempt in milliseconds, and its reply.
#[cfg(test)]
fn test_orders(gate: Gate, attempts: &[(i64, i64, Reply)]) -> Vec<Order> {
    use crate::workload::service::{Admission, Attempt, Customer, Refunds};
    let (name, wait) = ("acme".to_owned(), std::time::Duration::ZERO);
    let customer = Customer {
        name,
        admission: Admission::Middleware,
        gate,
        is_spread: false,
        wait,
        refunds: Refunds::ByHandler,
        is_proxied: false,
        chooses_ids: false,
    };
    let order = |(number, &(start, end, reply)): (usize, &(i64, i64, Reply))| {
        let order = Order::new(&customer, number, 7);
        order.record().attempts.push(Attempt { started_at: start * 1_000, ended_at: end * 1_000, reply });
        order.record().served = (reply == Reply::Served).then_some((0, end * 1_000));
        order
    };
    attempts.iter().enumerate().map(order).collect()
}
