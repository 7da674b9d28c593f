//! Adds, voids, lists and exports credits, which live in the shards that own their keys.
//!
//! Invariant: a read follows a commit, so it has every earlier change, and lots expire by the shard's own time.

use quorate_core::{CreditChange, Expiry, PolicyDef, PolicyDefs, ShardCommand, Stamp};
use quorate_proto::convert::keys::{check_key, credit_change, page_size, policy_with_credits};
use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use super::assignments::time;
use super::credit_log;
use crate::auth::Action;
use crate::control::ControlState;
use crate::services::forward::errors::{charged, mismatch};
use crate::services::forward::{Repeat, Served, ServiceCall, ShardLeader};
use crate::services::keys::batch::Audited;
use crate::services::keys::invalid;
use crate::services::keys::paging::Remaining;

impl ServiceCall {
    pub(in crate::services::keys) async fn change_credits(
        mut self,
        request: v1::CreditsChangeRequest,
    ) -> Result<v1::CreditsChangeResponse, Status> {
        let v1::CreditsChangeRequest { policy, key, .. } = &request;
        self.access.permit_policy(policy)?;
        let change = credit_change(&request)?;
        self.validated(|state| ensure_credits(state, policy)).await?;
        let call = keys_call::Call::Credit(request.clone());
        let written = self.write_one(key, call, |reply| Some((reply.credited?, reply.lot_expires_us))).await?;
        let result = written.change.as_ref().ok().map(|(credited, _)| credited);
        if written.had_lost_attempt || result.is_some_and(|it| it.changed) {
            let action = if change.units.is_some() { Action::CreditsAdd } else { Action::CreditsVoid };
            let detail = describe(&change, result);
            self.audit_changes(action, [Audited { target: policy, key, detail, is_confirmed: result.is_some() }]);
        }
        let (credited, mut expires_us) = written.change?;
        if expires_us.is_none() && change.units.is_some() && change.expiry == Expiry::PeriodEnd {
            // The leader has just lost the key. If this read fails, the add is not
            // acknowledged, and its repeat is logged.
            let read = self.read_credits(v1::NamedKey { policy: policy.clone(), key: key.clone() }).await;
            let lots = read.map_err(|status| charged(status, true))?.lots;
            expires_us = lots.into_iter().find(|lot| lot.id == change.id).and_then(|lot| lot.expires_us);
        }
        let event = credit_log::Event { at: self.now(), key_hash: self.state.erasure_hash(key) };
        credit_log::write(event, policy, &change, expires_us.map(Stamp), !credited.changed);
        Ok(credited)
    }

    pub(in crate::services::keys) async fn get_credits(
        mut self,
        request: v1::NamedKey,
    ) -> Result<v1::KeyCredits, Status> {
        self.access.permit_policy(&request.policy)?;
        check_key(&request.key)?;
        self.validated(|state| ensure_credits(state, &request.policy)).await?;
        self.read_credits(request).await
    }

    async fn read_credits(&self, request: v1::NamedKey) -> Result<v1::KeyCredits, Status> {
        let hash = self.hash_of(&request.key);
        let request = self.request(keys_call::Call::KeyCredits(request));
        let mut reply = self.ask_leader(hash, request, Repeat::Allowed).await.reply?;
        reply.credits.pop().ok_or_else(mismatch)
    }

    pub(in crate::services::keys) async fn list_credits(
        mut self,
        request: v1::CreditsListRequest,
    ) -> Result<v1::CreditsListResponse, Status> {
        self.access.permit_policy(&request.policy)?;
        self.validated(|state| ensure_credits(state, &request.policy)).await?;
        let mut remaining = Remaining::from_token(request.page_token.as_bytes())?;
        let part =
            v1::CreditsListRequest { page_size: page_size(request.page_size), page_token: String::new(), ..request };
        let balances = self.balances(&mut remaining, &part).await?;
        Ok(v1::CreditsListResponse { balances, next_page_token: remaining.to_token(), has_lots: part.with_lots })
    }

