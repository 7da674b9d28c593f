//! Merges the outcomes of a check's parts into one decision.

use quorate_proto::convert::limits::{self, PartAnswer};
use quorate_proto::v1;

use super::multi_shard::Outcome;
use super::sharded::ShardedCheck;

/// Returns the decision for the whole check. It leaves out the parts that failed, of which there can be some only if
/// another part has denied.
pub(super) fn merge(check: &ShardedCheck, outcomes: &[Outcome]) -> v1::CheckResponse {
    let answers = check.parts.iter().zip(outcomes).filter_map(|(part, outcome)| {
        let decided = outcome.decided()?;
        Some(PartAnswer {
            asked: part.limits.iter().map(|limit| (limit.order, &limit.request)).collect(),
            decision: &decided.answer,
            receipt: decided.receipt,
            is_refunded: matches!(outcome, Outcome::Refunded(..)),
            kept: (0..).zip(&part.limits).filter(|(_, limit)| limit.is_kept).map(|(ordinal, _)| ordinal).collect(),
            lost_permits: decided.lost_permits.clone(),
        })
    });
    limits::merge(&Vec::from_iter(answers))
}

/// Returns whether the decision on every part was stored by an earlier call.
pub(super) fn is_replayed(outcomes: &[Outcome]) -> bool {
    outcomes.iter().filter_map(Outcome::decided).all(|part| part.replayed)
}
