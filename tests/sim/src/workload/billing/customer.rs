//! The life of a customer, from its first step to the read after all faults are healed.

use std::sync::atomic::Ordering;

use futures::future::{join, join_all};
use quorate_client::Client;
use quorate_core::caps::ENDED_WINDOWS;
use quorate_proto::v1;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::changes::Operator;
use super::charges::Caller;
use super::door::Door;
use super::policies::BILLED;
use super::{Account, Step, Told};
use crate::common::trace::Trace;
use crate::workload::application::Application;

/// The number of customers that are active at a time.
const CUSTOMERS: usize = 16;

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
    pub async fn bill(&self, client: Client, seed: u64, trace: &Trace) -> Vec<Account> {
        let mut door = Door { app: self.clone(), client, random: SmallRng::seed_from_u64(seed) };
        let series = (0..CUSTOMERS).map(|slot| one_after_another(door.fork(), slot, trace));
        join_all(series).await.into_iter().flatten().flat_map(|customer| customer.accounts).collect()
    }
}

async fn one_after_another(mut door: Door, slot: usize, trace: &Trace) -> Vec<Customer> {
    let mut customers = Vec::new();
    while !door.app.stop.load(Ordering::Relaxed) {
        let mut customer = Customer::new(door.fork(), format!("{{b{slot}-{}}}", customers.len()));
        Box::pin(customer.live(trace)).await;
        customers.push(customer);
    }
    join_all(customers.iter_mut().map(|customer| customer.end_step(Answers::new(), trace))).await;
    customers
}

impl Account {
    pub(super) fn name(&self) -> v1::NamedKey {
        v1::NamedKey { policy: self.policy.to_owned(), key: self.key.clone() }
    }

    /// Returns whether the key would keep one more row, even if all its rows became final before the next read.
    pub(super) fn may_grow(&self) -> bool {
        let rows = self.steps.last().into_iter().flat_map(|step| &step.rows);
        rows.filter(|row| !row.ended && row.used > 0).count() < ENDED_WINDOWS
    }
}

impl Customer {
    fn new(mut door: Door, key: String) -> Customer {
        let policies = BILLED.sample_array(&mut door.random).expect("there are two policies");
        let accounts = policies.map(|(policy, _)| Account { policy, key: key.clone(), steps: Vec::new() });
        Customer { accounts, caller: Caller::new(door.fork()), operator: Operator::new(door.fork()), door }
    }

    async fn live(&mut self, trace: &Trace) {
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

    async fn end_step(&mut self, answers: Answers, trace: &Trace) {
        let reads = self.accounts.each_ref().map(|account| self.door.fork().read(account.name()));
        for (account, rows) in self.accounts.iter_mut().zip(join_all(reads).await) {
            let told = answers.iter().filter(|(policy, _)| *policy == account.policy).map(|(_, told)| told.clone());
            let step = Step { told: told.collect(), rows };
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
