//! A fixed shard log with the snapshot section of lowered capacities, for a fixture and as a fuzz seed.

use quorate_core::*;

use crate::billing_log::replayed;
use crate::log_generator::replacement;
use crate::subject;

const DAY_US: i64 = 86_400_000_000;

/// Returns the log, whose indexes start at 1, and the shard that has applied it.
///
/// In entry 3, key 0 takes 50 of 100 units, which refill at one a day. The capacity then falls to 2, and the key is dropped.
pub fn lowered_log() -> (Vec<ShardEntry>, Shard) {
    let (version, policy, key) = (ShardVersion::for_cluster(7), PolicyId(1), subject::fingerprint(0, 0));
    let install = |number, capacity| {
        let bucket = AlgorithmDef::TokenBucket { capacity, refill: Rate { units: 1, period: Micros(DAY_US) } };
        let change =
            replacement(&PolicyDefs::new(PolicyVersion(number), [PolicyDef::new("b", bucket).with_id(policy)]));
        ShardEntry::Policies { stamp: Stamp(0), change }
    };
    let batch = |command| ShardEntry::batch(version, Stamp(0), [CommandList::of([command])]);
    let limits = [Limit { policy, key, cost: Cost::new(50).expect("the cost is valid") }].into();
    let check = ShardCommand::Check(Check { limits, ..Check::default() });
    let migrate = ShardCommand::Adjust { policy, key, units: 0, window: None };
    let log = vec![ShardEntry::Upgrade(version), install(1, 100), batch(check), install(2, 2), batch(migrate)];
    let shard = replayed(&log);
    (log, shard)
}
