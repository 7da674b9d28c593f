//! Sets, removes and lists overrides, which live in the shards that own their keys.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use quorate_core::{Micros, Stamp, reasons};
use quorate_proto::convert::override_from_wire;
use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use super::batch::{Audited, Batch, all_or_error, check_count};
use super::check_key;
use super::paging::{Remaining, page_size};
use crate::auth::{Action, Permission};
use crate::control::{ControlState, Feature};
use crate::services::forward::Attempt;
use crate::services::forward::{Call, policy_named, require_feature, require_upgrade};

impl Batch for v1::OverrideSetRequest {
    type Change = v1::OverrideChange;
    const NOUN: &str = "overrides";

    fn keys(&self) -> Vec<&str> {
        self.overrides.iter().map(|wire| wire.key.as_str()).collect()
    }

    fn part(&self, indexes: &[usize]) -> keys_call::Call {
        let overrides = indexes.iter().map(|at| self.overrides[*at].clone()).collect();
        keys_call::Call::Overrides(v1::OverrideSetRequest { overrides, top_up: self.top_up, dry_run: self.dry_run })
    }

    fn outcome(reply: &v1::KeysReply, nth: usize) -> Option<Result<v1::OverrideChange, &v1::Error>> {
        let outcome = reply.changes.get(nth)?;
        outcome.error.as_ref().map(Err).or_else(|| outcome.change.clone().map(Ok))
    }
}

impl Call {
    pub(super) async fn set_overrides(
        mut self,
        request: v1::OverrideSetRequest,
        attempt: Attempt,
    ) -> Result<v1::OverrideSetResponse, Status> {
        self.check_keys(&request.overrides)?;
        request.overrides.iter().try_for_each(check_lifetime)?;
        let validate = |state: &ControlState| {
            require_upgrade(state, "overrides")?;
            request.overrides.iter().try_for_each(|wire| validate(state, wire))
        };
        self.validated(validate).await?;
        Ok(v1::OverrideSetResponse { changes: self.write_overrides(request, Action::OverrideSet, &attempt).await? })
    }

    pub(super) async fn remove_overrides(
        mut self,
        request: v1::OverrideRemoveRequest,
        attempt: Attempt,
    ) -> Result<v1::OverrideRemoveResponse, Status> {
        let without_numbers = |v1::NamedKey { policy, key }| v1::KeyOverride { policy, key, ..Default::default() };
        let overrides: Vec<_> = request.keys.into_iter().map(without_numbers).collect();
        self.check_keys(&overrides)?;
        let validate = |state: &ControlState| {
            require_upgrade(state, "overrides")?;
            overrides.iter().try_for_each(|wire| policy_named(state, &wire.policy).map(drop))
        };
        self.validated(validate).await?;
        let changes = self
            .write_overrides(
                v1::OverrideSetRequest { overrides, ..Default::default() },
                Action::OverrideRemove,
                &attempt,
            )
            .await?;
        Ok(v1::OverrideRemoveResponse { removed: changes.iter().map(|change| change.previous.is_some()).collect() })
    }

    /// Checks the number of overrides, their keys, and the caller's rights.
    fn check_keys(&self, overrides: &[v1::KeyOverride]) -> Result<(), Status> {
        check_count(overrides.len(), "overrides")?;
        let mut seen = BTreeSet::new();
        for wire in overrides {
            self.access.permit(Permission::Override, &wire.policy)?;
            check_key(&wire.key)?;
            if !seen.insert((&wire.policy, &wire.key)) {
                return Err(invalid(wire, "it appears twice in the request; keep one"));
            }
        }
        Ok(())
    }

    /// Replaces each lifetime by an end time, counted from the time of the key's shard.
    async fn resolve_ends(&self, mut request: v1::OverrideSetRequest) -> Result<v1::OverrideSetRequest, Status> {
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        for wire in request.overrides.iter_mut().filter(|wire| wire.lifetime_us.is_some()) {
            by_shard.entry(self.shard_of(&wire.key)?.id).or_default().push(wire);
        }
        let hashes: Vec<u64> = by_shard.values().map(|overrides| self.hash_of(&overrides[0].key)).collect();
        let times = try_join_all(hashes.into_iter().map(|hash| self.shard_time(hash))).await?;
        for (overrides, now) in by_shard.into_values().zip(times) {
            for wire in overrides {
                wire.until_us = wire.lifetime_us.take().map(|lifetime| now.0.saturating_add(lifetime));
                validate(&self.state, wire)?;
            }
        }
        Ok(request)
    }

