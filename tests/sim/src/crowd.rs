//! The clients of a world: who asks, and who fills it with keys.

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

/// How many clients there are, unless fewer are asked for.
pub const CLIENT_COUNT: usize = 5;
/// Checks of 16 keys each that are asked at once to fill a cluster, how many others there are, and how often it is done: for
/// each shard some thousands of keys, and then several times as much log as a snapshot of them has bytes.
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

    /// From now on they ask.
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

    /// Many keys, so that snapshots are large; and while one machine is down for long, more than its log holds.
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
                    // So slowly that the log is looked at again and again meanwhile.
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            });
        }
        self.until(PATIENCE, |_| done.load(Ordering::Relaxed) * FILL_CHECKS >= FILL_ROUTES);
        let victim = self.random.random_range(0..self.plan.nodes);
        self.machines[victim].stop(false);
        self.until(PATIENCE, |_| done.load(Ordering::Relaxed) == FILL_ROUNDS);
        // Two more looks at the log, so that it is purged.
        let purged = self.now + 2_500_000;
        self.until(PATIENCE, |world| world.now > purged);
        // What befell it before may have started it again meanwhile.
        if !self.machines[victim].is_up() {
            self.start(victim);
        }
    }

    /// One more client comes when all is healed; whether it gets all its answers in time.
    pub(super) fn serve_another(&mut self) -> bool {
        self.serve(CLIENT_COUNT + 1, |load, client| async move {
            let keys = (0..24).map(|i| vec![Asked { policy: TAGS, key: format!("{LAST}{i}"), cost: 1 }]).collect();
            load.ask_many(&client, keys, Duration::from_secs(20)).await;
        })
    }

    /// The same while the others still ask, and may fill the queues.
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
