//! Single cases of credits. `credit_histories` has random ones.

use quorate_core::*;
use quorate_law::subject::{erase_command, fingerprint, key_text, revision_command, sync_command};

use crate::fixture::{DAY, Fixture, MINUTE, POLICY, WINDOW, decision};
use crate::plans::{charge, check, named, usage, with_policies};

const PREPAID: &str = "algorithm = 'fixed_window', limit = 10, window = '1d', record_usage = true, credits = true";

pub(crate) fn add(id: &str, units: u64) -> ShardCommand {
    ShardCommand::credit(POLICY, fingerprint(0, 0), CreditChange::add(key_text(0), id, units))
}

pub(crate) fn void(id: &str) -> ShardCommand {
    ShardCommand::credit(POLICY, fingerprint(0, 0), CreditChange::void(key_text(0), id))
}

pub(crate) fn credited(answer: Answer) -> (bool, u64, i64) {
    let credited = answer.credited().unwrap();
    (credited.changed, credited.units, credited.balance)
}

fn balance(fixture: &Fixture) -> Option<i64> {
    fixture.shard.inspect().key_status(Stamp(fixture.now), POLICY, fingerprint(0, 0))?.credits
}

/// Makes a check that must be granted, and returns its refund.
pub(crate) fn spend(fixture: &mut Fixture, cost: u64) -> ShardCommand {
    let CommandResult { receipt, answer, .. } = named(fixture, 0, ShardCommand::Check(check(0, cost)));
    let limit = decision(answer).limits.remove(0);
    assert!(limit.charged);
    let charges = [Charge { policy: POLICY, key: fingerprint(0, 0), cost: limit.cost, mark: limit.mark }].into();
    ShardCommand::Refund { receipt: receipt.position(), at: receipt.stamp, charges }
}

#[track_caller]
fn assert_invalid(answer: Answer, part: &str) {
    assert!(matches!(answer, Answer::Refused(Refusal::Invalid(text)) if text.contains(part)), "{answer:?}");
}

#[test]
fn key_has_a_bounded_number_of_lots_with_units() {
    for (version, most) in [(ShardVersion::V6, 64), (ShardVersion::NEWEST, 1_024)] {
        let mut fixture = Fixture::at(version, &[PREPAID]);
        fixture.apply(fixture.batch(CommandList::of((0..most).map(|id| add(&id.to_string(), 1)))));
        assert_invalid(fixture.operate(add("more", 5)), &format!("{most} lots"));
        assert_eq!(credited(fixture.operate(add("63", 1))), (false, 0, most));
        assert_eq!(credited(fixture.operate(void("unknown"))), (true, 0, most));
        spend(&mut fixture, 11);
        assert_eq!(credited(fixture.operate(add("more", 5))), (true, 5, most + 4));
    }
}

fn partial_void(id: &str, units: u64) -> ShardCommand {
    ShardCommand::credit(POLICY, fingerprint(0, 0), CreditChange::partial_void(key_text(0), id, units))
}

#[test]
fn partial_void_collects_from_returns_and_causes_no_debt() {
    let mut fixture = Fixture::new(&PREPAID.replace("10", "0"));
    fixture.operate(add("pack", 1_000));
    let refund = spend(&mut fixture, 900);
    fixture.now += 1;
    assert_eq!(credited(fixture.operate(partial_void("pack", 400))), (true, 100, 0));
    assert_eq!(credited(fixture.operate(partial_void("pack", 300))), (false, 0, 0));
    fixture.operate(add("other", 7));
    fixture.operate(refund);
    let lot = fixture.shard.billing().key_credits(Stamp(0), POLICY, fingerprint(0, 0), "").unwrap().lots.remove(0);
    assert_eq!(
        (lot.spent(), lot.lost, lot.left, lot.void_units, lot.added_at),
        (0, 400, 600, Some(400), Some(Stamp(0)))
    );
    assert_invalid(fixture.operate(partial_void("pack", 0)), "a partial void takes back 1 to");

    let mut fixture = Fixture::at(ShardVersion::V6, &[PREPAID]);
    let refused = fixture.shard.apply_command(Term(1), Index(3), Stamp(0), &partial_void("pack", 1));
    assert_invalid(refused.answer, "cluster version 7");
}

