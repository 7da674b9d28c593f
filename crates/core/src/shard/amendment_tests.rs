//! Tests of policy amendments: their encoded size, and how a shard validates them.

use super::Shard;
use super::tests::install;
use crate::answer::Answer;
use crate::caps;
use crate::command::{CommandList, ShardCommand};
use crate::entry::ShardEntry;
use crate::ids::{Index, PolicyId, PolicyVersion, ShardId, Term};
use crate::policy::PolicyChange;
use crate::policy::{AlgorithmDef, PolicyDef, PolicyDefs};
use crate::ring::HashRange;
use crate::units::{Micros, Stamp};
use crate::version::ShardVersion;

fn policy(id: u32, window: i64) -> PolicyDef {
    let algorithm = AlgorithmDef::FixedWindow { limit: 5, window: Micros(window) };
    PolicyDef::new("p", algorithm).with_id(PolicyId(id))
}

fn set(version: u64, ids: impl Iterator<Item = u32>) -> PolicyDefs {
    PolicyDefs::new(PolicyVersion(version), ids.map(|id| policy(id, 1_000)))
}

/// Returns an amendment from version 1 to 2, which need not be the difference of two valid sets.
fn amend(removed: Vec<PolicyId>, policies: &[PolicyDef]) -> ShardCommand {
    let (after, version) = (Some(PolicyVersion(1)), PolicyVersion(2));
    ShardCommand::ChangePolicies(PolicyChange {
        after,
        version,
        removed,
        basics: policies.to_vec(),
        options: Vec::new(),
    })
}

fn encoded(command: ShardCommand) -> Vec<u8> {
    let mut bytes = Vec::new();
    ShardEntry::batch(ShardVersion::FIRST, Stamp(1), [CommandList::of([command])]).encode(&mut bytes);
    bytes
}

#[test]
fn amendment_is_smaller_than_the_full_set() {
    // Worst case for an amendment: the shortest policies with the longest IDs.
    for all in 1..20 {
        let first = u32::MAX - all;
        for stay in 0..=all {
            let (old, new) = (set(1, first..first + all), set(2, first..first + stay));
            let change = PolicyChange::new(&old, &new);
            if change.is_amendment() {
                assert_eq!(change.result(&old).as_ref(), Some(&new));
                assert!(encoded(ShardCommand::ChangePolicies(change)).len() < encoded(install(&new)).len());
            } else {
                assert!(all >= 3 * stay, "no amendment although {stay} of {all} policies are unchanged")
            }
        }
    }
}

#[test]
fn amendment_that_yields_an_invalid_set_is_refused() {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    let mut apply = |command| shard.apply_command(Term(1), Index(1), Stamp(1), &command).answer;
    assert_eq!(apply(install(&set(1, 1..3))), Answer::Done);
    let twice = set(2, [3, 3].into_iter());
    let refused = apply(install(&twice));
    assert!(matches!(refused, Answer::Refused(_)), "{refused:?}");

    let too_many = set(2, 3..caps::POLICIES as u32 + 2);
    for policies in [twice.as_slice(), too_many.as_slice(), &[policy(3, 1)]] {
        assert_eq!(apply(amend(Vec::new(), policies)), refused);
    }
    assert_eq!(*shard.policy_defs(), set(1, 1..3));
}

#[test]
fn amendment_removing_more_than_the_policy_cap_fails_to_decode() {
    for (gone, fits) in [(caps::POLICIES, true), (caps::POLICIES + 1, false)] {
        let command = amend((0..gone as u32).map(PolicyId).collect(), &[]);
        assert_eq!(ShardEntry::decode(&encoded(command)).is_ok(), fits);
    }
}
