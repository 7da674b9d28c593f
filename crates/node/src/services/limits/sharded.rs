//! Validates the limits of a check or a reservation, and divides them among their shards.

use quorate_client::{CheckSpec, Limit, limit};
use quorate_core::{
    AlgorithmDef, Answer, Decision, Fingerprint, LimitAnswer, Micros, Mode, PolicyDef, PolicyId, ShardId,
};
use quorate_proto::convert::limits::pack_check;
use quorate_proto::convert::{mark_to_wire, receipt_to_wire};
use quorate_proto::v1::record_options::Attempt;
use quorate_proto::v1::{self, keys_call};
use tonic::{Code, Status};

use super::records::CallId;
use crate::auth::Permission;
use crate::control::ControlState;
use crate::services::forward::errors::{charged, mismatch};
use crate::services::forward::{
    Denials, Executed, Outgoing, RecordState, Repeat, RetrySafety, ServiceCall, policy_named,
};

/// A valid check or reservation.
#[derive(Clone)]
pub(super) struct ShardedCheck {
    /// At least one part, in the order of their first limits.
    pub(super) parts: Vec<Part>,
    pub(super) kind: ChargeKind,
    /// The layout by which the parts are divided.
    pub(super) layout: u32,
    /// The time for which a grant can be corrected, if it can.
    pub(super) correctable_for: Option<Micros>,
    /// Set if a policy does not exist, but the call is a repeat. Only its stored answers can then be returned, and a
    /// part that has none fails with this error.
    pub(super) missing_policy: Option<Status>,
    /// The state of the record of the call's ID, once the check has been executed.
    pub(super) record: RecordState,
}

/// The ID that a repeat names in place of its policies if it must not be executed. No policy has it.
pub(super) const NO_POLICY: PolicyId = PolicyId(0);

#[derive(Clone, Copy)]
pub(super) enum ChargeKind {
    Check { max_delay: Option<Micros>, is_refundable: bool },
    Reserve { ttl: Micros, max_delay: Option<Micros> },
}

/// The way in which a shard is asked about its part.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ask {
    Charge,
    /// A charge under the record of a request ID, by an attempt that holds the grant.
    Hold(Attempt),
    Peek,
    /// A peek whose denial is the answer to the call.
    Precheck,
}

/// The limits of one shard.
#[derive(Clone)]
pub(super) struct Part {
    /// The shard in the check's layout, which names the part's records.
    pub(super) shard: ShardId,
    /// The ring hash of the first key.
    pub(super) hash: u64,
    pub(super) limits: Vec<RoutedLimit>,
}

#[derive(Clone)]
pub(super) struct RoutedLimit {
    /// The index among the distinct limits of the request.
    pub(super) order: usize,
    pub(super) request: v1::CallerLimit,
    pub(super) is_concurrency: bool,
    /// Whether a grant takes a slot in a leaky bucket's queue, which a refund may fail to free.
    pub(super) takes_slot: bool,
    /// Whether a grant's units can make a later check start a block, which no refund ends.
    pub(super) may_block: bool,
    /// Whether a recorded total has kept the charge of a round that was rolled back.
    pub(super) is_kept: bool,
    policy: PolicyId,
    pub(super) fingerprint: Fingerprint,
}

/// A shard's decision on its part.
pub(super) type Decided = Executed<Decision>;

impl ShardedCheck {
    pub(super) fn has_permits(&self) -> bool {
        self.parts.iter().flat_map(|part| &part.limits).any(|limit| limit.is_concurrency)
    }
}

impl RoutedLimit {
    /// Returns the units to ask for.
    fn cost(&self) -> u64 {
        if quorate_core::planted!(RepeatChargesKeptLimit) {
            return self.request.cost();
        }
        if self.is_kept { 0 } else { self.request.cost() }
    }
}

impl Part {
    /// Returns whether a refund might not undo a grant's effects, so that the part is charged only after the others.
    pub(super) fn is_deferred(&self) -> bool {
        self.limits.iter().any(|limit| limit.takes_slot || limit.may_block)
    }

    pub(super) fn may_block(&self) -> bool {
        self.limits.iter().any(|limit| limit.may_block)
    }

