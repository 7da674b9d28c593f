//! The operator's overrides, which are set and removed through any running node while the clients make calls.

use std::sync::atomic::Ordering;

use quorate_proto::convert::override_to_wire;
use quorate_proto::v1;
use quorate_proto::v1::keys_server::Keys as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::World;
use super::operator::with_capabilities;
use crate::workload::overrides::OverrideRequest;

impl World {
    /// Sets or removes a random override, if the plan has operations. The choice depends only on the seed and the time.
    pub(super) fn change_override(&mut self) {
        if !self.plan.mix.operations || self.client_tasks.is_empty() || self.stop.load(Ordering::Relaxed) {
            return;
        }
        let random = &mut SmallRng::seed_from_u64(self.options.seed << 32 ^ self.now as u64);
        let Some(&machine_id) = self.node_machines().choose(random) else { return };
        let Some(node) = self.shared.nodes.get(machine_id) else { return };
        let request = OverrideRequest::draw(random, self.plan.mix);
        let (removes, top_up) = (random.random_range(0..3) == 0, random.random());
        let (observer, trace) = (self.shared.observer.clone(), self.shared.trace.clone());
        self.machines[machine_id].spawn(async move {
            let keys = node.keys();
            let result = if removes {
                let key = v1::NamedKey { policy: request.policy.to_owned(), key: request.value.key.clone() };
                keys.override_remove(with_capabilities(v1::OverrideRemoveRequest { keys: vec![key] })).await.map(drop)
            } else {
                let lifetime_us = request.lifetime.map(|lifetime| lifetime.0);
                let overrides =
                    vec![v1::KeyOverride { lifetime_us, ..override_to_wire(request.policy, &request.value) }];
                let set = v1::OverrideSetRequest { overrides, top_up, dry_run: false };
                keys.override_set(with_capabilities(set)).await.map(drop)
            };
            let (verb, result) = (if removes { "removes" } else { "sets" }, result.map_err(|status| status.code()));
            trace.line(format_args!("the operator {verb} {request:?}: {result:?}"));
            if result.is_ok() && !removes {
                observer.observations().overrides.push(request);
            }
        });
    }
}
