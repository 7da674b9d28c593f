//! Changes overrides, blocks and plans, and reads usage, as the `Keys` and `Plans` services of a real node do.

use std::sync::Arc;

use quorate_core::PlanChange;
use quorate_core::caps::KEY_BYTES;
use quorate_core::{Answer, Assign, Cursor, Fingerprint, PolicyDef, PolicyId, Refusal, ShardCommand, reasons};
use quorate_proto::convert::{preview_to_wire, selects_usage};

use super::Nodes;
use super::state::{ClusterState, NODES, RING, TABLE};
use crate::admin::PlanChangeResult;
use crate::admin::{KeyOverride, KeyUsage, NewOverride, Unblocked, UsageQuery};
use crate::error::{Error, ErrorKind};
use crate::time::to_micros;

impl Nodes {
    /// Sets a key's override, and tops up a token bucket whose capacity grows.
    ///
    /// # Errors
    /// Fails if the policy does not exist or the override is invalid.
    pub fn set_override(&self, new: NewOverride) -> Result<(), Error> {
        let NewOverride { policy: name, mut value, lifetime } = new;
        let mut state = self.lock();
        let unknown = || Error::unknown_policy(&name);
        let (policy, key) = state.fingerprint(&name, &value.key).ok_or_else(unknown)?;
        value.until = lifetime.map(|lifetime| state.clock.stamp().saturating_add(to_micros(lifetime))).or(value.until);
        state
            .policy(&name)
            .ok_or_else(unknown)?
            .validate_override(&value)
            .map_err(|problems| Error::invalid(format!("invalid override of policy {name:?}: {problems}")))?;
        state
            .operate(key.ring, ShardCommand::SetOverride { policy, key, value: Arc::new(value), top_up: true })
            .map(drop)
    }

    /// Removes a key's override, and returns whether it had one.
    ///
    /// # Errors
    /// Fails if the policy does not exist.
    pub fn remove_override(&self, policy: &str, key: &str) -> Result<bool, Error> {
        let mut state = self.lock();
        let (policy, key) = state.fingerprint(policy, key).ok_or_else(|| Error::unknown_policy(policy))?;
        Ok(state.operate(key.ring, ShardCommand::RemoveOverride { policy, key })? == Some(Answer::Undone(1)))
    }

    /// Returns the overrides in force, of all policies or of one, sorted by policy and key.
    pub(crate) fn list_overrides(&self, name: Option<&str>) -> Result<Vec<KeyOverride>, Error> {
        let state = self.lock();
        let policy = state.optional_policy(name)?;
        let mut all: Vec<KeyOverride> = Vec::new();
        for fake_shard in state.shards.values() {
            let mut next = Some(Cursor::default());
            while let Some(from) = next {
                let page = fake_shard.shard.overrides(state.clock.stamp(), policy, from, usize::MAX);
                all.extend(page.overrides.into_iter().filter_map(|(id, value)| {
                    Some(KeyOverride {
                        policy: state.policies.get(id)?.name.clone(),
                        value: Arc::unwrap_or_clone(value),
                    })
                }));
                next = page.next;
            }
        }
        all.sort_by(|one, other| (&one.policy, &one.value.key).cmp(&(&other.policy, &other.value.key)));
        Ok(all)
    }

    pub(crate) fn unblock(&self, policy: &str, key: &str) -> Result<Unblocked, Error> {
        let mut state = self.lock();
        let (policy, key) = state.fingerprint(policy, key).ok_or_else(|| Error::unknown_policy(policy))?;
        let answer = state.operate(key.ring, ShardCommand::unblock(policy, key))?;
        Ok(Unblocked { was_blocked: answer == Some(Answer::Undone(1)) })
    }

    /// Changes a key's plan, and tops up a token bucket whose capacity grows with an assignment.
    pub(crate) fn change_plan(&self, change: PlanChange) -> Result<PlanChangeResult, Error> {
        let top_up = change.assignment().is_some();
        let command = Assign::new(&RING, &TABLE, change).with_top_up(top_up);
        let mut state = self.lock();
        let shard = &state.fake_shard(command.ring_hash()).expect("every key has a shard").shard;
        let (result, stores) = preview_to_wire(shard, state.clock.stamp(), &command).map_err(refused)?;
        if stores {
            state.operate(command.ring_hash(), command.into())?;
        }
        PlanChangeResult::from_wire(result)
    }

