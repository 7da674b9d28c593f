//! The operator's part of a customer's life: resets, overrides, changes of the plan, syncs, credits, erasures, and listings.
//!
//! The first attempt of some changes is delayed: it arrives steps after a resent one was acknowledged.

use quorate_core::{Anchor, Assignment, Micros, Override, PlanChange, PlanSync};
use quorate_proto::convert::{override_to_wire, plan_change_to_wire};
use quorate_proto::v1::keys_server::Keys as _;
use quorate_proto::v1::plans_server::Plans as _;
use quorate_proto::{trailers, v1};
use rand::RngExt as _;
use tonic::Status;

use super::customer::Answers;
use super::door::{ATTEMPT_TIMEOUT, Attempt, CLIENT_TIMEOUT, Door};
use super::policies::{MIN_LASTING_LIMIT, PLANS, TOPPED_UP};
use super::{Account, Told};
use crate::common::coverage::Fault;
use crate::environment::clock::EPOCH;
use crate::workload::plans::{draw_change, draw_sync, with_options};
use crate::workload::policies::secs;

/// The windows of the overrides that have an end. They seldom end on a whole second.
const ODD_WINDOWS: [Micros; 3] = [Micros(301_000), Micros(1_009_000), Micros(7_001_000)];

pub(super) struct Operator {
    door: Door,
    /// The first attempts that are still on their way, with their IDs.
    delayed: Vec<(u64, Change)>,
    /// A revision that an acknowledged sync has used.
    stale_revision: Option<String>,
    periods_ended: i64,
}

#[derive(Clone)]
enum Change {
    Plan(v1::PlanChangeRequest),
    Set(v1::OverrideSetRequest),
    Remove(v1::OverrideRemoveRequest),
    Sync(v1::PlanSyncRequest),
    Erase(v1::EraseRequest),
}

/// The answer to a [`Change`].
enum Outcome {
    Done,
    /// The first key has this subscription now.
    Subscribed(Box<v1::Subscription>),
    Erased(Box<v1::EraseResponse>),
    /// A sync has a stale revision, or an erasure needs `force`.
    Refused,
}

impl Outcome {
    fn subscribed(result: v1::PlanChangeResult) -> Outcome {
        Outcome::Subscribed(Box::new(result.current.unwrap_or_default()))
    }

    /// Returns `Refused` if `status` has `reason`, and otherwise fails with it.
    fn refused(status: Status, reason: &str) -> Result<Outcome, Status> {
        let has_reason = status.metadata().get(trailers::REASON).is_some_and(|it| it == reason);
        if has_reason { Ok(Outcome::Refused) } else { Err(status) }
    }

    fn subscription(self) -> Option<Box<v1::Subscription>> {
        if let Outcome::Subscribed(subscription) = self { Some(subscription) } else { None }
    }
}

impl Change {
    /// Makes one attempt.
    async fn send(self, id: u64, to: Attempt) -> Result<Outcome, Status> {
        let keys = to.node.keys();
        match self {
            Change::Plan(it) => {
                Ok(Outcome::subscribed(keys.change(to.change(id, it)).await?.into_inner().results.remove(0)))
            }
            Change::Set(it) => keys.override_set(to.change(id, it)).await.map(|_| Outcome::Done),
            Change::Remove(it) => keys.override_remove(to.change(id, it)).await.map(|_| Outcome::Done),
            Change::Sync(it) => match keys.sync(to.change(id, it)).await {
                Ok(response) => Ok(Outcome::subscribed(response.into_inner())),
                Err(status) => Outcome::refused(status, trailers::STALE_REVISION),
            },
            Change::Erase(it) => match keys.erase(to.change(id, it)).await {
                Ok(response) => Ok(Outcome::Erased(Box::new(response.into_inner()))),
                Err(status) => Outcome::refused(status, trailers::NEEDS_FORCE),
            },
        }
    }
}

