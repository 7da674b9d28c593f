//! Single cases of scheduled changes and closing totals. `totals` and `model` have random ones.

use quorate_core::*;
use quorate_law::subject::{fingerprint, key_text, plan_command};

use crate::fixture::{DAY, Fixture, MINUTE, POLICY, SECOND, WINDOW, decision, invalid};
use crate::plans::{charge, check, install, join, named, usage, with_policies};

pub(crate) const HOUR: i64 = 60 * MINUTE;
const BILLED: &str = "plan = [{ name = 'free', limits.p = {} }, { name = 'pro', limits.p.limit = 1000 }]
    [[policy]]
    name = 'p'
    algorithm = 'fixed_window'
    limit = 100
    calendar = 'day'
    record_usage = true
    final_after = '1h'";

fn to_plan(key: usize, plan: &str, anchor_hour: i64) -> PlanChange {
    PlanChange::assign(Assignment::new(key_text(key), plan).with_anchor(Anchor::new(anchor_hour * 3_600, true)))
}

fn change(fixture: &mut Fixture, change: PlanChange) {
    assert_eq!(fixture.operate(plan_command(change).into()), Answer::Undone(1));
}

pub(crate) fn reserve(fixture: &mut Fixture, cost: u64) -> (Receipt, Charge) {
    let result = named(fixture, 0, ShardCommand::reserve(check(0, cost), Micros(HOUR)));
    assert!(decision(result.answer).allowed);
    (result.receipt, Charge { policy: POLICY, key: fingerprint(0, 0), cost: Cost::new(cost).unwrap(), mark: None })
}

pub(crate) fn settle(fixture: &mut Fixture, (receipt, charge): (Receipt, Charge), actual: u64) -> Answer {
    let (charges, actual) = ([charge].into(), [Cost::new(actual).unwrap()].into());
    fixture.operate(ShardCommand::Settle {
        receipt: receipt.position(),
        at: receipt.stamp,
        ttl: Micros(HOUR),
        charges,
        actual,
    })
}

/// Returns the hours, the plan, the total and the stage of each listed window.
pub(crate) fn rows(fixture: &Fixture) -> Vec<String> {
    let text = |it: WindowUsage| {
        let stage = if it.has_ended {
            " final"
        } else if it.is_closing {
            " closing"
        } else {
            ""
        };
        format!("{}-{} {} {}{stage}", it.start.0 / HOUR, it.end.0 / HOUR, it.plan.as_deref().unwrap_or("-"), it.used)
    };
    fixture
        .shard
        .billing()
        .recorded_usage(Stamp(fixture.now), POLICY, Cursor::default(), 9)
        .items
        .into_iter()
        .map(text)
        .collect()
}

#[test]
fn equivalent_anchor_keeps_a_settlement() {
    let mut fixture = with_policies(BILLED);
    change(&mut fixture, to_plan(0, "pro", 0));
    let reservation = reserve(&mut fixture, 500);
    change(&mut fixture, to_plan(0, "pro", 24));
    assert_eq!(settle(&mut fixture, reservation, 20), Answer::Undone(1));
    assert_eq!(rows(&fixture), ["0-24 pro 20"]);
}

#[test]
fn overrun_after_a_reset_is_listed() {
    let mut fixture = with_policies(BILLED);
    let reservation = reserve(&mut fixture, 50);
    assert_eq!(
        fixture.operate(ShardCommand::forced_clear(POLICY, fingerprint(0, 0), ShardVersion::NEWEST)).cleared(),
        Some(50)
    );
    fixture.sweep();
    assert_eq!(settle(&mut fixture, reservation, 80), Answer::Undone(1));
    assert_eq!(rows(&fixture), ["0-24 - 30"]);
}

#[test]
fn override_with_a_short_window_keeps_the_total() {
    let mut fixture = with_policies(BILLED);
    charge(&mut fixture, 0, 70);
    let mut value = Override::new(key_text(0));
    (value.limit, value.window, value.until) = (Some(2), Some(Micros(SECOND)), Some(Stamp(MINUTE)));
    fixture.operate(ShardCommand::SetOverride {
        policy: POLICY,
        key: fingerprint(0, 0),
        value: value.into(),
        top_up: false,
    });
    for _ in 0..6 {
        assert_eq!([2, 1].map(|cost| decision(charge(&mut fixture, 0, cost)).allowed), [true, false]);
        fixture.now += 10 * SECOND;
    }
    assert_eq!(rows(&fixture), ["0-24 - 82"]);
    assert_eq!([19, 18].map(|cost| decision(charge(&mut fixture, 0, cost)).allowed), [false, true]);
}

