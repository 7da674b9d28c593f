//! The life of a customer, from its first step to the read after all faults are healed.

use std::sync::atomic::Ordering;

use futures::future::{OptionFuture, join, join_all};
use quorate_client::Client;
use quorate_core::caps::ENDED_WINDOWS;
use quorate_proto::v1;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::changes::Operator;
use super::charges::Caller;
use super::door::Door;
use super::policies::{BILLED, PREPAID};
use super::{Account, Step, Told};
use crate::common::trace::Trace;
use crate::workload::application::Application;

/// The number of customers that are active at a time.
const CUSTOMERS: usize = 16;
/// The same for prepaid customers.
const PREPAID_CUSTOMERS: usize = 6;
/// The most prepaid customers that follow one another. All their wallets fit into the reserve of one full shard.
const PREPAID_SERIES: usize = 4;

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
        let mut customer = Customer::new(door.fork(), format!("{{b{slot}-{}}}", customers.len()), is_prepaid);
        Box::pin(customer.live(trace)).await;
        customers.push(customer);
    }
    join_all(customers.iter_mut().map(|customer| customer.finish(trace))).await;
    customers
}

impl Account {
    pub(super) fn name(&self) -> v1::NamedKey {
        v1::NamedKey { policy: self.policy.to_owned(), key: self.key.clone() }
    }

    /// Returns whether the key would keep one more row, even if all its rows became final before the next read.
    /// No row of a prepaid customer becomes final within a run.
    pub(super) fn may_grow(&self) -> bool {
        let rows = self.steps.last().into_iter().flat_map(|step| &step.rows);
        self.is_prepaid() || rows.filter(|row| !row.ended && row.used > 0).count() < ENDED_WINDOWS
    }
}

impl Customer {
    fn new(mut door: Door, key: String, is_prepaid: bool) -> Customer {
        let all = if is_prepaid { &PREPAID[..] } else { &BILLED[..] };
        let policies = all.sample_array(&mut door.random).expect("there are two policies");
        let accounts = policies.map(|(policy, _)| Account { policy, key: key.clone(), steps: Vec::new() });
        Customer { accounts, caller: Caller::new(door.fork()), operator: Operator::new(door.fork()), door }
    }

    async fn live(&mut self, trace: &Trace) {
        if self.accounts[0].is_prepaid() {
            self.open_wallets(trace).await;
        }
        for _ in 0..self.door.random.random_range(3..24) {
            let (mut answers, changes) = join(self.caller.act(&self.accounts), self.operator.act(&self.accounts)).await;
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
