//! The calls that take a handle: refunds, settlements, and the renewal and release of permits.
//!
//! A handle may have grants on several shards, and callers may race to spend it in different ways. So the grant that
//! expires first is corrected first, and its record decides for all.
//!
//! Invariant: a call reaches the other grants only if that record holds its own content.

use std::mem::take;

use futures::future::join_all;
use prost::Message;
use quorate_core::{PolicyId, ShardId};
use quorate_proto::convert::limits::tightest;
use quorate_proto::v1::handle_contents::Kind;
use quorate_proto::v1::node_command::Command;
use quorate_proto::v1::record_options::Class;
use quorate_proto::{trailers, v1};
use tonic::Status;

use super::amounts::{self, is_fixed};
use super::handle::HandleError;
use super::records::{CORRECTION, REFUND, Scope, Step};
use super::{Answered, handle};
use crate::auth::Permission;
use crate::caps;
use crate::control::ControlState;
use crate::services::forward::errors::{charged, has_reason, may_have_charged};
use crate::services::forward::{Denials, Executed, Outgoing, RetrySafety, ServiceCall};

const RELEASE: &str = "release";

impl ServiceCall {
    pub(super) async fn refund(mut self, mut request: v1::HandleRequest) -> Answered<v1::CorrectionResponse> {
        let contents = self.open(&request.handle, &[Kind::Check, Kind::Reservation], Permission::Refund).await?;
        self.claim_key(&take(&mut request.idempotency_key), "Refund", &request).await?;
        let refund = |grant: &v1::Grant| match contents.kind() {
            // A refund treats the other limits of an open reservation as a settlement of 0 does.
            Kind::Reservation if contents.fixed == 0 => settlement(&contents, grant, |_| 0),
            _ => Command::Refund(grant.clone()),
        };
        let (response, is_replayed) = self.spend(&contents, REFUND, refund).await?;
        Ok((v1::CorrectionResponse { allowance: None, ..response }, is_replayed))
    }

    pub(super) async fn settle(mut self, mut request: v1::SettleRequest) -> Answered<v1::CorrectionResponse> {
        let contents = self.open(&request.handle, &[Kind::Reservation], Permission::Settle).await?;
        request.actual = amounts::resolve(&self.state, &contents, &request)?;
        request.named.clear();
        self.claim_key(&take(&mut request.idempotency_key), "Settle", &request).await?;
        let content: Vec<u8> = request.actual.iter().flat_map(|units| units.to_be_bytes()).collect();
        let actual = |charge: &v1::HashedCharge| {
            let units = request.actual.get(charge.index as usize).filter(|_| !is_fixed(&contents, charge.index));
            units.map_or(charge.cost, |units| units.saturating_sub(charge.kept))
        };
        self.spend(&contents, &content, |grant| settlement(&contents, grant, actual)).await
    }

    /// Corrects each grant of a handle with its `command`, unless the handle was spent with other `content`.
    async fn spend(
        &self,
        contents: &v1::HandleContents,
        content: &[u8],
        command: impl Fn(&v1::Grant) -> Command,
    ) -> Answered<v1::CorrectionResponse> {
        let record = |grant| self.grant_record(CORRECTION, grant, content, handle::expiry_of(contents, grant));
        let correct = |grant| {
            if quorate_core::planted!(HandleRefundsAndSettles) && content != REFUND {
                let record = self.grant_record("settlement", grant, content, handle::expiry(contents));
                return self.correct(Outgoing::new(command(grant), RetrySafety::Deduplicated(record)));
            }
            self.correct(
                Outgoing::new(command(grant), RetrySafety::Deduplicated(record(grant))).following(grant.receipt),
            )
        };
        if quorate_core::planted!(HandleVerdictPerShard) {
            return all(contents.grants.iter().map(correct).collect()).await.map(|results| corrected(&results));
        }
        let mut grants: Vec<&v1::Grant> = contents.grants.iter().collect();
        grants.sort_by_key(|grant| handle::expiry_of(contents, grant));
        let Some((&first, others)) = grants.split_first() else { return Ok(corrected(&[])) };
        let decided = match (correct(first).await, first.charges.first()) {
            // An overrun without memory stores nothing, and must not keep the other shards from being settled.
            (Err(full), Some(charge)) if has_reason(&full, trailers::TABLE_FULL) && !others.is_empty() => {
                self.send(charge.ring_hash, Outgoing::claim(record(first)).following(first.receipt)).await?;
                Err(full)
            }
            (decided, _) => Ok(decided?),
        };
        let mut results = all(others.iter().copied().map(correct).collect()).await.map_err(unfinished)?;
        results.push(decided.map_err(unfinished)?);
        Ok(corrected(&results))
    }

