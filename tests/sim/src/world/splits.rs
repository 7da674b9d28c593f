//! The operator's splits, and the faults that aim at them.

use quorate_node::settings;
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

impl World {
    /// Splits a random shard. `with_fault`, something else happens to that shard meanwhile.
    pub(super) fn split_shard(&mut self, with_fault: bool) {
        let Some(state) = self.control_state().filter(|state| state.shards.len() < MAX_SHARDS) else { return };
        let Some(shard) = state.shards.choose(&mut self.random) else { return };
        let child = state.shards.len() as u32 + 1;
        self.send_request(Request::Split(v1::ShardSplitRequest { shard: shard.id.0, child }), None);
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
