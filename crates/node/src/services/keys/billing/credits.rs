//! Reads, lists and exports credits, which live in the shards that own their keys.
//!
//! Invariant: a read follows a commit, so it has every earlier change, and lots expire by the shard's own time.

use quorate_core::{PolicyDef, PolicyDefs};
use quorate_proto::convert::keys::{check_key, page_size, policy_with_credits};
use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use crate::control::ControlState;
use crate::services::forward::errors::mismatch;
use crate::services::forward::{Repeat, Served, ServiceCall, ShardLeader};
use crate::services::keys::invalid;
use crate::services::keys::paging::Remaining;

impl ServiceCall {
    pub(in crate::services::keys) async fn get_credits(
        mut self,
        request: v1::NamedKey,
    ) -> Result<v1::KeyCredits, Status> {
        self.access.permit_policy(&request.policy)?;
        check_key(&request.key)?;
        self.validated(|state| ensure_credits(state, &request.policy)).await?;
        self.read_credits(request).await
    }

    pub(super) async fn read_credits(&self, request: v1::NamedKey) -> Result<v1::KeyCredits, Status> {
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

pub(super) fn ensure_credits(state: &ControlState, name: &str) -> Result<(), Status> {
    policy_with_credits(state.policy_defs(), name).map(drop)
}

pub(super) fn still_with_credits<'p>(policies: &'p PolicyDefs, name: &str) -> Served<&'p PolicyDef> {
    let policy = policy_with_credits(policies, name);
    policy.map_err(|_| invalid(format!("policy {name:?} has just been removed or lost `credits`")))
}
