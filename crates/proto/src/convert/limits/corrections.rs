//! The amounts of a settlement, and the allowance that its response reports.

use std::cmp::Reverse;

use quorate_core::{
    Amounts, Answer, Check, CheckKind, Cost, Fingerprint, Limit, LimitOptions, ListedLimit, PolicyId, Shard,
    ShardCommand, Stamp,
};
use tonic::Status;

use super::to_us;
use crate::v1;

/// Returns the `limits` of a reservation as its caller has listed them, each with its place in the `decision`.
pub fn listed(limits: &[v1::CallerLimit], decision: &v1::CheckResponse) -> Vec<ListedLimit> {
    let describe = |wire: &v1::CallerLimit| {
        let mut limit = ListedLimit::default();
        limit.policy = Some(wire.policy.clone());
        limit.cost = Some(wire.cost.unwrap_or(1));
        limit.is_fixed = wire.fixed;
        limit.decided = decision.limits.iter().position(|it| it.policy == wire.policy && it.key == wire.key);
        limit
    };
    limits.iter().map(describe).collect()
}

/// Returns the amount that `request` gives each limit of the reservation's decision, which is 0 for a fixed one.
pub fn settled_amounts(request: &v1::SettleRequest, listed: &[ListedLimit]) -> Result<Vec<Cost>, Status> {
    let amounts = match (&request.actual[..], &request.named[..]) {
        ([units], []) => Amounts::same(*units),
        (units, []) => Amounts::list(units),
        ([], named) => Amounts::named(named.iter().map(|it| (&it.policy, it.units))),
        _ => return Err(Status::invalid_argument("the settlement has both `actual` and `named`; send one of them")),
    };
    let unusable =
        |problem| Status::invalid_argument(format!("{problem}; nothing was changed, and the handle stays usable"));
    amounts.per_decided_limit(listed).map_err(unusable)
}

/// Returns the state of `key` at `now`, under the caller's `limit` if it has supplied one.
pub fn allowance(
    shard: &Shard,
    now: Stamp,
    policy: PolicyId,
    key: Fingerprint,
    limit: Option<u64>,
) -> Option<v1::Allowance> {
    let peek = Check { limits: [Limit { policy, key, cost: Cost::ZERO }].into(), peek: true, max_delay: None };
    let peek = ShardCommand::from_check(peek, CheckKind::Check, &[LimitOptions { limit, ..LimitOptions::default() }]);
    let Answer::Decision(decision) = shard.peek(now, peek.as_check()?) else { return None };
    decision.limits.first().map(|limit| v1::Allowance {
        shadow: limit.shadow,
        limit: limit.limit,
        remaining: limit.remaining,
        used: limit.used(),
        reset_after_us: to_us(limit.reset_after),
    })
}

/// Returns the limit with the least remaining. Enforced limits come first.
pub fn tightest(allowances: impl Iterator<Item = v1::Allowance>) -> Option<v1::Allowance> {
    allowances.min_by_key(|it| (it.shadow, it.remaining, Reverse(it.reset_after_us)))
}