    pub(in crate::services::keys) async fn export_credits(
        mut self,
        request: v1::CreditsExportRequest,
    ) -> Result<v1::CreditsExportResponse, Status> {
        self.access.permit_policy(&request.policy)?;
        self.validated(|state| ensure_credits(state, &request.policy)).await?;
        let mut remaining = Remaining::from_token(request.page_token.as_bytes())?;
        let part =
            v1::CreditsExportRequest { page_size: page_size(request.page_size), page_token: String::new(), ..request };
        let ask = |cursor| v1::KeysCall { cursor, ..self.request(keys_call::Call::Export(part.clone())) };
        // A shard bounds the rows of one reply, so a page holds no more than that.
        let mut books = self.page(&mut remaining, 1, ask, |reply| (reply.books, reply.next_cursor)).await?;
        for key in &mut books {
            self.state.mark_incomplete(&part.policy, &mut key.totals);
        }
        Ok(v1::CreditsExportResponse { books, next_page_token: remaining.to_token() })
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
        // A shard bounds the lots of one reply, so a page holds no more than that.
        let size = if part.with_lots { 1 } else { part.page_size };
        self.page(remaining, size, ask, |reply| (reply.credits, reply.next_cursor)).await
    }
}

impl ShardLeader<'_> {
    pub(crate) async fn change_credits(&self, request: &v1::CreditsChangeRequest) -> Served {
        let policy = still_with_credits(&self.reader().policies(), &request.policy)?.id;
        let change = request.change().map_err(invalid)?;
        let (key, is_add) = (self.fingerprint(policy, &request.key), change.units.is_some());
        let answer = self.change_one(ShardCommand::credit(policy, key, change)).await?;
        // The change is made, so a read that fails, as after a split, must not report an error.
        let expiry = || self.read(|view| Ok(view.shard.billing().lot_expiry(policy, key, &request.id))).ok().flatten();
        let lot_expires_us = is_add.then(expiry).flatten().map(|at| at.0);
        Ok(v1::KeysReply { credited: answer.credited().map(Into::into), lot_expires_us, ..Default::default() })
    }

    pub(crate) async fn get_credits(&self, v1::NamedKey { policy, key }: &v1::NamedKey) -> Served {
        self.tick().await?;
        self.read_key(key, |view| {
            let policy = still_with_credits(view.shard.policy_defs(), policy)?.id;
            let credits = view.shard.billing().key_credits(view.now, policy, view.fingerprint(policy, key), key);
            Ok(v1::KeysReply { credits: Vec::from_iter(credits.map(v1::KeyCredits::from)), ..Default::default() })
        })
    }

    pub(crate) async fn list_credits(&self, request: &v1::CreditsListRequest) -> Served {
        let step = self.step(request.page_size, |view, cursor, max| {
            let policy = still_with_credits(view.shard.policy_defs(), &request.policy)?.id;
            Ok(view.balances(policy, request, cursor, max))
        });
        step.await.map(|(credits, reply)| v1::KeysReply { credits, ..reply })
    }

    pub(crate) async fn export_credits(&self, request: &v1::CreditsExportRequest) -> Served {
        let step = self.step(request.page_size, |view, cursor, max| {
            Ok(view.books(still_with_credits(view.shard.policy_defs(), &request.policy)?, cursor, max))
        });
        step.await.map(|(books, reply)| v1::KeysReply { books, ..reply })
    }
}

fn ensure_credits(state: &ControlState, name: &str) -> Result<(), Status> {
    policy_with_credits(state.policy_defs(), name).map(drop)
}

fn still_with_credits<'p>(policies: &'p PolicyDefs, name: &str) -> Served<&'p PolicyDef> {
    let policy = policy_with_credits(policies, name);
    policy.map_err(|_| invalid(format!("policy {name:?} has just been removed or lost `credits`")))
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
