//! A customer's checks, reservations, corrections and adjustments. A node or the client coordinates them.
//!
//! A correction answers with only a count, so each changes one limit: that of the customer's first account.

use std::time::Duration;

use quorate_client::{Amounts, Charge, Decision, Error, Reservation};
use quorate_proto::v1::limits_server::Limits;
use quorate_proto::v1::requests_server::Requests;
use quorate_proto::{trailers, v1};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::customer::Answers;
use super::door::{Attempt, CLIENT_TIMEOUT, Door};
use super::policies::{DISABLED, WALLET};
use super::{Account, Told};
use crate::common::coverage::Fault;
use crate::workload::history::LimitRequest;
use crate::workload::idempotent::{limit, reserve};
use crate::workload::policies::TAGS;

/// The lifetime of a reservation, which outlasts the run.
const RESERVATION_TTL: Duration = Duration::from_secs(300);
/// The most by which the client gives up before a deadline.
const DEADLINE_MARGIN: Duration = Duration::from_millis(20);
/// A cost that [`TAGS`] always denies.
const DENIED_COST: u64 = 2_000;

pub(super) struct Caller {
    door: Door,
    open: Vec<Grant>,
}

/// A grant that has yet to be corrected.
struct Grant {
    step: usize,
    call: Call,
    handle: Handle,
}

enum Handle {
    Text(String),
    Charge(Charge),
    Reservation(Box<Reservation>),
}

#[derive(Clone)]
struct Call {
    id: String,
    /// Whether `id` is a request ID, and not an idempotency key.
    has_request_id: bool,
    reserves: bool,
    limits: Vec<LimitRequest>,
}

/// A node's last word on a call.
enum Verdict {
    Decided(v1::CheckResponse, Option<v1::Handle>),
    /// The call has used up its rounds.
    Aborted {
        may_have_charged: bool,
    },
}

impl Call {
    fn billed(&self) -> impl Iterator<Item = (&'static str, i64)> {
        self.limits
            .iter()
            .filter(|one| ![TAGS, DISABLED].contains(&one.policy))
            .map(|one| (one.policy, one.cost as i64))
    }

    fn failed(&self, may_have_charged: bool) -> Answers {
        if !may_have_charged {
            return Answers::new();
        }
        self.billed().map(|(policy, cost)| (policy, Told::Unknown(0..=cost))).collect()
    }

    /// Makes one attempt. A denial counts as a failure if it lacks a shard, or the deadline cut its rollback short.
    async fn send(self, to: Attempt) -> Result<Verdict, Status> {
        let deadline = Instant::now() + to.timeout * 3 / 4;
        let service = to.node.limits();
        let limits = self.limits.iter().map(|one| limit(one.policy, one.key.clone(), one.cost)).collect();
        let (id, idempotency_key) =
            if self.has_request_id { (to.request_id(self.id), String::new()) } else { (None, self.id) };
        let result = if self.reserves {
            let ttl_us = Some(RESERVATION_TTL.as_micros() as u64);
            let call = v1::ReserveRequest { limits, idempotency_key, ttl_us, max_delay_us: None };
            reserve(&service, to.timeout, call, id).await.map(|it| it.into_inner()).map(|it| (it.decision, it.handle))
        } else {
            let call = v1::LimitsCheckRequest { limits, idempotency_key, refundable: true, ..Default::default() };
            let response = match id {
                None => Limits::check(&service, to.request(call)),
                request => Requests::check(&service, to.request(v1::CheckWithId { request, call: Some(call) })),
            };
            response.await.map(|it| it.into_inner()).map(|it| (it.decision, it.refund_handle))
        };
        let enabled = self.limits.iter().filter(|one| one.policy != DISABLED).count();
        match result {
            Ok((Some(it), handle)) if it.allowed || (it.limits.len() == enabled && Instant::now() < deadline) => {
                Ok(Verdict::Decided(it, handle))
            }
            Ok(_) => Err(Status::unavailable("the rollback may be unfinished")),
            Err(status) if status.code() == Code::Aborted && !status.metadata().contains_key(trailers::REASON) => {
                Ok(Verdict::Aborted { may_have_charged: status.metadata().contains_key(trailers::MAY_HAVE_CHARGED) })
            }
            Err(status) => Err(status),
        }
    }

