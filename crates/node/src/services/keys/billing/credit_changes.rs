//! Adds and voids lots of credits, one or many at once.
//!
//! Invariant: a change is in the [credit log](credit_log) before it is acknowledged.

use quorate_core::{CreditChange, Expiry, PolicyId, ShardCommand, Stamp};
use quorate_proto::convert::keys::{credit_change, credit_changes};
use quorate_proto::v1::{self, ErrorCode, keys_call};
use tonic::Status;

use super::assignments::time;
use super::credit_log;
use super::credits::{ensure_credits, still_with_credits};
use crate::auth::Action;
use crate::services::forward::errors::charged;
use crate::services::forward::{Served, ServiceCall, ShardLeader};
use crate::services::keys::batch::{Audited, Batch, Written, all_or_error};
use crate::services::keys::invalid;

impl Batch for v1::CreditsChangeAllRequest {
    type Change = v1::CreditsResult;
    const NOUN: &str = "lots";

    fn keys(&self) -> Vec<&str> {
        self.changes.iter().map(|wire| wire.key.as_str()).collect()
    }

    fn part(&self, indexes: &[usize]) -> keys_call::Call {
        let changes = indexes.iter().map(|at| self.changes[*at].clone()).collect();
        keys_call::Call::CreditAll(Self { policy: self.policy.clone(), changes })
    }

    fn outcome(reply: &v1::KeysReply, nth: usize) -> Option<Result<v1::CreditsResult, &v1::Error>> {
        let result = reply.credit_results.get(nth)?;
        let moved = result.refusal.as_ref().filter(|error| error.code() == ErrorCode::WrongShard);
        Some(moved.map_or_else(|| Ok(result.clone()), Err))
    }
}

impl ServiceCall {
    pub(super) async fn change_credits(
        mut self,
        request: v1::CreditsChangeRequest,
    ) -> Result<v1::CreditsChangeResponse, Status> {
        let v1::CreditsChangeRequest { policy, key, .. } = &request;
        self.access.permit_policy(policy)?;
        let change = credit_change(&request)?;
        self.validated(|state| ensure_credits(state, policy)).await?;
        let take = |reply: v1::KeysReply| {
            Some(v1::CreditsResult { credited: Some(reply.credited?), refusal: None, expires_us: reply.lot_expires_us })
        };
        let written = [self.write_one(key, keys_call::Call::Credit(request.clone()), take).await?];
        self.record_credits(policy, &[change], &written).await?;
        let [written] = written;
        Ok(written.change?.credited.unwrap_or_default())
    }

    pub(super) async fn change_all_credits(
        mut self,
        request: v1::CreditsChangeAllRequest,
    ) -> Result<v1::CreditsChangeAllResponse, Status> {
        self.access.permit_policy(&request.policy)?;
        let changes = credit_changes(&request)?;
        self.validated(|state| ensure_credits(state, &request.policy)).await?;
        let written = self.write(&request).await?;
        self.record_credits(&request.policy, &changes, &written).await?;
        Ok(v1::CreditsChangeAllResponse { results: all_or_error::<v1::CreditsChangeAllRequest>(written, false)? })
    }

