//! Issues handles, and serves the calls that correct a grant: refunds, settlements, renewals and releases.

use quorate_core::{Answer, Charge, Cost, ListedLimit, Micros, ShardCommand, Stamp, reasons};
use quorate_proto::convert::limits::{self, REFUND_HANDLE_TTL};
use quorate_proto::v1::batched_call::Method;
use quorate_proto::v1::ended::Cause;
use quorate_proto::v1::handle_contents::Kind;
use quorate_proto::{trailers, v1};
use tonic::Status;

use super::charges::{Charged, Decided};
use super::{Reply, refused, respond};
use crate::testing::nodes::state::ClusterState;

/// The meaning of a handle's text.
#[derive(Clone)]
pub(super) struct Handle {
    kind: Kind,
    /// The index of the grant among the records' charges.
    index: usize,
    issued: Stamp,
    lifetime: Micros,
    /// The limits of a reservation, as its caller listed them.
    listed: Vec<ListedLimit>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Correction {
    Refund,
    /// A settlement, with an amount for each limit of the decision.
    Settle(Vec<Cost>),
}

/// The result of a grant's correction.
#[derive(Clone)]
pub(super) struct Corrected {
    correction: Correction,
    /// The number of limits that it changed.
    changed: u32,
    /// The units that stay charged under each limit of the decision.
    left: Vec<u64>,
}

impl ClusterState {
    /// Returns a handle for the grant at `index`. Every repeat gets the same one.
    pub(super) fn issue(&mut self, kind: Kind, index: usize, listed: Vec<ListedLimit>) -> v1::Handle {
        let charged = &self.records.charges[index];
        let lifetime = if kind == Kind::Permit {
            limits::permit_lifetime(self.permits(charged).iter().map(|permit| permit.answer))
        } else {
            charged.ttl.unwrap_or(REFUND_HANDLE_TTL)
        };
        self.seal(Handle { kind, index, issued: charged.parts[0].receipt.stamp, lifetime, listed })
    }

    fn seal(&mut self, handle: Handle) -> v1::Handle {
        let expires_us = handle.issued.saturating_add(handle.lifetime).0;
        let text = format!("fake-{:?}-{}-{expires_us}", handle.kind, handle.index);
        self.records.handles.insert(text.clone(), handle);
        v1::Handle { text, expires_us }
    }

    /// Returns a valid handle of one of `kinds`, and its grant.
    fn open(&self, text: &str, kinds: &[Kind]) -> Result<(Handle, Charged), Status> {
        let Some(handle) = self.records.handles.get(text).filter(|handle| kinds.contains(&handle.kind)) else {
            let problem = "invalid handle: this cluster did not issue it, or it is for another kind of call";
            return Err(refused(trailers::INVALID_HANDLE, problem));
        };
        let charged = &self.records.charges[handle.index];
        charged.limits.iter().try_for_each(|limit| self.led_shard(&limit.key).map(drop))?;
        if self.clock.stamp() >= handle.issued.saturating_add(handle.lifetime) {
            return Err(expired("the handle has expired; nothing was changed"));
        }
        Ok((handle.clone(), charged.clone()))
    }

    /// Returns how the grant at `index` has ended, if it has.
    pub(super) fn ended(&self, index: usize) -> Option<v1::Ended> {
        let charged = &self.records.charges[index];
        if !charged.is_granted() || !charged.decided().iter().any(|limit| limit.answer.charged) {
            return None;
        }
        let (cause, left) = match &charged.corrected {
            Some(Corrected { correction: Correction::Refund, left, .. }) => (Cause::Refunded, left.clone()),
            Some(Corrected { left, .. }) => (Cause::Settled, left.clone()),
            None if self.clock.stamp() < charged.parts[0].receipt.stamp.saturating_add(charged.ttl?) => return None,
            None => (Cause::Expired, charged.decided().iter().map(Decided::units).collect()),
        };
        Some(v1::Ended { cause: cause.into(), charged: left })
    }

    pub(super) fn refund(&mut self, call: &v1::HandleRequest) -> Reply {
        let (handle, _) = self.open(&call.handle, &[Kind::Check, Kind::Reservation])?;
        let identity = self.identify(&call.idempotency_key, None, "", Method::Refund(call.clone()))?;
        self.once(identity, |state| state.spend(handle.index, Correction::Refund))
    }

    pub(super) fn refund_check(&mut self, mut call: v1::LimitsCheckRequest, id: Option<v1::RequestId>) -> Reply {
        let identity =
            self.identify_check(&mut call, id.map(|id| v1::RequestId { retry: true, attempt: None, ..id }))?;
        // A check that has not arrived is decided and refunded now, so that a late attempt finds an answer.
        let (index, _, was_stored) = self.charge_once(identity, &call, None)?;
        let reply = self.spend(index, Correction::Refund)?;
        if was_stored {
            return Ok(reply);
        }
        Err(expired("no answer is stored under the request ID; nothing was changed"))
    }

    pub(super) fn settle(&mut self, call: &v1::SettleRequest) -> Reply {
        let (handle, _) = self.open(&call.handle, &[Kind::Reservation])?;
        let amounts = limits::settled_amounts(call, &handle.listed)?;
        let identity = self.identify(&call.idempotency_key, None, "", Method::Settle(call.clone()))?;
        self.once(identity, |state| state.spend(handle.index, Correction::Settle(amounts)))
    }

