//! Makes the [idempotent calls](crate::workload::idempotent) and the [flood](crate::workload::flood) of reservations
//! through random nodes, which coordinate them as in production. Some attempts go through the frames of a client.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use quorate_client::Client;
use quorate_node::internals::node::Node;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::{CLIENT_COUNT, World};
use crate::common::coverage::Fault;
use crate::common::layout::MachineId;
use crate::workload::flood::Records;
use crate::workload::idempotent::{ReplayMarks, Reply};
use crate::workload::requests::Framed;

/// The number of calls that start at each of the operator's polls.
const CALLS_PER_POLL: usize = 5;
/// The calls' timeouts in milliseconds. The short ones interrupt checks of several shards half way.
const TIMEOUTS_MS: [u64; 5] = [120, 250, 600, 2_000, 5_000];

/// A client that connects when it is first awaited.
pub(super) type LazyClient = Shared<BoxFuture<'static, Option<Client>>>;

impl World {
    /// Starts a few calls, if the plan has them. They depend only on the seed, the time and earlier responses.
    pub(super) fn start_idempotent_calls(&mut self) {
        let Some(mix) = self.plan.idempotent_calls().filter(|_| self.is_under_load()) else {
            let _inside = self.clients.enter();
            self.request_client = None;
            return;
        };
        let random = &mut SmallRng::seed_from_u64(!(self.options.seed << 32 ^ self.now as u64));
        for _ in 0..CALLS_PER_POLL {
            let Some((machine_id, node)) = self.random_node(random) else { continue };
            let (observer, trace) = (self.shared.observer.clone(), self.shared.trace.clone());
            let (number, call) = observer.observations().idempotent.start(random, mix, self.now);
            let timeout = Duration::from_millis(TIMEOUTS_MS[random.random_range(0..TIMEOUTS_MS.len())]);
            let end = move |reply: (Reply, ReplayMarks)| {
                trace.line(format_args!("attempt {number} returns {reply:?}"));
                observer.observations().idempotent.end(number, reply, trace.now());
            };
            if let Some(framed) = Framed::of(&call)
                && random.random()
            {
                self.shared.trace.line(format_args!("attempt {number} starts in a frame: {call:?}"));
                let (client, coverage) = (self.request_client(), self.shared.coverage.clone());
                self.clients.spawn(async move {
                    let Some(client) = client.await else { return };
                    let reply = framed.make(&client, timeout).await;
                    coverage.add(Fault::RequestInFrame, matches!(reply, Reply::Decided(..)).into());
                    end((reply, ReplayMarks::default()));
                });
            } else {
                self.shared.trace.line(format_args!("attempt {number} starts on machine {machine_id}: {call:?}"));
                self.machines[machine_id].spawn(async move { end(call.make(&node.limits(), timeout).await) });
            }
        }
        if self.plan.mix.floods {
            self.flood_handles(random);
        }
    }

    fn request_client(&mut self) -> LazyClient {
        let client = self.request_client.take().unwrap_or_else(|| {
            let (app, seed) = (self.client(CLIENT_COUNT + 4), self.options.seed);
            async move { app.connect(seed).await }.boxed().shared()
        });
        self.request_client.insert(client).clone()
    }

    /// Starts a round of flooding reservations. They have idempotency keys only in some seeds, because the simulator has
    /// one principal, whose other keyed calls the shard then refuses for the rest of the run.
    fn flood_handles(&mut self, random: &mut SmallRng) {
        let Some((machine_id, node)) = self.random_node(random) else { return };
        let records = [Records::Grants, Records::None, Records::Denials, Records::None][self.options.seed as usize % 4];
        let round = self.shared.observer.observations().flood.next_round(random, records);
        for reservation in round {
            let (observer, limits) = (self.shared.observer.clone(), node.limits());
            self.machines[machine_id].spawn(async move {
                let result = reservation.make(&limits).await;
                observer.observations().flood.record(result);
            });
        }
    }

    /// Draws a machine that should run a node. Returns `None` if the node is down.
    pub(super) fn random_node(&self, random: &mut SmallRng) -> Option<(MachineId, Arc<Node>)> {
        let machine_id = *self.node_machines().choose(random)?;
        Some((machine_id, self.shared.nodes.get(machine_id)?))
    }
}
