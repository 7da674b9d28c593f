//! The life of a customer, from its first step to the read after all faults are healed.

use std::sync::atomic::Ordering;

use futures::future::{OptionFuture, join, join_all};
use quorate_client::Client;
use quorate_proto::v1;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::changes::Operator;
use super::charges::Caller;
use super::door::Door;
use super::policies::{BILLED, CLOSING_ROWS, PREPAID, TOPPED_UP};
use super::{Account, Step, Told};
use crate::common::trace::Trace;
use crate::workload::application::Application;

/// The number of customers that are active at a time.
const CUSTOMERS: usize = 16;
/// The same for prepaid customers.
const PREPAID_CUSTOMERS: usize = 6;
/// The most prepaid customers that follow one another. All their wallets fit into the reserve of one full shard.
const PREPAID_SERIES: usize = 4;
/// The number of prepaid customers whose totals become final. Those totals take much of that reserve.
const AGING_CUSTOMERS: usize = 2;
/// The totals that one of their steps makes final.
const AGED_ROWS: usize = 3;
/// The step from which they end their periods.
const FIRST_AGING_STEP: usize = 4;
/// Their use of each such period, which exceeds its allowance.
const AGING_UNITS: i64 = 3;
/// A use that leaves a debt, which is still unpaid when its total becomes final.
const LASTING_DEBT_UNITS: i64 = 100;

