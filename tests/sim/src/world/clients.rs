//! Starts a world's clients: the regular workload, the bulk load of keys, and the clients that check recovery.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use quorate_client::Client;
use quorate_node::internals::control::COMMANDS_VERSION;
use rand::RngExt as _;
use tokio::time::Instant;

use super::{PHASE_TIMEOUT_US, World};
use crate::common::coverage::Fault;
use crate::common::layout::{CLIENT_MACHINE, NODE_MACHINES};
use crate::environment::wire::SimWire;
use crate::schedule::action::Action;
use crate::workload::application::{Application, FINAL_KEY_PREFIX};
use crate::workload::history::LimitRequest;
use crate::workload::mix::Workload;
use crate::workload::policies::TAGS;

/// The default and maximum number of workload clients.
pub const CLIENT_COUNT: usize = 5;
/// The default in a run that judges latency, credits or the service, which needs little load.
const LIGHT_CLIENT_COUNT: usize = 2;
/// The bulk load sends `FILL_ROUNDS` rounds of `FILL_CHECKS` checks with 16 keys each, cycling through `FILL_ROUTES`
/// distinct checks. That gives each shard a few thousand keys, and then a log several times the size of their snapshot.
const FILL_CHECKS: usize = 50;
const FILL_ROUTES: usize = 700;
const FILL_ROUNDS: usize = 84;

impl World {
    pub(super) fn client(&self, index: usize) -> Application {
        Application {
            index,
            floods: index == 0 && matches!(self.plan.workload, Workload::Mixed | Workload::Denials),
            bursts: self.plan.mix.leases,
            operates: self.plan.mix.operations,
            reserves_apart: self.plan.splits,
            starts_upgraded: self.plan.release == COMMANDS_VERSION,
            workload: self.plan.workload,
            nodes: NODE_MACHINES,
            wire: SimWire {
                machine_id: CLIENT_MACHINE,
                net: self.shared.net.clone(),
                nodes: self.shared.nodes.clone(),
                dead: Arc::default(),
                tap: self.tap.for_new_client(),
            },
            coverage: self.shared.coverage.clone(),
            history: self.history.clone(),
            stop: Arc::clone(&self.stop),
            time_origin: (0, self.clients_started),
        }
    }

    /// Returns the number of workload clients.
    pub(super) fn client_count(&self) -> usize {
        let is_light = self.plan.is_timed() || self.plan.mix.credits || self.plan.mix.service;
        self.options.clients.unwrap_or(if is_light { LIGHT_CLIENT_COUNT } else { CLIENT_COUNT })
    }

    /// Starts the workload clients.
    pub(super) fn start_clients(&mut self) {
        for index in 0..self.client_count() {
            let (app, seed) = (self.client(index), self.random.random());
            let lifetimes = self.plan.lifetimes(&mut self.random);
            let _inside = self.clients.enter();
            self.client_tasks.push(tokio::spawn(async move { app.run(seed, lifetimes).await }));
        }
        if self.plan.mix.service {
            self.start_service();
        }
        let is_prepaid = self.plan.mix.credits;
        if self.plan.mix.billing || is_prepaid {
            let (app, seed, shared) = (self.client(CLIENT_COUNT + 5), self.random.random(), self.shared.clone());
            self.client_tasks.push(self.clients.spawn(async move {
                let Some(client) = app.connect(seed).await else { return };
                let accounts = app.bill(client, seed, is_prepaid, &shared.trace).await;
                shared.observer.observations().accounts = accounts;
            }));
        }
    }

    /// Returns whether the workload has started, and has not been told to stop.
    pub(super) fn is_under_load(&self) -> bool {
        !self.client_tasks.is_empty() && !self.stop.load(Ordering::Relaxed)
    }

    /// Suspends all clients for `duration`: they run no tasks and receive no messages.
    pub(super) fn suspend_clients(&mut self, duration: i64) {
        if !std::mem::replace(&mut self.clients_suspended, true) {
            self.shared.coverage.count(Fault::ClientsSuspended);
            self.shared.trace.line(format_args!("the clients are suspended"));
            self.shared.net.set_paused(CLIENT_MACHINE, true);
            self.schedule(duration, Action::ResumeClients);
        }
    }

    /// Resumes suspended clients, and advances their clock by the time that they missed.
    pub(super) fn resume_clients(&mut self) {
        if std::mem::take(&mut self.clients_suspended) {
            self.shared.trace.line(format_args!("the clients resume"));
            self.shared.net.set_paused(CLIENT_MACHINE, false);
            let now = self.clients_started + Duration::from_micros(self.now as u64);
            self.clients.block_on(async { tokio::time::advance(now.saturating_duration_since(Instant::now())).await });
        }
    }

