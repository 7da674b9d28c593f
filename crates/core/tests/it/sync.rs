//! Single cases of syncs and revisions. The fixture passes each command and each state through its encoding.

use quorate_core::*;
use quorate_law::subject::{erase_command, fingerprint, key_text, plan_command, revision_command, sync_command};

use crate::fixture::{DAY, Fixture, POLICY, WINDOW, decision, invalid};
use crate::plans::{charge, install, join, with_policies};
use crate::subscriptions::{HOUR, rows};

/// One team has the policy `p`, and another has `q`.
pub(crate) const TEAMS: &str = "policy = [
        { name = 'p', algorithm = 'fixed_window', limit = 10, calendar = 'day', record_usage = true, credits = true },
        { name = 'q', algorithm = 'fixed_window', limit = 10, calendar = 'month' },
    ]
    plan = [
        { name = 'free', limits.p = {} },
        { name = 'pro', limits.p.limit = 100 },
        { name = 'max', limits.p.unlimited = true },
        { name = 'both', limits.p = {}, limits.q = {} },
    ]";

/// Runs `case` on a plain shard, a full one, and one that splits. The case calls its second argument once the key is stored.
pub(crate) fn on_each_shard(case: impl Fn(&mut Fixture, fn(&mut Fixture))) {
    case(&mut with_policies(TEAMS), |_| {});
    case(&mut with_policies(TEAMS), fill);
    case(&mut with_policies(TEAMS), |fixture| drop(fixture.continue_in_child()));
}

fn fill(fixture: &mut Fixture) {
    fixture.operate(ShardCommand::Bounds(Bounds { keys: 1, log_bytes: 1, ..Bounds::default() }));
}

pub(crate) fn anchor(hour: i64) -> Option<Anchor> {
    Anchor::new(hour * 3_600, true)
}

pub(crate) fn on(plan: &str) -> PlanSync {
    PlanSync::new(Some(plan))
}

pub(crate) fn sync(fixture: &mut Fixture, state: PlanSync) -> Answer {
    fixture.operate(sync_command(0, state).into())
}

pub(crate) fn revision(fixture: &mut Fixture) -> Revision {
    fixture.operate(revision_command(0).into()).revision().unwrap().to_string().parse().unwrap()
}

fn subscription(fixture: &Fixture) -> Subscription {
    fixture.shard.billing().subscription(Stamp(fixture.now), &revision_command(0))
}

fn assignment(plan: &str) -> Assignment {
    Assignment::new(key_text(0), plan)
}

#[test]
fn window_ends_early_only_for_an_anchor_that_is_later_than_its_start() {
    // The key has its anchor at hour 1, and the change is at hour 30, or at the window's end.
    let cases = [
        ("free", Some("pro"), None, 30, "25-49 pro 9"),
        ("free", Some("pro"), anchor(73), 30, "25-49 pro 9"),
        ("free", Some("free"), anchor(9), 30, "25-33 free 9"),
        ("free", Some("free"), anchor(30), 30, "25-30 free 7 closing, 30-54 free 2"),
        ("free", None, None, 30, "25-49 free 9"),
        ("max", Some("free"), None, 30, "25-49 free 9"),
        ("max", Some("max"), anchor(28), 30, "25-30 max 7 closing, 30-52 max 2"),
        ("max", None, None, 30, "25-49 max 9"),
        ("free", Some("pro"), None, 49, "25-49 free 7 closing, 49-73 pro 2"),
        ("free", None, None, 49, "25-49 free 7 closing, 49-72 - 2"),
    ];
    for (old, new, new_anchor, hour, expected) in cases {
        let before = on(old).with_anchor(anchor(1));
        let present = PlanSync::new(new).with_anchor(new_anchor);
        let scheduled = before.clone().with_next(NextPlan::new(new, Stamp(hour * HOUR)).with_anchor(new_anchor));
        for (state, sent) in [(&present, hour), (&scheduled, 26), (&scheduled, hour)] {
            on_each_shard(|fixture, disturb| {
                fixture.now = 25 * HOUR;
                sync(fixture, before.clone());
                charge(fixture, 0, 7);
                disturb(fixture);
                fixture.now = sent * HOUR;
                assert_eq!([state, state].map(|state| sync(fixture, state.clone())), [1, 0].map(Answer::Undone));
                disturb(fixture);
                fixture.now = hour * HOUR;
                assert!(decision(charge(fixture, 0, 2)).allowed);
                for repeat in [&scheduled, &present] {
                    assert_eq!(sync(fixture, repeat.clone()), Answer::Undone(0));
                    assert_eq!(rows(fixture).join(", "), expected, "{state:?} at hour {sent}");
                }
            });
        }
    }
}

