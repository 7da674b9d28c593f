//! Checker `one policy at a time`: a shard switches policy sets at a single log position, and only to a newer version.
//! Each decision reports the version that was in force at its position, and each installed set equals the control
//! group's set of that version. [`digests`](super::digests) checks that all replicas switch alike.
//!
//! The other checkers trust these sets and identify a key by its policy's ID. So this checker also compares each set
//! with what the operator applied, and each ID with its name. A policy that got a new ID would lose its counters, and
//! no other checker would notice.

use std::collections::BTreeMap;

use quorate_core::{PolicyDefs, PolicyVersion, Position, ShardId};

use super::CheckResult;
use super::observations::Observations;
use super::replay::Replay;
use crate::workload::history::{Op, is_from_shard};
use crate::workload::mix::OptionMix;
use crate::workload::policies;

/// Checks the installed policy sets, and the policy version that each decision reports.
pub fn check(ops: &[Op], replays: &BTreeMap<ShardId, Replay>, seen: &Observations, mix: OptionMix) -> CheckResult {
    let agreed: BTreeMap<_, _> =
        seen.agreed.values().map(|(_, state)| state.policy_defs()).map(|set| (set.version(), set.clone())).collect();
    check_sets(&agreed, mix)?;
    let mut in_force: BTreeMap<(ShardId, Position), PolicyVersion> = BTreeMap::new();
    for (shard, replay) in replays {
        for (position, set) in &replay.policies {
            if let Some(agreed) = agreed.get(&set.version()).filter(|agreed| *agreed != set) {
                return Err(format!(
                    "{shard} installs {set:?} at {position:?}, but the control group committed {agreed:?}"
                ));
            }
            in_force.insert((*shard, *position), set.version());
        }
    }
    for (number, op) in ops.iter().enumerate() {
        let Some(verdict) = op.outcome.verdict().filter(|verdict| is_from_shard(&verdict.receipt)) else { continue };
        let place = (verdict.receipt.shard, verdict.receipt.position());
        let before = in_force.range((place.0, Position::default())..=place).next_back().map(|(_, version)| *version);
        if before != Some(verdict.policies) {
            return Err(format!(
                "call {number} was decided at {place:?} under policy version {before:?}, but reports {:?}",
                verdict.policies
            ));
        }
    }
    Ok(())
}

/// Checks that each set is one that the operator applies, that a policy keeps its ID while it exists, and that no ID is
/// reused for another policy.
fn check_sets(agreed: &BTreeMap<PolicyVersion, PolicyDefs>, mix: OptionMix) -> CheckResult {
    let mut names = BTreeMap::new();
    for (version, set) in agreed.range(PolicyVersion(1)..) {
        if !policies::is_applied(set, mix) {
            return Err(format!("the operator never applied {set:?}"));
        }
        let before = agreed.get(&PolicyVersion(version.0 - 1)).map_or(&[][..], PolicyDefs::as_slice);
        for policy in set {
            let (name, id) = (&policy.name, policy.id);
            if let Some(was) = before.iter().find(|was| was.name == *name && was.id != id) {
                return Err(format!(
                    "policy {name} has the ID {id:?} in {version}, but had {:?} in the previous version",
                    was.id
                ));
            }
            if let Some(other) = names.insert(id, name).filter(|other| *other != name) {
                return Err(format!("policy {name} has the ID {id:?} in {version}, which earlier belonged to {other}"));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::{PolicyDef, PolicyId};

    use super::*;

    #[test]
    fn policy_sets_must_match_requests_and_keep_ids() {
        let set = |changes: usize, alter: fn(&mut [PolicyDef])| {
            let policies = policies::defs(changes, OptionMix::default()).into_iter().zip(1..);
            let mut policies: Vec<_> = policies.map(|(policy, id)| policy.with_id(PolicyId(id))).collect();
            alter(&mut policies);
            let version = PolicyVersion(changes as u64);
            (version, PolicyDefs::new(version, policies))
        };
        let after = |changes, alter: fn(&mut [PolicyDef])| {
            check_sets(&[set(1, |_| {}), set(changes, alter)].into(), OptionMix::default())
        };
        assert_eq!([after(2, |_| {}), after(1_000, |_| {})], [Ok(()), Ok(())]);
        assert!(
            after(2, |all| all[0].algorithm = all[1].algorithm.clone())
                .unwrap_err()
                .contains("the operator never applied")
        );
        assert!(after(2, |all| all[0].id = PolicyId(99)).unwrap_err().contains("in the previous version"));
        let swap = |all: &mut [PolicyDef]| (all[0].id, all[1].id) = (all[1].id, all[0].id);
        assert!(after(5, swap).unwrap_err().contains("which earlier belonged to window"));
    }
}