    /// Loads many keys, so that snapshots are large. One machine is kept down until the others have compacted their
    /// logs, so that it needs a snapshot install to catch up.
    pub(super) fn bulk_load(&mut self) {
        let (app, seed) = (self.client(CLIENT_COUNT), self.random.random());
        let done: Arc<AtomicUsize> = Arc::default();
        let rounds = Arc::clone(&done);
        {
            let _inside = self.clients.enter();
            tokio::spawn(async move {
                let Some(client) = app.connect(seed).await else { return };
                for round in 0..FILL_ROUNDS {
                    let limits = |route: usize| {
                        let key = move |i: usize| format!("{{p{}}}/{i}", (round * FILL_CHECKS + route) % FILL_ROUTES);
                        (0..16)
                            .map(|i| LimitRequest {
                                policy: TAGS,
                                key: key(i),
                                cost: 1,
                                limit: None,
                                extras: Default::default(),
                            })
                            .collect()
                    };
                    app.check_many(&client, (0..FILL_CHECKS).map(limits).collect(), Duration::from_secs(5)).await;
                    rounds.store(round + 1, Ordering::Relaxed);
                    // Pace the app, so that the nodes check their log sizes many times while it runs.
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            });
        }
        self.run_until(PHASE_TIMEOUT_US, |_| done.load(Ordering::Relaxed) * FILL_CHECKS >= FILL_ROUTES);
        let victim = self.random.random_range(0..self.plan.nodes);
        self.machines[victim].stop(false);
        self.run_until(PHASE_TIMEOUT_US, |_| done.load(Ordering::Relaxed) == FILL_ROUNDS);
        // Wait for two more of the nodes' periodic log checks, so that the logs are purged.
        let purged = self.now + 2_500_000;
        self.run_until(PHASE_TIMEOUT_US, |world| world.now > purged);
        // An action that was scheduled earlier may already have restarted the machine.
        if !self.machines[victim].is_up() {
            self.start(victim);
        }
    }

    /// Starts a new client after all faults are healed. Returns whether its batch of checks finished in time.
    pub(super) fn serve_new_client(&mut self) -> bool {
        self.serve(CLIENT_COUNT + 1, |app, client| async move {
            let keys = (0..24)
                .map(|i| {
                    vec![LimitRequest {
                        policy: TAGS,
                        key: format!("{FINAL_KEY_PREFIX}{i}"),
                        cost: 1,
                        limit: None,
                        extras: Default::default(),
                    }]
                })
                .collect();
            app.check_many(&client, keys, Duration::from_secs(20)).await;
        })
    }

    /// Starts a new client while the workload is still running and may fill the queues, so its calls are retried.
    /// Returns whether they finished in time.
    pub(super) fn serve_new_client_under_load(&mut self) -> bool {
        self.serve(CLIENT_COUNT + 2, |app, client| async move { app.final_calls(&client).await })
    }

    /// Starts a new client that peeks at the unused keys of the quotas. Returns whether it finished in time.
    pub(super) fn peek_at_unused_keys(&mut self) -> bool {
        self.serve(CLIENT_COUNT + 3, |app, client| async move { app.peek_at_unused_keys(&client).await })
    }

    fn serve<F>(&mut self, index: usize, calls: impl FnOnce(Application, Client) -> F + Send + 'static) -> bool
    where
        F: Future<Output = ()> + Send,
    {
        let served = self.spawn_client(index, calls);
        self.run_until(PHASE_TIMEOUT_US, |_| served.load(Ordering::Relaxed))
    }

    /// Starts a new client that makes `calls`. Returns the flag that it sets once they have finished.
    pub(super) fn spawn_client<F>(
        &mut self,
        index: usize,
        calls: impl FnOnce(Application, Client) -> F + Send + 'static,
    ) -> Arc<AtomicBool>
    where
        F: Future<Output = ()> + Send,
    {
        let (app, seed) = (self.client(index), self.random.random());
        let served: Arc<AtomicBool> = Arc::default();
        let done = Arc::clone(&served);
        {
            let _inside = self.clients.enter();
            tokio::spawn(async move {
                let Some(client) = app.connect(seed).await else { return };
                calls(app, client).await;
                done.store(true, Ordering::Relaxed);
            });
        }
        served
    }
}
