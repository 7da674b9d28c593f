//! Reports the state of one key. The fake nodes remember no denials, and have no forfeits.

use quorate_core::Assign;
use quorate_proto::convert::key_report_to_wire;

use super::Nodes;
use super::overrides::validate_key;
use super::state::{RING, TABLE};
use crate::admin::{Explanation, KeyReport};
use crate::error::Error;

impl Nodes {
    pub(crate) fn explain(&self, key: &str, policy: Option<&str>) -> Result<Explanation, Error> {
        validate_key(key)?;
        let lookup = Assign::remove(&RING, &TABLE, key);
        let state = self.lock();
        let stamp = state.clock.stamp();
        let shard = &state.fake_shard(lookup.ring_hash()).expect("every key has a shard").shard;
        let statuses = match state.optional_policy(policy)? {
            Some(policy) => Vec::from_iter(shard.key_status(stamp, policy, lookup.fingerprint_under(policy))),
            None => shard.explain(stamp, |policy| lookup.fingerprint_under(policy)),
        };
        let reports = statuses
            .iter()
            .filter_map(|status| key_report_to_wire(shard, stamp, lookup.fingerprint_under(status.policy), status));
        let mut policies = reports.map(KeyReport::from_wire).collect::<Result<Vec<_>, _>>()?;
        policies.sort_by(|one, other| one.def.name.cmp(&other.def.name));
        let scheduled = shard.subscription(stamp, &lookup).scheduled;
        Ok(Explanation { policies, shard: shard.id(), stamp, unreachable: Vec::new(), scheduled })
    }
}