#[test]
fn refund_after_a_raised_limit_returns_allowance_and_not_expired_credits() {
    let mut fixture = Fixture::new(PREPAID);
    let gift = CreditChange::add(key_text(0), "gift", 50).expires(Stamp(MINUTE));
    fixture.operate(ShardCommand::credit(POLICY, fingerprint(0, 0), gift));
    spend(&mut fixture, 60);
    fixture.now = MINUTE;
    fixture.install(&PREPAID.replace("10", "100"));
    let refund = spend(&mut fixture, 40);
    fixture.operate(refund);
    let total = usage(&fixture, 0).remove(0);
    assert_eq!((total.used, total.from_credits), (60, 50));
}

#[test]
fn final_total_owes_until_a_lot_pays() {
    let mut fixture = Fixture::new(PREPAID);
    fixture.operate(add("a", 3));
    for units in [18, 14] {
        named(&mut fixture, 0, ShardCommand::Adjust { policy: POLICY, key: fingerprint(0, 0), units, window: None });
        fixture.now += 2 * DAY;
    }
    let owed = |fixture: &Fixture| Vec::from_iter(usage(fixture, 0).iter().map(|row| (row.from_credits, row.owed)));
    assert_eq!(owed(&fixture), [(8, 5), (4, 4), (0, 0)]);
    fixture.operate(add("b", 6));
    assert_eq!(owed(&fixture), [(8, 0), (4, 3), (0, 0)]);
}

#[test]
fn key_has_at_most_4096_ids() {
    let mut fixture = Fixture::new(PREPAID);
    for id in 0..4_095 {
        fixture.index += 1;
        fixture.shard.apply_command(Term(1), Index(fixture.index), Stamp(0), &void(&id.to_string()));
    }
    fixture.now = 40 * DAY - 1;
    assert_eq!(credited(fixture.operate(add("last", 7))), (true, 7, 7));
    assert_invalid(fixture.operate(add("more", 5)), "4096 IDs");
    assert_eq!(credited(fixture.operate(void("last"))), (true, 7, 0));
    fixture.now += 1;
    assert_eq!(credited(fixture.operate(add("more", 5))), (true, 5, 5));
}

#[test]
fn full_shard_spends_credits_and_voids_a_known_id() {
    let mut fixture = Fixture::new(&PREPAID.replace("1d", "1m"));
    fixture.operate(add("a", 100));
    fixture.operate(ShardCommand::Bounds(Bounds { keys: 1, log_bytes: 1, ..Bounds::default() }));
    for command in [add("b", 1), void("b")] {
        assert_eq!(fixture.operate(command), Answer::Refused(Refusal::TableFull));
    }
    for _ in 0..8 {
        spend(&mut fixture, 15);
        fixture.now += MINUTE;
    }
    assert_eq!(credited(fixture.operate(add("a", 100))), (false, 0, 60));
    assert_eq!(credited(fixture.operate(void("a"))), (true, 60, 0));
}

#[test]
fn split_moves_lots_and_what_can_return_to_them() {
    let mut fixture = Fixture::new(PREPAID);
    fixture.operate(add("a", 100));
    let refund = spend(&mut fixture, 40);
    let parent = fixture.continue_in_child();
    let listed = |shard: &Shard| -> Vec<(String, i64)> {
        shard
            .billing()
            .balances(Stamp(0), POLICY, Cursor::default(), 9)
            .items
            .into_iter()
            .map(|it| (it.key, it.balance))
            .collect()
    };
    assert_eq!((listed(&parent), listed(&fixture.shard)), (Vec::new(), vec![(key_text(0), 70)]));
    assert_eq!(fixture.operate(refund), Answer::Undone(1));
    assert_eq!(credited(fixture.operate(add("a", 100))), (false, 0, 100));
}

#[test]
fn reset_total_returns_credits_until_it_would_be_final() {
    let mut fixture = Fixture::new(PREPAID);
    fixture.operate(add("a", 100));
    let [timely, late] = [15, 20].map(|cost| spend(&mut fixture, cost));
    fixture.operate(ShardCommand::forced_clear(POLICY, fingerprint(0, 0), ShardVersion::NEWEST));
    fixture.now = DAY + 60 * MINUTE - 1;
    assert_eq!((fixture.operate(timely), balance(&fixture)), (Answer::Undone(1), Some(90)));
    fixture.now += 1;
    assert_eq!((fixture.operate(late), balance(&fixture)), (Answer::Undone(0), Some(90)));
}

