//! The operator's part of a customer's life: resets, overrides, changes of the plan, credits, and listings.
//!
//! The first attempt of some changes is delayed: it arrives steps after a resent one was acknowledged.

use quorate_core::{Micros, Override};
use quorate_proto::convert::{override_to_wire, plan_change_to_wire};
use quorate_proto::v1;
use quorate_proto::v1::keys_server::Keys as _;
use quorate_proto::v1::plans_server::Plans as _;
use rand::RngExt as _;
use tonic::Status;

use super::customer::Answers;
use super::door::{ATTEMPT_TIMEOUT, Attempt, CLIENT_TIMEOUT, Door};
use super::policies::{MIN_LASTING_LIMIT, PLANS, TOPPED_UP};
use super::{Account, Told};
use crate::common::coverage::Fault;
use crate::environment::clock::EPOCH;
use crate::workload::plans::{draw_change, with_options};
use crate::workload::policies::secs;

/// The windows of the overrides that have an end. They seldom end on a whole second.
const ODD_WINDOWS: [Micros; 3] = [Micros(301_000), Micros(1_009_000), Micros(7_001_000)];

pub(super) struct Operator {
    door: Door,
    /// The first attempts that are still on their way, with their IDs.
    delayed: Vec<(u64, Change)>,
}

#[derive(Clone)]
enum Change {
    Plan(v1::PlanChangeRequest),
    Set(v1::OverrideSetRequest),
    Remove(v1::OverrideRemoveRequest),
}

impl Change {
    /// Makes one attempt. For a change of plans, returns the first key's subscription.
    async fn send(self, id: u64, to: Attempt) -> Result<Option<v1::Subscription>, Status> {
        let keys = to.node.keys();
        match self {
            Change::Plan(it) => Ok(keys.change(to.change(id, it)).await?.into_inner().results.remove(0).current),
            Change::Set(it) => keys.override_set(to.change(id, it)).await.map(|_| None),
            Change::Remove(it) => keys.override_remove(to.change(id, it)).await.map(|_| None),
        }
    }
}

impl Operator {
    pub(super) fn new(door: Door) -> Operator {
        Operator { door, delayed: Vec::new() }
    }

    /// Makes the change of one step, if any.
    pub(super) async fn act(&mut self, accounts: &[Account; 2]) -> Answers {
        let account = &accounts[usize::from(self.door.one_in(5))];
        if account.is_prepaid() {
            return Box::pin(self.act_on_prepaid(account)).await;
        }
        // A call with several keys on one shard keeps other records than a call with one.
        let mut keys = vec![account.key.clone()];
        keys.extend(self.door.one_in(3).then(|| format!("{}/other", account.key)));
        self.door.pause(200).await;
        let told = match self.door.random.random_range(0..20) {
            0..2 => self.reset(account).await,
            2..5 => self.set_override(account.policy, keys).await,
            5 => {
                let keys = keys.into_iter().map(|key| v1::NamedKey { key, ..account.name() }).collect();
                self.make(Change::Remove(v1::OverrideRemoveRequest { keys })).await;
                Told::Overridden(None)
            }
            6..12 => {
                let told = self.change_plan(keys, true).await;
                return accounts.iter().map(|account| (account.policy, told.clone())).collect();
            }
            12 => {
                let ended = !self.door.one_in(3);
                Told::Listed(ended, self.door.list(account.name(), ended).await)
            }
            13..16 if !self.delayed.is_empty() => {
                let (id, change) = self.delayed.remove(0);
                let answer = self.door.attempt(ATTEMPT_TIMEOUT, false, move |to| change.send(id, to)).await;
                self.door.app.coverage.add(Fault::ChangeArrivedLate, answer.is_some().into());
                return Answers::new();
            }
            _ => return Answers::new(),
        };
        vec![(account.policy, told)]
    }

    async fn act_on_prepaid(&mut self, account: &Account) -> Answers {
        self.door.pause(100).await;
        match self.door.random.random_range(0..10) {
            0..5 => vec![(account.policy, self.door.change_credits(account).await)],
            // The reference model does not order changes by `as_of`.
            5..8 => vec![(TOPPED_UP, self.change_plan(vec![account.key.clone()], false).await)],
            _ => Answers::new(),
        }
    }

    async fn make(&mut self, change: Change) -> Option<v1::Subscription> {
        let id = self.door.random.random();
        let is_delayed = self.door.one_in(3);
        if is_delayed {
            self.delayed.push((id, change.clone()));
        }
        self.door.repeat(move |to| change.send(id, Attempt { is_resend: to.is_resend || is_delayed, ..to })).await
    }

    async fn reset(&mut self, account: &Account) -> Told {
        let cleared = if self.door.one_in(3) {
            let request = v1::ResetRequest { policy: account.policy.to_owned(), key: account.key.clone() };
            let reset = move |to: Attempt| async move { to.node.keys().reset(to.request(request)).await };
            self.door.attempt(CLIENT_TIMEOUT, false, reset).await.map(|response| response.into_inner().cleared())
        } else {
            match self.door.client.reset(account.policy, &account.key).deadline(CLIENT_TIMEOUT).outcome().await {
                Ok(outcome) => Some(outcome.cleared.unwrap_or(0)),
                Err(error) => (!error.may_have_charged()).then_some(0),
            }
        };
        cleared.map_or(Told::Unknown(i32::MIN.into()..=0), |units| Told::Cleared(units as i64))
    }

    async fn set_override(&mut self, policy: &str, keys: Vec<String>) -> Told {
        let door = &mut self.door;
        let mut value = Override::default();
        let lifetime_us = (!door.one_in(3)).then(|| door.random.random_range(200_000..4_000_000));
        if lifetime_us.is_none() {
            value.limit = Some(door.random.random_range(MIN_LASTING_LIMIT..1_000_000));
            value.window = door.one_in(2).then(|| secs(door.random.random_range(1..5)));
        } else if door.one_in(8) {
            value.unlimited = true;
        } else {
            value.limit = Some(door.random.random_range(0..40));
            value.window = ODD_WINDOWS.get(door.random.random_range(0..=ODD_WINDOWS.len())).copied();
            door.app.coverage.add(Fault::TotalSetAside, value.window.is_some().into());
        }
        let wire = |key| v1::KeyOverride { key, lifetime_us, ..override_to_wire(policy, &value) };
        let overrides = keys.into_iter().map(wire).collect();
        self.make(Change::Set(v1::OverrideSetRequest { overrides, ..Default::default() })).await;
        Told::Overridden(if lifetime_us.is_none() { value.limit } else { None })
    }

    async fn change_plan(&mut self, keys: Vec<String>, may_have_as_of: bool) -> Told {
        let now_us = EPOCH + self.door.app.now();
        let random = &mut self.door.random;
        let draw = |key| {
            let mut change = with_options(draw_change(random, key, &PLANS, now_us), random, now_us);
            if !may_have_as_of {
                change.as_of = None;
            }
            plan_change_to_wire(&change)
        };
        let changes: Vec<_> = keys.into_iter().map(draw).collect();
        let own = changes[0].clone();
        let current = self.make(Change::Plan(v1::PlanChangeRequest { changes, ..Default::default() })).await;
        Told::Subscribed(own, Box::new(current.unwrap_or_default()))
    }
}
