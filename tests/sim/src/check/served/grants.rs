//! Checks that different orders never share a grant, whatever IDs their customer has chosen.

use quorate_core::Receipt;

use crate::check::CheckResult;
use crate::workload::service::Order;

/// Checks the orders of one customer. Those of different customers have different keys.
pub(super) fn check(orders: &[Order]) -> CheckResult {
    let mut seen: Vec<(Receipt, &Order)> = Vec::new();
    for order in orders {
        let grants = order.record().grants.clone();
        if let Some((grant, other)) = seen.iter().find(|(grant, _)| grants.contains(grant)) {
            return Err(format!(
                "{other} and {order} share the grant {grant:?}; their IDs are {:?} and {:?}",
                other.id, order.id
            ));
        }
        seen.extend(grants.into_iter().map(|grant| (grant, order)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::served::test_orders;
    use crate::workload::service::Reply;
    use crate::workload::service::policies::Gate;

    #[test]
    fn only_repeats_of_one_order_may_share_a_grant() {
        let is_ok = |places: [[u32; 2]; 2]| {
            let orders = test_orders(Gate::Burst, &[(0, 1, Reply::Served); 2]);
            for (order, places) in orders.iter().zip(places) {
                order.record().grants = places.map(|place| Receipt { place, ..Receipt::default() }).into();
            }
            check(&orders).is_ok()
        };
        assert_eq!([[[1, 1], [2, 3]], [[1, 2], [3, 2]]].map(is_ok), [true, false]);
    }
}