    pub(super) async fn renew(mut self, mut request: v1::HandleRequest) -> Answered<v1::RenewResponse> {
        let contents = self.open(&request.handle, &[Kind::Permit], Permission::Renew).await?;
        let scope = self.claim_key(&take(&mut request.idempotency_key), "Renew", &request).await?;
        let renewals = contents.grants.iter().map(|grant| {
            let record = scope.map(|scope| scope.record(Step::Execute, 0, shard(grant)));
            self.change_permits_once(
                Command::Renew(grant.clone()),
                record.map_or(RetrySafety::Idempotent, RetrySafety::Deduplicated),
            )
        });
        let results = all(renewals.collect()).await?;
        let held = changed(&results) as usize == contents.grants.iter().map(|grant| grant.charges.len()).sum::<usize>();
        let issued_us = results.iter().map(|result| result.receipt.stamp).max().unwrap_or_else(|| self.now()).0;
        let renewed = v1::HandleContents { issued_us, ..contents };
        let handle = held.then(|| handle::seal(&self.state, self.access.name(), renewed));
        Ok((v1::RenewResponse { held, handle }, is_replayed(&results)))
    }

    pub(super) async fn release(mut self, mut request: v1::HandleRequest) -> Answered<v1::ReleaseResponse> {
        let mut contents = self.open(&request.handle, &[Kind::Permit], Permission::Refund).await?;
        self.claim_key(&take(&mut request.idempotency_key), "Release", &request).await?;
        // A permit is found by its receipt, so releasing it twice is harmless. Under another algorithm it would not be.
        let is_permit = |charge: &v1::HashedCharge| {
            self.state
                .policy_defs()
                .get(PolicyId(charge.policy))
                .is_some_and(|policy| policy.algorithm.is_concurrency())
        };
        contents.grants.iter_mut().for_each(|grant| grant.charges.retain(is_permit));
        let releases = contents.grants.iter().filter(|grant| !grant.charges.is_empty());
        let releases = releases.map(|grant| {
            let record = self.grant_record(RELEASE, grant, &[], self.now().saturating_add(caps::RELEASE_RECORD_TTL));
            self.change_permits_once(Command::Refund(grant.clone()), RetrySafety::DeduplicatedByClock(record))
        });
        let results = all(releases.collect()).await?;
        Ok((v1::ReleaseResponse { released: changed(&results) > 0 }, is_replayed(&results)))
    }

    /// Renews or releases the permits of one grant. The record only keeps the answer for a repeat, so a shard that has
    /// no memory for it, or finds its end passed, goes ahead anyway.
    async fn change_permits_once(&self, command: Command, safety: RetrySafety) -> Result<Executed<u32>, Status> {
        let class = if matches!(command, Command::Refund(_)) { Class::Release } else { Class::Grant };
        let change = |safety| self.correct(Outgoing::new(command.clone(), safety).in_class(class));
        match change(safety).await {
            Err(status)
                if has_reason(&status, trailers::IDEMPOTENCY_FULL) || has_reason(&status, trailers::HANDLE_EXPIRED) =>
            {
                change(RetrySafety::Idempotent).await
            }
            result => result,
        }
    }