/// Answers, each with the policy of the account that it concerns.
pub(super) type Answers = Vec<(&'static str, Told)>;

struct Customer {
    /// One key under two policies.
    accounts: [Account; 2],
    caller: Caller,
    operator: Operator,
    door: Door,
}

impl Application {
    /// Runs customers until the workload is stopped, and returns their accounts.
    pub async fn bill(&self, client: Client, seed: u64, is_prepaid: bool, trace: &Trace) -> Vec<Account> {
        let mut door = Door { app: self.clone(), client, random: SmallRng::seed_from_u64(seed) };
        let count = if is_prepaid { PREPAID_CUSTOMERS } else { CUSTOMERS };
        let series = (0..count).map(|slot| one_after_another(door.fork(), slot, is_prepaid, trace));
        join_all(series).await.into_iter().flatten().flat_map(|customer| customer.accounts).collect()
    }
}

async fn one_after_another(mut door: Door, slot: usize, is_prepaid: bool, trace: &Trace) -> Vec<Customer> {
    let mut customers = Vec::new();
    while !door.app.stop.load(Ordering::Relaxed) {
        if is_prepaid && customers.len() == PREPAID_SERIES {
            door.pause(300).await;
            continue;
        }
        let ages = is_prepaid && slot < AGING_CUSTOMERS && customers.is_empty();
        let mut customer = Customer::new(door.fork(), format!("{{b{slot}-{}}}", customers.len()), is_prepaid, ages);
        Box::pin(customer.live(ages, trace)).await;
        customers.push(customer);
    }
    join_all(customers.iter_mut().map(|customer| customer.finish(trace))).await;
    customers
}

impl Account {
    pub(super) fn name(&self) -> v1::NamedKey {
        v1::NamedKey { policy: self.policy.to_owned(), key: self.key.clone() }
    }

    /// Returns the number of totals that were not final at the last read.
    fn open_rows(&self) -> usize {
        let rows = self.steps.last().into_iter().flat_map(|step| &step.rows);
        rows.filter(|row| !row.ended && row.used > 0).count()
    }
}

impl Customer {
    fn new(mut door: Door, key: String, is_prepaid: bool, ages: bool) -> Customer {
        let all = if is_prepaid { &PREPAID[..] } else { &BILLED[..] };
        // Only the first of these has periods that a change of the plan ends.
        let policies = if ages { PREPAID } else { all.sample_array(&mut door.random).expect("there are two policies") };
        let accounts = policies.map(|(policy, _)| Account { policy, key: key.clone(), steps: Vec::new() });
        Customer { accounts, caller: Caller::new(door.fork()), operator: Operator::new(door.fork()), door }
    }

    /// Makes the customer's steps. If it `ages`, it also makes totals final.
    async fn live(&mut self, ages: bool, trace: &Trace) {
        let is_prepaid = self.accounts[0].is_prepaid();
        if is_prepaid {
            self.open_wallets(trace).await;
        }
        let steps = self.door.random.random_range(if ages { 16..28 } else { 3..24 });
        let erases_at = (is_prepaid && self.door.one_in(2)).then(|| self.door.random.random_range(steps / 2..steps));
        for step in 0..steps {
            if erases_at == Some(step) {
                Box::pin(self.erase(trace)).await;
            } else if is_prepaid && self.door.one_in(10) {
                let synced = Box::pin(self.operator.sync(&self.accounts[0].key)).await;
                self.end_idle_step(vec![(TOPPED_UP, synced)], trace).await;
            }
            let is_aging = ages && step >= FIRST_AGING_STEP && erases_at.is_none_or(|at| step < at);
            if is_aging && (self.accounts[0].open_rows() < CLOSING_ROWS || self.door.one_in(3)) {
                Box::pin(self.age(trace)).await;
            }
            let keeps_grants = ages && step < FIRST_AGING_STEP;
            let (mut answers, changes) =
                join(self.caller.act(&self.accounts, keeps_grants), self.operator.act(&self.accounts)).await;
            answers.extend(changes);
            let is_unknown = answers.iter().any(|(_, told)| matches!(told, Told::Unknown(_)));
            self.end_step(answers, trace).await;
            self.door.pause(300).await;
            if is_unknown || self.door.app.stop.load(Ordering::Relaxed) {
                return;
            }
        }
    }

    async fn open_wallets(&mut self, trace: &Trace) {
        let mut answers = Answers::new();
        for account in &self.accounts {
            answers.push((account.policy, self.door.change_credits(account).await));
        }
        self.end_step(answers, trace).await;
    }

    /// Uses and ends so many periods that the oldest totals become final.
    async fn age(&mut self, trace: &Trace) {
        let account = &self.accounts[0];
        let count = CLOSING_ROWS + AGED_ROWS - account.open_rows();
        let mut units =
            if count > CLOSING_ROWS / 2 && self.door.random.random() { LASTING_DEBT_UNITS } else { AGING_UNITS };
        let mut answers = Answers::new();
        for nth in 0..count {
            let id = format!("{}-{}-{nth}", account.key, account.steps.len());
            let told = join(self.door.adjust(id, account, units), self.operator.end_period(&account.key)).await;
            answers.extend([(account.policy, told.0), (account.policy, told.1)]);
            units = AGING_UNITS;
            if self.door.app.stop.load(Ordering::Relaxed) {
                break;
            }
        }
        self.end_step(answers, trace).await;
    }

    /// Asks for the key's erasure. If that is granted, the customer signs up again.
    async fn erase(&mut self, trace: &Trace) {
        let has_lasting_total = self.accounts[0].answers().any(|told| matches!(told, Told::Adjusted(_)));
        let has_force = !has_lasting_total || self.door.one_in(2);
        let told = self.operator.erase(&self.accounts[0].key, has_force).await;
        self.end_idle_step(self.accounts.iter().map(|account| (account.policy, told.clone())).collect(), trace).await;
        if has_force {
            self.open_wallets(trace).await;
        }
    }

    async fn end_idle_step(&mut self, mut answers: Answers, trace: &Trace) {
        answers.extend(self.accounts.iter().map(|account| (account.policy, Told::Idle)));
        self.end_step(answers, trace).await;
    }

    /// Makes the last step, after all faults are healed.
    async fn finish(&mut self, trace: &Trace) {
        let mut answers = Answers::new();
        let first = &self.accounts[0];
        if first.is_prepaid() {
            answers.push((first.policy, Told::Balances(self.door.list_balances(first.name()).await)));
        }
        self.end_step(answers, trace).await;
    }

    async fn end_step(&mut self, answers: Answers, trace: &Trace) {
        let reads = self.accounts.each_ref().map(|account| {
            let credits = account.is_prepaid().then(|| Box::pin(self.door.fork().read_credits(account.name())));
            join(self.door.fork().read(account.name()), OptionFuture::from(credits))
        });
        for (account, (rows, credits)) in self.accounts.iter_mut().zip(join_all(reads).await) {
            let told = answers.iter().filter(|(policy, _)| *policy == account.policy).map(|(_, told)| told.clone());
            let step = Step { told: told.collect(), rows, credits };
            trace.line(format_args!(
                "{} under {}, step {}: {step:?}",
                account.key,
                account.policy,
                account.steps.len()
            ));
            account.steps.push(step);
        }
    }
}