    pub(super) fn renew(&mut self, call: &v1::HandleRequest) -> Reply {
        let (handle, charged) = self.open(&call.handle, &[Kind::Permit])?;
        let identity = self.identify(&call.idempotency_key, None, "", Method::Renew(call.clone()))?;
        self.once(identity, |state| {
            let mut held = true;
            for permit in state.permits(&charged) {
                let renewal =
                    ShardCommand::Renew { receipt: permit.receipt.position(), charges: vec![permit.charge()] };
                held &= state.change(&permit, renewal)?;
            }
            let handle = held.then(|| state.seal(Handle { issued: state.clock.stamp(), ..handle }));
            Ok(respond(&v1::RenewResponse { held, handle }, false))
        })
    }

    pub(super) fn release(&mut self, call: &v1::HandleRequest) -> Reply {
        let (handle, charged) = self.open(&call.handle, &[Kind::Permit])?;
        let identity = self.identify(&call.idempotency_key, None, "", Method::Release(call.clone()))?;
        self.once(identity, |state| {
            if let Some(released) = charged.released {
                return Ok(respond(&v1::ReleaseResponse { released }, true));
            }
            let mut released = false;
            for permit in state.permits(&charged) {
                released |= state.change(&permit, permit.correction(None, Cost::ZERO))?;
            }
            state.records.charges[handle.index].released = Some(released);
            Ok(respond(&v1::ReleaseResponse { released }, false))
        })
    }

    fn permits<'a>(&self, charged: &'a Charged) -> Vec<Decided<'a>> {
        charged.decided().into_iter().filter(|it| it.answer.charged && self.is_concurrency(it.answer.policy)).collect()
    }

    /// Corrects the grant at `index` once. Fails if it has been corrected in another way.
    pub(super) fn spend(&mut self, index: usize, correction: Correction) -> Reply {
        let charged = self.records.charges[index].clone();
        let corrected = match &charged.corrected {
            Some(first) if first.correction == correction => first.clone(),
            Some(_) => return Err(refused(trailers::HANDLE_SPENT, reasons::HANDLE_SPENT)),
            None if charged.is_granted() => self.correct(&charged, correction)?,
            None => Corrected { correction, changed: 0, left: Vec::new() },
        };
        let allowance = if corrected.correction == Correction::Refund { None } else { self.tightest(&charged) };
        let changed = self.records.charges[index].corrected.insert(corrected).changed;
        Ok(respond(&v1::CorrectionResponse { changed, allowance }, charged.corrected.is_some()))
    }

    /// Corrects each limit that was charged.
    pub(super) fn correct(&mut self, charged: &Charged, correction: Correction) -> Result<Corrected, Status> {
        let (mut changed, mut left) = (0, Vec::from_iter(charged.decided().iter().map(Decided::units)));
        for (at, limit) in charged.decided().iter().enumerate().filter(|(_, limit)| limit.answer.charged) {
            let actual = match &correction {
                Correction::Settle(_) if limit.request.fixed => continue,
                Correction::Settle(amounts) => amounts[at],
                Correction::Refund => Cost::ZERO,
            };
            let ttl = charged.ttl.filter(|_| !limit.request.fixed);
            let is_changed = self.change(limit, limit.correction(ttl, actual))?;
            changed += u32::from(is_changed);
            // A recorded total that is final, or was reset, keeps the charge.
            if is_changed || self.policies.get(limit.answer.policy).is_none_or(|policy| !policy.record_usage) {
                left[at] = actual.get();
            }
        }
        Ok(Corrected { correction, changed, left })
    }

    /// Executes a command on one limit, and returns whether that changed.
    fn change(&mut self, limit: &Decided<'_>, command: ShardCommand) -> Result<bool, Status> {
        Ok(self.run(limit.receipt.shard, command)?.answer == Answer::Undone(1))
    }

    /// Returns the current state of the limit that has the least remaining and is not fixed.
    fn tightest(&self, charged: &Charged) -> Option<v1::Allowance> {
        let allowance = |Decided { request, key, answer, .. }: Decided<'_>| {
            limits::allowance(&self.fake_shard(key.ring)?.shard, self.clock.stamp(), answer.policy, key, request.limit)
        };
        let held = charged.decided().into_iter().filter(|limit| limit.answer.charged && !limit.request.fixed);
        limits::tightest(held.filter_map(allowance))
    }
}

impl Decided<'_> {
    fn units(&self) -> u64 {
        if self.answer.charged { self.request.cost() } else { 0 }
    }

    fn charge(&self) -> Charge {
        Charge { policy: self.answer.policy, key: self.key, cost: self.answer.cost, mark: self.answer.mark }
    }

    /// Returns the settlement at `actual` of a reservation with this `ttl`, or else the refund.
    fn correction(&self, ttl: Option<Micros>, actual: Cost) -> ShardCommand {
        let (receipt, at, charges) = (self.receipt.position(), self.receipt.stamp, [self.charge()].into());
        match ttl {
            Some(ttl) => ShardCommand::Settle { receipt, at, ttl, charges, actual: [actual].into() },
            _ => ShardCommand::Refund { receipt, at, charges },
        }
    }
}

fn expired(message: &str) -> Status {
    refused(trailers::HANDLE_EXPIRED, message)
}