    /// Interprets the client's decision on a call that had this `deadline`.
    fn decided(&self, decision: &Decision, deadline: Instant) -> Answers {
        let told = |policy: &str, cost| match decision.limits.iter().find(|it| *it.policy == *policy) {
            Some(limit) if decision.allowed => Some(Told::Granted(cost, Some(limit.receipt.stamp.0))),
            Some(limit) if !limit.charged => None,
            Some(_) if Instant::now() < deadline => Some(Told::KeptByClient(cost)),
            None if !decision.cause().is_some_and(Error::may_have_charged) => None,
            _ => Some(Told::Unknown(0..=cost)),
        };
        self.billed().filter_map(|(policy, cost)| Some((policy, told(policy, cost)?))).collect()
    }
}

fn is_expired(status: &Status) -> bool {
    status.metadata().get(trailers::REASON).is_some_and(|reason| reason == trailers::HANDLE_EXPIRED)
}

impl Caller {
    pub(super) fn new(door: Door) -> Caller {
        Caller { door, open: Vec::new() }
    }

    /// Makes the use of one step. If it `keeps_grants`, it seldom corrects one.
    pub(super) async fn act(&mut self, accounts: &[Account; 2], keeps_grants: bool) -> Answers {
        let first = &accounts[0];
        if !self.open.is_empty() && self.door.random.random() && (!keeps_grants || self.door.one_in(4)) {
            let grant = self.open.swap_remove(self.door.random.random_range(0..self.open.len()));
            return self.correct(grant, first).await.map(|told| (first.policy, told)).into_iter().collect();
        }
        if self.door.one_in(10) {
            return Answers::new();
        }
        let call = self.draw(accounts);
        let (answers, handle) = match self.door.random.random_range(0..9) {
            0 => return vec![(first.policy, self.adjust(call.id, first).await)],
            1..4 => self.ask_client(&call).await.unwrap_or_else(|error| (call.failed(error.may_have_charged()), None)),
            _ => self.ask_nodes(&call).await,
        };
        if let Some(handle) = handle
            && (call.reserves || call.limits.iter().filter(|one| one.cost > 0).count() == 1)
        {
            self.open.push(Grant { step: first.steps.len(), call, handle });
        }
        answers
    }

    fn draw(&mut self, [first, second]: &[Account; 2]) -> Call {
        let door = &mut self.door;
        let own = |policy, cost| LimitRequest {
            policy,
            key: first.key.clone(),
            cost,
            limit: None,
            extras: Default::default(),
        };
        let mut limits = vec![own(first.policy, door.random.random_range(1..9))];
        if door.one_in(3) {
            limits.push(own(second.policy, door.random.random_range(1..9)));
        }
        // A full shard may refuse this new key.
        if !first.is_prepaid() && door.one_in(4) {
            limits.push(own(TAGS, 1));
        }
        if door.one_in(4) {
            limits.push(own(DISABLED, 0));
        }
        if !door.one_in(4) {
            let key = format!("elsewhere-{}", door.random.random_range(0..100));
            limits.push(LimitRequest { key, ..own(TAGS, if door.one_in(3) { DENIED_COST } else { 0 }) });
        }
        limits.shuffle(&mut door.random);
        let id = format!("{}-{}", first.key, first.steps.len());
        Call { id, has_request_id: door.random.random(), reserves: door.random.random(), limits }
    }

