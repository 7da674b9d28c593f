//! Selects the windows of a listing of usage, for nodes and for the fake cluster.

use quorate_core::{Fingerprint, PolicyDef, Shard, Stamp, WindowUsage};

use crate::v1;
use crate::v1::portion::Amount;

/// Returns whether `request` selects `window`, which `shard` has under `policy` at `now`. `fingerprint` hashes a key's text.
///
/// A closing window matches either value of `ended`. The caller counts those, and does not list them.
#[doc(hidden)]
pub fn selects_usage(
    request: &v1::UsageListRequest,
    shard: &Shard,
    now: Stamp,
    policy: &PolicyDef,
    window: &WindowUsage,
    fingerprint: impl Fn(&[u8]) -> Fingerprint,
) -> bool {
    // Credits add to the limit of a running window, as they do in a decision.
    let credits = || {
        if !policy.credits || window.has_ended || window.is_closing {
            return 0;
        }
        let status = shard.inspect().key_status(now, policy.id, fingerprint(&window.key));
        let balance = status.and_then(|status| status.credits).unwrap_or(0);
        window.from_credits.saturating_add(balance.max(0).unsigned_abs())
    };
    let is_over = match request.over.and_then(|over| over.amount) {
        None => true,
        Some(Amount::Units(units)) => window.used >= units,
        Some(Amount::Ppm(ppm)) => {
            let limit = window.limit.map(|limit| limit.saturating_add(credits()));
            limit.is_some_and(|limit| u128::from(window.used) * 1_000_000 >= u128::from(limit) * u128::from(ppm))
        }
    };
    let has_plan = request.plan.is_empty() || window.plan.as_deref() == Some(&*request.plan);
    is_over && has_plan && (window.is_closing || window.has_ended == request.ended)
}
