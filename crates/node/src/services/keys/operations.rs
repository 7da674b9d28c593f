//! The calls that become one command of a frame: adjustments, resets, and the renewal and release of permits.

use futures::future::join_all;
use quorate_core::{Answer, Cost, PolicyId, Receipt};
use quorate_proto::convert::{ChargeRef, FrameHead, FramePacker, Outcome, receipt_from_wire, unpack_answer};
use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use super::route::{Repeat, Routed, mismatch, refusal};
use super::{Call, check_key, check_units, policy_named, require_upgrade};
use crate::auth::{Action, Operation, give_back_detail};
use crate::control::ControlState;
use crate::services::admin::Cluster;

/// The audit log's note on a change that was sent but not confirmed.
pub(in crate::services) const UNCONFIRMED: &str = "not confirmed, but possibly applied";

/// An action on permits.
#[derive(Clone, Copy)]
pub(super) enum PermitChange {
    Renew,
    Release,
}

/// The answer to a command, and whether the command may have been executed.
struct Executed {
    answer: Result<Answer, Status>,
    may_have_run: bool,
}

impl<C: Cluster> Call<C> {
    pub(super) async fn adjust(mut self, request: v1::AdjustRequest) -> Result<v1::AdjustResponse, Status> {
        let v1::AdjustRequest { policy: name, key, units } = request;
        self.access.permit(if units < 0 { Operation::GiveBack } else { Operation::Charge }, &name)?;
        check_key(&key)?;
        check_units(units)?;
        let find = |state: &ControlState| {
            require_upgrade(state, "adjustments")?;
            Ok(policy_named(state, &name)?.0.id)
        };
        let policy = self.validated(find).await?;
        let mut packer = FramePacker::default();
        packer.adjust(0, policy, key.as_bytes(), units);
        let executed = self.execute(&key, packer, Repeat::Never).await;
        if units < 0 {
            self.audit(&executed, Action::KeyGiveBack, &name, &key, &give_back_detail(units));
        }
        let Answer::Decision(decision) = executed.answer? else { return Err(mismatch()) };
        let limit = decision.limits.first().ok_or_else(mismatch)?;
        let reset_after_us = limit.reset_after.0.max(0) as u64;
        Ok(v1::AdjustResponse { limit: limit.limit, remaining: limit.remaining, reset_after_us })
    }

    pub(super) async fn reset(mut self, request: v1::ResetRequest) -> Result<v1::ResetResponse, Status> {
        let v1::ResetRequest { policy: name, key } = request;
        self.access.permit(Operation::Reset, &name)?;
        check_key(&key)?;
        let policy = self.validated(|state| Ok(policy_named(state, &name)?.0.id)).await?;
        let mut packer = FramePacker::default();
        packer.reset_and_report(0, policy, key.as_bytes());
        // A second attempt would find no state, whether or not the key had any.
        let executed = self.execute(&key, packer, Repeat::Never).await;
        self.audit(&executed, Action::KeyReset, &name, &key, "");
        let had_state = match executed.answer? {
            Answer::Undone(count) => Some(count > 0),
            _ => None,
        };
        Ok(v1::ResetResponse { had_state })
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
        let operation = match change {
            PermitChange::Renew => Operation::Renew,
            PermitChange::Release => Operation::Refund,
        };
        let mut packed = Vec::new();
        for permit in &request.permits {
            self.access.permit(operation, &permit.policy)?;
            let policy = self.validated(|state| concurrency_policy(state, &permit.policy)).await?;
            let (receipt, cost) = self.read_permit(permit)?;
            let charges = [ChargeRef { policy, key: permit.key.as_bytes(), cost, mark: None }];
            let mut packer = FramePacker::default();
            match change {
                PermitChange::Renew => packer.renew(0, &receipt, &charges),
                PermitChange::Release => packer.refund(0, &receipt, &charges),
            }
            packed.push((permit.key.as_str(), packer));
        }
        let mut calls = Vec::new();
        for (key, packer) in packed {
            calls.push(self.execute(key, packer, Repeat::Allowed));
        }
        let held = join_all(calls).await.into_iter().map(|executed| match executed.answer? {
            Answer::Undone(count) => Ok(count > 0),
            _ => Err(mismatch()),
        });
        Ok(v1::PermitsResponse { held: held.collect::<Result<_, _>>()? })
    }

    fn read_permit(&self, permit: &v1::Permit) -> Result<(Receipt, Cost), Status> {
        check_key(&permit.key)?;
        let owner = self.shard_of(&permit.key)?.id;
        let receipt = receipt_from_wire(permit.receipt.as_ref()).ok().filter(|receipt| receipt.shard == owner);
        receipt.zip(Cost::new(permit.cost)).ok_or_else(|| {
            Status::invalid_argument("the permit's receipt or cost is invalid; send `LimitAnswer.permit` unchanged")
        })
    }

    /// Sends the only command of `packer` to the shard of `key`.
    async fn execute(&self, key: &str, packer: FramePacker, repeat: Repeat) -> Executed {
        let shard = match self.shard_of(key) {
            Ok(shard) => shard,
            Err(status) => return Executed { answer: Err(status), may_have_run: false },
        };
        let (epoch, policy_version) = (self.state.epoch, self.state.policies.version);
        let frame = packer.pack(&FrameHead { shard: shard.id, epoch, policy_version, ..FrameHead::default() });
        let request = self.request(keys_call::Call::Frame(frame));
        let Routed { reply, had_lost_attempt } = self.ask_leader(shard, request, repeat).await;
        let answer = reply.and_then(|reply| {
            let outcomes = reply.answers.first().and_then(|answer| unpack_answer(answer).ok());
            match outcomes.and_then(|mut outcomes| outcomes.pop()).ok_or_else(mismatch)?.outcome {
                Outcome::Answer(answer) => Ok(answer),
                Outcome::Error(error) => Err(refusal(&error)),
            }
        });
        Executed { may_have_run: had_lost_attempt || answer.is_ok(), answer }
    }

    fn audit(&self, executed: &Executed, action: Action, policy: &str, key: &str, detail: &str) {
        if executed.may_have_run {
            let notes = [detail, if executed.answer.is_ok() { "" } else { UNCONFIRMED }];
            let notes: Vec<&str> = notes.into_iter().filter(|note| !note.is_empty()).collect();
            self.access.audit(action, policy, key.as_bytes(), &notes.join("; "));
        }
    }
}

/// Returns the ID of a concurrency policy. Under any other, a repeated release would refund twice.
fn concurrency_policy(state: &ControlState, name: &str) -> Result<PolicyId, Status> {
    match policy_named(state, name)? {
        (policy, options) if options.concurrency => Ok(policy.id),
        _ => Err(Status::invalid_argument(format!("policy {name:?} is not a concurrency limit, so it has no permits"))),
    }
}
