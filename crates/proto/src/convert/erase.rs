//! Converts the report of an erasure.

use quorate_core::{Erased, ErasedPolicy};

use crate::v1;

impl From<Erased> for v1::EraseResponse {
    fn from(Erased { plan, scheduled, policies, .. }: Erased) -> Self {
        let policy = |ErasedPolicy { policy, state, overridden, totals, used, lots, balance, .. }| v1::ErasedPolicy {
            policy,
            state,
            overridden,
            totals,
            used,
            lots,
            balance,
        };
        Self { plan, scheduled, policies: policies.into_iter().map(policy).collect(), ..Self::default() }
    }
}

impl From<v1::ErasedPolicy> for ErasedPolicy {
    fn from(wire: v1::ErasedPolicy) -> Self {
        let mut erased = ErasedPolicy::default();
        erased.policy = wire.policy;
        erased.state = wire.state;
        erased.overridden = wire.overridden;
        erased.totals = wire.totals;
        erased.used = wire.used;
        erased.lots = wire.lots;
        erased.balance = wire.balance;
        erased
    }
}
