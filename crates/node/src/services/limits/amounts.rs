//! Carries the caller's list of limits from a reservation to its settlement, in the handle.

use quorate_core::{Cost, ListedLimit, PolicyId};
use quorate_proto::convert::limits::{listed, settled_amounts};
use quorate_proto::v1;
use tonic::Status;

use crate::control::ControlState;

/// Returns the `listed` of the handle for a `decision` on `limits`. It is empty if the charges say the same.
pub(super) fn to_listed(limits: &[v1::CallerLimit], decision: &v1::CheckResponse) -> Vec<v1::ListedLimit> {
    if decision.limits.iter().filter(|limit| limit.charged).count() == limits.len() {
        return Vec::new();
    }
    let to_wire = |limit: ListedLimit| v1::ListedLimit {
        cost: limit.cost.unwrap_or(1),
        fixed: limit.is_fixed,
        decided: limit.decided.map(|at| at as u32),
    };
    listed(limits, decision).into_iter().map(to_wire).collect()
}

/// Returns whether the limit at `index` in a reservation's decision is fixed.
pub(super) fn is_fixed(contents: &v1::HandleContents, index: u32) -> bool {
    contents.fixed & 1 << index != 0
}

/// Returns the amount that `request` gives each limit of the reservation's decision, which is 0 for a fixed one.
pub(super) fn resolve(
    state: &ControlState,
    contents: &v1::HandleContents,
    request: &v1::SettleRequest,
) -> Result<Vec<u64>, Status> {
    Ok(settled_amounts(request, &listed_limits(state, contents))?.into_iter().map(Cost::get).collect())
}

fn listed_limits(state: &ControlState, contents: &v1::HandleContents) -> Vec<ListedLimit> {
    let decided = |index: u32| {
        let mut limit = ListedLimit::default();
        limit.decided = Some(index as usize);
        limit.is_fixed = is_fixed(contents, index);
        if let Some(charge) = contents.grants.iter().flat_map(|grant| &grant.charges).find(|it| it.index == index) {
            limit.policy = state.policy_defs().get(PolicyId(charge.policy)).map(|policy| policy.name.to_string());
            limit.cost = Some(charge.cost + charge.kept);
        }
        limit
    };
    if contents.listed.is_empty() {
        return (0..contents.limits).map(decided).collect();
    }
    let listed = |wire: &v1::ListedLimit| {
        let mut limit = wire.decided.map(decided).unwrap_or_default();
        limit.is_fixed = wire.fixed;
        limit.cost = Some(wire.cost);
        limit
    };
    contents.listed.iter().map(listed).collect()
}
