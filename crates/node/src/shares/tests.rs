//! Tests of the summaries, on imaginary replicas.

use prost::Message as _;
use quorate_core::{AlgorithmDef, Micros, Mode, OnFull, Owner, PolicyDef, PolicyDefs, PolicyId, ShardId, Stamp};
use quorate_proto::v1;
use quorate_proto::v1::memory_pressure::{Budget, Owner as WireOwner, State};

use super::{OwnerUse, Pressure, ReplicaShares, Total, Totals};
use crate::caps;

const NOW: Stamp = Stamp(1_000_000_000);

/// Returns `count` policies named `p1`, `p2` and so on. The second evicts, and the third is in shadow mode.
pub(crate) fn policies(count: u32) -> PolicyDefs {
    let policy = |id| {
        let mut policy =
            PolicyDef::new(format!("p{id}"), AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) });
        policy.on_full = if id == 2 { OnFull::Evict } else { OnFull::Refuse };
        policy.mode = if id == 3 { Mode::Shadow } else { Mode::Enforce };
        policy.with_id(PolicyId(id))
    };
    PolicyDefs::new(Default::default(), (1..=count).map(policy))
}

/// Returns a replica with three policies, in which each owner may hold 1,000 of each budget.
pub(crate) fn replica(shard: u32, is_leader: bool, shares: &[(Budget, Owner, u64)]) -> ReplicaShares {
    let shares = shares.iter().cloned();
    let shares = shares.map(|(budget, owner, held)| OwnerUse { budget, owner, held, most: 1_000, refused_at: None });
    ReplicaShares { shard: ShardId(shard), is_leader, now: NOW, policies: policies(3), shares: shares.collect() }
}

fn refused(mut replica: ReplicaShares, ago: i64) -> ReplicaShares {
    replica.shares.iter_mut().for_each(|share| share.refused_at = Some(Stamp(NOW.0 - ago)));
    replica
}

fn keys(policy: u32, held: u64) -> (Budget, Owner, u64) {
    (Budget::Keys, Owner::Policy(PolicyId(policy)), held)
}

fn states(replica: ReplicaShares) -> Vec<State> {
    Pressure::of([replica]).listed.iter().map(v1::MemoryPressure::state).collect()
}

#[test]
fn owner_is_reported_from_80_percent_of_its_share() {
    assert_eq!(states(replica(1, true, &[keys(1, 799)])), []);
    assert_eq!(states(replica(1, false, &[keys(1, 800)])), [State::NearlyFull]);
    assert_eq!(Pressure::default().advice(), None);
}

#[test]
fn refusal_is_reported_for_five_minutes_even_if_the_memory_is_free_again() {
    let after = |held, ago| states(refused(replica(1, true, &[keys(1, held)]), ago));
    let ttl = caps::MEMORY_REFUSAL_TTL.0;
    assert_eq!(after(0, ttl - 1), [State::Refused]);
    assert_eq!(after(0, ttl), []);
    assert_eq!(after(1_000, ttl), [State::NearlyFull]);
}

#[test]
fn state_follows_what_the_policy_does_when_it_is_full() {
    let principal = (Budget::Handles, Owner::Principal("token:\u{1b}x".into()), 7);
    let full = refused(replica(1, true, &[keys(3, 9), keys(2, 9), keys(1, 5), principal]), 0);
    assert_eq!(states(full.clone()), [State::Refused, State::Refused, State::Evicting, State::Uncounted]);
    let advice = Pressure::of([full]).advice().unwrap();
    assert_eq!(advice.summary, "principal token:\\u001bx has used its share of a shard's memory");
}

#[test]
fn owner_has_one_entry_with_the_shards_of_its_most_urgent_state() {
    let shard = |id, held| replica(id, true, &[keys(1, held)]);
    let replicas = [shard(1, 999), refused(shard(2, 900), 5), refused(shard(3, 950), 8), shard(4, 999)];
    let expected = v1::MemoryPressure {
        budget: Budget::Keys.into(),
        owner: Some(WireOwner::Policy("p1".into())),
        state: State::Refused.into(),
        shards: vec![2, 3],
        held: 950,
        most: 1_000,
        refused_ago_us: Some(5),
    };
    assert_eq!(Pressure::of(replicas).listed, [expected]);
}

#[test]
fn status_names_only_the_largest_owners_of_each_budget() {
    let principal = |at: u32| (Budget::Handles, Owner::Principal(format!("{at:0>256}").into()), 1);
    let shares: Vec<_> = (1..=4_096).flat_map(|at| [keys(at + 3, at.into()), principal(at)]).collect();
    let crowded = ReplicaShares { policies: policies(4_099), ..refused(replica(1, true, &shares), 0) };
    let Pressure { listed, unlisted } = Pressure::of([crowded]);
    assert_eq!((listed.len(), unlisted), (16, 8_176));
    assert_eq!((listed[0].held, listed[7].held, listed[8].budget()), (4_096, 4_089, Budget::Handles));
    assert!(listed.iter().map(v1::MemoryPressure::encoded_len).sum::<usize>() < 4 << 10);
}

#[test]
fn totals_count_led_shards_and_the_fullest_share_of_any_replica() {
    let bytes = (Budget::Bytes, Owner::Policy(PolicyId(1)), 64);
    let totals = Totals::of([
        replica(1, true, &[keys(1, 100), bytes]),
        replica(2, false, &[keys(1, 2_000), keys(2, 5)]),
        replica(3, true, &[keys(1, 20)]),
    ]);
    assert_eq!(totals.policy(Budget::Keys, PolicyId(1)), Some(Total { held: 120, percent: 100 }));
    let report = totals.report();
    assert_eq!(
        (report.shards, report.policies),
        (vec![1, 3], vec![v1::PolicyMemory { policy: 1, keys: 120, bytes: 64 }])
    );
}
