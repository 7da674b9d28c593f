//! Events with `as_of` that arrive in any order and more than once, and the cases in which their order matters.

use quorate_core::policy::file;
use quorate_core::*;
use quorate_law::random::Random;
use quorate_law::subject::{Subject, plan_command};

use crate::fixture::{DAY, MINUTE, POLICY};

const HOUR: i64 = 60 * MINUTE;
const DAILY: &str = "policy = [{ name = 'p', algorithm = 'fixed_window', limit = 10, calendar = 'day' }]
    plan = [{ name = 'free', limits.p = {} }, { name = 'pro', limits.p.limit = 100 }]";

/// Delivers each event at its time, and returns the subscription at `t`.
fn deliver<'a>(events: impl IntoIterator<Item = (i64, &'a PlanChange)>, t: i64) -> Subscription {
    let commands = events.into_iter().map(|(at, event)| (at, plan_command(event.clone())));
    execute(ShardVersion::V5, DAILY, commands, t)
}

fn execute(
    version: ShardVersion,
    file: &str,
    commands: impl IntoIterator<Item = (i64, Assign)>,
    t: i64,
) -> Subscription {
    let mut subject = Subject::new(&[], 1);
    subject.upgrade(version);
    let defs = (POLICY.0..).zip(file::parse_file(file, "test").unwrap().defs);
    subject.install(&Vec::from_iter(defs.map(|(id, def)| def.with_id(PolicyId(id)))), Stamp(0));
    for (at, command) in commands {
        let (_, answer) = subject.operate(Stamp(at), command.into());
        let is_ignored = matches!(&answer, Answer::Refused(it) if it.reason() == Some(reasons::Reason::StaleChange));
        assert!(matches!(answer, Answer::Undone(_)) || is_ignored, "{answer:?}");
    }
    subject.restart();
    subject.shard().billing().subscription(Stamp(t), &plan_command(cancel()))
}

fn in_order(events: &[PlanChange], t: i64) -> Subscription {
    deliver(events.iter().map(|event| (event.as_of.unwrap().0, event)), t)
}

fn join(plan: &str) -> PlanChange {
    PlanChange::assign(Assignment::new("acme", plan))
}

fn cancel() -> PlanChange {
    PlanChange::unassign("acme")
}

/// Draws a sign-up and later events, `gap` apart. Each assignment has its own anchor, so it is a change in any order.
fn draw_events(random: &mut Random, gap: i64, unschedules: bool) -> Vec<PlanChange> {
    let count = 2 + random.up_to(4) as i64;
    let event = |number: i64| {
        let anchor = Anchor::new(3_600 * (12 + number), true);
        let assign = PlanChange::assign(Assignment::new("acme", random.pick(&["free", "pro"])).with_anchor(anchor));
        let at = random.pick(&[ChangeTime::PeriodEnd, Stamp(number * gap + 15 * HOUR).into()]);
        let event = match random.up_to(3) {
            _ if number == 1 => assign,
            0 => assign.with_at(at),
            1 => cancel().with_at(at),
            2 if unschedules => PlanChange::unschedule("acme"),
            _ => assign,
        };
        event.with_as_of(Stamp(number * gap))
    };
    (1..=count).map(event).collect()
}

/// Returns up to three copies of each event, each up to `delay` late, in the order of their arrival.
fn delayed<'a>(random: &mut Random, events: &'a [PlanChange], delay: i64) -> Vec<(i64, &'a PlanChange)> {
    let mut copies = Vec::new();
    for event in events {
        for _ in 0..=random.up_to(2) {
            copies.push((event.as_of.unwrap().0 + random.up_to(delay as u64) as i64, event));
        }
    }
    copies.sort_by_key(|(at, _)| *at);
    copies
}

#[test]
fn events_that_arrive_before_any_is_due_give_the_same_subscription_in_any_order() {
    for random in &mut Vec::from_iter((0..3_000).map(Random::new)) {
        let events = draw_events(random, MINUTE, true);
        let copies = delayed(random, &events, 10 * HOUR);
        assert_eq!(deliver(copies.clone(), 11 * HOUR), in_order(&events, 11 * HOUR), "{copies:?}");
    }
}

#[test]
fn events_that_arrive_periods_late_lead_to_the_same_plan() {
    for random in &mut Vec::from_iter((0..3_000).map(Random::new)) {
        let events = draw_events(random, 10 * HOUR, false);
        let copies = delayed(random, &events, 3 * DAY);
        assert_eq!(deliver(copies.clone(), 7 * DAY), in_order(&events, 7 * DAY), "{copies:?}");
    }
}

#[test]
fn newest_immediate_change_wins_in_any_order() {
    for random in &mut Vec::from_iter((0..500).map(Random::new)) {
        let event =
            |at| random.pick(&[None, Some("free"), Some("pro")]).map_or_else(cancel, join).with_as_of(Stamp(at));
        let events = [1, 2, 3, 4, 5].map(event);
        let copies = delayed(random, &events, 6 * DAY);
        assert_eq!(deliver(copies.clone(), 7 * DAY).assignment.as_ref(), events[4].assignment(), "{copies:?}");
    }
}

