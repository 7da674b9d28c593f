//! Starts a world's clients: the regular workload, the bulk load of keys, and the clients that check recovery.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use quorate_client::Client;
use rand::RngExt;

use crate::faults::Mood;
use crate::history::Asked;
use crate::load::{LAST, Load, TAGS};
use crate::wire::SimWire;
use crate::world::{CLIENTS, MACHINES, PATIENCE, World};

/// The default and maximum number of workload clients.
pub const CLIENT_COUNT: usize = 5;
/// The bulk load sends `FILL_ROUNDS` rounds of `FILL_CHECKS` checks with 16 keys each, cycling through `FILL_ROUTES`
/// distinct checks. That gives each shard a few thousand keys, and then a log several times the size of their snapshot.
const FILL_CHECKS: usize = 50;
const FILL_ROUTES: usize = 700;
const FILL_ROUNDS: usize = 84;

impl World {
    fn client(&self, number: usize) -> Load {
        Load {
            number,
            floods: number == 0 && matches!(self.plan.mood, Mood::Busy | Mood::Calm),
            mood: self.plan.mood,
            nodes: MACHINES,
            wire: SimWire {
                here: CLIENTS,
                net: self.shared.net.clone(),
                nodes: self.shared.nodes.clone(),
                dead: Arc::default(),
            },
            fired: self.shared.fired.clone(),
            history: self.history.clone(),
            stop: Arc::clone(&self.stop),
            began: (0, self.clients_began),
        }
    }

    /// Starts `count` workload clients, and runs the bulk load if the plan has one.
    pub(super) fn start_clients(&mut self, count: usize) {
        for number in 0..count {
            let (load, seed) = (self.client(number), self.random.random());
            let lives = self.plan.lives(&mut self.random);
            let _inside = self.clients.enter();
            self.asking.push(tokio::spawn(async move { load.run(seed, lives).await }));
        }
        if self.plan.large {
            self.fill();
        }
    }

    /// Loads many keys, so that snapshots are large. One machine is kept down until the others have compacted their
    /// logs, so that it needs a snapshot install to catch up.
    fn fill(&mut self) {
        let (load, seed) = (self.client(CLIENT_COUNT), self.random.random());
        let done: Arc<AtomicUsize> = Arc::default();
        let rounds = Arc::clone(&done);
        {
            let _inside = self.clients.enter();
            tokio::spawn(async move {
                let Some(client) = load.connect(seed).await else { return };
                for round in 0..FILL_ROUNDS {
                    let limits = |route: usize| {
                        let key = move |i: usize| format!("{{p{}}}/{i}", (round * FILL_CHECKS + route) % FILL_ROUTES);
                        (0..16).map(|i| Asked { policy: TAGS, key: key(i), cost: 1 }).collect()
                    };
                    load.ask_many(&client, (0..FILL_CHECKS).map(limits).collect(), Duration::from_secs(5)).await;
                    rounds.store(round + 1, Ordering::Relaxed);
                    // Pace the load, so that the nodes check their log sizes many times while it runs.
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            });
        }
        self.until(PATIENCE, |_| done.load(Ordering::Relaxed) * FILL_CHECKS >= FILL_ROUTES);
        let victim = self.random.random_range(0..self.plan.nodes);
        self.machines[victim].stop(false);
        self.until(PATIENCE, |_| done.load(Ordering::Relaxed) == FILL_ROUNDS);
        // Wait for two more of the nodes' periodic log checks, so that the logs are purged.
        let purged = self.now + 2_500_000;
        self.until(PATIENCE, |world| world.now > purged);
        // An action that was scheduled earlier may already have restarted the machine.
        if !self.machines[victim].is_up() {
            self.start(victim);
        }
    }

    /// Starts a new client after all faults are healed. Returns whether its batch of checks finished in time.
    pub(super) fn serve_another(&mut self) -> bool {
        self.serve(CLIENT_COUNT + 1, |load, client| async move {
            let keys = (0..24).map(|i| vec![Asked { policy: TAGS, key: format!("{LAST}{i}"), cost: 1 }]).collect();
            load.ask_many(&client, keys, Duration::from_secs(20)).await;
        })
    }

    /// Starts a new client while the workload is still running and may fill the queues, so its calls are retried.
    /// Returns whether they finished in time.
    pub(super) fn serve_one_among_others(&mut self) -> bool {
        self.serve(CLIENT_COUNT + 2, |load, client| async move { load.ask_last(&client).await })
    }

    fn serve<F>(&mut self, number: usize, ask: impl FnOnce(Load, Client) -> F + Send + 'static) -> bool
    where
        F: Future<Output = ()> + Send,
    {
        let (load, seed) = (self.client(number), self.random.random());
        let served: Arc<AtomicBool> = Arc::default();
        let done = Arc::clone(&served);
        {
            let _inside = self.clients.enter();
            tokio::spawn(async move {
                let Some(client) = load.connect(seed).await else { return };
                ask(load, client).await;
                done.store(true, Ordering::Relaxed);
            });
        }
        self.until(PATIENCE, |_| served.load(Ordering::Relaxed))
    }
}