    /// Returns each limit that `decided` reports, with its answer.
    pub(super) fn answers<'a>(
        &'a self,
        decided: &'a Decided,
    ) -> impl Iterator<Item = (&'a RoutedLimit, &'a LimitAnswer)> + 'a {
        decided.answer.limits.iter().filter_map(|answer| Some((self.limits.get(usize::from(answer.ordinal))?, answer)))
    }

    /// Returns the charges of the limits that `select` accepts, or `None` if there are none.
    pub(super) fn grant(
        &self,
        state: &ControlState,
        decided: &Decided,
        select: impl Fn(&RoutedLimit) -> bool,
    ) -> Option<v1::Grant> {
        let charged = (0..).zip(self.answers(decided)).filter(|(_, (limit, answer))| answer.charged && select(limit));
        let charges = charged.map(|(index, (limit, answer))| v1::HashedCharge {
            // A repeat names the policy that was charged, even if that is gone or another one has taken its name.
            policy: answer.policy.0,
            ring_hash: limit.fingerprint.ring,
            table_hash: state.table_secret().hash(answer.policy, limit.request.key.as_bytes()),
            cost: limit.cost(),
            kept: limit.request.cost() - limit.cost(),
            mark: mark_to_wire(answer.mark),
            caller_limit: None,
            index,
        });
        let grant = v1::Grant { receipt: Some(receipt_to_wire(&decided.receipt)), charges: charges.collect() };
        (!grant.charges.is_empty()).then_some(grant)
    }
}

/// Returns a limit of a request in the form that the client takes.
fn describe(one: &v1::CallerLimit) -> Limit<'_> {
    limit(&one.policy, one.key.as_str()).cost(one.cost.unwrap_or(1)).with_options(one.options())
}

/// Validates `limits` as the client does, fills in the default cost, and merges duplicates.
pub(super) fn normalize(limits: Vec<v1::CallerLimit>) -> Result<Vec<v1::CallerLimit>, Status> {
    let described = limits.iter().map(describe);
    described.collect::<CheckSpec<'_>>().validate().map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut merged: Vec<v1::CallerLimit> = Vec::with_capacity(limits.len());
    for one in limits {
        let cost = one.cost.unwrap_or(1);
        match merged.iter_mut().find(|other| other.policy == one.policy && other.key == one.key) {
            Some(other) => {
                other.cost = Some(other.cost() + cost);
                (other.leave_units, other.leave_ppm) = other.options().floor.max(one.options().floor).parts();
            }
            None => merged.push(v1::CallerLimit { cost: Some(cost), ..one }),
        }
    }
    Ok(merged)
}

impl ServiceCall {
    /// Requires `permission` for `limits`, which [`normalize`] has returned, and finds their policies and shards. `key`
    /// is the call's idempotency key.
    pub(super) async fn shard_check(
        &mut self,
        permission: Permission,
        limits: &[v1::CallerLimit],
        kind: ChargeKind,
        key: Option<CallId>,
    ) -> Result<ShardedCheck, Status> {
        limits.iter().try_for_each(|limit| self.access.permit(permission, &limit.policy))?;
        let missing_policy = self.find_policies(limits.iter().map(|limit| limit.policy.as_str()), key).await?;
        let limits = limits.iter().enumerate().map(|(order, limit)| {
            let mut limit = resolve(&self.state, order, limit);
            limit.takes_slot &=
                missing_policy.is_none() && (limit.request.fixed || matches!(kind, ChargeKind::Check { .. }));
            limit.may_block &= missing_policy.is_none();
            limit
        });
        let layout = self.state.layout();
        let parts = self.parts(layout, limits)?;
        Ok(ShardedCheck { parts, kind, layout, correctable_for: None, missing_policy, record: RecordState::default() })
    }

    /// Returns `check` with its limits divided among the shards of `layout`.
    pub(super) fn divide(&self, check: ShardedCheck, layout: u32) -> Result<ShardedCheck, Status> {
        if check.layout == layout {
            return Ok(check);
        }
        let mut limits: Vec<RoutedLimit> = check.parts.into_iter().flat_map(|part| part.limits).collect();
        limits.sort_by_key(|limit| limit.order);
        Ok(ShardedCheck { parts: self.parts(layout, limits.into_iter())?, layout, ..check })
    }

    fn parts(&self, layout: u32, limits: impl Iterator<Item = RoutedLimit>) -> Result<Vec<Part>, Status> {
        let mut parts: Vec<Part> = Vec::new();
        for limit in limits {
            let (hash, shard) = (limit.fingerprint.ring, self.shard_in(layout, limit.fingerprint.ring)?);
            match parts.iter_mut().find(|part| part.shard == shard) {
                Some(part) => part.limits.push(limit),
                None => parts.push(Part { shard, hash, limits: vec![limit] }),
            }
        }
        Ok(parts)
    }

    /// Fails if the service is unavailable, or if one of the policies does not exist. But if the call's `key` has been
    /// used before, returns that error instead, because the policy may have been removed since.
    pub(super) async fn find_policies(
        &mut self,
        names: impl Iterator<Item = &str> + Clone,
        key: Option<CallId>,
    ) -> Result<Option<Status>, Status> {
        let find = |state: &ControlState| names.clone().try_for_each(|name| policy_named(state, name).map(drop));
        match (self.validated(find).await, key) {
            (Ok(()), _) => Ok(None),
            (Err(status), Some(key)) if status.code() == Code::NotFound && self.is_claimed(key).await? => {
                Ok(Some(status))
            }
            (Err(status), _) => Err(status),
        }
    }

