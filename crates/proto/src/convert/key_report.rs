//! Describes the state of a key, for nodes and for the fake cluster.

use quorate_core::{Answer, Check, Cost, DenialReason, Fingerprint, KeyStatus, Limit, Micros, Mode, Shard, Stamp};

use super::{assignment_to_wire, def_to_wire, numbers_to_wire, override_to_wire};
use crate::v1;

/// Returns the report on `key`, which has `status` in `shard` at `now`, without its recent denials.
#[doc(hidden)]
pub fn key_report_to_wire(shard: &Shard, now: Stamp, key: Fingerprint, status: &KeyStatus) -> Option<v1::KeyReport> {
    let policy = shard.policy_defs().get(status.policy)?;
    let whole = status.overridden.as_deref().map(numbers_to_wire);
    let mut report = v1::KeyReport {
        policy: Some(def_to_wire(policy)),
        has_state: status.has_state,
        key_override: status.overridden.as_ref().map(|value| override_to_wire(&policy.name, value)),
        override_in_force: status.in_force.as_deref().map(numbers_to_wire).filter(|part| Some(*part) != whole),
        period_end_us: status.period_end.map(|end| end.0),
        blocked_until_us: status.blocked_until.map(|until| until.0),
        unlimited: policy.mode == Mode::Disabled || status.unlimited,
        assignment: status.assignment.as_ref().map(assignment_to_wire),
        used: status.used,
        credits: status.credits,
        ..v1::KeyReport::default()
    };
    let us = |span: Micros| span.0.max(0) as u64;
    if !report.unlimited {
        (report.limit, report.remaining, report.reset_after_us) =
            (status.limit, status.remaining, us(status.reset_after));
        report.debt = status.debt;
        report.forfeit = status.forfeit.map(|forfeit| v1::ForfeitReport {
            units: forfeit.units,
            recovers_after_us: us(forfeit.recovers_after),
            suspends_escrow: forfeit.suspends_escrow,
            fraction_ppm: forfeit.fraction_ppm,
            key_fraction_ppm: Some(forfeit.key_fraction_ppm),
        });
    }
    if !report.unlimited || status.blocked_until.is_some() {
        let limits = [Limit { policy: policy.id, key, cost: Cost::ONE }].into_iter().collect();
        if let Answer::Decision(decision) = shard.evaluate(now, &Check { limits, peek: true, max_delay: None })
            && let Some(limit) = decision.limits.first()
        {
            report.retry_after_us = limit.retry_after.map(us);
            report.reason = limit.reason().map_or("", DenialReason::name).to_owned();
        }
    }
    Some(report)
}
