//! Applies a full shard's [losses](crate::check::losses) to the reference model, as far as the semantics allow them.

use quorate_core::{Fingerprint, Mode, OnFull, PolicyId, ShardCommand};
use quorate_law::Time;

use super::model::Model;
use crate::check::losses::Loss;
use crate::check::replay::Replay;
use crate::check::{CheckResult, named_keys};
use crate::common::coverage::Fault;

impl Model {
    /// Prepares for `command`: evicts the keys of `loss`, and notes the ones that the command may skip.
    pub(super) fn follow_loss(
        &mut self,
        now: Time,
        command: &ShardCommand,
        loss: Option<&Loss>,
        replay: &Replay,
    ) -> CheckResult {
        self.skipped.clear();
        let Some(loss) = loss else { return Ok(()) };
        loss.evicted.iter().try_for_each(|key| self.evict(now, *key))?;
        let (receipt, charges, actual) = match command {
            ShardCommand::Refund { receipt, charges, .. } => (receipt, charges, &[][..]),
            ShardCommand::Settle { receipt, charges, actual, .. } => (receipt, charges, &actual[..]),
            _ => {
                self.skipped.clone_from(&loss.skipped);
                return Ok(());
            }
        };
        for (nth, (charge, key)) in charges.iter().zip(named_keys(command)).enumerate() {
            let (is_overrun, was_evicted) = (actual.get(nth) > Some(&charge.cost), self.evicted.contains(&key));
            self.coverage.add(Fault::EvictedKeyCorrected, was_evicted.into());
            // Giving units back needs memory only if the key is not stored. From version 4 on, a key with a refundable
            // charge stays stored until it is evicted.
            let may_be_dropped = was_evicted || !replay.has_shares_at(*receipt);
            if loss.skipped.contains(&key) && (is_overrun || (may_be_dropped && self.is_like_unused(now, key))) {
                self.coverage.add(Fault::OverrunSkipped, is_overrun.into());
                self.skipped.push(key);
            }
        }
        Ok(())
    }

    fn is_like_unused(&mut self, now: Time, (policy, key): (PolicyId, Fingerprint)) -> bool {
        let unused = self.unused(policy, now);
        unused.zip(self.key(policy, key, now)).is_some_and(|(unused, key)| key.reference.has_usage_of(&unused))
    }

    fn evict(&mut self, now: Time, (policy, key): (PolicyId, Fingerprint)) -> CheckResult {
        let allows = self.policy(policy).is_some_and(|it| it.on_full == OnFull::Evict || it.mode != Mode::Enforce);
        self.evicted.insert((policy, key));
        match self.unused(policy, now).zip(self.key(policy, key, now)) {
            Some((unused, state)) if allows && state.reference.overridden().is_none() => {
                state.give_back(|state| state.evict(&unused));
                Ok(())
            }
            _ => Err(format!("{key:?} of {policy:?} was evicted, although its policy or its override forbids that")),
        }
    }
}