    /// Has the shard that owns the hash `to` decide `part`.
    pub(super) async fn decide(
        &self,
        check: &ShardedCheck,
        part: &Part,
        to: u64,
        ask: Ask,
        safety: RetrySafety,
        denials: Denials,
    ) -> Result<Decided, Status> {
        let policy = |limit: &RoutedLimit| if check.missing_policy.is_some() { NO_POLICY } else { limit.policy };
        let limits = Vec::from_iter(part.limits.iter().map(|limit| (policy(limit), &limit.request, limit.cost())));
        let peek = matches!(ask, Ask::Peek | Ask::Precheck);
        let mut packer = match check.kind {
            ChargeKind::Check { max_delay, .. } => pack_check(&limits, None, peek, max_delay),
            ChargeKind::Reserve { ttl, max_delay } => pack_check(&limits, Some(ttl), peek, max_delay),
        };
        if ask == Ask::Precheck {
            packer.mark_precheck();
        }
        let permits = (0..).zip(&part.limits).filter(|(_, limit)| limit.is_concurrency).map(|(index, limit)| {
            let Fingerprint { ring: ring_hash, table: table_hash } = limit.fingerprint;
            v1::HashedCharge { ring_hash, table_hash, index, ..v1::HashedCharge::default() }
        });
        let outgoing = Outgoing::new(self.frame(packer), safety).with_permits(permits.collect()).with_denials(denials);
        let outgoing = if let Ask::Hold(attempt) = ask { outgoing.with_attempt(Some(attempt)) } else { outgoing };
        let result = self.send(to, outgoing.reserving(check.correctable_for.filter(|_| !peek))).await;
        let result = result.map_err(|status| name_missing_policy(status, check.missing_policy.as_ref()));
        let mut decided =
            result.and_then(decided).map_err(|status| if peek { charged(status, false) } else { status })?;
        assert!(!peek || decided.answer.limits.iter().all(|limit| !limit.charged), "a peek has charged a limit");
        decided.lost_permits = self.confirm_lost(part, &decided).await.map_err(|status| charged(status, true))?;
        Ok(decided)
    }

    /// Returns those lost permits of a replayed grant that the owners of their keys also lack. The shard that stores the
    /// grant knows nothing of the keys on the other side of a split.
    async fn confirm_lost(&self, part: &Part, decided: &Decided) -> Result<Vec<u32>, Status> {
        let mut lost = Vec::new();
        for &ordinal in &decided.lost_permits {
            let limit = part.limits.get(ordinal as usize).ok_or_else(mismatch)?;
            let hash = limit.fingerprint.ring;
            if !decided.owned_now.contains(hash) {
                let grant =
                    part.grant(&self.state, decided, |other| other.order == limit.order).ok_or_else(mismatch)?;
                let request = self.request(keys_call::Call::Permits(grant));
                if self.ask_leader(hash, request, Repeat::Allowed).await.reply?.lost_permits.is_empty() {
                    continue;
                }
            }
            lost.push(ordinal);
        }
        Ok(lost)
    }
}

pub(super) fn decided(executed: Executed) -> Result<Decided, Status> {
    executed.narrow(|answer| match answer {
        Answer::Decision(decision) => Some(decision),
        _ => None,
    })
}

/// Replaces a shard's refusal of [`NO_POLICY`] by the error that names the policy.
pub(super) fn name_missing_policy(status: Status, missing_policy: Option<&Status>) -> Status {
    missing_policy.filter(|_| status.code() == Code::NotFound).cloned().unwrap_or(status)
}

/// Resolves a limit. If its policy does not exist, only the ring hash has a meaning.
fn resolve(state: &ControlState, order: usize, limit: &v1::CallerLimit) -> RoutedLimit {
    let found = policy_named(state, &limit.policy).ok();
    let policy = found.map_or(NO_POLICY, |policy| policy.id);
    let is_leaky = |policy: &PolicyDef| matches!(policy.algorithm, AlgorithmDef::LeakyBucket { .. });
    let charged = found.filter(|policy| policy.mode != Mode::Disabled && limit.cost() > 0);
    RoutedLimit {
        order,
        request: limit.clone(),
        is_kept: false,
        is_concurrency: found.is_some_and(|policy| policy.algorithm.is_concurrency()),
        takes_slot: charged.is_some_and(is_leaky),
        may_block: charged.is_some_and(|policy| policy.block_for.is_some()),
        policy,
        fingerprint: Fingerprint::new(&state.ring_secret(), &state.table_secret(), policy, limit.key.as_bytes()),
    }
}