#[test]
fn policy_that_loses_credits_drops_lots_and_keeps_ended_totals() {
    let mut fixture = Fixture::new(PREPAID);
    fixture.operate(add("a", 100));
    spend(&mut fixture, 40);
    fixture.now = 2 * DAY;
    fixture.install(&PREPAID.replace(", credits = true", ""));
    assert_eq!(balance(&fixture), None);
    assert!(!decision(charge(&mut fixture, 0, 11)).allowed);
    assert_invalid(fixture.operate(add("b", 1)), "set credits = true");
    fixture.install(PREPAID);
    assert_eq!(balance(&fixture), Some(0));
    assert_eq!(Vec::from_iter(usage(&fixture, 0).iter().map(|row| (row.used, row.from_credits))), [(40, 30), (0, 0)]);
}

#[test]
fn running_total_keeps_what_credits_have_paid_when_the_policy_loses_them() {
    let mut fixture = Fixture::new(PREPAID);
    fixture.operate(add("a", 30));
    fixture.operate(ShardCommand::Adjust { policy: POLICY, key: fingerprint(0, 0), units: 45, window: None });
    assert_eq!(balance(&fixture), Some(-5));
    fixture.install(&PREPAID.replace(", credits = true", ""));
    assert_eq!(Vec::from_iter(usage(&fixture, 0).iter().map(|row| (row.used, row.from_credits))), [(45, 30)]);
}

#[test]
fn credits_unblock_sync_and_erase_need_version_6() {
    let mut fixture = Fixture::at(ShardVersion::V5, &[WINDOW]);
    for command in [
        add("a", 1),
        void("a"),
        ShardCommand::unblock(POLICY, fingerprint(0, 0)),
        revision_command(0).into(),
        sync_command(0, PlanSync::new(None)).into(),
        erase_command(0).into(),
    ] {
        assert_invalid(fixture.shard.apply_command(Term(1), Index(3), Stamp(0), &command).answer, "cluster version 6");
    }
    fixture.apply(ShardEntry::Upgrade(ShardVersion::V6));
    fixture.install(PREPAID);
    assert_eq!(credited(fixture.operate(add("a", 1))), (true, 1, 1));
}

#[test]
fn wallet_with_one_lot_has_a_fixed_size_and_is_freed() {
    let mut fixture = Fixture::new(PREPAID);
    spend(&mut fixture, 10);
    let record = fixture.shard.usage().log_bytes;
    assert_eq!(record, 453);
    fixture.operate(add("payment1", 5));
    assert_eq!(fixture.shard.usage().log_bytes - record, 232);
    spend(&mut fixture, 5);
    assert_eq!(fixture.shard.usage().log_bytes - record, 280);
    fixture.now = 41 * DAY;
    fixture.sweep();
    assert_eq!((fixture.shard.keys(), fixture.shard.usage().log_bytes), (0, 0));
}

#[test]
fn snapshot_restores_while_a_due_change_to_a_longer_window_is_not_stored() {
    let mut fixture = with_policies(&format!(
        "policy = [{{ name = 'p', {PREPAID} }}]\nplan = [{{ name = 'pro', limits.p.window = '7d' }}]"
    ));
    fixture.now = 100 * DAY;
    let sync = PlanSync::new(None).with_next(NextPlan::new(Some("pro"), Stamp(fixture.now + 1)));
    for key in 0..3 {
        fixture.operate(ShardCommand::credit(POLICY, fingerprint(0, key), CreditChange::add(key_text(key), "a", 100)));
        charge(&mut fixture, key, 40);
        fixture.operate(sync_command(key, sync.clone()).into());
    }
    // One microsecond lets the sweep store only one of the changes before the fixture restores its shard. A lone tick
    // would store them all.
    fixture.now += 1;
    fixture.operate(ShardCommand::OpenSession);
    assert_eq!(fixture.shard.billing().plan_sizes().map(|(_, keys)| keys).sum::<u64>(), 1);
    for key in 0..3 {
        let rows = usage(&fixture, key);
        assert_eq!(
            Vec::from_iter(rows.iter().map(|row| (row.end.0, row.used, row.from_credits))),
            [(105 * DAY, 40, 30)]
        );
    }
}
