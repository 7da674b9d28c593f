//! Runs resets, adjustments, blocks, refunds, settlements and renewals.
//!
//! All but renewals can change a key's denials, so each invalidates the cached ones, even if it fails or is canceled.

use std::time::Duration;

use futures::future::join_all;
use quorate_core::{Answer, CommandResult, Micros};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::Dispatcher;
use super::retry::{RetryState, retry_until_final};
use crate::error::{Error, unexpected_response};
use crate::local::denial_cache::InvalidateOnDrop;
use crate::queue::frame::KeyCommand;
use crate::queue::outcome::Failure;
use crate::queue::reply::ReplySlot;
use crate::types::charge::{Charge, ShardCharge};
use crate::types::check_spec::{CheckSpec, Limit};

/// A change of one key that no receipt names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyChange {
    Reset { force: bool },
    Adjust(i64),
    Block(Micros),
}

impl Dispatcher {
    /// Changes the key of `spec`. Ends its lease, and invalidates its cached denials.
    pub(crate) async fn change_key(
        &self,
        spec: &mut CheckSpec<'_>,
        change: KeyChange,
        deadline: Instant,
    ) -> Result<CommandResult, Error> {
        let keys: SmallVec<[Vec<u8>; 1]> = spec.limits.iter().map(|limit| limit.key.clone().into_bytes()).collect();
        let _invalidate = self.invalidate_on_drop(keys.iter().map(Vec::as_slice));
        self.end_leases(spec);
        let result = retry_until_final(RetryState::for_operation(self, deadline), || {
            self.with_queue(spec, |spec, version, queue| {
                let operation = match change {
                    KeyChange::Reset { force } => KeyCommand::Reset { spec, force },
                    KeyChange::Adjust(units) => KeyCommand::Adjust { spec, units },
                    KeyChange::Block(duration) => KeyCommand::Block { spec, duration },
                };
                let (slot, outcome) = ReplySlot::single(deadline);
                queue.operation(&operation, version, slot);
                Ok(outcome)
            })
        })
        .await;
        // A lease may have been taken while the command was in flight.
        self.end_leases(spec);
        if matches!(change, KeyChange::Reset { .. }) && result.is_ok() {
            self.fallbacks.lockouts().remove(spec.limits.iter().map(Limit::name));
        }
        result
    }

    /// Makes the `local` fallback deny the key of `limit` for `span`.
    pub(crate) fn lock_out(&self, limit: &Limit<'_>, span: Duration) {
        self.fallbacks.lockouts().insert(limit.name(), Instant::now(), Some(span));
    }

    /// Forgets the cached denials of `key`, and its lockout under `policy`.
    pub(crate) fn forget_denials(&self, policy: &str, key: &str) {
        self.invalidate_denials(key.as_bytes());
        self.fallbacks.lockouts().remove([(policy, key)]);
    }

    pub(super) fn end_leases(&self, spec: &CheckSpec<'_>) {
        if let Some(leases) = &self.leases {
            spec.limits.iter().for_each(|limit| leases.end(limit.policy, &limit.key));
        }
    }

    /// Refunds `charge` or [rolls it back](Self::rollback_of), and returns the number of limits that changed. All shards
    /// are asked concurrently, so that an unavailable one does not block the others.
    pub(crate) async fn refund(&self, charge: &Charge, is_rollback: bool, deadline: Instant) -> Result<usize, Error> {
        let refunds = charge.parts.iter().map(|part| {
            let command = if is_rollback { self.rollback_of(part) } else { KeyCommand::Refund(part) };
            self.adjust_charge(part, deadline, command)
        });
        total_changed(join_all(refunds).await)
    }

    /// Returns the command that undoes `part` for a request that was not admitted. Only a token bucket tells it from a refund.
    pub(super) fn rollback_of<'a>(&self, part: &'a ShardCharge) -> KeyCommand<'a, 'a> {
        if quorate_core::planted!(RollbackKeepsRefill) {
            return KeyCommand::Refund(part);
        }
        if part.items.iter().any(|item| self.is_token_bucket(item.policy)) {
            KeyCommand::Rollback(part)
        } else {
            KeyCommand::Refund(part)
        }
    }

    /// Refunds, settles or renews the charge of one shard. If another cluster made the charge, nothing is sent, because
    /// that cluster's state is gone. A leased charge goes back to its lease, or nowhere.
    pub(crate) async fn adjust_charge(
        &self,
        part: &ShardCharge,
        deadline: Instant,
        operation: KeyCommand<'_, '_>,
    ) -> Result<CommandResult, Error> {
        if let Some(answer) = self.fallbacks.undo(&operation, &self.engine.time) {
            return Ok(answer);
        }
        let returns_units = !matches!(operation, KeyCommand::Renew(_));
        let _invalidate = returns_units.then(|| self.invalidate_on_drop(part.items.iter().map(|item| &*item.key)));
        if part.items.iter().any(|item| item.leased) {
            let is_refunded = returns_units && self.leases.as_ref().is_some_and(|leases| leases.refund(part));
            return Ok(CommandResult { answer: Answer::Undone(is_refunded.into()), ..part.not_undone() });
        }
        let key = part.key();
        retry_until_final(RetryState::for_operation(self, deadline), || {
            let routes = self.engine.routes.load();
            let Some(routes) = routes.as_ref() else { return Err(self.no_topology()) };
            let (slot, outcome) = ReplySlot::single(deadline);
            if part.cluster != routes.policies.cluster {
                slot.answer(Ok(Box::new(part.not_undone())));
                return Ok(outcome);
            }
            let queue = routes.queue(routes.shard_of(key)).ok_or_else(|| Failure::Final(Error::closed()))?;
            queue.operation(&operation, routes.policies.set.version().0, slot);
            Ok(outcome)
        })
        .await
    }

    /// Invalidates the cached denials of `key`.
    pub(super) fn invalidate_denials(&self, key: &[u8]) {
        drop(self.invalidate_on_drop([key].into_iter()));
    }

    /// Returns a guard that invalidates the cached denials of `keys` when it is dropped.
    fn invalidate_on_drop<'a>(&'a self, keys: impl Iterator<Item = &'a [u8]>) -> InvalidateOnDrop<'a> {
        InvalidateOnDrop { denial_cache: self.denial_cache.as_ref(), keys: keys.collect() }
    }
}

/// Returns the number of limits that the commands of one call changed, or the error that says most about them.
pub(crate) fn total_changed(results: Vec<Result<CommandResult, Error>>) -> Result<usize, Error> {
    let (mut changed, mut failed) = (0, None::<Error>);
    for result in results {
        match (result.and_then(|result| undone(result.answer)), &failed) {
            (Ok(more), _) => changed += more,
            (Err(error), Some(first)) if first.may_have_charged() || !error.may_have_charged() => {}
            (Err(error), _) => failed = Some(error),
        }
    }
    match failed {
        Some(error) if changed > 0 => Err(error.charged(true)),
        Some(error) => Err(error),
        None => Ok(changed),
    }
}

/// Returns the number of limits that a refund, settlement or renewal changed, according to its response.
pub(crate) fn undone(answer: Answer) -> Result<usize, Error> {
    if quorate_core::planted!(EmptyRefundReportsChange) && matches!(answer, Answer::Undone(0)) {
        return Ok(1);
    }
    match answer {
        Answer::Undone(changed) => Ok(usize::from(changed)),
        other => Err(unexpected_response(&other)),
    }
}
