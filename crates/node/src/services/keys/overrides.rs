//! Sets, removes and lists overrides, which live in the shards that own their keys.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use quorate_core::{Answer, Micros, Stamp};
use quorate_proto::convert::keys::{ShardView, check_override, check_overrides, complete_override, page_size};
use quorate_proto::convert::{override_from_wire, refusal_to_wire};
use quorate_proto::v1::{self, ErrorCode, keys_call};
use tonic::Status;

use super::batch::{Audited, Batch, all_or_error};
use super::invalid;
use super::paging::Remaining;
use crate::auth::{Action, Permission};
use crate::control::{ControlState, Feature};
use crate::services::forward::policy_named;
use crate::services::forward::{Changed, Served, ServiceCall, ShardLeader};
use crate::services::node_command::range_to_wire;

impl Batch for v1::OverrideSetRequest {
    type Change = v1::OverrideChange;
    const NOUN: &str = "overrides";

    fn keys(&self) -> Vec<&str> {
        self.overrides.iter().map(|wire| wire.key.as_str()).collect()
    }

    fn part(&self, indexes: &[usize]) -> keys_call::Call {
        let overrides = indexes.iter().map(|at| self.overrides[*at].clone()).collect();
        keys_call::Call::Overrides(v1::OverrideSetRequest {
            overrides,
            top_up: self.top_up,
            dry_run: self.dry_run,
            ..Self::default()
        })
    }

    fn outcome(reply: &v1::KeysReply, nth: usize) -> Option<Result<v1::OverrideChange, &v1::Error>> {
        let outcome = reply.changes.get(nth)?;
        outcome.error.as_ref().map(Err).or_else(|| outcome.change.clone().map(Ok))
    }
}

impl ServiceCall {
    pub(super) async fn set_overrides(
        self,
        request: v1::OverrideSetRequest,
    ) -> Result<v1::OverrideSetResponse, Status> {
        self.write_overrides(request.merged(), Action::OverrideSet, validate).await
    }

    pub(super) async fn remove_overrides(
        self,
        request: v1::OverrideRemoveRequest,
    ) -> Result<v1::OverrideRemoveResponse, Status> {
        let has_policy = |state: &ControlState, wire: &v1::KeyOverride| policy_named(state, &wire.policy).map(drop);
        self.write_overrides(request.into(), Action::OverrideRemove, has_policy).await.map(Into::into)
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

    /// Validates the overrides, sends each shard its own, and audits those that changed.
    async fn write_overrides(
        mut self,
        request: v1::OverrideSetRequest,
        action: Action,
        validate_one: fn(&ControlState, &v1::KeyOverride) -> Result<(), Status>,
    ) -> Result<v1::OverrideSetResponse, Status> {
        check_overrides(&request.overrides, |policy| self.access.permit(Permission::Override, policy))?;
        let validate_all =
            |state: &ControlState| request.overrides.iter().try_for_each(|wire| validate_one(state, wire));
        self.validated(validate_all).await?;
        let resolved = self.resolve_ends(request.clone()).await?;
        let written = self.write(&resolved).await?;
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
        Ok(v1::OverrideSetResponse { changes: all_or_error::<v1::OverrideSetRequest>(written, request.dry_run)? })
    }

    pub(super) async fn list_overrides(
        mut self,
        request: v1::OverrideListRequest,
    ) -> Result<v1::OverrideListResponse, Status> {
        self.optional_policy(&request.policy).await?;
        let mut remaining = Remaining::from_token(&request.page_token)?;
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

impl ShardLeader<'_> {
    /// Sets the overrides of `request`, and removes those that have no numbers.
    pub(crate) async fn write_overrides(&self, request: v1::OverrideSetRequest) -> Served {
        let now = self.time()?.stamp;
        let (mut changes, mut commands) = (Vec::new(), Vec::new());
        for (place, wire) in (0..).zip(request.overrides) {
            let policy = self.policy(&wire.policy)?;
            let foreseen = self.read_key(&wire.key.clone(), |view| {
                ShardView { now, ..view }.preview_override(policy, wire, request.top_up).map_err(invalid)
            });
            let (command, change) = match foreseen {
                Err(moved) if moved.code() == ErrorCode::WrongShard => {
                    changes.push(v1::OverrideOutcome { change: None, error: Some(moved) });
                    continue;
                }
                foreseen => foreseen?,
            };
            // Only the leader lease shows that the override is still what was read, and only the log stops another attempt.
            let needs_entry = change.current != change.previous || !self.reader().has_lease() || self.request.is_resend;
            if needs_entry && !request.dry_run {
                commands.push((place, command));
            }
            changes.push(v1::OverrideOutcome { change: Some(change), error: None });
        }
        for Changed { place, answer, is_new } in self.change_once(commands).await? {
            let Some(v1::OverrideOutcome { change: Some(change), error }) = changes.get_mut(place) else { continue };
            match answer {
                _ if !is_new => change.previous.clone_from(&change.current),
                Answer::Refused(refusal) => *error = Some(refusal_to_wire(&refusal)),
                answer => complete_override(change, &answer),
            }
        }
        Ok(v1::KeysReply { changes, ..Default::default() })
    }

    /// Returns one page of the shard's overrides. Its tokens are the shard's cursors.
    pub(crate) fn list_overrides(&self, request: &v1::OverrideListRequest) -> Served {
        let now = self.time()?.stamp;
        let max = page_size(request.page_size) as usize;
        self.read(|view| {
            let (overrides, next_page_token) = match view.shard.policy_defs().named(&request.policy) {
                None if !request.policy.is_empty() => Default::default(),
                policy => ShardView { now, ..view }.overrides(policy.map(|it| it.id), &request.page_token, max),
            };
            let page = Some(v1::OverrideListResponse { overrides, next_page_token });
            Ok(v1::KeysReply { page, current_range: Some(range_to_wire(view.shard.arc())), ..Default::default() })
        })
    }
}

fn validate(state: &ControlState, wire: &v1::KeyOverride) -> Result<(), Status> {
    if wire.plan.is_some() {
        let allowed = Feature::OVERRIDE_PLANS.ensure_allowed(state.cluster_version);
        allowed.map_err(|disabled| Status::failed_precondition(disabled.to_string()))?;
    }
    check_override(state.policy_defs(), wire)
}

/// Describes an override for the audit log. A removal has no description.
fn describe(wire: &v1::KeyOverride, now: Stamp) -> String {
    let Ok(value) = override_from_wire(wire) else { return String::new() };
    let mut parts: Vec<String> =
        value.settings().into_iter().map(|(name, value)| format!("{name} = {value}")).collect();
    let whole_seconds = |us: i64| Micros((us + 500_000).max(0) / 1_000_000 * 1_000_000);
    let lifetime = wire.lifetime_us.or(value.until.map(|until| until.0 - now.0));
    parts.extend(lifetime.map(|us| format!("ends in {}", whole_seconds(us))));
    parts.extend(value.plan.as_ref().map(|plan| format!("plan = {plan:?}")));
    parts.extend((!value.reason.is_empty()).then(|| format!("reason: {}", value.reason)));
    parts.join(", ")
}
