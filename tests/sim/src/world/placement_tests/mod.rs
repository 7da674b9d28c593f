//! Tests that callers get the same whether their keys are on one shard or on several. They run real nodes and clients
//! in simulated time, and look only at the answers.

mod bursts;
mod pairs;
mod shared_bucket;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_client::{Client, ClientBuilder, limit};
use quorate_core::policy::file::parse_file;
use quorate_proto::convert::def_to_wire;
use quorate_proto::v1;
use quorate_proto::v1::requests_server::Requests as _;

use super::{PHASE_TIMEOUT_US, World};
use crate::cluster::machine::Role;
use crate::common::layout::{CLIENT_MACHINE, address};
use crate::environment::wire::{SimWire, with_capabilities};
use crate::schedule::options::Options;
use crate::schedule::theme::Theme;

/// The process that charges the parts of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Coordinator {
    Client,
    Node,
    NodeWithRequestId,
}

/// One instance of a service.
#[derive(Clone)]
struct Service {
    client: Client,
    wire: SimWire,
}

/// The answer of one limit.
#[derive(Clone, Copy, Debug)]
struct Answer {
    allowed: bool,
    charged: bool,
    stamp_us: i64,
    is_early: bool,
}

/// Calls `test` with a healthy cluster that has these `policies`, and with the client that `builder` makes.
fn with_cluster(nodes: usize, policies: &str, builder: ClientBuilder, test: impl FnOnce(&mut World, Service)) {
    quorate_node::internals::raft::runtime::seed_thread(Some(2));
    let mut world =
        World::new(&Options { seed: 2, theme: Some(Theme::Sick), nodes: Some(nodes), ..Options::default() });
    world.plan.tick = Duration::from_millis(1);
    world.shared.net.start(CLIENT_MACHINE, None);
    world.shared.net.set_profile(world.plan.network);
    for machine_id in 0..nodes {
        world.machines[machine_id].role = Role::Node;
        world.start(machine_id);
    }
    assert!(world.bootstrap());
    let policies = parse_file(policies, "test").unwrap().defs.iter().map(def_to_wire).collect();
    assert!(world.apply_until_done(0, &v1::PolicyApplyRequest { policies, ..Default::default() }));
    let wire = world.client(0).wire;
    let service = world.finish(async move {
        let builder = builder.endpoints((0..nodes).map(address));
        Service { client: builder.connect_over(Arc::new(wire.clone()), 1).await.unwrap(), wire }
    });
    world.run_for(500_000);
    test(&mut world, service);
    assert_eq!(world.shared.trace.violations(), [""; 0]);
    std::mem::forget(world);
    quorate_node::internals::raft::runtime::seed_thread(None);
}

impl World {
    /// Runs `task` on the machine of the clients until it ends.
    fn finish<T: Send + 'static>(&mut self, task: impl Future<Output = T> + Send + 'static) -> T {
        let task = self.clients.spawn(task);
        assert!(self.run_until(PHASE_TIMEOUT_US, |_| task.is_finished()));
        task.now_or_never().unwrap().unwrap()
    }
}

impl Service {
    /// Returns the key `name` with a tag that places it on `shard`.
    fn key_on(&self, shard: u32, name: &str) -> String {
        let mut keys = (0..).map(|tag| format!("{{{tag}}}{name}"));
        keys.find(|key| self.client.shard_of(key).unwrap().0 == shard).unwrap()
    }

    /// Checks the policies and keys in `limits`. `id` must be unique.
    async fn check(
        &self,
        by: Coordinator,
        limits: [(&str, &str); 2],
        cost: u64,
        id: String,
    ) -> Result<Vec<Answer>, String> {
        if by == Coordinator::Client {
            let checked = self.client.check_all(limits.map(|(policy, key)| limit(policy, key).cost(cost))).await;
            let answer = |it: &quorate_client::LimitDecision| Answer {
                allowed: it.allowed,
                charged: it.charged,
                stamp_us: it.receipt.stamp.0,
                is_early: it.charged && !it.receipt.is_logged(),
            };
            return Ok(checked.map_err(|error| error.to_string())?.limits.iter().map(answer).collect());
        }
        let limits = limits.map(|(policy, key)| v1::CallerLimit {
            policy: policy.into(),
            key: key.into(),
            cost: Some(cost),
            ..Default::default()
        });
        let request = (by == Coordinator::NodeWithRequestId).then_some(v1::RequestId {
            id,
            ttl_us: None,
            retry: false,
            attempt: None,
        });
        let call = Some(v1::LimitsCheckRequest { limits: limits.into(), ..Default::default() });
        let request = with_capabilities(v1::CheckWithId { request, call });
        let response = self.wire.unary(0, |node| async move { node.limits().check(request).await }).await;
        let response = response.map_err(|error| error.to_string())?.map_err(|status| status.to_string())?;
        let answer = |it: &v1::LimitAnswer| Answer {
            allowed: it.allowed,
            charged: it.charged,
            stamp_us: it.receipt.unwrap().stamp_us,
            is_early: false,
        };
        Ok(response.into_inner().decision.unwrap().limits.iter().map(answer).collect())
    }
}
