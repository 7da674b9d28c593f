//! The bounds on forfeits: they charge only the open policies, scale with each key's limit, and stop adding up.

use quorate_core::*;
use quorate_law::log_generator::fingerprint;

use crate::fixture::*;

const OTHER: PolicyId = PolicyId(2);
const QUOTA: &str = "algorithm = 'fixed_window', limit = 10000, calendar = 'month', escrow = '5%'";

fn open(fixture: &mut Fixture, policies: &[PolicyId]) {
    fixture.apply(ShardEntry::OpenEscrowFor { stamp: Stamp(fixture.now), policies: policies.to_vec() });
}

fn crash(fixture: &mut Fixture) {
    fixture.apply(ShardEntry::Forfeit { stamp: Stamp(fixture.now) });
}

fn is_early(fixture: &Fixture, check: Check) -> bool {
    let decision = Lookahead::default().decide(
        &fixture.shard,
        1,
        Stamp(1),
        &mut CommandList::of([ShardCommand::Check(check)]),
        true,
    );
    matches!(decision, EarlyDecision::Early { .. })
}

#[test]
fn only_an_open_policy_is_granted_early_and_forfeits() {
    let mut fixture = Fixture::at(ShardVersion::NEWEST, &[QUOTA, QUOTA]);
    open(&mut fixture, &[OTHER, OTHER, PolicyId(77)]);
    assert_eq!([POLICY, OTHER].map(|policy| is_early(&fixture, check_under(policy, 1, 1))), [false, true]);
    crash(&mut fixture);
    let other = fixture.shard.inspect().key_status(Stamp(0), OTHER, fingerprint(OTHER, 1)).unwrap();
    assert_eq!((fixture.numbers(1), fixture.status(1).forfeit, other.remaining), ((10_000, 10_000), None, 9_500));
}

#[test]
fn percentage_refers_to_the_limit_of_each_key() {
    let mut fixture = Fixture::new(QUOTA);
    fixture.operate(set_override(1, "limit = 101", None));
    fixture.operate(set_override(2, "limit = 1000000", None));
    open(&mut fixture, &[POLICY]);
    let early = [(1, 6), (1, 7), (2, 50_000), (2, 50_001)].map(|(key, cost)| is_early(&fixture, check(key, cost)));
    assert_eq!(early, [true, false, true, false]);
    crash(&mut fixture);
    assert_eq!([1, 2, 3].map(|key| fixture.numbers(key).1), [95, 950_000, 9_500]);
}

#[test]
fn escrow_that_was_opened_before_the_upgrade_is_forfeited_as_it_was_granted() {
    let mut fixture = Fixture::at(ShardVersion::V3, &[QUOTA]);
    fixture.operate(set_override(1, "limit = 1000", None));
    fixture.apply(ShardEntry::OpenEscrow { stamp: Stamp(0) });
    fixture.apply(ShardEntry::Upgrade(ShardVersion::V4));
    assert_eq!([500, 501].map(|cost| is_early(&fixture, check(1, cost))), [true, false]);
    crash(&mut fixture);
    assert_eq!(fixture.numbers(1), (1_000, 500));
}

#[test]
fn escrow_stays_closed_while_unused_keys_are_short_of_more_than_two() {
    for algorithm in [WINDOW, LOG, COUNTER, BUCKET, DAILY] {
        let mut fixture = Fixture::new(&format!("{algorithm}, escrow = 2"));
        let mut crashes = 0;
        while fixture.shard.may_open_escrow(Stamp(0), POLICY) {
            open(&mut fixture, &[POLICY]);
            crash(&mut fixture);
            crashes += 1;
        }
        let forfeit = fixture.status(1).forfeit.unwrap();
        assert_eq!((crashes, fixture.numbers(1), forfeit.units, forfeit.suspends_escrow), (3, (10, 4), 6, true));
        assert_eq!(forfeit.recovers_after, fixture.status(1).reset_after, "{algorithm}");
        assert!(fixture.shard.may_open_escrow(Stamp(forfeit.recovers_after.0), POLICY), "{algorithm}");
    }
}

/// Otherwise the forfeits would go on adding up for a key whose override is far above the policy's limit.
#[test]
fn escrow_stays_closed_while_unused_keys_have_nothing() {
    let mut fixture = Fixture::new("algorithm = 'fixed_window', limit = 1, window = '1d', escrow = '5%'");
    fixture.forfeit();
    assert!(!fixture.shard.may_open_escrow(Stamp(0), POLICY));
}

#[test]
fn shard_of_version_3_refuses_an_opening_for_some_policies() {
    let mut fixture = Fixture::at(ShardVersion::V3, &[QUOTA]);
    let (entry, mut bytes) = (ShardEntry::OpenEscrowFor { stamp: Stamp(5), policies: vec![OTHER] }, Vec::new());
    let refused = fixture.shard.apply_log_entry(Term(1), Index(9), &entry, true);
    assert_eq!(refused, Err(EntryError::BeforeUpgrade { batch: ShardVersion::V4, shard: ShardVersion::V3 }));
    entry.encode(&mut bytes);
    assert_eq!(bytes, [4, 8, 10, 1, 2]);
    bytes[0] = 3;
    assert!(matches!(ShardEntry::decode(&bytes), Err(EntryError::Unknown(_))));
}
