//! Sets, removes and lists overrides, which live in the shards that own their keys.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::join_all;
use quorate_core::{Micros, OverrideCursor, ShardId, Stamp};
use quorate_proto::convert::override_from_wire;
use quorate_proto::v1::{self, ErrorCode, keys_call};
use tonic::Status;

use super::check_key;
use crate::auth::{Action, Permission};
use crate::caps;
use crate::control::ControlState;
use crate::services::admin::Cluster;
use crate::services::forward::errors::{mismatch, refusal};
use crate::services::forward::{Call, Repeat, UNCONFIRMED, policy_named, require_upgrade};

/// The outcome of one override of a request.
#[derive(Clone)]
struct Written {
    change: Result<v1::OverrideChange, Status>,
    /// True if an attempt that got no answer may have made the change.
    had_lost_attempt: bool,
}

impl<C: Cluster> Call<C> {
    pub(super) async fn set_overrides(
        mut self,
        mut request: v1::OverrideSetRequest,
    ) -> Result<v1::OverrideSetResponse, Status> {
        self.check_keys(&request.overrides)?;
        let now = self.now();
        request.overrides.iter_mut().try_for_each(|wire| resolve_end(wire, now))?;
        let validate = |state: &ControlState| {
            require_upgrade(state, "overrides")?;
            request.overrides.iter().try_for_each(|wire| validate(state, wire))
        };
        self.validated(validate).await?;
        Ok(v1::OverrideSetResponse { changes: self.write(request, Action::OverrideSet).await? })
    }

    pub(super) async fn remove_overrides(
        mut self,
        request: v1::OverrideRemoveRequest,
    ) -> Result<v1::OverrideRemoveResponse, Status> {
        let without_numbers = |v1::NamedKey { policy, key }| v1::KeyOverride { policy, key, ..Default::default() };
        let overrides: Vec<_> = request.keys.into_iter().map(without_numbers).collect();
        self.check_keys(&overrides)?;
        let validate = |state: &ControlState| {
            require_upgrade(state, "overrides")?;
            overrides.iter().try_for_each(|wire| policy_named(state, &wire.policy).map(drop))
        };
        self.validated(validate).await?;
        let changes =
            self.write(v1::OverrideSetRequest { overrides, ..Default::default() }, Action::OverrideRemove).await?;
        Ok(v1::OverrideRemoveResponse { removed: changes.iter().map(|change| change.previous.is_some()).collect() })
    }

