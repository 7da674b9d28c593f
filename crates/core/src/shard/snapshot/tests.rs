//! Tests of the consistency checks of snapshots.

use super::block::{BLOCK_MAX_BYTES, BlockWriter};
use super::restore::Restorer;
use super::sections::{FRAMES, HEAD, KEYS, LOWERED_CAPACITIES, POLICIES, RESETS, SESSIONS, put_head, put_policies};
use crate::codec::Reader;
use crate::codec::state::put_entry;
use crate::ids::{PolicyId, PolicyVersion, Position, ShardId};
use crate::limit::State;
use crate::policy::{AlgorithmDef, PolicyDef, PolicyDefs};
use crate::ring::HashRange;
use crate::shard::Shard;
use crate::shard::installed::InstalledPolicies;
use crate::table::Key;
use crate::units::{Micros, Stamp};

/// Returns a shard with policy 2 installed and one key that belongs to `policy`.
fn with_key_of(policy: u32) -> Shard {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    let algorithm = AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000) };
    let policies = vec![PolicyDef::new("p", algorithm).with_id(PolicyId(2))];
    shard.keys.installed.install(
        PolicyDefs::new(PolicyVersion(1), policies),
        &Default::default(),
        Position::default(),
        Stamp(0),
    );
    let key = Key { policy: PolicyId(policy), ..Key::default() };
    shard.keys.corrupt_table().put(key, 0, State::FixedWindow { window: 0, used: 1 });
    shard
}

/// Loads the given sections of `shard` in order and returns the inconsistency found, ignoring the digest.
fn inconsistency(shard: &Shard, sections: &[u32]) -> Option<&'static str> {
    let mut restorer = Restorer::default();
    for &section in sections {
        let mut payload = Vec::new();
        match section {
            HEAD => put_head(&mut payload, shard),
            POLICIES => put_policies(&mut payload, &shard.keys.installed),
            KEYS => {
                shard.keys.table().from(Key::default()).for_each(|(key, entry)| put_entry(&mut payload, key, &entry))
            }
            _ => {}
        }
        restorer.read(section, &mut Reader::new(&payload)).unwrap();
    }
    restorer.inconsistency
}

#[test]
fn sections_out_of_order_are_rejected() {
    let shard = with_key_of(2);
    assert_eq!(inconsistency(&shard, &[HEAD, 99, POLICIES, 0, KEYS, RESETS, RESETS, FRAMES]), None);
    for sections in [
        &[HEAD, POLICIES, KEYS, POLICIES][..],
        &[HEAD, POLICIES, KEYS, HEAD],
        &[HEAD, KEYS, POLICIES],
        &[HEAD, POLICIES, POLICIES],
        &[HEAD, POLICIES, FRAMES, SESSIONS],
        &[HEAD, POLICIES, LOWERED_CAPACITIES, FRAMES],
    ] {
        assert_eq!(inconsistency(&shard, sections), Some("sections out of order"), "{sections:?}");
    }
}

#[test]
fn key_of_a_deleted_policy_is_accepted_but_not_of_a_future_one() {
    assert_eq!(inconsistency(&with_key_of(1), &[HEAD, POLICIES, KEYS]), None);
    assert_eq!(inconsistency(&with_key_of(3), &[HEAD, POLICIES, KEYS]), Some("invalid keys"));
}

#[test]
fn policy_id_above_the_recorded_highest_is_rejected() {
    let installed = with_key_of(2).keys.installed;
    let restored =
        |id| InstalledPolicies::restored(installed.policies().clone(), installed.histories().to_vec(), PolicyId(id));
    assert!(restored(2).is_some());
    assert!(restored(1).is_none());
}

#[test]
fn oversized_block_is_not_written() {
    let mut written = Vec::new();
    let mut blocks = BlockWriter { to: &mut written, payload: vec![0; BLOCK_MAX_BYTES as usize + 1], number: 0 };
    assert!(blocks.flush(KEYS).is_err());
    assert!(written.is_empty());
}