fn set_override(fixture: &mut Fixture, value: Override) {
    let (policy, key) = (POLICY, fingerprint(0, 0));
    decision(fixture.operate(ShardCommand::SetOverride { policy, key, value: value.into(), top_up: false }));
}

#[test]
fn removing_a_lasting_short_window_does_not_renew_a_quota() {
    let mut fixture = with_policies(&BILLED.replace("record_usage = true", "").replace("final_after = '1h'", ""));
    charge(&mut fixture, 0, 70);
    let mut value = Override::new(key_text(0));
    (value.limit, value.window) = (Some(2), Some(Micros(SECOND)));
    set_override(&mut fixture, value);
    fixture.now = HOUR;
    fixture.operate(ShardCommand::RemoveOverride { policy: POLICY, key: fingerprint(0, 0) });
    assert_eq!([31, 30].map(|cost| decision(charge(&mut fixture, 0, cost)).allowed), [false, true]);
}

#[test]
fn count_that_is_aside_follows_the_subscription() {
    let returns = [PlanChange::unassign(key_text(0)), to_plan(0, "free", 0)].to_vec();
    for (changes, left) in [(returns, 30), (vec![to_plan(0, "free", 1)], 100)] {
        let mut fixture = with_policies(&BILLED.replace("record_usage = true", "").replace("final_after = '1h'", ""));
        change(&mut fixture, to_plan(0, "free", 0));
        charge(&mut fixture, 0, 70);
        let mut value = Override::new(key_text(0));
        (value.limit, value.window) = (Some(2), Some(Micros(SECOND)));
        set_override(&mut fixture, value);
        fixture.now = HOUR;
        changes.into_iter().for_each(|one| change(&mut fixture, one));
        fixture.now = 2 * HOUR;
        fixture.operate(ShardCommand::RemoveOverride { policy: POLICY, key: fingerprint(0, 0) });
        assert_eq!([left + 1, left].map(|cost| decision(charge(&mut fixture, 0, cost)).allowed), [false, true]);
    }
}

#[test]
fn window_that_would_cut_a_recorded_total_is_refused() {
    let read = |text: &str| policy::file::parse_file(text, "test").and_then(|file| file.with_retention("test"));
    let daily = BILLED.replace("calendar = 'day'", "window = '1d'");
    for (policy, window, is_refused) in [(BILLED, "2d", true), (&daily, "3h", true), (&daily, "2d", false)] {
        let text = format!("override = [{{ policy = 'p', key = 'k', window = '{window}' }}]\n{policy}");
        assert_eq!(read(&text).is_err_and(|it| it[0].message.contains("a lasting window")), is_refused, "{text}");
    }
    for (end, is_refused) in [("", false), (", until = '2099-01-01T00:00:00Z'", true)] {
        let text =
            format!("override = [{{ policy = 'p', key = 'k', anchor = '2026-03-08T05:00:00Z'{end} }}]\n{BILLED}");
        let problem = read(&text).err().map(|problems| problems[0].message.contains("an anchor that ends"));
        assert_eq!(problem, is_refused.then_some(true), "{text}");
    }
    for (policy, window, is_refused) in
        [(BILLED, "1d", true), (&daily, "2s", true), (&daily, "2d", true), (&daily, "1d", false)]
    {
        let result = read(&policy.replace("limits.p = {}", &format!("limits.p.window = '{window}'")));
        let problem = result.err().map(|problems| problems[0].message.contains("the window of plan \"free\""));
        assert_eq!(problem, is_refused.then_some(true), "{window}");
    }
}

