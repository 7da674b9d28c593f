//! Tests of policy amendments: their encoded size, and how a shard validates them.

use super::Shard;
use crate::answer::Answer;
use crate::caps;
use crate::command::{Batch, Command, CommandGroup};
use crate::ids::{Index, PolicyId, PolicyVersion, ShardId, Term};
use crate::policy::amendment::Amendment;
use crate::policy::{Algorithm, Policy, PolicySet};
use crate::ring::HashRange;
use crate::units::{Micros, Stamp};

fn policy(id: u32, window: i64) -> Policy {
    let algorithm = Algorithm::FixedWindow { limit: 5, window: Micros(window) };
    Policy { id: PolicyId(id), ..Policy::new("p", algorithm) }
}

fn set(version: u64, ids: impl Iterator<Item = u32>) -> PolicySet {
    PolicySet { version: PolicyVersion(version), policies: ids.map(|id| policy(id, 1_000)).collect() }
}

fn encoded(command: Command) -> Vec<u8> {
    let mut bytes = Vec::new();
    let groups = vec![CommandGroup { frame: None, commands: vec![(0, command)] }];
    Batch { stamp: Stamp(1), groups }.encode(&mut bytes);
    bytes
}

#[test]
fn amendment_is_smaller_than_the_full_set() {
    // Worst case for an amendment: the shortest policies with the longest IDs.
    for all in 1..20 {
        let first = u32::MAX - all;
        for stay in 0..=all {
            let (old, new) = (set(1, first..first + all), set(2, first..first + stay));
            match Amendment::between(&old, &new) {
                Some(amendment) => {
                    assert_eq!(amendment.amend(&old), new);
                    assert!(encoded(Command::Amend(amendment)).len() < encoded(Command::Install(new)).len());
                }
                None => assert!(all >= 3 * stay, "no amendment although {stay} of {all} policies are unchanged"),
            }
        }
    }
}

#[test]
fn amendment_that_yields_an_invalid_set_is_refused() {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    let mut apply = |command| shard.apply_one(Term(1), Index(1), Stamp(1), &command).answer;
    assert_eq!(apply(Command::Install(set(1, 1..3))), Answer::Done);
    let twice = set(2, [3, 3].into_iter());
    let refused = apply(Command::Install(twice.clone()));
    assert!(matches!(refused, Answer::Refused(_)), "{refused:?}");

    let too_many = set(2, 3..caps::POLICIES as u32 + 2);
    for policies in [twice.policies, too_many.policies, vec![policy(3, 1)]] {
        let (after, version) = (PolicyVersion(1), PolicyVersion(2));
        assert_eq!(apply(Command::Amend(Amendment { after, version, gone: Vec::new(), policies })), refused);
    }
    assert_eq!(**shard.policies(), set(1, 1..3));
}

#[test]
fn amendment_removing_more_than_the_policy_cap_fails_to_decode() {
    for (gone, fits) in [(caps::POLICIES, true), (caps::POLICIES + 1, false)] {
        let (after, version) = (PolicyVersion(1), PolicyVersion(2));
        let gone = (0..gone as u32).map(PolicyId).collect();
        let command = Command::Amend(Amendment { after, version, gone, policies: Vec::new() });
        assert_eq!(Batch::decode(&encoded(command)).is_ok(), fits);
    }
}