impl Operator {
    pub(super) fn new(door: Door) -> Operator {
        Operator { door, delayed: Vec::new(), stale_revision: None, periods_ended: 0 }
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
                self.deliver_delayed().await;
                return Answers::new();
            }
            _ => return Answers::new(),
        };
        vec![(account.policy, told)]
    }

    async fn act_on_prepaid(&mut self, account: &Account) -> Answers {
        self.door.pause(100).await;
        match self.door.random.random_range(0..12) {
            0..5 => vec![(account.policy, self.door.change_credits(account).await)],
            // The reference model does not order changes by `as_of`.
            5..7 => vec![(TOPPED_UP, self.change_plan(vec![account.key.clone()], false).await)],
            7..9 => vec![(TOPPED_UP, self.sync(&account.key).await)],
            9..11 if !self.delayed.is_empty() => {
                self.deliver_delayed().await;
                Answers::new()
            }
            _ => Answers::new(),
        }
    }

    async fn deliver_delayed(&mut self) {
        let (id, change) = self.delayed.remove(0);
        let answer = self.door.attempt(ATTEMPT_TIMEOUT, false, move |to| change.send(id, to)).await;
        self.door.app.coverage.add(Fault::ChangeArrivedLate, answer.is_some().into());
    }

    /// Syncs `key` as a webhook's handler does, which starts again if it is refused. Some handlers have been overtaken.
    pub(super) async fn sync(&mut self, key: &str) -> Told {
        let sync = draw_sync(&mut self.door.random, &PLANS, EPOCH + self.door.app.now());
        if self.stale_revision.is_some() && self.door.one_in(4) {
            let outcome = self.sync_once(key, &sync, self.stale_revision.clone()).await;
            return Told::SyncedStale { is_refused: matches!(outcome, Outcome::Refused) };
        }
        let has_revision = !self.door.one_in(3);
        loop {
            let revision = if has_revision { Some(self.read_revision(key).await) } else { None };
            if let Some(current) = self.sync_once(key, &sync, revision.clone()).await.subscription() {
                self.stale_revision = revision.or(self.stale_revision.take());
                return Told::Synced(Box::new(sync), current);
            }
        }
    }

    async fn read_revision(&mut self, key: &str) -> String {
        let request = v1::PlanRevisionRequest { key: key.to_owned() };
        let read = move |to: Attempt| async move { to.node.keys().revision(to.request(request)).await };
        self.door.repeat(read).await.into_inner().revision
    }

    async fn sync_once(&mut self, key: &str, sync: &PlanSync, revision: Option<String>) -> Outcome {
        self.make(Change::Sync(v1::PlanSyncRequest { revision, ..v1::PlanSyncRequest::new(key, sync.clone()) })).await
    }

    /// Ends the period of `key` by giving it the smallest plan, with an anchor that is an hour ahead.
    pub(super) async fn end_period(&mut self, key: &str) -> Told {
        // Only an assignment that changes something ends a period.
        self.periods_ended += 1;
        let anchor = Anchor::new(EPOCH / 1_000_000 + 3_600 + self.periods_ended, true);
        let change = PlanChange::assign(Assignment::new(key, PLANS[0]).with_anchor(anchor)).with_end_period(true);
        self.subscribe(vec![plan_change_to_wire(&change)]).await
    }

    /// Asks for the erasure of `key`.
    pub(super) async fn erase(&mut self, key: &str, has_force: bool) -> Told {
        let request = v1::EraseRequest { key: key.to_owned(), force: has_force, dry_run: false };
        let report = if let Outcome::Erased(it) = self.make(Change::Erase(request)).await { Some(it) } else { None };
        Told::Erased { has_force, report }
    }

    async fn make(&mut self, change: Change) -> Outcome {
        let id = self.door.random.random();
        let is_delayed = self.door.one_in(3);
        if is_delayed {
            self.delayed.push((id, change.clone()));
        }
        self.door.repeat(move |to| change.send(id, Attempt { is_resend: to.is_resend || is_delayed, ..to })).await
    }

    async fn reset(&mut self, account: &Account) -> Told {
        let force = self.door.one_in(2);
        let cleared = if self.door.one_in(3) {
            let request = v1::ResetRequest { policy: account.policy.to_owned(), key: account.key.clone(), force };
            let reset = move |to: Attempt| async move {
                match to.node.keys().reset(to.request(request)).await {
                    Ok(response) => Ok(response.into_inner().cleared()),
                    Err(status) => Outcome::refused(status, trailers::NEEDS_FORCE).map(|_| 0),
                }
            };
            self.door.attempt(CLIENT_TIMEOUT, false, reset).await
        } else {
            match self
                .door
                .client
                .reset(account.policy, &account.key)
                .force(force)
                .deadline(CLIENT_TIMEOUT)
                .outcome()
                .await
            {
                Ok(outcome) => Some(outcome.cleared.unwrap_or(0)),
                Err(error) => (!error.may_have_charged()).then_some(0),
            }
        };
        let is_guarded = !force && self.door.app.starts_upgraded;
        cleared.map_or(Told::Unknown(i32::MIN.into()..=0), |units| Told::Cleared { units: units as i64, is_guarded })
    }

    async fn set_override(&mut self, policy: &str, keys: Vec<String>) -> Told {
        let door = &mut self.door;
        let mut value = Override::default();
        let lifetime_us = (!door.one_in(3)).then(|| door.random.random_range(200_000..4_000_000));
        if lifetime_us.is_none() {
            value.limit = Some(door.random.random_range(MIN_LASTING_LIMIT..1_000_000));
            let has_calendar = policy == super::policies::BILLED[2].0;
            value.window = (door.one_in(2) && !has_calendar).then(|| secs(door.random.random_range(2..5)));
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
        let changes = keys.into_iter().map(draw).collect();
        self.subscribe(changes).await
    }

    async fn subscribe(&mut self, changes: Vec<v1::PlanChange>) -> Told {
        let own = changes[0].clone();
        let current = self.make(Change::Plan(v1::PlanChangeRequest { changes, ..Default::default() })).await;
        Told::Subscribed(own, current.subscription().unwrap_or_default())
    }
}