#[test]
fn override_until_the_reset_follows_a_period_whose_end_moves() {
    for (anchor_hour, end_hour) in [(-20, 28), (-23, 25), (-27, 21)] {
        let mut fixture = with_policies(BILLED);
        change(&mut fixture, to_plan(0, "free", 0));
        fixture.now = 10 * HOUR;
        charge(&mut fixture, 0, 70);
        let mut value = Override::new(key_text(0));
        (value.limit, value.until) = (Some(500), Some(Stamp(DAY)));
        set_override(&mut fixture, value);
        let ends_period = |fixture: &Fixture, hour| {
            let command = plan_command(to_plan(0, "free", hour));
            fixture.shard.billing().preview(Stamp(fixture.now), &command).0.unwrap().ended_periods == [POLICY]
        };
        assert_eq!([anchor_hour, 9].map(|hour| ends_period(&fixture, hour)), [false, true]);
        change(&mut fixture, to_plan(0, "free", anchor_hour));
        let limits = [-1, 0].map(|offset| {
            fixture.now = end_hour * HOUR + offset;
            decision(charge(&mut fixture, 0, 1)).limits[0].limit
        });
        assert_eq!(limits, [500, 100], "{anchor_hour}");
    }
}

#[test]
fn total_that_counts_again_takes_no_correction_of_a_final_one() {
    let with_window = |window| BILLED.replace("calendar = 'day'", window).replace("final_after = '1h'", "");
    let mut fixture = with_policies(&with_window("window = '1s'"));
    let mut value = Override::new(key_text(0));
    (value.window, value.until) = (Some(Micros(HOUR)), Some(Stamp(DAY)));
    fixture.operate(ShardCommand::SetOverride {
        policy: POLICY,
        key: fingerprint(0, 0),
        value: value.into(),
        top_up: false,
    });
    let reservation = reserve(&mut fixture, 5);
    fixture.now = SECOND;
    install(&mut fixture, &with_window("window = '1h'"));
    charge(&mut fixture, 0, 9);
    assert_eq!(settle(&mut fixture, reservation, 0), Answer::Undone(0));
    assert_eq!(rows(&fixture), ["0-0 - 5 final", "0-1 - 9"]);
}

#[test]
fn rollback_of_a_final_total_reports_the_limit_as_charged() {
    let mut fixture = with_policies(BILLED);
    let [timely, late] = [3, 4].map(|cost| {
        let (receipt, charge) = reserve(&mut fixture, cost);
        let mut options = RecordOptions::new("shop");
        options.is_rollback = true;
        let refund = ShardCommand::Refund { receipt: receipt.position(), at: receipt.stamp, charges: [charge].into() };
        refund
            .once(IdempotencyKey::new([cost as u8; 16], [0; 16], Retention::Key))
            .unwrap()
            .with_record_options(options)
    });
    fixture.now = DAY + HOUR - 1;
    assert_eq!(fixture.operate(timely), Answer::Undone(1));
    fixture.now += 1;
    let answer = fixture.operate(late.clone());
    assert_eq!(fixture.operate(late), answer);
    assert_eq!(Vec::from_iter(decision(answer).limits.iter().map(|it| (it.charged, it.cost.get()))), [(true, 4)]);
    assert_eq!(rows(&fixture), ["0-24 - 4 final"]);
}

#[test]
fn oldest_of_too_many_closing_totals_is_final() {
    let mut fixture = with_policies(&BILLED.replace("calendar = 'day'", "window = '1s'"));
    for _ in 0..66 {
        charge(&mut fixture, 0, 1);
        fixture.now += SECOND;
    }
    let rows = usage(&fixture, 0);
    assert_eq!(
        (rows.iter().take_while(|it| it.has_ended).count(), rows.iter().filter(|it| it.is_closing).count()),
        (2, 64)
    );
}

#[test]
fn key_with_a_scheduled_change_gets_no_early_grant_and_no_lease() {
    let mut fixture = with_policies(
        "policy = [{ name = 'p', algorithm = 'fixed_window', limit = 100, calendar = 'day', escrow = 9, lease = 9 }]
        plan = [{ name = 'free', limits.p.limit = 1 }]",
    );
    for key in [0, 1] {
        change(&mut fixture, to_plan(key, "free", 0).with_at(Stamp(HOUR)));
    }
    change(&mut fixture, PlanChange::unschedule(key_text(1)));
    let [scheduled, other] = [0, 1].map(|key| fixture.operate(ShardCommand::lease(check(key, 5), Micros(SECOND))));
    assert_eq!((scheduled, decision(other).allowed), (invalid(reasons::LEASE_OVERRIDDEN), true));

    fixture.apply(ShardEntry::OpenEscrow { stamp: Stamp(0) });
    let is_early = |key| {
        let group = &mut CommandList::of([ShardCommand::Check(check(key, 1))]);
        let could = Lookahead::could_answer(&fixture.shard, group);
        (
            could,
            matches!(
                Lookahead::default().decide(&fixture.shard, 1, Stamp(0), group, true),
                EarlyDecision::Early { .. }
            ),
        )
    };
    assert_eq!([0, 1].map(is_early), [(false, false), (true, true)]);
}

