//! Makes the [idempotent calls](crate::workload::idempotent) through random nodes, which coordinate them as in
//! production.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::World;

/// The number of calls that start at each of the operator's polls.
const CALLS_PER_POLL: usize = 5;
/// The calls' timeouts in milliseconds. The short ones interrupt checks of several shards half way.
const TIMEOUTS_MS: [u64; 5] = [120, 250, 600, 2_000, 5_000];

impl World {
    /// Starts a few calls, if the plan has operations or full tables. They depend only on the seed, the time and
    /// earlier responses.
    pub(super) fn start_idempotent_calls(&mut self) {
        let is_planned = self.plan.mix.operations || self.plan.mix.evicts;
        if !is_planned || self.client_tasks.is_empty() || self.stop.load(Ordering::Relaxed) {
            return;
        }
        let random = &mut SmallRng::seed_from_u64(!(self.options.seed << 32 ^ self.now as u64));
        let machines = self.node_machines();
        for _ in 0..CALLS_PER_POLL {
            let Some(&machine_id) = machines.choose(random) else { return };
            let Some(node) = self.shared.nodes.get(machine_id) else { continue };
            let (observer, trace) = (self.shared.observer.clone(), self.shared.trace.clone());
            let (number, call) = observer.observations().idempotent.start(random, self.plan.mix.evicts);
            let timeout = Duration::from_millis(TIMEOUTS_MS[random.random_range(0..TIMEOUTS_MS.len())]);
            trace.line(format_args!("attempt {number} starts on machine {machine_id}: {call:?}"));
            self.machines[machine_id].spawn(async move {
                let reply = call.make(&node.limits(), timeout).await;
                trace.line(format_args!("attempt {number} returns {reply:?}"));
                observer.observations().idempotent.attempts[number].reply = Some(reply);
            });
        }
    }
}