    /// Checks the number of overrides, their keys, and the caller's rights.
    fn check_keys(&self, overrides: &[v1::KeyOverride]) -> Result<(), Status> {
        let (count, max) = (overrides.len(), caps::OVERRIDES_PER_CALL);
        if !(1..=max).contains(&count) {
            return Err(Status::invalid_argument(format!("the request has {count} overrides; send 1 to {max}")));
        }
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

    /// Sends each shard its part of the overrides at `indexes`. Returns the indexes of those that a split has moved.
    async fn send_overrides(
        &self,
        request: &v1::OverrideSetRequest,
        indexes: Vec<usize>,
        written: &mut [Written],
    ) -> Result<Vec<usize>, Status> {
        let mut by_shard: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
        for at in indexes {
            by_shard.entry(self.shard_of(&request.overrides[at].key)?.id).or_default().push(at);
        }
        let calls = by_shard.values().map(|indexes| {
            let overrides: Vec<_> = indexes.iter().map(|at| request.overrides[*at].clone()).collect();
            let hash = self.hash_of(&overrides[0].key);
            let part = v1::OverrideSetRequest { overrides, top_up: request.top_up, dry_run: request.dry_run };
            self.ask_leader(hash, self.request(keys_call::Call::Overrides(part)), Repeat::Allowed)
        });
        let mut moved = Vec::new();
        for (indexes, routed) in by_shard.values().zip(join_all(calls).await) {
            for (nth, &at) in indexes.iter().enumerate() {
                written[at].had_lost_attempt |= routed.had_lost_attempt;
                written[at].change =
                    routed.reply.as_ref().map_err(Status::clone).and_then(|reply| match reply.changes.get(nth) {
                        Some(v1::OverrideOutcome { error: Some(error), .. })
                            if error.code() == ErrorCode::WrongShard =>
                        {
                            moved.push(at);
                            Err(Status::unavailable("the key's shard is being split; retry"))
                        }
                        Some(v1::OverrideOutcome { error: Some(error), .. }) => Err(refusal(error)),
                        outcome => outcome.and_then(|outcome| outcome.change.clone()).ok_or_else(mismatch),
                    });
            }
        }
        Ok(moved)
    }

    /// Sends each shard its overrides, and audits those that changed.
    async fn write(
        &mut self,
        request: v1::OverrideSetRequest,
        action: Action,
    ) -> Result<Vec<v1::OverrideChange>, Status> {
        let mut written = vec![Written { change: Err(mismatch()), had_lost_attempt: false }; request.overrides.len()];
        let mut unsent: Vec<usize> = (0..written.len()).collect();
        loop {
            unsent = self.send_overrides(&request, unsent, &mut written).await?;
            if unsent.is_empty() || self.await_layout(self.state.layout() + 1).await.is_err() {
                break;
            }
        }
        if !request.dry_run {
            self.audit_overrides(&request.overrides, &written, action);
        }
        let (count, done) = (written.len(), written.iter().filter(|one| one.change.is_ok()).count());
        written.into_iter().map(|one| one.change).collect::<Result<_, _>>().map_err(|status| {
            if done == 0 || request.dry_run {
                return status;
            }
            Status::new(status.code(), format!("only {done} of {count} overrides were changed: {}", status.message()))
        })
    }

    fn audit_overrides(&self, overrides: &[v1::KeyOverride], written: &[Written], action: Action) {
        let mut by_policy: BTreeMap<&str, Vec<(&v1::KeyOverride, bool)>> = BTreeMap::new();
        for (wire, Written { change, had_lost_attempt }) in overrides.iter().zip(written) {
            if *had_lost_attempt || change.as_ref().is_ok_and(|change| change.current != change.previous) {
                by_policy.entry(&wire.policy).or_default().push((wire, change.is_ok()));
            }
        }
        let note = |detail: String, is_confirmed: bool| match (is_confirmed, detail.is_empty()) {
            (true, _) => detail,
            (false, true) => UNCONFIRMED.to_owned(),
            (false, false) => format!("{UNCONFIRMED}; {detail}"),
        };
        for (policy, changed) in by_policy {
            // A large file must not push everything else out of the bounded audit log.
            if changed.len() > caps::OVERRIDES_AUDITED_SINGLY {
                let is_confirmed = changed.iter().all(|(_, is_confirmed)| *is_confirmed);
                self.access.audit(action, policy, b"", &note(format!("{} keys", changed.len()), is_confirmed));
                continue;
            }
            for (wire, is_confirmed) in changed {
                self.access.audit(action, policy, wire.key.as_bytes(), &note(describe(wire, self.now()), is_confirmed));
            }
        }
    }

    /// Returns one page. A page token is the ID of a shard, followed by that shard's cursor if it has been started.
    ///
    /// A child has a higher ID than its parent, so a split between two pages omits no override, but may repeat some.
    pub(super) async fn list_overrides(
        mut self,
        request: v1::OverrideListRequest,
    ) -> Result<v1::OverrideListResponse, Status> {
        self.optional_policy(&request.policy).await?;
        let (mut first, mut cursor) = match request.page_token.split_first_chunk() {
            None if request.page_token.is_empty() => (ShardId(0), Bytes::new()),
            Some((shard, cursor)) if cursor.is_empty() || OverrideCursor::from_bytes(cursor).is_some() => {
                (ShardId(u32::from_be_bytes(*shard)), Bytes::copy_from_slice(cursor))
            }
            _ => return Err(Status::invalid_argument("invalid `page_token`; send the previous page's unchanged")),
        };
        let mut page = v1::OverrideListResponse::default();
        if require_upgrade(&self.state, "overrides").is_err() {
            return Ok(page);
        }
        let max = caps::OVERRIDES_PER_CALL;
        let size = if request.page_size == 0 { max } else { max.min(request.page_size as usize) };
        let (half_time, scope) = (self.time_left() / 2, self.access.scope());
        while let Some(shard) = self.state.shards.iter().filter(|shard| shard.id >= first).min_by_key(|shard| shard.id)
        {
            let (id, range) = (shard.id, shard.arc);
            if page.overrides.len() >= size || self.time_left() < half_time {
                page.next_page_token = [&id.0.to_be_bytes()[..], &cursor[..]].concat().into();
                break;
            }
            let (policy, page_size) = (request.policy.clone(), (size - page.overrides.len()) as u32);
            let part = keys_call::Call::List(v1::OverrideListRequest { policy, page_size, page_token: cursor.clone() });
            let reply = self.ask_leader(range.start, self.request(part), Repeat::Allowed).await.reply?;
            if reply.current_range.is_some_and(|read| read.last < range.end_inclusive) {
                self.await_layout(self.state.layout() + 1).await?;
                continue;
            }
            let part = reply.page.ok_or_else(mismatch)?;
            page.overrides.extend(part.overrides.into_iter().filter(|one| scope.covers(&one.policy)));
            cursor = part.next_page_token;
            if cursor.is_empty() {
                first = ShardId(id.0.saturating_add(1));
            }
        }
        Ok(page)
    }
}

/// Replaces an override's lifetime by its end time. An end time that has passed removes the key's override.
fn resolve_end(wire: &mut v1::KeyOverride, now: Stamp) -> Result<(), Status> {
    let Some(lifetime) = wire.lifetime_us.take() else { return Ok(()) };
    if wire.until_us.is_some() {
        return Err(invalid(wire, "it has both an end time and a lifetime; give one"));
    }
    if lifetime <= 0 {
        return Err(invalid(wire, &format!("its lifetime is {}; give one above 0", Micros(lifetime))));
    }
    wire.until_us = Some(now.0.saturating_add(lifetime));
    Ok(())
}

fn validate(state: &ControlState, wire: &v1::KeyOverride) -> Result<(), Status> {
    let policy = policy_named(state, &wire.policy)?;
    let value = override_from_wire(wire).map_err(|problem| invalid(wire, &problem.to_string()))?;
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
    parts.extend(value.until.map(|until| format!("ends in {}", whole_seconds(until.0 - now.0))));
    parts.extend((!value.reason.is_empty()).then(|| format!("reason: {}", value.reason)));
    parts.join(", ")
}
