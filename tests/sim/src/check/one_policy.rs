//! *One policy at a time*: a shard goes over to another policy set at one place of its log, to a later one only, and each decision names
//! the set that was in force where it was made. That set is the one of its version that the cluster has agreed on.
//! That all replicas do so is for [`digests`](super::digests) to say.
//!
//! The other checkers believe these sets, and know a key by its policy's id. So here each is held against what the operator has asked for,
//! and an id against its name: a policy that got another would begin anew, and nobody would miss what it had charged.

use std::collections::BTreeMap;

use quorate_core::{Command, PolicySet, PolicyVersion, Position, ShardId};

use super::Found;
use super::replay::Replay;
use crate::history::{Op, is_of_shard};
use crate::load;
use crate::tap::Seen;

/// Looks up which set was in force where each answer was made.
pub fn check(ops: &[Op], replays: &BTreeMap<ShardId, Replay>, seen: &Seen) -> Found {
    let agreed: BTreeMap<_, _> =
        seen.agreed.values().map(|(_, state)| (state.policies.version, &*state.policies)).collect();
    as_asked(&agreed)?;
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

/// Each set is one that the operator applies; a policy keeps its id for as long as it stays, and no other ever has it.
fn as_asked(agreed: &BTreeMap<PolicyVersion, &PolicySet>) -> Found {
    let mut names = BTreeMap::new();
    for (version, set) in agreed.range(PolicyVersion(1)..) {
        if !load::is_applied(set) {
            return Err(format!("nobody has asked for {set:?}"));
        }
        let before = agreed.get(&PolicyVersion(version.0 - 1)).map_or(&[][..], |before| &before.policies);
        for policy in &set.policies {
            let (name, id) = (&policy.name, policy.id);
            if let Some(was) = before.iter().find(|was| was.name == *name && was.id != id) {
                return Err(format!("{name} has the id {id:?} in {version}, and had {:?} just before", was.id));
            }
            if let Some(other) = names.insert(id, name).filter(|other| *other != name) {
                return Err(format!("{name} has the id {id:?} in {version}, which was that of {other}"));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::{Policy, PolicyId};

    use super::*;

    #[test]
    fn a_set_is_what_was_asked_for_and_its_ids_stay() {
        let set = |changes: usize| {
            let policies = load::policies(changes).into_iter().zip(1..);
            let policies = policies.map(|(policy, id)| Policy { id: PolicyId(id), ..policy }).collect();
            PolicySet { version: PolicyVersion(changes as u64), policies }
        };
        let after = |changes, spoil: fn(&mut [Policy])| {
            let (first, mut next) = (set(1), set(changes));
            spoil(&mut next.policies);
            as_asked(&[(first.version, &first), (next.version, &next)].into())
        };
        assert_eq!([after(2, |_| {}), after(1_000, |_| {})], [Ok(()), Ok(())]);
        assert!(after(2, |all| all[0].algorithm = all[1].algorithm).unwrap_err().contains("nobody has asked"));
        assert!(after(2, |all| all[0].id = PolicyId(99)).unwrap_err().contains("just before"));
        let swap = |all: &mut [Policy]| (all[0].id, all[1].id) = (all[1].id, all[0].id);
        assert!(after(5, swap).unwrap_err().contains("which was that of log"));
    }
}