#[test]
fn full_shard_still_ends_periods_and_settles() {
    let mut fixture = with_policies(BILLED);
    join(&mut fixture, 0, "free");
    fixture.now = 90 * MINUTE;
    let reservation = reserve(&mut fixture, 50);
    fixture.operate(ShardCommand::Bounds(Bounds { keys: 1, log_bytes: 1, ..Bounds::default() }));
    let conversion = |key| to_plan(key, "pro", 5).with_at(Stamp(2 * HOUR)).with_end_period(true);
    assert_eq!(fixture.operate(plan_command(conversion(1)).into()), Answer::Refused(Refusal::TableFull));
    change(&mut fixture, conversion(0));
    fixture.now = 2 * HOUR;
    assert_eq!(settle(&mut fixture, reservation, 20), Answer::Undone(1));
    assert!(decision(charge(&mut fixture, 0, 1_000)).allowed);
    assert_eq!(rows(&fixture), ["0-2 free 20 closing", "2-5 pro 1000"]);
}

#[test]
fn sweep_frees_the_time_of_a_removal_after_seven_days() {
    let mut fixture = with_policies(BILLED);
    fixture.operate(plan_command(PlanChange::unassign(key_text(0)).with_as_of(Stamp(1))).into());
    let holds_memory = |t| {
        fixture.now = t;
        fixture.sweep();
        fixture.shard.usage().log_bytes > 0
    };
    assert_eq!([7 * DAY - 1, 7 * DAY].map(holds_memory), [true, false]);
}

#[test]
fn upgrade_in_the_middle_of_a_period_keeps_its_total() {
    let mut fixture = Fixture::at(ShardVersion::V4, &[WINDOW]);
    install(&mut fixture, &BILLED.replace("final_after = '1h'", ""));
    join(&mut fixture, 0, "pro");
    charge(&mut fixture, 0, 7);
    fixture.now = 2 * DAY - MINUTE;
    let [first, second] = [100, 200].map(|cost| reserve(&mut fixture, cost));
    fixture.apply(ShardEntry::Upgrade(ShardVersion::V5));
    install(&mut fixture, BILLED);
    let third = reserve(&mut fixture, 400);
    assert_eq!(settle(&mut fixture, first, 10), Answer::Undone(1));
    change(&mut fixture, PlanChange::unassign(key_text(0)).with_at(ChangeTime::PeriodEnd));
    fixture.now = 2 * DAY;
    assert_eq!(settle(&mut fixture, third, 40), Answer::Undone(1));
    assert_eq!(settle(&mut fixture, second, 20), Answer::Undone(0), "a charge of version 4 ends with its window");
    assert_eq!(rows(&fixture), ["0-24 pro 7 final", "24-48 pro 250 closing"]);
}

#[test]
fn one_entry_stores_a_bounded_number_of_due_changes() {
    const KEYS: usize = 5_000;
    let mut fixture = with_policies(BILLED);
    for first in (0..KEYS).step_by(500) {
        let commands = (first..first + 500).flat_map(|key| {
            let text = key_text(key);
            let check = ShardCommand::Check(check(key, 1)).named(|_, _| Some(text.as_bytes()));
            [check, plan_command(to_plan(key, "pro", 0).with_at(Stamp(DAY))).into()]
        });
        fixture.apply(fixture.batch(CommandList::of(commands)));
    }
    fixture.now = DAY;
    let mut stored = 0;
    while stored < KEYS as u64 {
        fixture.operate(ShardCommand::Tick);
        let before = std::mem::replace(&mut stored, fixture.shard.billing().plan_sizes().map(|(_, keys)| keys).sum());
        assert!((1..=128).contains(&(stored - before)), "one entry went from {before} to {stored}");
        assert!((0..KEYS).all(|key| usage(&fixture, key)[1].limit == Some(1_000)));
        fixture.now += MINUTE;
    }
}
