//! *One policy at a time*: a shard goes over to another policy set at one place of its log, to a later one only, and each decision names
//! the set that was in force where it was made. That set is the one of its version that the cluster has agreed on.
//! That all replicas do so is for [`digests`](super::digests) to say.

use std::collections::BTreeMap;

use quorate_core::{Command, PolicyVersion, Position, ShardId};

use super::Found;
use super::replay::Replay;
use crate::history::{Op, is_of_shard};
use crate::tap::Seen;

/// Looks up which set was in force where each answer was made.
pub fn check(ops: &[Op], replays: &BTreeMap<ShardId, Replay>, seen: &Seen) -> Found {
    let agreed: BTreeMap<_, _> =
        seen.agreed.values().map(|(_, state)| (state.policies.version, &*state.policies)).collect();
    let mut in_force: BTreeMap<(ShardId, Position), PolicyVersion> = BTreeMap::new();
    for (shard, replay) in replays {
        let mut version = PolicyVersion::default();
        for (position, (_, command)) in &replay.executed {
            if let Command::Install(set) = command
                && set.version > version
            {
                version = set.version;
                if let Some(agreed) = agreed.get(&version).filter(|agreed| **agreed != set) {
                    return Err(format!("{shard} goes over to {set:?} at {position:?}, and {agreed:?} was agreed on"));
                }
                in_force.insert((*shard, *position), version);
            }
        }
    }
    for (number, op) in ops.iter().enumerate() {
        let Some(verdict) = op.outcome.verdict().filter(|verdict| is_of_shard(&verdict.receipt)) else { continue };
        let place = (verdict.receipt.shard, verdict.receipt.position());
        let before = in_force.range((place.0, Position::default())..=place).next_back().map(|(_, version)| *version);
        if before != Some(verdict.policies) {
            return Err(format!(
                "call {number} was decided at {place:?} by {before:?}, and names {:?}",
                verdict.policies
            ));
        }
    }
    Ok(())
}