#[test]
fn first_anchor_ends_only_the_earlier_windows_that_the_plan_names() {
    for (plan, hour, expected) in
        [("both", 0, [3, 3]), ("both", 24, [3, 10]), ("both", 25, [10, 10]), ("free", 25, [10, 3])]
    {
        let mut fixture = with_policies(TEAMS);
        fixture.now = 30 * HOUR;
        let limits = [(POLICY, fingerprint(0, 0)), (PolicyId(2), fingerprint(1, 0))];
        charge(&mut fixture, 0, 7);
        fixture.operate(ShardCommand::Adjust { policy: limits[1].0, key: limits[1].1, units: 7, window: None });
        sync(&mut fixture, on(plan).with_anchor(anchor(hour)));
        let remaining =
            limits.map(|(policy, key)| fixture.shard.inspect().key_status(Stamp(0), policy, key).unwrap().remaining);
        assert_eq!(remaining, expected, "{plan} {hour}");
    }
}

#[test]
fn reading_is_valid_for_an_hour_even_if_another_follows() {
    let canceled = on("max").with_next(NextPlan::new(None, ChangeTime::PeriodEnd));
    for before in [PlanSync::new(None), on("free"), canceled] {
        for is_late in [false, true] {
            on_each_shard(|fixture, disturb| {
                fixture.now = DAY - 1;
                sync(fixture, before.clone());
                let mut read = revision(fixture);
                disturb(fixture);
                fixture.now += HOUR;
                fixture.sweep();
                if is_late {
                    let old = std::mem::replace(&mut read, revision(fixture));
                    fixture.now += 1;
                    assert_eq!(sync(fixture, on("pro").with_revision(old)), invalid(reasons::STALE_REVISION));
                }
                assert_eq!(sync(fixture, on("pro").with_revision(read)), Answer::Undone(1));
            });
        }
    }
}

#[test]
fn every_change_outdates_a_revision_even_if_it_changes_nothing() {
    let removal = plan_command(PlanChange::unassign(key_text(0)));
    let commands: [ShardCommand; 7] = [
        plan_command(PlanChange::assign(assignment("free"))).into(),
        plan_command(PlanChange::unschedule(key_text(0))).into(),
        removal.clone().into(),
        removal.with_patterns(&["p".into()]).into(),
        sync_command(0, on("free")).into(),
        sync_command(0, PlanSync::new(None)).into(),
        erase_command(0).into(),
    ];
    for plan in [None, Some("free"), Some("max")] {
        for command in &commands {
            on_each_shard(|fixture, disturb| {
                sync(fixture, PlanSync::new(plan));
                let stale = on("pro").with_revision(revision(fixture));
                disturb(fixture);
                assert!(matches!(fixture.operate(command.clone()), Answer::Undone(_)));
                assert_eq!(sync(fixture, stale.clone()), invalid(reasons::STALE_REVISION), "{command:?}");
                fixture.operate(revision_command(0).into());
                assert_eq!(sync(fixture, stale), invalid(reasons::STALE_REVISION), "{command:?}");
            });
        }
    }
}

#[test]
fn refused_sync_keeps_the_plan_and_the_revision() {
    let mut fixture = with_policies(TEAMS);
    sync(&mut fixture, on("both"));
    let state = on("pro").with_revision(revision(&mut fixture));
    let unknown = state.clone().with_next(NextPlan::new(Some("gold"), Stamp(DAY)));
    assert_eq!(sync(&mut fixture, unknown), invalid(reasons::UNKNOWN_PLAN));
    assert_eq!(sync(&mut fixture, on("")), invalid(reasons::UNKNOWN_PLAN));
    fixture.operate(revision_command(1).into());
    let other_key = sync_command(1, state.clone());
    let other_team = sync_command(0, state.clone()).with_patterns(&["p".into()]);
    for command in [other_key, other_team] {
        assert_eq!(fixture.operate(command.into()), invalid(reasons::STALE_REVISION));
    }
    assert_eq!(subscription(&fixture), Subscription::new(key_text(0), Some(assignment("both"))));
    assert_eq!(sync(&mut fixture, state), Answer::Undone(1));
}

#[test]
fn revision_of_a_key_without_a_plan_needs_memory_for_an_hour() {
    let mut fixture = with_policies(TEAMS);
    revision(&mut fixture);
    fill(&mut fixture);
    assert_eq!(fixture.operate(revision_command(1).into()), Answer::Refused(Refusal::TableFull));
    fixture.now = HOUR + 1;
    fixture.sweep();
    assert_eq!(fixture.shard.usage().log_bytes, 0);
}

