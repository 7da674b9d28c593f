//! The work of one entry, and of one check, in a large shard.

use quorate_core::policy::file;
use quorate_core::*;
use quorate_law::log_generator::{replacement, snapshot};
use quorate_law::subject::{assign, key_text, plan_command};

use crate::fixture::{self, DAY, Fixture, MINUTE, POLICY, SECOND, decision};
use crate::plans::{check, with_policies};

fn policies(limit: u64) -> String {
    format!(
        "policy = [{{ name = 'p', algorithm = 'fixed_window', limit = 10, calendar = 'day', escrow = 1 }}]
        plan = [{{ name = 'free', limits.p.limit = 20 }}, {{ name = 'pro', limits.p.limit = {limit} }}]"
    )
}

/// Applies `commands` in one entry, without the fixture's trip through a snapshot, which would empty the caches.
fn run(fixture: &mut Fixture, commands: impl IntoIterator<Item = ShardCommand>) -> Vec<Answer> {
    fixture.index += 1;
    let entry = fixture.batch(CommandList::of(commands));
    let applied = fixture.shard.apply_log_entry(Term(1), Index(fixture.index), &entry, true).unwrap();
    applied.groups.concat().into_iter().map(|result| result.answer).collect()
}

/// Returns a shard with a session and 1,000 customers with usage, whose plans all change after a minute.
fn with_scheduled_changes() -> Fixture {
    let mut fixture = with_policies(&policies(100));
    let customer = |key| {
        let change = PlanChange::assign(Assignment::new(key_text(key), "free")).with_at(Stamp(MINUTE));
        let join = assign(key, Some(Assignment::new(key_text(key), "pro")), false);
        [join, plan_command(change).into(), ShardCommand::Check(check(key, 3))]
    };
    run(&mut fixture, (0..1_000).flat_map(customer).chain([ShardCommand::OpenSession]));
    fixture
}

fn edited(fixture: &Fixture) -> PolicyDefs {
    let policy = file::parse_file(&policies(200), "test").unwrap().defs.remove(0).with_id(POLICY);
    PolicyDefs::new(PolicyVersion(fixture.shard.policy_defs().version().0 + 1), [policy])
}

#[test]
fn long_entry_has_the_same_result_on_a_copy() {
    for (is_forfeit, t) in [(false, MINUTE), (true, MINUTE), (false, DAY), (true, DAY)] {
        let [mut direct, mut copied] = [(); 2].map(|()| {
            let mut fixture = with_scheduled_changes();
            if is_forfeit {
                fixture.apply(ShardEntry::OpenEscrow { stamp: Stamp(0) });
            }
            fixture
        });
        let entry = |stamp| match is_forfeit {
            true => ShardEntry::Forfeit { stamp },
            false => ShardEntry::Policies { stamp, change: replacement(&edited(&direct)) },
        };
        let (early, entry, index) = (entry(Stamp(MINUTE - 1)), entry(Stamp(t)), Index(direct.index + 1));
        assert!(LongStep::start(&copied.shard, Term(1), index, &early).is_none(), "nothing is due yet");

        let before = copied.shard.digest();
        let mut step = LongStep::start(&copied.shard, Term(1), index, &entry).unwrap();
        assert_eq!(step.apply(&entry, true), direct.shard.apply_log_entry(Term(1), index, &entry, true));
        assert_eq!(copied.shard.digest(), before);
        step.finish(&mut copied.shard);
        assert_eq!((copied.shard.digest(), copied.shard.verify()), (direct.shard.digest(), Ok(())));
        assert_eq!(snapshot(&copied.shard), snapshot(&direct.shard));
        assert_eq!(copied.shard.usage().sessions, u64::from(t == MINUTE), "a session ends by time alone");
    }
}

