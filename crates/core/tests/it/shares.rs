//! The shares of the budgets for keys and log bytes: one policy's flood leaves space for the others.

use std::ops::Range;

use quorate_core::*;

use crate::fixture::*;

const SECOND_POLICY: PolicyId = PolicyId(2);
const THIRD_POLICY: PolicyId = PolicyId(3);
const TABLE_FULL: Answer = Answer::Refused(Refusal::TableFull);

fn bounded(version: ShardVersion, policies: &[&str], keys: u64, log_bytes: u64) -> Fixture {
    let mut fixture = Fixture::at(version, policies);
    fixture.run(ShardCommand::Bounds(Bounds { keys, log_bytes, ..Bounds::default() }));
    fixture
}

/// Checks each of `keys` under `policy`, and returns the number of grants. The shard is not restored in between, so it
/// remembers its refusals.
fn flood(fixture: &mut Fixture, policy: PolicyId, keys: Range<u64>) -> usize {
    let is_granted = |key: &u64| {
        fixture.index += 1;
        let command = ShardCommand::Check(check_under(policy, *key, 1));
        match fixture.shard.apply_command(Term(1), Index(fixture.index), Stamp(fixture.now), &command).answer {
            TABLE_FULL => false,
            answer => decision(answer).allowed,
        }
    };
    keys.filter(is_granted).count()
}

fn share(fixture: &Fixture, budget: Budget, policy: PolicyId) -> (u64, u64, Option<Stamp>) {
    let mut shares = fixture.shard.inspect().memory_shares().into_iter();
    let share = shares.find(|share| (share.budget, &share.owner) == (budget, &Owner::Policy(policy))).unwrap();
    (share.held, share.most, share.refused_at)
}

#[test]
fn each_policy_stops_at_eight_ninths_of_what_the_others_leave() {
    let mut fixture = bounded(ShardVersion::NEWEST, &[WINDOW; 3], 729, u64::MAX);
    assert_eq!(flood(&mut fixture, POLICY, 0..600), 600);
    assert_eq!(share(&fixture, Budget::Keys, POLICY), (600, 648, None));
    fixture.now = SECOND;
    assert_eq!(flood(&mut fixture, POLICY, 600..800), 48);
    assert_eq!(flood(&mut fixture, SECOND_POLICY, 0..100), 72);
    assert_eq!(flood(&mut fixture, THIRD_POLICY, 0..5), 5);
    assert_eq!(share(&fixture, Budget::Keys, POLICY), (648, 579, Some(Stamp(SECOND))));
    assert_eq!(share(&fixture, Budget::Keys, THIRD_POLICY), (5, 8, None));
    assert_eq!(flood(&mut fixture, POLICY, 0..648), 648, "keys that are stored need no more space");

    fixture.now = 2 * MINUTE;
    (0..5).for_each(|_| fixture.sweep());
    assert_eq!(flood(&mut fixture, SECOND_POLICY, 0..800), 648, "a share grows when others give theirs up");
}

#[test]
fn flood_of_logs_leaves_space_for_other_policies_and_for_a_ban() {
    let blocking = format!("{LOG}, block_for = '1m'");
    let mut fixture = bounded(ShardVersion::NEWEST, &[&blocking, LOG, PERMITS], u64::MAX, 90_000);
    assert_eq!(flood(&mut fixture, SECOND_POLICY, 0..1), 1);
    assert!(flood(&mut fixture, POLICY, 0..1_000) < 1_000);
    let (held, most, refused_at) = share(&fixture, Budget::LogBytes, POLICY);
    assert!((most - 320..=most).contains(&held) && most < 80_000 && refused_at.is_some(), "{held} of {most}");

    assert_eq!((flood(&mut fixture, SECOND_POLICY, 0..5), flood(&mut fixture, THIRD_POLICY, 0..3)), (5, 3));
    assert!(fixture.check(0, 10).degraded, "a block counts against the policy's share");
    assert!(decision(fixture.operate(set_override(5_000, "limit = 0", None))).allowed);
    assert!(!fixture.check(5_000, 1).allowed);
    assert_eq!(fixture.reset(1), Answer::Undone(1));
}

#[test]
fn policy_that_evicts_takes_its_own_keys() {
    let evicting = format!("{WINDOW}, on_full = 'evict'");
    let mut fixture = bounded(ShardVersion::NEWEST, &[&evicting, &evicting], 900, u64::MAX);
    assert_eq!(flood(&mut fixture, POLICY, 0..540), 540);
    assert_eq!(flood(&mut fixture, SECOND_POLICY, 0..2_000), 2_000);
    assert_eq!((share(&fixture, Budget::Keys, POLICY).0, share(&fixture, Budget::Keys, SECOND_POLICY).0), (540, 320));
    assert_eq!(fixture.shard.usage().evicted, 1_680);
}

#[test]
fn state_from_before_the_upgrade_stays_above_its_share() {
    let evicting = format!("{WINDOW}, on_full = 'evict'");
    let mut fixture = bounded(ShardVersion::V3, &[&evicting, &evicting, WINDOW], 90, u64::MAX);
    assert_eq!((flood(&mut fixture, POLICY, 0..90), fixture.shard.usage().evicted), (90, 0));
    fixture.apply(ShardEntry::Upgrade(ShardVersion::V4));
    assert_eq!((flood(&mut fixture, POLICY, 0..90), share(&fixture, Budget::Keys, POLICY)), (90, (90, 80, None)));
    assert_eq!((flood(&mut fixture, SECOND_POLICY, 0..1), flood(&mut fixture, THIRD_POLICY, 0..1)), (1, 0));
    assert_eq!(fixture.shard.keys(), 90);
}

#[test]
fn refund_needs_no_space_although_a_forfeit_made_its_key_like_an_unused_one() {
    let mut fixture = bounded(ShardVersion::NEWEST, &[&format!("{WINDOW}, escrow = 10"), WINDOW], 90, u64::MAX);
    let receipt = fixture.take(1, 4);
    fixture.forfeit();
    fixture.sweep();
    flood(&mut fixture, SECOND_POLICY, 0..100);
    fixture.run(ShardCommand::Bounds(Bounds { keys: 0, ..Bounds::default() }));
    assert!(fixture.refund(receipt, 1, 4));
    assert_eq!((fixture.numbers(1), fixture.numbers(2)), ((10, 4), (10, 0)));
}

#[test]
fn flood_of_one_policy_does_not_stop_early_grants_of_another() {
    let escrow = format!("{WINDOW}, escrow = 5");
    let shadow = format!("{escrow}, mode = 'shadow'");
    let mut fixture = bounded(ShardVersion::NEWEST, &[&escrow, &escrow, &shadow], 90, u64::MAX);
    assert_eq!(flood(&mut fixture, POLICY, 0..100), 80);
    fixture.apply(ShardEntry::OpenEscrow { stamp: Stamp(0) });
    let is_early = |policy| {
        let mut group = CommandList::of([ShardCommand::Check(check_under(policy, 500, 1))]);
        matches!(
            Lookahead::default().decide(&fixture.shard, 1, Stamp(1), &mut group, true),
            EarlyDecision::Early { .. }
        )
    };
    assert_eq!([POLICY, SECOND_POLICY, THIRD_POLICY].map(is_early), [false, true, false]);
}