#[test]
fn sync_replaces_a_cancellation_of_version_5_or_of_a_team() {
    for (version, patterns) in [(ShardVersion::V5, vec![]), (ShardVersion::V6, vec!["p".to_owned()])] {
        let mut fixture = Fixture::at(version, &[WINDOW]);
        install(&mut fixture, &TEAMS.replace(", credits = true", ""));
        join(&mut fixture, 0, "pro");
        let cancellation = PlanChange::unassign(key_text(0)).with_at(Stamp(DAY)).with_as_of(Stamp(1));
        fixture.operate(plan_command(cancellation).with_patterns(&patterns).into());
        fixture.apply(ShardEntry::Upgrade(ShardVersion::V6));
        let state = on("pro").with_revision(revision(&mut fixture));
        assert_eq!(sync(&mut fixture, state), Answer::Undone(1));
        assert_eq!(join(&mut fixture, 0, "pro"), Answer::Undone(0));
        assert_eq!(subscription(&fixture), Subscription::new(key_text(0), Some(assignment("pro"))));
    }
}

#[test]
fn events_warn_of_an_equal_as_of_and_of_unscheduling_too_late() {
    for patterns in [vec![], vec!["p".to_owned()]] {
        on_each_shard(|fixture, disturb| {
            let to = |plan: &str| PlanChange::assign(assignment(plan));
            let events = [
                (HOUR, to("pro"), 10, None),
                (HOUR, to("pro"), 10, None),
                (HOUR, to("max"), 10, Some(OrderWarning::EqualAsOf)),
                (HOUR, PlanChange::unassign(key_text(0)).with_at(Stamp(DAY)), 20, None),
                (HOUR, PlanChange::unschedule(key_text(0)), 20, Some(OrderWarning::EqualAsOf)),
                (HOUR, PlanChange::unschedule(key_text(0)), 30, None),
                (HOUR, PlanChange::unschedule(key_text(0)), 30, None),
                (HOUR, to("free").with_at(ChangeTime::PeriodEnd), 40, None),
                (DAY, PlanChange::unschedule(key_text(0)), 50, Some(OrderWarning::NothingScheduled)),
            ];
            for (now, event, as_of, warning) in events {
                fixture.now = now;
                let command = plan_command(event.with_as_of(Stamp(as_of))).with_patterns(&patterns);
                assert_eq!(fixture.shard.billing().preview(Stamp(now), &command).1, warning, "{command:?}");
                fixture.operate(command.into());
                disturb(fixture);
            }
        });
    }
}

#[test]
fn commands_round_trip_with_every_option() {
    let mut fixture = with_policies(TEAMS);
    let read = revision(&mut fixture);
    let record = IdempotencyKey::new([1; 16], [2; 16], Retention::key_for(Micros(HOUR)));
    for patterns in [vec![], vec!["q*".to_owned(), "p".to_owned()]] {
        let mut commands = vec![ShardCommand::from(revision_command(0).with_patterns(&patterns))];
        for (flag, plan) in [(false, None), (true, Some("pro"))] {
            commands.push(erase_command(0).with_force(flag).with_patterns(&patterns).into());
            for at in [ChangeTime::Now, ChangeTime::PeriodEnd, ChangeTime::Never, Stamp(i64::MAX).into()] {
                let state = PlanSync::new(plan)
                    .with_anchor(anchor(1))
                    .with_next(NextPlan::new(plan, at).with_anchor(anchor(2)));
                let command = sync_command(0, state.with_revision((!flag).then_some(read)));
                commands.push(command.with_top_up(flag).with_patterns(&patterns).into());
            }
        }
        for command in commands {
            fixture.operate(command.clone());
            fixture.operate(command.once(record).unwrap().with_record_options(RecordOptions::new("(changes)")));
        }
    }
    for text in ["", "7", &"g".repeat(32), &"0".repeat(33)] {
        assert!(text.parse::<Revision>().is_err(), "{text}");
    }
}

#[test]
fn preview_names_an_override_that_a_change_of_plan_suspends() {
    let then = |plan| on("pro").with_next(NextPlan::new(plan, Stamp(5 * HOUR)));
    for (state, limit, until, hides_plan, is_suspended) in [
        (on("pro"), 500, None, false, false),
        (on("free"), 500, None, false, true),
        (then(Some("free")), 500, None, false, true),
        (PlanSync::new(None), 500, None, false, true),
        (then(None), 500, None, false, true),
        (then(None), 500, Some(5 * HOUR), false, false),
        (on("free"), 0, None, true, false),
    ] {
        let mut fixture = with_policies(TEAMS);
        sync(&mut fixture, on("pro"));
        let mut value = Override::new(key_text(0));
        (value.limit, value.until) = (Some(limit), until.map(Stamp));
        let (key, value) = (fingerprint(0, 0), value.into());
        decision(fixture.operate(ShardCommand::SetOverride { policy: POLICY, key, value, top_up: false }));
        let preview = fixture.shard.billing().preview(Stamp(fixture.now), &sync_command(0, state.clone())).0.unwrap();
        assert_eq!(preview.overridden == [POLICY], hides_plan, "{state:?}");
        assert_eq!(preview.suspended == [POLICY], is_suspended, "{state:?}");
    }
}