    /// Opens a handle of one of `kinds`, and requires `permission` under its policies.
    async fn open(&mut self, text: &str, kinds: &[Kind], permission: Permission) -> Result<v1::HandleContents, Status> {
        self.access.require(permission)?;
        let contents = handle::open(&self.state, self.access.name(), text, kinds)?;
        self.refuse_if_expired(&contents).await?;
        let charges = contents.grants.iter().flat_map(|grant| &grant.charges);
        let policies: Vec<PolicyId> = charges.map(|charge| PolicyId(charge.policy)).collect();
        let has_policies = |state: &ControlState| match policies.iter().all(|policy| *policy <= state.last_policy) {
            true => Ok(()),
            false => Err(Status::unavailable("this node has not received the handle's policies yet; retry shortly")),
        };
        self.validated(has_policies).await?;
        // A policy that has been removed has no state to correct.
        let mut existing = policies.iter().filter_map(|policy| self.state.policy_defs().get(*policy));
        existing.try_for_each(|policy| self.access.permit_policy(&policy.name))?;
        Ok(contents)
    }

    /// Fails if a handle has expired by the time of its earliest grant's shard. That shard is asked only if this node's
    /// clock suggests so, because it refuses a late correction anyway.
    async fn refuse_if_expired(&self, contents: &v1::HandleContents) -> Result<(), Status> {
        let expiry = handle::expiry(contents);
        if self.now() < expiry {
            return Ok(());
        }
        if quorate_core::planted!(HandleExpiresByNodeTime) {
            return Err(HandleError::Expired(expiry).into());
        }
        let first = contents.grants.iter().min_by_key(|grant| handle::expiry_of(contents, grant));
        let hash = first.and_then(|grant| grant.charges.first()).map_or(0, |charge| charge.ring_hash);
        if self.shard_time(hash).await? >= expiry {
            return Err(HandleError::Expired(expiry).into());
        }
        Ok(())
    }

    /// Claims the caller's key, if it has sent one. The handle makes the call safe to repeat, so it goes ahead without
    /// the key if there is no memory for that.
    async fn claim_key(&mut self, key: &str, method: &str, request: &impl Message) -> Result<Option<Scope>, Status> {
        let Some(record) = self.key_record(key, method, request)? else { return Ok(None) };
        match self.claim(record, false, Denials::default()).await {
            Err(status) if has_reason(&status, trailers::IDEMPOTENCY_FULL) => Ok(None),
            claimed => claimed.map(Some),
        }
    }
}

fn shard(grant: &v1::Grant) -> ShardId {
    ShardId(grant.receipt.unwrap_or_default().shard)
}

fn settlement(contents: &v1::HandleContents, grant: &v1::Grant, actual: impl Fn(&v1::HashedCharge) -> u64) -> Command {
    let actual = grant.charges.iter().map(actual).collect();
    Command::Settle(v1::Settlement {
        grant: Some(grant.clone()),
        ttl_us: contents.lifetime_us,
        actual,
        fixed: contents.fixed,
    })
}

/// Runs the corrections of all shards to their end, even if one fails.
pub(super) async fn all<T>(corrections: Vec<impl Future<Output = Result<T, Status>>>) -> Result<Vec<T>, Status> {
    let results = join_all(corrections).await;
    let may_have_changed = results.iter().any(|result| result.as_ref().err().is_none_or(may_have_charged));
    results.into_iter().collect::<Result<_, _>>().map_err(|status| charged(status, may_have_changed))
}

/// Marks the failure of one shard's correction after the handle has been spent.
fn unfinished(status: Status) -> Status {
    let message = format!("the handle is spent, but one of its shards is not corrected: {}", status.message());
    charged(Status::with_metadata(status.code(), message, status.metadata().clone()), true)
}

pub(super) fn corrected(results: &[Executed<u32>]) -> (v1::CorrectionResponse, bool) {
    let allowance = tightest(results.iter().filter_map(|result| result.allowance));
    (v1::CorrectionResponse { changed: changed(results), allowance }, is_replayed(results))
}

fn changed(results: &[Executed<u32>]) -> u32 {
    results.iter().map(|result| result.answer).sum()
}

fn is_replayed(results: &[Executed<u32>]) -> bool {
    !results.is_empty() && results.iter().all(|result| result.replayed)
}