    async fn ask_nodes(&mut self, call: &Call) -> (Answers, Option<Handle>) {
        let sent = call.clone();
        let (decision, handle) = match self.door.repeat(move |to| sent.send(to)).await {
            Verdict::Decided(decision, handle) => (decision, handle),
            Verdict::Aborted { may_have_charged } => return (call.failed(may_have_charged), None),
        };
        if decision.allowed && call.limits.iter().any(|one| one.policy == WALLET) {
            let shards = || decision.limits.iter().filter_map(|it| Some(it.receipt?.shard));
            self.door.app.coverage.add(Fault::CreditsSpentAcrossShards, (shards().min() != shards().max()).into());
        }
        let has_one_key = call.limits.iter().all(|one| one.key == call.limits[0].key);
        let told = |policy: &str, cost| {
            let limit = decision.limits.iter().find(|it| it.policy == policy && it.charged)?;
            if !decision.allowed {
                return Some(Told::KeptByNode(cost));
            }
            self.door.app.coverage.add(Fault::KeptLimitGranted, (limit.used() < limit.cost).into());
            Some(Told::Granted(cost, has_one_key.then_some(limit.receipt?.stamp_us)))
        };
        let answers = call.billed().filter_map(|(policy, cost)| Some((policy, told(policy, cost)?)));
        (answers.collect(), handle.map(|handle| Handle::Text(handle.text)))
    }

    async fn ask_client(&mut self, call: &Call) -> Result<(Answers, Option<Handle>), Error> {
        let deadline = Instant::now() + CLIENT_TIMEOUT - DEADLINE_MARGIN;
        let client = &self.door.client;
        let limits: Vec<_> =
            call.limits.iter().map(|one| quorate_client::limit(one.policy, one.key.as_str()).cost(one.cost)).collect();
        if call.reserves {
            let reserved = client.reserve_all(limits).ttl(RESERVATION_TTL).deadline(CLIENT_TIMEOUT).await?;
            let answers = call.decided(reserved.decision(), deadline);
            return Ok((answers, reserved.allowed().then(|| Handle::Reservation(Box::new(reserved)))));
        }
        let mut decision = client.check_all(limits).deadline(CLIENT_TIMEOUT).await?;
        Ok((call.decided(&decision, deadline), decision.take_charge().map(Handle::Charge)))
    }

    async fn correct(&mut self, Grant { step, call, handle }: Grant, account: &Account) -> Option<Told> {
        let at = call.limits.iter().position(|one| one.policy == account.policy).expect("each call names it");
        let mut actual: Vec<u64> = call.limits.iter().map(|one| one.cost).collect();
        let cost = actual[at];
        actual[at] = if call.reserves { self.door.random.random_range(0..=2 * cost) } else { 0 };
        let units = actual[at] as i64 - cost as i64;
        let changed = match handle {
            Handle::Charge(charge) => self.door.client.refund(charge).deadline(CLIENT_TIMEOUT).await,
            Handle::Reservation(reserved) => {
                reserved.settle_with(Amounts::list(&actual)).deadline(CLIENT_TIMEOUT).await
            }
            Handle::Text(handle) => {
                let spend = move |to: Attempt| async move {
                    let service = to.node.limits();
                    let spent = if call.reserves {
                        Limits::settle(&service, to.request(v1::SettleRequest { handle, actual, ..Default::default() }))
                            .await
                    } else {
                        Limits::refund(&service, to.request(v1::HandleRequest { handle, ..Default::default() })).await
                    };
                    match spent {
                        Err(status) if is_expired(&status) => Ok(None),
                        spent => spent.map(Some),
                    }
                };
                let Some(spent) = self.door.repeat(spend).await else { return Some(Told::Expired) };
                Ok(spent.into_inner().changed as usize)
            }
        };
        match changed {
            Ok(changed) => Some(Told::Corrected { grant: step, units, is_applied: changed > 0 }),
            Err(error) => error.may_have_charged().then(|| Told::Unknown(units.min(0)..=units.max(0))),
        }
    }

    async fn adjust(&mut self, id: String, account: &Account) -> Told {
        let units =
            self.door.random.random_range(1..7) * if !account.is_prepaid() && self.door.one_in(3) { -1 } else { 1 };
        self.door.adjust(id, account, units).await
    }
}

impl Door {
    pub(super) async fn adjust(&mut self, id: String, account: &Account, units: i64) -> Told {
        let v1::NamedKey { policy, key } = account.name();
        let call = Some(v1::LimitsAdjustRequest { policy, key, units, ..Default::default() });
        let adjust = move |to: Attempt| async move {
            Requests::adjust(&to.node.limits(), to.request(v1::AdjustWithId { request: to.request_id(id), call })).await
        };
        self.repeat(adjust).await;
        Told::Adjusted(units)
    }
}
