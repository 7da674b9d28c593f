//! Sets and removes overrides on the fake nodes, as the `Keys` service of a real node does.

use std::sync::Arc;

use quorate_core::{Answer, Fingerprint, ShardCommand};

use super::Nodes;
use super::state::ClusterState;
use crate::admin::NewOverride;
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
