//! The customers: they place orders, time out, cancel, obey `Retry-After`, and repeat at any instance.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::instance::{Handling, Instance, LAYER_TIMEOUTS};
use super::policies::Gate;
use super::{Admission, Customer, Ledger, Order, Reply};
use crate::common::trace::Trace;
use crate::workload::application::Application;

/// The number of customers in a group. One is *steady*, and keeps within [`Gate::Lockout`].
const GROUP_CUSTOMERS: usize = 5;
/// The interval between the orders of a steady customer. It uses half of the limit.
const STEADY_INTERVAL: Duration = Duration::from_millis(250);
/// The number of orders in a row after which a steady customer is satisfied, if all were served.
const STEADY_ORDERS: usize = 6;
/// The admissions and gates of the other customers. A waiting call may have to be repeated until it is served, so it
/// has no quota.
const TERMS: [(Admission, Gate); 8] = [
    (Admission::Middleware, Gate::Quota),
    (Admission::Middleware, Gate::Quota),
    (Admission::Middleware, Gate::Burst),
    (Admission::Middleware, Gate::Pace),
    (Admission::Acquire, Gate::Burst),
    (Admission::Acquire, Gate::Pace),
    (Admission::Reserve, Gate::Burst),
    (Admission::Reserve, Gate::Pace),
];
/// The times for which a customer waits for a reply, in milliseconds. The short ones interrupt a call half way.
const REPLY_TIMEOUTS_MS: [u64; 6] = [40, 120, 400, 1_200, 6_000, 6_000];
/// The number of attempts after which a customer waits for each reply, and no work fails.
const HASTY_ATTEMPTS: usize = 4;
/// The time for the last give-ups and late messages to arrive in a healthy cluster.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(6);

/// A customer's access to the service.
struct Caller {
    instances: Arc<Vec<Instance>>,
    stop: Arc<AtomicBool>,
    trace: Trace,
    random: SmallRng,
}

impl Application {
    /// Runs an instance on each of `apps`, and `groups` of customers until the workload is stopped. Then reads the bills.
    pub async fn run_service(apps: [Application; 3], groups: usize, seed: u64, trace: Trace) -> Option<Ledger> {
        let (mut random, first) = (SmallRng::seed_from_u64(seed), apps[0].clone());
        let mut instances = Vec::new();
        for (app, timeout) in apps.into_iter().zip(LAYER_TIMEOUTS) {
            let client = app.connect(random.random()).await?;
            instances.push(Instance::new(app, trace.clone(), client, timeout));
        }
        let mut caller = Caller { instances: Arc::new(instances), stop: Arc::clone(&first.stop), trace, random };
        let series = (0..groups * GROUP_CUSTOMERS).map(|slot| caller.fork().one_after_another(slot));
        let customers = join_all(series).await.into_iter().flatten().collect();
        sleep(DRAIN_TIMEOUT).await;
        Some(Ledger { customers, bills: first.read_bills().await })
    }
}

impl Caller {
    fn fork(&mut self) -> Caller {
        Caller {
            instances: Arc::clone(&self.instances),
            stop: Arc::clone(&self.stop),
            trace: self.trace.clone(),
            random: SmallRng::seed_from_u64(self.random.random()),
        }
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn one_in(&mut self, count: u32) -> bool {
        self.random.random_range(0..count) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())]
    }

    async fn one_after_another(mut self, slot: usize) -> Vec<(Customer, Vec<Order>)> {
        let mut customers = Vec::new();
        while !self.is_stopped() {
            let is_steady = slot.is_multiple_of(GROUP_CUSTOMERS);
            let (admission, gate) = if is_steady { (Admission::Middleware, Gate::Lockout) } else { self.pick(&TERMS) };
            let customer = Customer {
                name: format!("c{slot}-{}", customers.len()),
                admission,
                gate,
                is_spread: self.random.random(),
                wait: Duration::from_millis(self.pick(&[600, 1_100, 2_500])),
            };
            self.trace.line(format_args!("{customer:?} arrives"));
            let orders = if is_steady { self.order_steadily(&customer).await } else { self.order(&customer).await };
            customers.push((customer, orders));
        }
        customers
    }

    fn new_order(&mut self, customer: &Customer, number: usize) -> Order {
        Order::new(customer, number, self.random.random_range(2..60))
    }

    /// Starts an attempt at a random instance.
    fn start(&mut self, order: &Order, may_fail: bool) -> JoinHandle<Reply> {
        let handling = Handling { fails: may_fail && self.one_in(8), refunds_repeat: self.random.random() };
        let (instances, order) = (Arc::clone(&self.instances), order.clone());
        let index = self.random.random_range(0..instances.len());
        tokio::spawn(async move { instances[index].attempt(order, handling).await })
    }

    /// Places orders at a steady rate, each once, until enough are served in a row or the customer is locked out.
    async fn order_steadily(&mut self, customer: &Customer) -> Vec<Order> {
        let (mut orders, mut running) = (Vec::<Order>::new(), Vec::new());
        loop {
            let order = self.new_order(customer, orders.len());
            running.push(self.start(&order, false));
            orders.push(order);
            sleep(STEADY_INTERVAL).await;
            let is_locked_out = orders.iter().any(|it| it.record().attempts[0].reply.is_final_denial());
            let in_a_row = orders.iter().rev().take_while(|it| it.record().served.is_some()).count();
            if is_locked_out || in_a_row >= STEADY_ORDERS || self.is_stopped() {
                join_all(running).await;
                return orders;
            }
        }
    }

    /// Places a burst of orders that may exceed the customer's limit, and follows each to its end.
    async fn order(&mut self, customer: &Customer) -> Vec<Order> {
        let count = self.random.random_range(2..8);
        let orders: Vec<Order> = (0..count).map(|number| self.new_order(customer, number)).collect();
        join_all(orders.iter().map(|order| self.fork().follow(order))).await;
        orders
    }

    /// Repeats `order` until it is served or the customer walks away, and waits for all its attempts to end.
    async fn follow(mut self, order: &Order) {
        sleep(Duration::from_millis(self.random.random_range(0..600))).await;
        let is_persistent = self.one_in(4);
        let mut overdue = Vec::new();
        for nth in 0.. {
            let is_hasty = nth < HASTY_ATTEMPTS;
            let mut attempt = self.start(order, is_hasty);
            let wait = if is_hasty { Duration::from_millis(self.pick(&REPLY_TIMEOUTS_MS)) } else { Duration::MAX };
            let reply = match timeout(wait, &mut attempt).await {
                Ok(reply) => reply.expect("only an overdue attempt is aborted"),
                Err(_) => {
                    // A proxy in between may hide from the instance that its customer has gone.
                    if !self.one_in(3) {
                        attempt.abort();
                    }
                    overdue.push(attempt);
                    Reply::Canceled
                }
            };
            let is_done = match reply {
                // A response can be lost, so that the customer repeats an order that was served.
                Reply::Served => !self.one_in(5),
                _ if reply.is_final_denial() => true,
                _ => !is_persistent && self.one_in(3),
            };
            if is_done {
                join_all(overdue.drain(..)).await;
                let is_served = order.record().served.is_some();
                if is_served || !order.may_keep_charge() {
                    return;
                }
            }
            let pause = match reply {
                Reply::Denied(Some(retry_after)) | Reply::Unavailable { retry_after, .. } => retry_after,
                _ => Duration::ZERO,
            };
            sleep(pause + Duration::from_millis(self.pick(&[0, 0, 30, 300]))).await;
        }
    }
}
