//! The operator's splits, and the faults that aim at them.

use quorate_core::ShardId;
use quorate_node::internals::control::ControlState;
use quorate_node::internals::settings;
use quorate_proto::v1;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::World;
use super::operator::Request;
use crate::common::layout::{MachineId, machine_of};
use crate::schedule::action::Action;
use crate::schedule::scenarios;

/// The number of shards at which the operator stops splitting, because each one slows the run down.
const MAX_SHARDS: usize = 9;
/// The time within which a split finishes if nothing disturbs it, in microseconds.
const SPLIT_US: i64 = 300_000;
/// The first number of the strikes that a theme injects before its random ones.
pub(super) const DIRECTED_STRIKE_BASE: u32 = 2_000;
/// The time in which the clients fill a small shard, in microseconds.
const FILL_US: i64 = 3_000_000;
/// The number of times that the operator sends a request that a scenario needs.
const REQUEST_ATTEMPTS: usize = 16;
/// The interval between those attempts, in microseconds.
const REQUEST_INTERVAL_US: i64 = 600_000;

/// Returns the ID that the next split gives to its child.
pub(super) fn next_child(state: &ControlState) -> ShardId {
    ShardId(state.shards.len() as u32 + 1)
}

pub(super) fn split_request(shard: ShardId, child: ShardId) -> Request {
    Request::Split(v1::ShardSplitRequest { shard: shard.0, child: child.0 })
}

impl World {
    /// Waits until the shards are full, and splits the one with the most keys.
    pub(super) fn split_fullest_shard(&mut self) {
        if !self.begin_strike(DIRECTED_STRIKE_BASE) {
            return;
        }
        self.run_for(FILL_US);
        let keys = self.shared.observer.observations().keys.clone();
        if let Some(shard) = keys.into_iter().max_by_key(|(_, keys)| *keys).and_then(|((group, _), _)| group.shard()) {
            self.split_and_wait(shard);
        }
    }

    /// Splits `shard`, and waits until its child is in the topology.
    pub(super) fn split_and_wait(&mut self, shard: ShardId) {
        let Some(child) = self.control_state().map(|state| next_child(&state)) else { return };
        self.request_until(|| split_request(shard, child), |state| state.shard(child).is_some());
    }

    /// Repeats `request` until the control state `is_done`, or the operator gives up.
    pub(super) fn request_until(&mut self, request: impl Fn() -> Request, is_done: impl Fn(&ControlState) -> bool) {
        for _ in 0..REQUEST_ATTEMPTS {
            self.send_request(request(), None);
            if self.run_until(REQUEST_INTERVAL_US, |world| world.control_state().as_deref().is_some_and(&is_done)) {
                return;
            }
        }
    }

    /// Splits a random shard. `with_fault`, something else happens to that shard meanwhile.
    pub(super) fn split_shard(&mut self, with_fault: bool) {
        let Some(state) = self.control_state().filter(|state| state.shards.len() < MAX_SHARDS) else { return };
        let Some(shard) = state.shards.choose(&mut self.random) else { return };
        self.send_request(split_request(shard.id, next_child(&state)), None);
        let holders: Vec<MachineId> =
            shard.holders().filter_map(|node| machine_of(&state.nodes.get(&node)?.address)).collect();
        let Some(&one) = holders.choose(&mut self.random).filter(|_| with_fault) else { return };
        let (soon, short) = (self.random.random_range(0..SPLIT_US), self.random.random_range(20_000..1_500_000));
        let power_loss = self.plan.sync == settings::Sync::Always && self.random.random();
        match self.random.random_range(0..8) {
            0 => self.schedule(soon, Action::Kill(vec![one], short, power_loss)),
            1 => self.schedule(soon, Action::Kill(holders, short, power_loss)),
            // The child has moved on, but its parent has to replay the split.
            2 => self.schedule(SPLIT_US + short, Action::Kill(holders, short, power_loss)),
            3 => self.schedule(soon, Action::Pause(one, short)),
            // The replica learns of the split only from a snapshot.
            4 => {
                let duration = scenarios::long_outage(&mut self.random);
                self.schedule(soon / 4, Action::Firewall(one, duration));
            }
            5 => self.schedule(soon / 4, Action::ChangePlacement),
            _ => self.schedule(soon / 4, Action::Backup),
        }
    }
}
