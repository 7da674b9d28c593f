//! Decides a check or a reservation on one shard or several, and divides it again if a split comes in between.
//!
//! ```text
//!  no key ─────────────────► one command, or a precheck and rounds in a private scope
//!  one part, on the key's home shard ─► one command under the key's own record
//!  otherwise ─► claim the key ─► divide by the claim's layout ─► one command, or rounds
//! ```
//!
//! Invariant: a part is given up only after a shard has refused it as [`DIVIDED`]. Ranges only shrink, so no call has
//! executed that part or ever will.

use futures::future::try_join_all;
use tonic::Status;

use super::denials::is_wasted;
use super::multi_shard::Outcome;
use super::records::{CallId, Step};
use super::sharded::{Ask, ShardedCheck};
use crate::random::Random;
use crate::services::forward::errors::{DIVIDED, charged, has_reason};
use crate::services::forward::{Denials, RetrySafety, ServiceCall};

/// A check as it was decided, and the outcome of each of its parts: all are grants, or at least one is a denial.
pub(super) type Decisions = (ShardedCheck, Vec<Outcome>);

impl ServiceCall {
    /// Evaluates `check` without charging anything.
    pub(super) async fn peek(&mut self, mut check: ShardedCheck) -> Result<Decisions, Status> {
        loop {
            let peeks = check.parts.iter().map(|part| {
                self.decide(&check, part, part.hash, Ask::Peek, RetrySafety::Idempotent, Denials::default())
            });
            match try_join_all(peeks).await {
                Err(status) if has_reason(&status, DIVIDED) => check = self.divide_again(check).await?,
                peeked => return Ok((check, peeked?.into_iter().map(Outcome::Peeked).collect())),
            }
        }
    }

    /// Decides and charges `check`, at most once for each `key`.
    pub(super) async fn execute(
        &mut self,
        check: ShardedCheck,
        key: Option<CallId>,
        random: &dyn Random,
    ) -> Result<Decisions, Status> {
        let mut has_claimed = false;
        let result = self.try_execute(check, key, random, &mut has_claimed).await;
        if let Some(key) = key
            && has_claimed
            && is_wasted(result.as_ref().map(|(_, outcomes)| &outcomes[..]))
        {
            self.count_as_denied(vec![(key.home, key.record)]);
        }
        // The attempt holds the claim, so its caller must give it up.
        let is_holder = has_claimed && key.is_some_and(|key| key.attempt.is_some());
        result.map_err(|status| if is_holder { charged(status, true) } else { status })
    }

    async fn try_execute(
        &mut self,
        mut check: ShardedCheck,
        key: Option<CallId>,
        random: &dyn Random,
        has_claimed: &mut bool,
    ) -> Result<Decisions, Status> {
        loop {
            let mut scope = None;
            if let Some(key) = key
                && !self.needs_no_claim(&check, &key)?
            {
                let claimed = self.claim_for(&check, key).await?;
                *has_claimed = true;
                check = self.divide(check, claimed.layout)?;
                check.record = claimed.claimed;
                scope = (!self.needs_no_claim(&check, &key)?).then_some(claimed);
            }
            let [part] = &check.parts[..] else {
                return match scope {
                    Some(scope) => self.run_rounds(check, scope, 0).await,
                    None => Box::pin(self.run_without_id(check, random)).await,
                };
            };
            let (to, safety) = match (scope, key) {
                (Some(scope), _) => (part.hash, RetrySafety::Deduplicated(scope.record(Step::Execute, 0, part.shard))),
                (None, Some(key)) => (key.home, RetrySafety::Deduplicated(key.record)),
                (None, None) => (part.hash, RetrySafety::AtMostOnce),
            };
            let denials = Denials { skip: key.is_some_and(|key| key.skips_denial), provisional: false };
            let hold = key.filter(|_| scope.is_none()).and_then(|key| key.hold());
            match self.decide(&check, part, to, hold.map_or(Ask::Charge, Ask::Hold), safety, denials).await {
                Err(status) if has_reason(&status, DIVIDED) => check = self.divide_again(check).await?,
                Err(status) => return Err(status),
                Ok(decided) => {
                    if scope.is_none() {
                        check.record = decided.record;
                    }
                    return Ok((check, vec![Outcome::Decided(decided)]));
                }
            }
            if let Some(scope) = scope {
                return self.run_rounds(check, scope, 1).await;
            }
        }
    }

    fn needs_no_claim(&self, check: &ShardedCheck, key: &CallId) -> Result<bool, Status> {
        let [part] = &check.parts[..] else { return Ok(false) };
        self.is_at_home(key, check.layout, part.hash)
    }

    /// Returns `check` divided by a later layout, as soon as this node knows one.
    pub(super) async fn divide_again(&mut self, check: ShardedCheck) -> Result<ShardedCheck, Status> {
        self.await_layout(check.layout + 1).await?;
        self.divide(check, self.state.layout())
    }
}
