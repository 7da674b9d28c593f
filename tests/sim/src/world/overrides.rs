//! The operator's overrides, which are set and removed through any running node while the clients make calls.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_proto::convert::override_to_wire;
use quorate_proto::v1;
use quorate_proto::v1::keys_server::Keys as _;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::World;
use crate::environment::wire::with_capabilities;
use crate::workload::mix::Workload;
use crate::workload::overrides::OverrideRequest;
use crate::workload::{flood, quotas};

impl World {
    /// Overrides some unused keys of the quotas. Returns whether that finished in time.
    pub(super) fn override_quotas(&mut self) -> bool {
        let overrides = quotas::overrides().map(|(policy, value)| override_to_wire(policy, &value)).collect();
        let set = v1::OverrideSetRequest::of(overrides, false, false);
        self.request_until_done(&[0], |node, done| {
            let set = set.clone();
            async move {
                while node.keys().override_set(with_capabilities(set.clone())).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                done.store(true, Ordering::Relaxed);
            }
            .boxed()
        })
    }

    /// Sets or removes a random override, if the plan has operations or little memory. The choice depends only on the
    /// seed and the time.
    pub(super) fn change_override(&mut self) {
        let random = &mut SmallRng::seed_from_u64(self.options.seed << 32 ^ self.now as u64);
        let Some((machine_id, node)) = self.random_node(random).filter(|_| self.is_under_load()) else { return };
        let request = match self.plan.workload {
            Workload::Flood => flood::draw_ban(random),
            // One override takes all the bytes of such a small shard, so most of the time there is none.
            Workload::ManyKeys if random.random_range(0..5) == 0 => OverrideRequest::draw_among_many(random),
            _ if self.plan.mix.operations && random.random_range(0..4) == 0 => OverrideRequest::draw_own_window(random),
            _ if self.plan.mix.operations => OverrideRequest::draw(random, self.plan.mix),
            _ => return,
        };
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
                let set = v1::OverrideSetRequest::of(overrides, top_up, false);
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
