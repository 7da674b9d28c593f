//! The part of checker `escrow` for a crash loop: an unused key loses nothing under a policy without traffic, and at
//! most three of its own escrows under a busy one.
//!
//! In every run, [`never_over`](super::never_over) also checks each opening against the state of the unused keys.

use super::CheckResult;
use crate::workload::history::{Call, Op};
use crate::workload::policies::{IDLE_QUOTA, QUOTA_ESCROW_PERCENT};
use crate::workload::quotas::UNUSED_KEY_PREFIX;

/// The most escrows that an unused key may be short of.
const MAX_SHORTFALL: u64 = 3;

/// Checks the peeks at unused keys.
pub fn check_unused_keys(ops: &[Op]) -> CheckResult {
    for op in ops {
        let Call::Peek(one) = &op.call else { continue };
        if !one.key.starts_with(UNUSED_KEY_PREFIX) {
            continue;
        }
        let result = op.outcome.verdict().and_then(|verdict| verdict.limits.first());
        let result = result.ok_or_else(|| format!("the peek at {one:?} returned {:?}", op.outcome))?;
        let escrow = (result.limit * u64::from(QUOTA_ESCROW_PERCENT)).div_ceil(100);
        let most = if one.policy == IDLE_QUOTA { 0 } else { MAX_SHORTFALL * escrow };
        if result.remaining + most < result.limit {
            return Err(format!("an unused key may be short of {most} units, but its state is {result:?}"));
        }
    }
    Ok(())
}
