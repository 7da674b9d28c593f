//! Reports the state of one key. The fake nodes remember no denials, and have no forfeits.

use std::sync::Arc;

use quorate_core::{Assign, KeyStatus, Mode, PolicyDef, PolicyId};

use super::Nodes;
use super::overrides::validate_key;
use super::state::{RING, TABLE};
use crate::admin::{Explanation, KeyReport};
use crate::error::Error;
use crate::time::to_duration;

impl Nodes {
    pub(crate) fn explain(&self, key: &str, policy: Option<&str>) -> Result<Explanation, Error> {
        validate_key(key)?;
        let lookup = Assign::remove(&RING, &TABLE, key);
        let state = self.lock();
        let stamp = state.clock.stamp();
        let shard = &state.fake_shard(&lookup.fingerprint_under(PolicyId(0))).expect("every key has a shard").shard;
        let statuses = match state.optional_policy(policy)? {
            Some(policy) => Vec::from_iter(shard.key_status(stamp, policy, lookup.fingerprint_under(policy))),
            None => shard.explain(stamp, |policy| lookup.fingerprint_under(policy)),
        };
        let reports =
            statuses.into_iter().filter_map(|status| Some(report(state.policies.get(status.policy)?, status)));
        let mut policies: Vec<KeyReport> = reports.collect();
        policies.sort_by(|one, other| one.def.name.cmp(&other.def.name));
        let scheduled = shard.subscription(stamp, &lookup).scheduled;
        let shard = shard.id();
        drop(state);
        for report in &mut policies {
            let decision = self.peek(&report.def.name, key);
            report.retry_after = decision.and_then(|decision| decision.limits.first()?.retry_after).map(to_duration);
        }
        Ok(Explanation { policies, shard, stamp, unreachable: Vec::new(), scheduled })
    }
}

/// Returns a report without its `retry_after`.
#[allow(deprecated)]
fn report(def: &PolicyDef, status: KeyStatus) -> KeyReport {
    let unlimited = def.mode == Mode::Disabled || status.unlimited;
    let (limit, remaining, debt, reset_after) = match unlimited {
        true => Default::default(),
        false => (status.limit, status.remaining, status.debt, to_duration(status.reset_after)),
    };
    KeyReport {
        def: def.clone(),
        effective: status.effective,
        policy: def.into(),
        algorithm: status.algorithm,
        has_state: status.has_state,
        key_override: status.overridden.map(Arc::unwrap_or_clone),
        assignment: status.assignment,
        used: status.used,
        credits: status.credits,
        blocked_until: status.blocked_until,
        unlimited,
        limit,
        remaining,
        debt,
        reset_after,
        retry_after: None,
        recent_denials: Vec::new(),
        denials: 0,
        forfeit: None,
    }
}
