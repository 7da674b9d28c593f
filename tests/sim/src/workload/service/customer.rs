//! The customers: they place orders, time out, cancel, obey `Retry-After`, pay, and repeat at any instance.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::handler::Handling;
use super::instance::{Instance, LAYER_TIMEOUTS};
use super::policies::Gate;
use super::{Admission, Customer, Ledger, Order, Refunds, Reply};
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
const TERMS: [(Admission, Gate); 11] = [
    (Admission::Middleware, Gate::Wallet),
    (Admission::Middleware, Gate::Plan),
    (Admission::Middleware, Gate::Burst),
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
/// The ways in which the service refunds the requests of a customer.
const REFUNDS: [Refunds; 4] = [Refunds::ByHandler, Refunds::ExceptReplays, Refunds::ByStatus, Refunds::AlsoIfCanceled];
/// The times that a handler takes, in milliseconds. Customers hang up and repeat during the long ones.
const HANDLER_TIMES_MS: [u64; 5] = [0, 0, 20, 300, 900];
/// The number of denials in the healed cluster after which a customer who has paid walks away.
const PAID_DENIALS: usize = 8;
/// The interval between the repeats of an order that is denied although its customer has paid.
const PAID_INTERVAL: Duration = Duration::from_millis(500);
/// The number of attempts after which a customer waits for each reply, and no work fails.
const HASTY_ATTEMPTS: usize = 4;
/// The time for the last give-ups and late messages to arrive in a healthy cluster.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(6);

/// A customer's access to the service.
struct Caller {
    /// The application that takes payments.
    shop: Application,
    instances: Arc<Vec<Instance>>,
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
        let mut caller = Caller { shop: first.clone(), instances: Arc::new(instances), trace, random };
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
            shop: self.shop.clone(),
            trace: self.trace.clone(),
            random: SmallRng::seed_from_u64(self.random.random()),
        }
    }

    fn is_stopped(&self) -> bool {
        self.shop.stop.load(Ordering::Relaxed)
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
            let varies = admission == Admission::Middleware && !is_steady;
            let customer = Customer {
                name: format!("c{slot}-{}", customers.len()),
                admission,
                gate,
                is_spread: self.random.random(),
                wait: Duration::from_millis(self.pick(&[600, 1_100, 2_500])),
                refunds: if varies { self.pick(&REFUNDS) } else { Refunds::ByHandler },
                is_proxied: varies && self.one_in(3),
                chooses_ids: varies && !gate.is_for_sale() && self.one_in(3),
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

    /// Draws the choices of the handler of one attempt.
    fn handling(&mut self, order: &Order, may_fail: bool) -> Handling {
        // Each failure of a job can need an excuse, and none behind the layer.
        let fails = may_fail && self.one_in(if order.customer.admission == Admission::Middleware { 4 } else { 8 });
        Handling {
            failure: fails.then(|| self.pick(order.customer.refunds.failures())),
            is_eager: self.random.random(),
            duration: Duration::from_millis(self.pick(&HANDLER_TIMES_MS)),
            breaks_off: self.one_in(8),
        }
    }

    /// Starts an attempt at a random instance.
    fn start(&mut self, order: &Order, handling: Handling) -> JoinHandle<Reply> {
        let (instances, order) = (Arc::clone(&self.instances), order.clone());
        let index = self.random.random_range(0..instances.len());
        tokio::spawn(async move { instances[index].attempt(order, handling).await })
    }

    /// Places orders at a steady rate, each once, until enough are served in a row or the customer is locked out.
    async fn order_steadily(&mut self, customer: &Customer) -> Vec<Order> {
        let (mut orders, mut running) = (Vec::<Order>::new(), Vec::new());
        loop {
            let order = self.new_order(customer, orders.len());
            running.push(self.start(&order, Handling::default()));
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
        let mut orders: Vec<Order> = Vec::new();
        for number in 0..count {
            let mut order = self.new_order(customer, number);
            if customer.chooses_ids {
                order.units = orders.first().unwrap_or(&order).units;
                order.id = customer.name.clone();
            }
            orders.push(order);
        }
        join_all(orders.iter().map(|order| self.fork().follow(order))).await;
        orders
    }

    /// Repeats `order` until it is served or the customer walks away, and waits for all its attempts to end.
    async fn follow(mut self, order: &Order) {
        sleep(Duration::from_millis(self.random.random_range(0..600))).await;
        let mut is_persistent = self.one_in(4);
        let pays = order.customer.gate.is_for_sale() && !self.one_in(4);
        let mut late_denials = 0;
        let mut overdue = Vec::new();
        for nth in 0.. {
            let is_hasty = nth < HASTY_ATTEMPTS;
            let is_late = self.is_stopped();
            let handling = self.handling(order, is_hasty);
            let mut attempt = self.start(order, handling);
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
            if pays && reply.is_final_denial() && late_denials < PAID_DENIALS {
                if order.record().paid_at.is_some() {
                    late_denials += usize::from(is_late);
                    sleep(PAID_INTERVAL).await;
                } else if self.one_in(2) {
                    self.trace.line(format_args!("{order}: the customer pays"));
                    self.shop.pay(order).await;
                    is_persistent = true;
                }
                continue;
            }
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