/// Returns whether the key ends with a plan if `events` arrive in order, and if they arrive in `order` at `t`.
fn ends_with_plan(events: &[PlanChange], order: &[usize], t: i64) -> [bool; 2] {
    let events = Vec::from_iter((1..).zip(events).map(|(at, event)| event.clone().with_as_of(Stamp(at))));
    let reordered = deliver(order.iter().map(|place| (t, &events[*place])), 3 * DAY);
    [in_order(&events, 3 * DAY), reordered].map(|it| it.assignment.is_some())
}

#[test]
fn whether_an_event_changes_nothing_is_judged_on_arrival() {
    let [cancellation, downgrade] = [cancel(), join("free")].map(|it| it.with_at(ChangeTime::PeriodEnd));
    assert_eq!(ends_with_plan(&[join("pro"), cancellation.clone(), join("pro")], &[2, 0, 1], HOUR), [false, true]);
    assert_eq!(
        ends_with_plan(&[join("pro"), cancellation, join("free"), join("pro")], &[0, 1, 3, 2], HOUR),
        [true, false]
    );
    assert_eq!(ends_with_plan(&[join("pro"), downgrade, cancel()], &[2, 0, 1], HOUR), [false, true]);
}

#[test]
fn unscheduling_does_not_undo_a_change_that_has_taken_effect() {
    let events = [join("pro"), cancel().with_at(ChangeTime::PeriodEnd), PlanChange::unschedule("acme")];
    assert_eq!(ends_with_plan(&events, &[0, 1, 2], DAY), [true, false]);
}

#[test]
fn removal_remembers_its_time_for_seven_days() {
    let (sign_up, removal) = (join("pro").with_as_of(Stamp(1)), cancel().with_as_of(Stamp(2)));
    let has_plan = |t| deliver([(HOUR, &removal), (HOUR + t, &sign_up)], 9 * DAY).assignment.is_some();
    assert_eq!([7 * DAY - 1, 7 * DAY].map(has_plan), [false, true]);
}

const TEAMS: &str = "policy = [
        { name = 'p', algorithm = 'fixed_window', limit = 10, calendar = 'day' },
        { name = 'other-p', algorithm = 'fixed_window', limit = 10, calendar = 'day' },
    ]
    plan = [
        { name = 'free', limits.p = {} },
        { name = 'pro', limits.p = {}, limits.other-p = {} },
        { name = 'other', limits.other-p = {} },
    ]";

fn by(patterns: &str, event: PlanChange) -> Assign {
    plan_command(event).with_patterns(&Vec::from_iter(patterns.split_whitespace().map(String::from)))
}

fn draw_removal(random: &mut Random) -> PlanChange {
    let instant = Stamp(random.up_to(60) as i64 * HOUR).into();
    let at = random.pick(&[ChangeTime::Now, ChangeTime::PeriodEnd, ChangeTime::Never, instant]);
    cancel().with_at(at).with_as_of(Stamp(1 + random.up_to(20 * HOUR as u64) as i64))
}

#[test]
fn removals_count_fully_for_plans_within_their_patterns_and_not_at_all_for_others() {
    for random in &mut Vec::from_iter((0..1_000).map(Random::new)) {
        let mut events = draw_events(random, 3 * HOUR, true);
        events.push(draw_removal(random));
        let copies = delayed(random, &events, 2 * DAY);
        let own = random.pick(&["", "*p", "other-? p"]);
        let mut commands = Vec::new();
        for (at, event) in &copies {
            commands.push((*at, by(random.pick(&["other-*", "none"]), draw_removal(random))));
            commands.push((*at, by(own, (*event).clone())));
        }
        let t = copies.last().unwrap().0 + random.pick(&[0, DAY]);
        assert_eq!(execute(ShardVersion::NEWEST, TEAMS, commands, t), deliver(copies.clone(), t), "{own}: {copies:?}");
    }
}

#[test]
fn removal_of_a_covered_plan_does_not_extend_to_a_late_assignment_of_another() {
    for (at, arrival) in [(ChangeTime::Now, HOUR), (ChangeTime::PeriodEnd, HOUR), (ChangeTime::PeriodEnd, 2 * DAY)] {
        let ends_with_plan = |plan| {
            let events = [(9, join("other"), 1), (9, cancel().with_at(at), 3), (arrival, join(plan), 2)];
            let commands = events.map(|(t, event, as_of)| (t, by("other-*", event.with_as_of(Stamp(as_of)))));
            execute(ShardVersion::NEWEST, TEAMS, commands, 3 * DAY).assignment.is_some()
        };
        assert_eq!(["other", "pro"].map(ends_with_plan), [false, true], "{at:?} {arrival}");
    }
}

#[test]
fn key_remembers_the_removals_of_eight_sets_of_patterns_for_seven_days() {
    let ends_with_plan = |(others, t): (i64, i64)| {
        let mut commands = vec![(0, by("p", cancel().with_as_of(Stamp(2))))];
        commands.extend((0..others).map(|team| (0, by(&team.to_string(), cancel().with_as_of(Stamp(3))))));
        commands.push((t, by("", join("free").with_as_of(Stamp(1)))));
        execute(ShardVersion::NEWEST, TEAMS, commands, t).assignment.is_some()
    };
    assert_eq!([(7, 7 * DAY - 1), (7, 7 * DAY), (8, 0)].map(ends_with_plan), [false, true, true]);
}
