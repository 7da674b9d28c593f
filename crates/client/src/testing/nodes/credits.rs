//! Changes and reads credits, as the `Plans` service of a real node does.

use quorate_core::{CreditChange, Credited, Cursor, Fingerprint, KeyCredits, PolicyDef, PolicyId, ShardCommand};

use super::Nodes;
use super::state::{ClusterState, RING, TABLE};
use crate::error::Error;
use crate::types::check_spec::{CheckSpec, limit};

impl Nodes {
    pub(crate) fn change_credits(&self, name: &str, change: CreditChange) -> Result<Credited, Error> {
        CheckSpec::from(limit(name, change.key.as_str())).validate()?;
        let mut state = self.lock();
        let policy = state.credited_policy(name)?;
        let key = Fingerprint::new(&RING, &TABLE, policy, change.key.as_bytes());
        let answer = state.operate(key.ring, ShardCommand::credit(policy, key, change))?;
        Ok(answer.and_then(|answer| answer.credited()).expect("a change that is not refused has a result"))
    }

    pub(crate) fn credits(&self, name: &str, text: &str) -> Result<KeyCredits, Error> {
        let state = self.lock();
        let policy = state.credited_policy(name)?;
        let key = Fingerprint::new(&RING, &TABLE, policy, text.as_bytes());
        let shard = &state.fake_shard(key.ring).expect("every key has a shard").shard;
        shard.key_credits(state.clock.stamp(), policy, key, text).ok_or_else(|| Error::unknown_policy(name))
    }

    /// Returns the balances that are lower than `below`, or all, ordered by key.
    pub(crate) fn list_credits(&self, name: &str, below: Option<i64>) -> Result<Vec<KeyCredits>, Error> {
        let state = self.lock();
        let policy = state.credited_policy(name)?;
        let mut balances: Vec<KeyCredits> = Vec::new();
        for fake_shard in state.shards.values() {
            let mut next = Some(Cursor::default());
            while let Some(from) = next {
                let page = fake_shard.shard.balances(state.clock.stamp(), policy, from, usize::MAX);
                balances.extend(page.items.into_iter().filter(|it| below.is_none_or(|below| it.balance < below)));
                next = page.next;
            }
        }
        balances.sort_by(|one, other| one.key.cmp(&other.key));
        Ok(balances)
    }

    /// Fails if applying `new` would discard a balance.
    pub(crate) fn ensure_balances_stay(&self, new: &[PolicyDef]) -> Result<(), Error> {
        let current = self.policy_defs();
        for PolicyDef { name, credits, .. } in new {
            let loses_credits = !credits && current.named(name).is_some_and(|old| old.credits);
            if loses_credits && self.list_credits(name, None)?.iter().any(|key| key.balance != 0) {
                return Err(Error::invalid(format!(
                    "keys still have balances under policy {name:?}; nothing was changed: keep credits = true, or \
                     discard the balances with `discard_credits`"
                )));
            }
        }
        Ok(())
    }
}

impl ClusterState {
    fn credited_policy(&self, name: &str) -> Result<PolicyId, Error> {
        let policy = self.policy(name).ok_or_else(|| Error::unknown_policy(name))?;
        if !policy.credits {
            return Err(Error::invalid(format!("policy {name:?} has no credits; set credits = true")));
        }
        Ok(policy.id)
    }
}
