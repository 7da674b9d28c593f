//! Changes overrides and plans, and reads usage, as the `Keys` and `Plans` services of a real node do.

use std::sync::Arc;

use quorate_core::PlanChange;
use quorate_core::{Answer, Assign, Fingerprint, PolicyId, ShardCommand};
use quorate_proto::convert::preview_to_wire;

use super::Nodes;
use super::state::{ClusterState, RING, TABLE};
use crate::admin::PlanChangeResult;
use crate::admin::{KeyUsage, NewOverride};
use crate::error::Error;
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
        state.operate(key, ShardCommand::SetOverride { policy, key, value: Arc::new(value), top_up: true }).map(drop)
    }

    /// Removes a key's override, and returns whether it had one.
    ///
    /// # Errors
    /// Fails if the policy does not exist.
    pub fn remove_override(&self, policy: &str, key: &str) -> Result<bool, Error> {
        let mut state = self.lock();
        let (policy, key) = state.fingerprint(policy, key).ok_or_else(|| Error::unknown_policy(policy))?;
        Ok(state.operate(key, ShardCommand::RemoveOverride { policy, key })? == Some(Answer::Undone(1)))
    }

    /// Changes a key's plan, and tops up a token bucket whose capacity grows with an assignment.
    pub(crate) fn change_plan(&self, change: PlanChange) -> Result<PlanChangeResult, Error> {
        let top_up = change.assignment().is_some();
        let command = Assign::new(&RING, &TABLE, change).with_top_up(top_up);
        let key = command.fingerprint_under(PolicyId(0));
        let mut state = self.lock();
        let shard = &state.fake_shard(&key).expect("every key has a shard").shard;
        let (result, stores) =
            preview_to_wire(shard, state.clock.stamp(), &command).map_err(|it| Error::invalid(it.to_string()))?;
        if stores {
            state.operate(key, command.into())?;
        }
        PlanChangeResult::from_wire(result)
    }

    /// Returns a key's ended windows, and then its running one.
    pub(crate) fn usage(&self, name: &str, text: &str) -> Result<Vec<KeyUsage>, Error> {
        let state = self.lock();
        let (policy, key) = state.fingerprint(name, text).ok_or_else(|| Error::unknown_policy(name))?;
        if state.policy(name).is_some_and(|policy| !policy.record_usage) {
            return Err(Error::invalid(format!("policy {name:?} does not record usage; set record_usage = true")));
        }
        let shard = state.fake_shard(&key).map(|fake_shard| &fake_shard.shard);
        let windows = shard.and_then(|shard| shard.key_usage(state.clock.stamp(), policy, key, text.as_bytes()));
        Ok(windows.into_iter().flatten().map(KeyUsage::from_core).collect())
    }
}

impl ClusterState {
    /// Applies `command` on the shard that owns `key`.
    fn operate(&mut self, key: Fingerprint, command: ShardCommand) -> Result<Option<Answer>, Error> {
        let (stamp, commands) = (self.clock.stamp(), vec![(0, command)]);
        let fake_shard = self.shards.get_mut(&self.ring.shard_of(key.ring).0);
        match fake_shard
            .and_then(|fake_shard| fake_shard.apply(stamp, None, commands).pop())
            .map(|result| result.answer)
        {
            Some(Answer::Refused(refusal)) => Err(Error::invalid(refusal.to_string())),
            answer => Ok(answer),
        }
    }
}