    /// Audits the `changes` that may have been made, and logs those that will be acknowledged.
    async fn record_credits(
        &self,
        policy: &str,
        changes: &[CreditChange],
        written: &[Written<v1::CreditsResult>],
    ) -> Result<(), Status> {
        for (action, is_add) in [(Action::CreditsAdd, true), (Action::CreditsVoid, false)] {
            let of_action = changes.iter().zip(written).filter(|(change, _)| change.units.is_some() == is_add);
            let audited = of_action.filter_map(|(change, one)| {
                let result = one.change.as_ref().ok().and_then(|result| result.credited.as_ref());
                (one.had_lost_attempt || result.is_some_and(|it| it.changed)).then(|| Audited {
                    target: policy,
                    key: &change.key,
                    detail: describe(change, result),
                    is_confirmed: result.is_some(),
                })
            });
            self.audit_changes(action, audited);
        }
        for (change, one) in changes.iter().zip(written) {
            let Ok(v1::CreditsResult { credited: Some(credited), expires_us, .. }) = &one.change else { continue };
            let mut expires_us = *expires_us;
            if expires_us.is_none() && change.units.is_some() && change.expiry == Expiry::PeriodEnd {
                // The leader has just lost the key. If this read fails, the add is not acknowledged, and its repeat is logged.
                let read = self.read_credits(v1::NamedKey { policy: policy.to_owned(), key: change.key.clone() }).await;
                let lots = read.map_err(|status| charged(status, true))?.lots;
                expires_us = lots.into_iter().find(|lot| lot.id == change.id).and_then(|lot| lot.expires_us);
            }
            // A batch writes its lines faster than a collector reads them. Its repeat is logged too.
            if changes.len() > 1 && !quorate_http::stderr::has_room().await {
                let problem = "the node's log takes no more lines, so these lots could not be recovered after a restore; \
                               check its reader, and send them again";
                return Err(charged(Status::unavailable(problem), true));
            }
            let event = credit_log::Event { at: self.now(), key_hash: self.state.erasure_hash(&change.key) };
            credit_log::write(event, policy, change, expires_us.map(Stamp), !credited.changed);
        }
        Ok(())
    }
}

impl ShardLeader<'_> {
    pub(crate) async fn change_credits(&self, request: &v1::CreditsChangeRequest) -> Served {
        let policy = still_with_credits(&self.reader().policies(), &request.policy)?.id;
        let answer = self.change_one(self.credit_command(policy, request)?).await?;
        let lot_expires_us = self.lot_expiry_us(policy, request);
        Ok(v1::KeysReply { credited: answer.credited().map(Into::into), lot_expires_us, ..Default::default() })
    }

    pub(crate) async fn change_all_credits(&self, request: &v1::CreditsChangeAllRequest) -> Served {
        let policy = still_with_credits(&self.reader().policies(), &request.policy)?.id;
        let commands = (0..).zip(&request.changes).map(|(place, wire)| Ok((place, self.credit_command(policy, wire)?)));
        let mut credit_results = vec![v1::CreditsResult::default(); request.changes.len()];
        for changed in self.change_once(commands.collect::<Served<_>>()?).await? {
            let expires_us = self.lot_expiry_us(policy, &request.changes[changed.place]);
            credit_results[changed.place] = v1::CreditsResult { expires_us, ..(&changed.answer).into() };
        }
        Ok(v1::KeysReply { credit_results, ..Default::default() })
    }

    fn credit_command(&self, policy: PolicyId, request: &v1::CreditsChangeRequest) -> Served<ShardCommand> {
        Ok(ShardCommand::credit(policy, self.fingerprint(policy, &request.key), request.change().map_err(invalid)?))
    }

    /// Returns the expiry that is stored for the lot of an add. The change is made, so a read that fails, as after a split,
    /// is no error.
    fn lot_expiry_us(&self, policy: PolicyId, request: &v1::CreditsChangeRequest) -> Option<i64> {
        if !matches!(request.action, Some(v1::credits_change_request::Action::Add(_))) {
            return None;
        }
        let key = self.fingerprint(policy, &request.key);
        self.read(|view| Ok(view.shard.billing().lot_expiry(policy, key, &request.id))).ok().flatten().map(|at| at.0)
    }
}

/// Describes a change for the audit log. The ID comes last, so that a long one cannot cut off the numbers.
fn describe(change: &CreditChange, result: Option<&v1::CreditsChangeResponse>) -> String {
    let units = change.units.or(result.map(|it| it.units));
    let expiry = match (change.units, change.expiry) {
        (Some(_), Expiry::At { instant, .. }) => Some(format!("expires {}", time(instant))),
        (Some(_), Expiry::PeriodEnd) => Some("expires at the period's end".to_owned()),
        _ => None,
    };
    let parts = [
        units.map(|units| format!("units {units}")),
        change.void_units.map(|units| format!("partial, {units} in all")),
        expiry,
        result.map(|it| format!("balance {}", it.balance)),
        Some(format!("lot {:?}", change.id)),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
