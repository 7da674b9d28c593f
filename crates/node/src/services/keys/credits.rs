//! Adds, voids and lists credits, which live in the shards that own their keys.

use std::iter::once;

use quorate_core::{CreditChange, Expiry};
use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use super::assignments::time;
use super::batch::Audited;
use super::check_key;
use super::paging::{Remaining, page_size};
use crate::auth::Action;
use crate::control::{ControlState, Feature};
use crate::services::forward::errors::mismatch;
use crate::services::forward::{Attempt, Call, Repeat, policy_named, require_feature};

impl Call {
    pub(super) async fn change_credits(
        mut self,
        request: v1::CreditsChangeRequest,
        attempt: Attempt,
    ) -> Result<v1::CreditsChangeResponse, Status> {
        let v1::CreditsChangeRequest { policy, key, .. } = &request;
        self.access.permit_policy(policy)?;
        check_key(key)?;
        let change = request.change().map_err(|problem| Status::invalid_argument(problem.to_string()))?;
        if let Some(problem) = change.problem() {
            return Err(Status::invalid_argument(problem));
        }
        self.validated(|state| ensure_credits(state, policy)).await?;
        let call = keys_call::Call::Credit(request.clone());
        let written = self.write_one(key, call, attempt, |reply| reply.credited).await?;
        let result = written.change.as_ref().ok();
        if written.had_lost_attempt || result.is_some_and(|it| it.changed) {
            let action = if change.units.is_some() { Action::CreditsAdd } else { Action::CreditsVoid };
            let detail = describe(&change, result);
            self.audit_changes(action, once(Audited { target: policy, key, detail, is_confirmed: result.is_some() }));
        }
        written.change
    }

    pub(super) async fn get_credits(mut self, request: v1::NamedKey) -> Result<v1::KeyCredits, Status> {
        self.access.permit_policy(&request.policy)?;
        check_key(&request.key)?;
        self.validated(|state| ensure_credits(state, &request.policy)).await?;
        let hash = self.hash_of(&request.key);
        let request = self.request(keys_call::Call::KeyCredits(request));
        let mut reply = self.ask_leader(hash, request, Repeat::Allowed).await.reply?;
        reply.credits.pop().ok_or_else(mismatch)
    }

    pub(super) async fn list_credits(
        mut self,
        request: v1::CreditsListRequest,
    ) -> Result<v1::CreditsListResponse, Status> {
        self.access.permit_policy(&request.policy)?;
        self.validated(|state| ensure_credits(state, &request.policy)).await?;
        let mut remaining = Remaining::from_token(request.page_token.as_bytes())?;
        let part =
            v1::CreditsListRequest { page_size: page_size(request.page_size), page_token: String::new(), ..request };
        let balances = self.balances(&mut remaining, &part).await?;
        Ok(v1::CreditsListResponse { balances, next_page_token: remaining.to_token() })
    }

    /// Returns whether any key has credits or a debt under `policy`.
    pub(in crate::services) async fn has_balances(&self, policy: &str) -> Result<bool, Status> {
        let mut remaining = Remaining::from_token(b"")?;
        let part = v1::CreditsListRequest { policy: policy.to_owned(), page_size: page_size(0), ..Default::default() };
        while !remaining.is_empty() {
            if self.balances(&mut remaining, &part).await?.iter().any(|key| key.balance != 0) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn balances(
        &self,
        remaining: &mut Remaining,
        part: &v1::CreditsListRequest,
    ) -> Result<Vec<v1::KeyCredits>, Status> {
        let ask = |cursor| v1::KeysCall { cursor, ..self.request(keys_call::Call::Balances(part.clone())) };
        self.page(remaining, part.page_size, ask, |reply| (reply.credits, reply.next_cursor)).await
    }
}

fn ensure_credits(state: &ControlState, name: &str) -> Result<(), Status> {
    require_feature(state, Feature::CREDITS)?;
    if !policy_named(state, name)?.credits {
        return Err(Status::invalid_argument(format!(
            "policy {name:?} has no credits; set credits = true and record_usage = true in a fixed_window policy"
        )));
    }
    Ok(())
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
        expiry,
        result.map(|it| format!("balance {}", it.balance)),
        Some(format!("lot {:?}", change.id)),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