    /// Returns a key's ended windows, and then its running one.
    pub(crate) fn usage(&self, name: &str, text: &str) -> Result<Vec<KeyUsage>, Error> {
        let state = self.lock();
        let &PolicyDef { id: policy, credits, .. } = state.recording_policy(name)?;
        let key = Fingerprint::new(&RING, &TABLE, policy, text.as_bytes());
        let shard = state.fake_shard(key.ring).map(|fake_shard| &fake_shard.shard);
        let windows = shard.and_then(|shard| shard.key_usage(state.clock.stamp(), policy, key, text.as_bytes()));
        Ok(windows.into_iter().flatten().map(|window| KeyUsage::from_core(window, credits)).collect())
    }

    /// Returns the windows that `query` selects, ordered by key and start.
    pub(crate) fn list_usage(&self, query: &UsageQuery) -> Result<Vec<KeyUsage>, Error> {
        let state = self.lock();
        let policy = state.recording_policy(&query.policy)?;
        // Ended windows can name a plan that has been removed since.
        if let Some(plan) = &query.plan
            && !query.ended
            && !state.policies.plans().contains(plan.as_str())
        {
            return Err(Error::new(ErrorKind::NotFound, format!("no plan is named {plan:?}")));
        }
        let request = query.to_wire(None);
        let now = state.clock.stamp();
        let key = |text: &[u8]| Fingerprint::new(&RING, &TABLE, policy.id, text);
        let mut windows = Vec::new();
        for fake_shard in state.shards.values() {
            let mut next = Some(Cursor::default());
            while let Some(from) = next {
                let mut page = fake_shard.shard.recorded_usage(now, policy.id, from, usize::MAX);
                page.items
                    .retain(|it| !it.is_closing && selects_usage(&request, &fake_shard.shard, now, policy, it, key));
                windows.extend(page.items.into_iter().map(|window| KeyUsage::from_core(window, policy.credits)));
                next = page.next;
            }
        }
        windows.sort_by(|one, other| (&one.key, one.start).cmp(&(&other.key, other.start)));
        Ok(windows)
    }

    /// Fails if all nodes are down, a shard has no leader, or requests are being held.
    pub(crate) fn ensure_available(&self) -> Result<(), Error> {
        let state = self.lock();
        let (kind, problem) = if (1..=NODES).all(|node| state.down.contains(&node)) {
            (ErrorKind::Unavailable, "no node is reachable")
        } else if state.shards.values().any(|fake_shard| fake_shard.leader == 0) {
            (ErrorKind::Unavailable, "a shard has no leader")
        } else if state.held.is_some() {
            (ErrorKind::Deadline, "the cluster does not respond")
        } else {
            return Ok(());
        };
        Err(Error::new(kind, format!("{problem}; nothing was changed")).charged(false))
    }
}

pub(super) fn refused(refusal: Refusal) -> Error {
    let kind = match refusal {
        Refusal::Invalid(reasons::STALE_REVISION) => ErrorKind::StaleRevision,
        Refusal::Invalid(reasons::ERASE_NEEDS_FORCE) => ErrorKind::NeedsForce,
        _ => ErrorKind::Invalid,
    };
    Error::new(kind, refusal.to_string())
}

pub(super) fn validate_key(key: &str) -> Result<(), Error> {
    if (1..=KEY_BYTES).contains(&key.len()) {
        return Ok(());
    }
    Err(Error::invalid(format!("a key must have 1 to {KEY_BYTES} bytes, not {}", key.len())))
}

impl ClusterState {
    /// Returns the ID of the policy that a call is limited to. As on the wire, an empty name is none.
    pub(super) fn optional_policy(&self, name: Option<&str>) -> Result<Option<PolicyId>, Error> {
        match name {
            None | Some("") => Ok(None),
            Some(name) => Ok(Some(self.policy(name).ok_or_else(|| Error::unknown_policy(name))?.id)),
        }
    }

    fn recording_policy(&self, name: &str) -> Result<&PolicyDef, Error> {
        let policy = self.policy(name).ok_or_else(|| Error::unknown_policy(name))?;
        if !policy.record_usage {
            return Err(Error::invalid(format!("policy {name:?} does not record usage; set record_usage = true")));
        }
        Ok(policy)
    }

    /// Applies `command` on the shard that owns `ring_hash`.
    pub(super) fn operate(&mut self, ring_hash: u64, command: ShardCommand) -> Result<Option<Answer>, Error> {
        let (stamp, commands) = (self.clock.stamp(), vec![(0, command)]);
        let fake_shard = self.shards.get_mut(&self.ring.shard_of(ring_hash).0);
        match fake_shard
            .and_then(|fake_shard| fake_shard.apply(stamp, None, commands).pop())
            .map(|result| result.answer)
        {
            Some(Answer::Refused(refusal)) => Err(refused(refusal)),
            answer => Ok(answer),
        }
    }
}