#[test]
fn each_tick_stores_50_due_changes_and_callers_get_the_same_as_without() {
    let [mut ticked, mut at_once] = [(); 2].map(|()| with_scheduled_changes());
    let set = edited(&ticked);
    for fixture in [&mut ticked, &mut at_once] {
        // Time earns stores too, so let little of it pass.
        fixture.now = MINUTE - 1;
        run(fixture, [ShardCommand::Tick]);
        fixture.now = MINUTE;
    }
    let mut ticks = 0;
    while LongStep::changes_due(&ticked.shard, &set).is_some() {
        run(&mut ticked, [ShardCommand::Tick]);
        ticks += 1;
    }
    // The last tick only finds that nothing is left.
    assert_eq!(ticks, 1_000 / 50 + 1);
    let [ticked, at_once] = [ticked, at_once].map(|mut fixture| {
        fixture.apply(ShardEntry::Policies { stamp: Stamp(MINUTE), change: replacement(&set) });
        run(&mut fixture, (0..1_000).map(|key| ShardCommand::Check(check(key, 1))))
    });
    assert_eq!(ticked, at_once);
    assert!(ticked.into_iter().map(decision).all(|it| (it.limits[0].limit, it.limits[0].remaining) == (20, 16)));
}

#[test]
fn one_entry_drops_a_bounded_number_of_keys_from_version_7_on() {
    for (version, dropped) in [(6, 60_000), (7, 25_088)] {
        let policy = "algorithm = 'fixed_window', limit = 1, window = '1s'";
        let mut fixture = Fixture::at(ShardVersion::for_cluster(version), &[policy]);
        for first in (0..60_000).step_by(1_000) {
            run(&mut fixture, (first..first + 1_000).map(|key| ShardCommand::Check(fixture::check(key, 1))));
        }
        fixture.now = 30 * SECOND;
        run(&mut fixture, [ShardCommand::Tick]);
        assert_eq!(60_000 - fixture.shard.keys(), dropped, "version {version}");
    }
}

#[test]
fn keys_of_a_crowded_tag_get_their_own_plans_as_members_come_and_go() {
    let (ring, table) = (RingSecret([1; 16]), TableSecret([2; 16]));
    let text = |number: u64| format!("{{org}}{number}");
    let join = |number, plan| ShardCommand::from(Assign::set(&ring, &table, Assignment::new(text(number), plan)));
    let limits = |fixture: &mut Fixture| {
        let peek = |number| {
            let key = Fingerprint::new(&ring, &table, POLICY, text(number).as_bytes());
            ShardCommand::Check(Check {
                limits: [Limit { policy: POLICY, key, cost: Cost::ZERO }].into(),
                ..Check::default()
            })
        };
        Vec::from_iter(run(fixture, (0..100).map(peek)).into_iter().map(|answer| decision(answer).limits[0].limit))
    };
    let mut fixture = with_policies(&policies(100));
    let mut expected = vec![10; 100];
    let changes = (0..60).map(|number| (number, 100)).chain((0..60).step_by(2).map(|number| (number, 10)));
    for (number, limit) in changes.chain((20..80).map(|number| (number, 20))) {
        let command = match limit {
            10 => Assign::remove(&ring, &table, text(number)).into(),
            _ => join(number, if limit == 20 { "free" } else { "pro" }),
        };
        assert_eq!(run(&mut fixture, [command]), [Answer::Undone(1)]);
        expected[number as usize] = limit;
        assert_eq!(limits(&mut fixture), expected);
    }
}

#[test]
fn bucket_with_many_reservations_decides_alike_across_the_upgrade() {
    let policy = "algorithm = 'token_bucket', capacity = 100, refill = '1/s'";
    let answers = [6, 7].map(|version| {
        let mut fixture = Fixture::at(ShardVersion::for_cluster(6), &[policy]);
        let mut answers = Vec::new();
        for step in 0..40 {
            if step == 6 {
                fixture.apply(ShardEntry::Upgrade(ShardVersion::for_cluster(version)));
            }
            fixture.now += SECOND / 2;
            if step < 12 {
                let ttl = Micros((3 + step * 7 % 11) * SECOND);
                answers.push(decision(fixture.operate(ShardCommand::reserve(fixture::check(0, 7), ttl))));
            }
            answers.push(fixture.check(0, 2));
        }
        answers
    });
    assert_eq!(answers[0], answers[1]);
    assert!(answers[0].iter().any(|answer| !answer.allowed));
}
