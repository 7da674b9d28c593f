//! A simulated application: drives the real client library with random calls until it is stopped.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::{Charge, Client, Decision, Error};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

use super::history::{Call, History, LimitRequest, Outcome};
use super::mix::Workload;
use super::policies::TAGS;
use crate::common::coverage::{Coverage, Fault};
use crate::common::layout::{MachineId, address};
use crate::environment::wire::SimWire;

/// The maximum number of concurrent calls per client.
const MAX_IN_FLIGHT: usize = 24;
/// The key prefix of the final calls, which are made after all faults are healed and must succeed.
pub const FINAL_KEY_PREFIX: &str = "last ";
/// The number of final calls by each client that ran during the faults. It is usually enough to reach every shard.
const FINAL_CALLS: usize = 8;
/// The time within which a client's final calls must succeed.
const FINAL_CALLS_TIMEOUT: Duration = Duration::from_secs(20);

/// A refundable charge and the limits of the check that made it.
pub(super) type SavedCharge = (Charge, Vec<LimitRequest>);

/// One simulated application, which makes calls through a [`Client`] and records them in the history.
#[derive(Clone)]
pub struct Application {
    /// The index of this client in the history.
    pub index: usize,
    /// Whether this client only floods hot keys with checks, most of which are denied.
    pub floods: bool,
    /// Whether some of its calls are bursts on a key of a leased policy.
    pub bursts: bool,
    /// Whether some of its calls use calendars, callers' limits, blocks, adjustments and permits.
    pub operates: bool,
    /// Whether some reservations have keys with different tags, which may be on different shards.
    pub reserves_apart: bool,
    /// Whether the cluster has the latest version from its start.
    pub starts_upgraded: bool,
    /// The mix of calls to make, unless `floods` is set.
    pub workload: Workload,
    /// The number of machines whose addresses the client gets as endpoints.
    pub nodes: usize,
    /// The client's transport.
    pub wire: SimWire,
    /// The fault counters.
    pub coverage: Coverage,
    /// The history that records every call.
    pub history: History,
    /// The flag that tells the client to make its final calls and stop.
    pub stop: Arc<AtomicBool>,
    /// The simulated time at which the client machine booted, and its runtime's time at that moment.
    pub time_origin: (i64, Instant),
}

impl Application {
    pub(super) fn now(&self) -> i64 {
        self.time_origin.0 + self.time_origin.1.elapsed().as_micros() as i64
    }

    pub(super) fn client_deadline(&self) -> Duration {
        Duration::from_millis(if self.workload == Workload::DefaultDeadline { 50 } else { 1_000 })
    }

    /// Connects a new client. Some node must be reachable within a minute under any faults, so a failure is recorded as
    /// a failed final call, which the liveness checker reports.
    pub async fn connect(&self, seed: u64) -> Option<Client> {
        let endpoints = (0..self.nodes).map(address as fn(MachineId) -> String);
        // Calls have deadlines both below and above this default. An open circuit breaker rejects those below it.
        let builder = Client::builder().endpoints(endpoints).deadline(self.client_deadline());
        let builder = builder.connect_timeout(Duration::from_secs(60));
        // Disable the denial cache so that repeated checks reach the nodes, as they would from many separate clients.
        let builder = if self.floods || self.workload != Workload::Mixed {
            builder.remember_denials(Duration::ZERO)
        } else {
            builder
        };
        let connected = builder.connect_over(Arc::new(self.wire.clone()), seed).await;
        if let Err(error) = &connected {
            let op = self.history.begin(self.index, Call::Peek(self.final_limit(0)), None, self.now());
            self.history.end(op, Outcome::from(error), self.now());
        }
        connected.ok()
    }

    /// Makes calls until stopped, with a new [`Client`] for each of `lifetimes`. Each client either closes cleanly, so
    /// that its background work completes, or dies abruptly. The last one makes the final calls.
    pub async fn run(mut self, seed: u64, lifetimes: Vec<Duration>) {
        let mut random = SmallRng::seed_from_u64(seed);
        for lifetime in lifetimes {
            self.wire = self.wire.for_new_client();
            let Some(client) = self.connect(random.random()).await else { return };
            let (until, dies) = (Instant::now() + lifetime, random.random_range(0..2) == 0);
            if self.call_until(&client, until, dies, &mut random).await {
                return self.final_calls(&client).await;
            }
            self.coverage.count(if dies { Fault::ClientDied } else { Fault::ClientClosed });
        }
    }

    /// Makes calls until `until` or until stopped. Returns true if it was stopped.
    async fn call_until(&self, client: &Client, until: Instant, dies: bool, random: &mut SmallRng) -> bool {
        let in_flight = Arc::new(tokio::sync::Semaphore::new(MAX_IN_FLIGHT));
        let charges: Arc<Mutex<Vec<SavedCharge>>> = Arc::default();
        let mut calls = tokio::task::JoinSet::new();
        while Instant::now() < until && !self.stop.load(Ordering::Relaxed) {
            let max_interval_ms = if self.workload == Workload::Sparse { 1_200 } else { 180 };
            tokio::time::sleep(Duration::from_millis(random.random_range(10..max_interval_ms))).await;
            while calls.try_join_next().is_some() {}
            let Ok(permit) = Arc::clone(&in_flight).try_acquire_owned() else { continue };
            let (app, client, charges) = (self.clone(), client.clone(), Arc::clone(&charges));
            let mut random = SmallRng::seed_from_u64(random.random());
            calls.spawn(async move {
                app.random_call(&client, &charges, &mut random).await;
                drop(permit);
            });
        }
        let is_stopped = self.stop.load(Ordering::Relaxed);
        if is_stopped {
            while calls.join_next().await.is_some() {}
        } else {
            self.wire.dead.store(dies, Ordering::Relaxed);
            calls.shutdown().await;
            self.history.abandon(self.index);
        }
        is_stopped
    }

    /// Returns the limit for this client's `nth` final call.
    fn final_limit(&self, nth: usize) -> LimitRequest {
        LimitRequest {
            policy: TAGS,
            key: format!("{FINAL_KEY_PREFIX}{nth} of {}", self.index),
            cost: 1,
            limit: None,
            extras: Default::default(),
        }
    }

    /// Makes the final calls: peeks at several keys, retrying each until it succeeds. The deadline is below the
    /// client's default, so the client rejects the peeks for as long as its circuit breaker for the shard is open.
    pub async fn final_calls(&self, client: &Client) {
        let until = Instant::now() + FINAL_CALLS_TIMEOUT;
        for nth in 0..FINAL_CALLS {
            let one = self.final_limit(nth);
            let op = self.history.begin(self.index, Call::Peek(one.clone()), None, self.now());
            let answer = loop {
                let peek = client.peek(one.policy, &one.key).cost(one.cost).deadline(Duration::from_millis(900));
                let answer = peek.await;
                if answer.is_ok() || Instant::now() >= until {
                    break answer;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            };
            self.end(op, answer);
        }
    }

    pub(super) fn end(&self, op: usize, answer: Result<Decision, Error>) {
        let outcome = answer.as_ref().map_or_else(Outcome::from, Outcome::of);
        self.history.end(op, outcome, self.now());
    }
}