    /// Sends each shard its overrides, and audits those that changed.
    async fn write_overrides(
        &mut self,
        request: v1::OverrideSetRequest,
        action: Action,
        attempt: &Attempt,
    ) -> Result<Vec<v1::OverrideChange>, Status> {
        let resolved = self.resolve_ends(request.clone()).await?;
        let written = self.write(&resolved, attempt).await?;
        let changed = request.overrides.iter().zip(&written).filter(|(_, one)| {
            !request.dry_run && (one.had_lost_attempt || one.change.as_ref().is_ok_and(|it| it.current != it.previous))
        });
        self.audit_changes(
            action,
            changed.map(|(wire, one)| Audited {
                target: &wire.policy,
                key: &wire.key,
                detail: describe(wire, self.now()),
                is_confirmed: one.change.is_ok(),
            }),
        );
        all_or_error::<v1::OverrideSetRequest>(written, request.dry_run)
    }

    pub(super) async fn list_overrides(
        mut self,
        request: v1::OverrideListRequest,
    ) -> Result<v1::OverrideListResponse, Status> {
        self.optional_policy(&request.policy).await?;
        let mut remaining = Remaining::from_token(&request.page_token)?;
        if require_upgrade(&self.state, "overrides").is_err() {
            return Ok(v1::OverrideListResponse::default());
        }
        let (page_size, scope) = (page_size(request.page_size), self.access.scope());
        let ask = |page_token| {
            self.request(keys_call::Call::List(v1::OverrideListRequest { page_size, page_token, ..request.clone() }))
        };
        let take = |reply: v1::KeysReply| {
            let mut page = reply.page.unwrap_or_default();
            page.overrides.retain(|one| scope.covers(&one.policy));
            (page.overrides, page.next_page_token)
        };
        let overrides = self.page(&mut remaining, page_size, ask, take).await?;
        Ok(v1::OverrideListResponse { overrides, next_page_token: remaining.to_token().into() })
    }
}

fn check_lifetime(wire: &v1::KeyOverride) -> Result<(), Status> {
    let Some(lifetime) = wire.lifetime_us else { return Ok(()) };
    if wire.until_us.is_some() {
        return Err(invalid(wire, "it has both an end time and a lifetime; give one"));
    }
    if lifetime <= 0 {
        return Err(invalid(wire, &format!("its lifetime is {}; give one above 0", Micros(lifetime))));
    }
    Ok(())
}

fn validate(state: &ControlState, wire: &v1::KeyOverride) -> Result<(), Status> {
    let policy = policy_named(state, &wire.policy)?;
    let value = override_from_wire(wire).map_err(|problem| invalid(wire, &problem.to_string()))?;
    if value.anchor.is_some() {
        require_feature(state, Feature::ANCHORS)?;
    }
    if policy.excludes_override(&value) {
        return Err(invalid(wire, reasons::WINDOW_UNDER_CREDITS));
    }
    policy.validate_override(&value).map_err(|problems| invalid(wire, &problems.to_string()))
}

fn invalid(wire: &v1::KeyOverride, problem: &str) -> Status {
    let policy: String = wire.policy.chars().take(quorate_core::caps::POLICY_NAME_BYTES).collect();
    Status::invalid_argument(format!("invalid override of key {:?} under policy {policy:?}: {problem}", wire.key))
}

/// Describes an override for the audit log. A removal has no description.
fn describe(wire: &v1::KeyOverride, now: Stamp) -> String {
    let Ok(value) = override_from_wire(wire) else { return String::new() };
    let mut parts: Vec<String> =
        value.settings().into_iter().map(|(name, value)| format!("{name} = {value}")).collect();
    let whole_seconds = |us: i64| Micros((us + 500_000).max(0) / 1_000_000 * 1_000_000);
    let lifetime = wire.lifetime_us.or(value.until.map(|until| until.0 - now.0));
    parts.extend(lifetime.map(|us| format!("ends in {}", whole_seconds(us))));
    parts.extend((!value.reason.is_empty()).then(|| format!("reason: {}", value.reason)));
    parts.join(", ")
}
