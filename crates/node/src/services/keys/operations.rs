//! The calls that become one command of a frame: adjustments, resets, and the renewal and release of permits.
//!
//! All but the reset are deprecated adapters over the code of `Limits`. They keep their own validation, because their
//! messages are released, and their errors have no trailers.

use futures::future::join_all;
use quorate_core::{Cost, PolicyId, Receipt};
use quorate_proto::convert::keys::{check_key, check_units};
use quorate_proto::convert::{ChargeRef, FramePacker, receipt_from_wire};
use quorate_proto::v1;
use tonic::Status;

use crate::auth::reset_detail;
use crate::auth::{Action, Permission};
use crate::control::ControlState;
use crate::services::forward::{Outgoing, RetrySafety, ServiceCall, policy_named, require_upgrade};

/// An action on permits.
#[derive(Clone, Copy)]
pub(super) enum PermitChange {
    Renew,
    Release,
}

impl ServiceCall {
    pub(super) async fn adjust(mut self, request: v1::AdjustRequest) -> Result<v1::AdjustResponse, Status> {
        let v1::AdjustRequest { policy: name, key, units } = request;
        self.access.permit(if units < 0 { Permission::GiveBack } else { Permission::Charge }, &name)?;
        check_key(&key)?;
        check_units(units)?;
        self.validated(|state| require_upgrade(state, "adjustments").and(policy_named(state, &name).map(drop))).await?;
        let (to, request) =
            (self.hash_of(&key), v1::LimitsAdjustRequest { policy: name, key, units, ..Default::default() });
        let adjusted = self.send_adjustment(&request, to, RetrySafety::AtMostOnce, Outgoing::bare, None).await;
        let (after, _) = adjusted.map_err(without_trailers)?;
        Ok(v1::AdjustResponse { limit: after.limit, remaining: after.remaining, reset_after_us: after.reset_after_us })
    }

    pub(super) async fn reset(mut self, request: v1::ResetRequest) -> Result<v1::ResetResponse, Status> {
        let v1::ResetRequest { policy: name, key } = request;
        self.access.permit(Permission::Reset, &name)?;
        self.confirm_caller().await?;
        check_key(&key)?;
        let policy = self.validated(|state| Ok(policy_named(state, &name)?.id)).await?;
        let mut packer = FramePacker::default();
        packer.reset_and_report_total(0, policy, key.as_bytes());
        // A second attempt would find no state, whether or not the key had any.
        let result = self.send(self.hash_of(&key), Outgoing::bare(self.frame(packer), RetrySafety::AtMostOnce)).await;
        let cleared = result.as_ref().ok().and_then(|reset| reset.answer.cleared());
        self.audit(&result, Action::KeyReset, &name, &key, &reset_detail(cleared));
        Ok(v1::ResetResponse::from(&result.map_err(without_trailers)?.answer))
    }

    pub(super) async fn change_permits(
        mut self,
        request: v1::PermitsRequest,
        change: PermitChange,
    ) -> Result<v1::PermitsResponse, Status> {
        let (count, max) = (request.permits.len(), quorate_core::caps::LIMITS_PER_CHECK);
        if !(1..=max).contains(&count) {
            return Err(Status::invalid_argument(format!("the request has {count} permits; send 1 to {max}")));
        }
        let permission = match change {
            PermitChange::Renew => Permission::Renew,
            PermitChange::Release => Permission::Refund,
        };
        let mut packed = Vec::new();
        for permit in &request.permits {
            self.access.permit(permission, &permit.policy)?;
            let policy = self.validated(|state| concurrency_policy(state, &permit.policy)).await?;
            let (receipt, cost) = self.read_permit(permit)?;
            let charges = [ChargeRef { policy, key: permit.key.as_bytes(), cost, mark: None }];
            let mut packer = FramePacker::default();
            match change {
                PermitChange::Renew => packer.renew(0, &receipt, &charges),
                PermitChange::Release => packer.refund(0, &receipt, &charges),
            }
            packed.push((self.hash_of(&permit.key), packer));
        }
        let calls = packed
            .into_iter()
            .map(|(hash, packer)| self.correct_at(hash, Outgoing::bare(self.frame(packer), RetrySafety::Idempotent)));
        let held = join_all(calls).await.into_iter().map(|result| result.map(|changed| changed.answer > 0));
        Ok(v1::PermitsResponse { held: held.collect::<Result<_, _>>().map_err(without_trailers)? })
    }

    fn read_permit(&self, permit: &v1::Permit) -> Result<(Receipt, Cost), Status> {
        check_key(&permit.key)?;
        let owner = self.shard_of(&permit.key)?.id;
        // The receipt may be older than a split, or newer than what this node knows of them.
        let is_related =
            |shard| shard >= self.state.next_shard() || self.state.splits.ancestry(owner).any(|it| it == shard);
        let receipt = receipt_from_wire(permit.receipt.as_ref()).ok().filter(|receipt| is_related(receipt.shard));
        receipt.zip(Cost::new(permit.cost)).ok_or_else(|| {
            Status::invalid_argument("the permit's receipt or cost is invalid; send `LimitAnswer.permit` unchanged")
        })
    }
}

fn without_trailers(status: Status) -> Status {
    Status::new(status.code(), status.message())
}

/// Returns the ID of a concurrency policy. Under any other, a repeated release would refund twice.
fn concurrency_policy(state: &ControlState, name: &str) -> Result<PolicyId, Status> {
    match policy_named(state, name)? {
        policy if policy.algorithm.is_concurrency() => Ok(policy.id),
        _ => Err(Status::invalid_argument(format!("policy {name:?} is not a concurrency limit, so it has no permits"))),
    }
}
