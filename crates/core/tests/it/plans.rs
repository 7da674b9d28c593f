//! Plans and recorded usage. `model` compares the numbers of assigned keys with the reference model.

use std::collections::BTreeSet;

use quorate_core::policy::file;
use quorate_core::*;
use quorate_law::log_generator::{replacement, snapshot};
use quorate_law::random::Random;
use quorate_law::subject::{assign, fingerprint, key_text};
use quorate_law::{Key, Rule};

use crate::fixture::{DAY, Fixture, MINUTE, POLICY, WINDOW, decision};

const RECORDED: &str =
    "policy = [{ name = 'p', algorithm = 'fixed_window', limit = 10, calendar = 'day', record_usage = true }]
    plan = [{ name = 'pro', limits.p = { limit = 100 } }, { name = 'max', limits.p = { unlimited = true } }]
";

pub(crate) fn install(fixture: &mut Fixture, text: &str) -> PolicyDef {
    let defs =
        (POLICY.0..).zip(file::parse_file(text, "test").unwrap().defs).map(|(id, def)| def.with_id(PolicyId(id)));
    let set = PolicyDefs::new(PolicyVersion(fixture.shard.policy_defs().version().0 + 1), defs);
    let entry = ShardEntry::Policies { stamp: Stamp(fixture.now), change: replacement(&set) };
    assert_eq!(fixture.apply(entry)[0].answer, Answer::Done);
    set.get(POLICY).unwrap().clone()
}

pub(crate) fn with_policies(text: &str) -> Fixture {
    let mut fixture = Fixture::new(WINDOW);
    install(&mut fixture, text);
    fixture
}

pub(crate) fn named(fixture: &mut Fixture, key: usize, command: ShardCommand) -> CommandResult {
    let text = key_text(key);
    fixture.run(command.named(|_, _| Some(text.as_bytes())))
}

pub(crate) fn check(key: usize, cost: u64) -> Check {
    let limit = Limit { policy: POLICY, key: fingerprint(0, key), cost: Cost::new(cost).unwrap() };
    Check { limits: [limit].into_iter().collect(), ..Check::default() }
}

pub(crate) fn charge(fixture: &mut Fixture, key: usize, cost: u64) -> Answer {
    named(fixture, key, ShardCommand::Check(check(key, cost))).answer
}

fn refund(fixture: &mut Fixture, key: usize, receipt: Receipt, cost: u64) -> Answer {
    let charges = [Charge { key: fingerprint(0, key), ..crate::fixture::charge(0, cost) }].into_iter().collect();
    fixture.operate(ShardCommand::Refund { receipt: receipt.position(), at: receipt.stamp, charges })
}

pub(crate) fn join(fixture: &mut Fixture, key: usize, plan: &str) -> Answer {
    fixture.operate(assign(key, Some(Assignment::new(key_text(key), plan)), true))
}

pub(crate) fn usage(fixture: &Fixture, key: usize) -> Vec<WindowUsage> {
    fixture
        .shard
        .billing()
        .key_usage(Stamp(fixture.now), POLICY, fingerprint(0, key), key_text(key).as_bytes())
        .unwrap()
}

/// Returns the day of the start, the plan, the total and the limit of each of a key's windows.
fn days(fixture: &Fixture, key: usize) -> Vec<String> {
    let text = |it: WindowUsage| {
        format!("{} {} {} {:?}", it.start.0 / DAY, it.plan.as_deref().unwrap_or("-"), it.used, it.limit)
    };
    usage(fixture, key).into_iter().map(text).collect()
}

#[test]
fn ended_windows_keep_their_plan_and_limit_for_forty_days() {
    let mut fixture = with_policies(RECORDED);
    for (day, plan, cost) in [(0, None, 1), (1, None, 9), (2, Some("pro"), 70), (4, Some("max"), 5_000)] {
        fixture.now = day * DAY;
        plan.into_iter().for_each(|plan| assert_eq!(join(&mut fixture, 0, plan), Answer::Undone(1)));
        assert_eq!(decision(charge(&mut fixture, 0, cost)).limits[0].used(), cost);
    }
    assert_eq!(days(&fixture, 0), ["0 - 1 Some(10)", "1 - 9 Some(10)", "2 pro 70 Some(100)", "4 max 5000 None"]);
    fixture.now = 43 * DAY - 1;
    fixture.operate(assign(0, None, false));
    fixture.sweep();
    assert_eq!(days(&fixture, 0), ["2 pro 70 Some(100)", "4 max 5000 None", "42 - 0 Some(10)"]);
    fixture.now = 45 * DAY;
    fixture.sweep();
    assert_eq!(
        (days(&fixture, 0), fixture.shard.keys(), fixture.shard.usage().log_bytes),
        (vec!["45 - 0 Some(10)".into()], 0, 0)
    );
}

#[test]
fn plan_that_starts_to_name_a_calendar_voids_the_charges_of_its_anchored_keys() {
    const DAILY: &str = "policy = [
        { name = 'p', algorithm = 'fixed_window', limit = 10, calendar = 'day' },
        { name = 'q', algorithm = 'fixed_window', limit = 10, window = '1m' },
    ]\n";
    let mut fixture = with_policies(&format!("{DAILY}plan = [{{ name = 'pro', limits.q = {{}} }}]"));
    let noon = Some("1970-01-01T12:00:00Z".parse().unwrap());
    for (key, anchor) in [(0, noon), (1, None)] {
        let assignment = Assignment::new(key_text(key), "pro").with_anchor(anchor);
        assert_eq!(fixture.operate(assign(key, Some(assignment), false)), Answer::Undone(1));
    }
    // The first key's charge lies in the window that its anchor will give it, but has ended by then.
    let grants = [(0, DAY - MINUTE), (1, DAY + MINUTE)].map(|(key, now)| {
        fixture.now = now;
        (key, named(&mut fixture, key, ShardCommand::Check(check(key, 10))).receipt)
    });
    install(&mut fixture, &format!("{DAILY}plan = [{{ name = 'pro', limits.p = {{}} }}]"));
    assert!(decision(charge(&mut fixture, 0, 10)).allowed);
    let refunded = grants.map(|(key, grant)| refund(&mut fixture, key, grant, 10));
    assert_eq!(refunded, [Answer::Undone(0), Answer::Undone(1)]);
}

#[test]
fn key_with_the_anchor_of_its_policy_keeps_its_refunds_when_its_plan_joins_or_leaves() {
    let file = |limit: u32, named: &str| {
        format!(
            "plan = [{{ name = 'pro', limits.{named} = {{}} }}]
            policy = [
                {{ name = 'p', algorithm = 'fixed_window', limit = {limit}, calendar = 'day', timezone = 'Etc/GMT-2', anchor = '1970-01-01T00:00:00' }},
                {{ name = 'q', {WINDOW} }},
            ]"
        )
    };
    // The policy's anchor as a local time and as an instant, and another one.
    let anchors = ["1970-01-01T00:00:00", "1969-12-31T22:00:00Z", "1970-01-01T00:00:00Z"];
    // Below version 8, a replica must decide as the released ones do.
    for (version, undone) in [(ShardVersion::NEWEST, [1, 1, 0]), (ShardVersion::for_cluster(7), [0, 0, 0])] {
        for (before, after) in [("p", "q"), ("q", "p")] {
            let mut fixture = Fixture::at(version, &[WINDOW]);
            install(&mut fixture, &file(10, before));
            let grants = [0, 1, 2].map(|key| {
                let assignment = Assignment::new(key_text(key), "pro").with_anchor(Some(anchors[key].parse().unwrap()));
                fixture.operate(assign(key, Some(assignment), false));
                (key, named(&mut fixture, key, ShardCommand::Check(check(key, 1))).receipt)
            });
            install(&mut fixture, &file(10, after));
            install(&mut fixture, &file(20, after));
            let refunded = grants.map(|(key, grant)| refund(&mut fixture, key, grant, 1));
            assert_eq!(refunded, undone.map(Answer::Undone), "{version}, from {before}");
        }
    }
}

#[test]
fn new_anchor_of_a_plan_voids_no_charge_of_a_key_that_has_its_own() {
    let policies = |hour: u32| {
        format!(
            "policy = [{{ name = 'p', algorithm = 'fixed_window', limit = 10, calendar = 'day' }}]
            plan = [{{ name = 'pro', limits.p = {{ anchor = '1970-01-01T{hour}:00:00' }} }}]"
        )
    };
    // Below version 6, a replica must decide as the released ones do.
    for (version, of_anchored) in [(ShardVersion::NEWEST, 1), (ShardVersion::V5, 0)] {
        let mut fixture = Fixture::at(version, &[WINDOW]);
        install(&mut fixture, &policies(10));
        let noon = Some("1970-01-01T12:00:00Z".parse().unwrap());
        let grants = [(0, noon), (1, None)].map(|(key, anchor)| {
            fixture.operate(assign(key, Some(Assignment::new(key_text(key), "pro").with_anchor(anchor)), false));
            (key, named(&mut fixture, key, ShardCommand::Check(check(key, 1))).receipt)
        });
        install(&mut fixture, &policies(11));
        let refunded = grants.map(|(key, grant)| refund(&mut fixture, key, grant, 1));
        assert_eq!(refunded, [Answer::Undone(of_anchored), Answer::Undone(0)], "{version}");
    }
}

#[test]
fn unlimited_key_reports_its_usage_and_no_limit() {
    let mut fixture = with_policies(RECORDED);
    assert_eq!(join(&mut fixture, 0, "max"), Answer::Undone(1));
    for (cost, used) in [(3, 3), (5_000, 5_003)] {
        let answer = &decision(charge(&mut fixture, 0, cost)).limits[0];
        assert_eq!((answer.allowed, answer.limit, answer.remaining, answer.used()), (true, u64::MAX, u64::MAX, used));
    }
}

#[test]
fn shadow_mode_and_settlements_count_in_full() {
    let mut fixture = with_policies(&RECORDED.replace("record_usage", "mode = 'shadow', record_usage"));
    assert!(decision(charge(&mut fixture, 0, 25)).shadow_denied);
    let ttl = Micros(MINUTE);
    let Receipt { stamp: at, index, place, .. } =
        named(&mut fixture, 1, ShardCommand::reserve(check(1, 0), ttl)).receipt;
    let charges =
        [Charge { policy: POLICY, key: fingerprint(0, 1), cost: Cost::ZERO, mark: None }].into_iter().collect();
    let actual = [Cost::new(40).unwrap()].into_iter().collect();
    fixture.sweep();
    fixture.operate(ShardCommand::Settle { receipt: Position { index, place }, at, ttl, charges, actual });
    let page = fixture.shard.billing().recorded_usage(Stamp(DAY), POLICY, Cursor::default(), 10);
    let totals: BTreeSet<_> = page.items.iter().map(|it| (&*it.key, it.used, it.has_ended)).collect();
    assert_eq!(totals, [(&b"key 0"[..], 25, true), (b"key 1", 40, true)].into());
}

#[test]
fn full_shard_refuses_what_it_could_not_record_and_keeps_its_assignments() {
    let mut fixture = with_policies(RECORDED);
    fixture.operate(ShardCommand::Bounds(Bounds { log_bytes: 4_000, ..Bounds::default() }));
    assert_eq!(join(&mut fixture, 0, "pro"), Answer::Undone(1));
    let granted =
        (0..100).take_while(|key| charge(&mut fixture, *key, 1) != Answer::Refused(Refusal::TableFull)).count();
    assert!((5..100).contains(&granted), "{granted}");
    let listed = fixture.shard.billing().recorded_usage(Stamp(0), POLICY, Cursor::default(), 100).items;
    assert_eq!(listed.len(), granted);
    assert!((200..300).any(|key| join(&mut fixture, key, "pro") == Answer::Refused(Refusal::TableFull)));
    assert_eq!(join(&mut fixture, 0, "max"), Answer::Undone(1), "a change of plan needs no memory");
    assert_eq!(decision(charge(&mut fixture, 0, 500)).limits[0].used(), 501);
}

#[test]
fn listings_name_each_key_once_across_a_split() {
    const KEYS: usize = 40;
    let mut fixture = with_policies(RECORDED);
    for key in 0..KEYS {
        join(&mut fixture, key, "pro");
        charge(&mut fixture, key, 50);
    }
    let first = fixture.shard.billing().recorded_usage(Stamp(0), POLICY, Cursor::default(), KEYS / 2);
    let split = ShardEntry::Split { stamp: Stamp(0), child: ShardId(2), at: 1 << 63 };
    fixture.shard.apply_log_entry(Term(1), Index(fixture.index + 1), &split, true).unwrap();
    let halves = [fixture.shard.take_child().unwrap(), fixture.shard];
    let rest =
        halves.iter().flat_map(|half| half.billing().recorded_usage(Stamp(0), POLICY, first.next.unwrap(), KEYS).items);
    let rows: Vec<_> = first.items.iter().cloned().chain(rest).collect();
    assert!(rows.iter().all(|row| (row.used, row.limit) == (50, Some(100))));
    assert_eq!((rows.len(), BTreeSet::from_iter(rows.iter().map(|row| &row.key)).len()), (KEYS, KEYS));
    let members =
        halves.each_ref().map(|half| half.billing().assignments(Some("pro"), Cursor::default(), KEYS).items.len());
    assert!(members[0] > 0 && members[1] > 0 && members[0] + members[1] == KEYS, "{members:?}");
}

#[test]
fn totals_of_version_4_equal_those_of_the_model() {
    let mut ended = 0;
    for seed in 0..60 {
        let random = &mut Random::new(seed);
        let draw = |random: &mut Random| {
            let mut window = || random.pick(&["window = '1d'", "window = '7h'", "window = '20d'"]);
            let (own, pro) = (window(), window());
            let own = if random.one_in(2) { own } else { "calendar = 'week', timezone = 'Europe/London'" };
            let pro = if random.one_in(2) { pro } else { "limit = 30" };
            format!(
                "policy = [{{ name = 'p', algorithm = 'fixed_window', limit = 10, {own}, record_usage = true }}]
                 plan = [{{ name = 'pro', limits.p = {{ {pro} }} }}]"
            )
        };
        let mut fixture = Fixture::at(ShardVersion::V4, &[WINDOW]);
        let mut policy = install(&mut fixture, &draw(random));
        let mut model = Key::new(Rule::from(&policy.algorithm)).with_totals();
        let key = fingerprint(0, 0);
        for step in 0..150 {
            fixture.now +=
                random.spread(30 * DAY as u64) as i64 + random.up_to(1) as i64 * random.up_to(DAY as u64) as i64;
            model.pass(fixture.now.into());
            match random.up_to(19) {
                0 | 1 => {
                    policy = install(&mut fixture, &draw(random));
                    model.change_policy(&policy);
                }
                2 | 3 => {
                    let anchor = Anchor::new(random.up_to(1 << 30) as i64, true).filter(|_| random.one_in(2));
                    let new = (!random.one_in(3)).then(|| Assignment::new(key_text(0), "pro").with_anchor(anchor));
                    model.change_plan(&ScheduledChange::new(Stamp(fixture.now), new.clone()), &policy, &[], false);
                    fixture.operate(assign(0, new, false));
                }
                4 => {
                    let mut value = Override::new(key_text(0));
                    (value.window, value.until) = (Some(Micros(5 * 60 * MINUTE)), Some(Stamp(fixture.now + 3 * DAY)));
                    model.set_override(Some(value.clone()), false);
                    fixture.operate(ShardCommand::SetOverride {
                        policy: POLICY,
                        key,
                        value: value.into(),
                        top_up: false,
                    });
                }
                5 => {
                    model.reset();
                    fixture.operate(ShardCommand::Reset { policy: POLICY, key });
                }
                6 | 7 => {
                    let units = random.up_to(30) as i64 - 10;
                    model.adjust(units);
                    named(&mut fixture, 0, ShardCommand::Adjust { policy: POLICY, key, units, window: None });
                }
                8 => fixture.sweep(),
                9..=12 => {}
                _ => {
                    let (cost, is_granted) = (3, model.grants(3, None));
                    assert_eq!(decision(charge(&mut fixture, 0, cost)).allowed, is_granted);
                    is_granted.then(|| model.charge(step, cost, None));
                }
            }
            let kept = model
                .totals()
                .iter()
                .rev()
                .take(3)
                .rev()
                .filter(|(end, _)| end + i128::from(40 * DAY) > fixture.now.into());
            let expected: Vec<_> = kept.copied().chain(model.window_total()).collect();
            let found: Vec<_> = usage(&fixture, 0).iter().map(|it| (it.end.0.into(), it.used.into())).collect();
            assert_eq!(found, expected, "seed {seed}, step {step}");
        }
        ended += model.totals().len();
    }
    assert!(ended > 500, "only {ended} windows ended");
}

#[test]
fn file_changes_only_the_plans_that_it_defines() {
    let parse = |text: &str| file::parse_file(text, "f").unwrap();
    let (a, b) = (
        "{ name = 'a', algorithm = 'fixed_window', limit = 1, window = '1m' }",
        "{ name = 'b.c', algorithm = 'token_bucket', capacity = 1, refill = '1/s' }",
    );
    let plans = "plan = [{ name = 'x', limits.a = { limit = 2 }, limits.'b.c' = { refill = '2/s' } }, { name = 'y', limits.a = {} }]";
    let active = parse(&format!("policy = [{a}, {b}]\n{plans}")).defs;
    assert_eq!(parse(&file::write(&active)).defs, active);
    assert_eq!(parse(&format!("policy = [{a}]")).merged_with(&active, "f").unwrap(), active[..1]);

    let merged = parse("plan = [{ name = 'x', limits.'b.c' = { capacity = 9 } }]").merged_with(&active, "f").unwrap();
    let limits =
        |policy: &PolicyDef| Vec::from_iter(policy.plans.iter().map(|it| (it.plan.clone(), it.numbers.capacity)));
    assert_eq!(Vec::from_iter(merged.iter().map(limits)), [[("y".into(), None)], [("x".into(), Some(9))]]);

    let wrong = "\n[[plan]]\nname = 'x'\nlimits.z = {}\n[[plan]]\nname = 'y'\nlimits.a = { capacity = 1 }";
    let problems = parse(wrong).merged_with(&active, "f").unwrap_err();
    assert_eq!(problems[0].to_string(), "f:2: plan \"x\": there is no policy \"z\"");
    assert!(problems[1].to_string().starts_with("f:5: plan \"y\": policy \"a\": "), "{}", problems[1]);
}

#[test]
fn first_plan_of_a_policy_keeps_the_refunds_from_before_an_assignment() {
    let file = |limit: &str| {
        format!(
            "policy = [{{ name = 'p', {WINDOW} }}, {{ name = 'q', {WINDOW} }}]
            plan = [{{ name = 'pro', limits.q = {{ window = '1h' }} {limit} }}]"
        )
    };
    for (version, undone) in [(ShardVersion::V5, 0), (ShardVersion::NEWEST, 1)] {
        let mut fixture = Fixture::at(version, &[WINDOW]);
        install(&mut fixture, &file(""));
        let receipts = [(); 2].map(|()| fixture.run(ShardCommand::Check(check(0, 4))).receipt);
        join(&mut fixture, 0, "pro");
        for (receipt, limit) in receipts.into_iter().zip([20, 30]) {
            install(&mut fixture, &file(&format!(", limits.p = {{ limit = {limit} }}")));
            assert_eq!(refund(&mut fixture, 0, receipt, 4), Answer::Undone(undone), "{version:?}");
        }
    }
}

#[test]
fn refund_returns_nothing_once_a_lowered_bucket_was_full_and_has_joined_an_edited_plan() {
    let file = |capacity: u32, refill: &str| {
        format!(
            "policy = [{{ name = 'p', algorithm = 'token_bucket', capacity = {capacity}, refill = '1/d' }}]
            plan = [{{ name = 'pro', limits.p.refill = '{refill}' }}]"
        )
    };
    let mut fixture = with_policies(&file(100, "1/h"));
    join(&mut fixture, 1, "pro");
    let receipt = named(&mut fixture, 0, ShardCommand::Check(check(0, 50))).receipt;
    install(&mut fixture, &file(10, "1/d"));
    // This drops the key, whose bucket is now full.
    fixture.operate(ShardCommand::Adjust { policy: POLICY, key: fingerprint(0, 0), units: 0, window: None });
    join(&mut fixture, 0, "pro");
    assert!(decision(charge(&mut fixture, 0, 10)).allowed);
    assert_eq!(refund(&mut fixture, 0, receipt, 50), Answer::Undone(0));
}

#[test]
fn slower_plan_voids_a_charge_from_before_a_smaller_override() {
    let mut fixture = with_policies(
        "policy = [{ name = 'p', algorithm = 'token_bucket', capacity = 1000000, refill = '1000000/s' }]
        plan = [{ name = 'free', limits.p = { capacity = 10, refill = '10/m' } }]",
    );
    let receipt = fixture.run(ShardCommand::Check(check(0, 1_000_000))).receipt;
    let mut value = Override::new(key_text(0));
    (value.capacity, value.until) = (Some(5), Some(Stamp(MINUTE)));
    fixture.operate(ShardCommand::SetOverride {
        policy: POLICY,
        key: fingerprint(0, 0),
        value: value.into(),
        top_up: false,
    });
    join(&mut fixture, 0, "free");
    fixture.now = 2 * DAY;
    assert!(decision(charge(&mut fixture, 0, 10)).allowed);
    assert_eq!(refund(&mut fixture, 0, receipt, 1_000_000), Answer::Undone(0));
}

#[test]
fn second_downgrade_keeps_an_old_charge_void_and_other_policies_refundable() {
    let mut fixture = with_policies(
        "policy = [
            { name = 'p', algorithm = 'token_bucket', capacity = 1000000, refill = '1000000/s' },
            { name = 'q', algorithm = 'fixed_window', limit = 10, calendar = 'month' },
        ]
        plan = [
            { name = 'pro', limits.p = { capacity = 10, refill = '1000/s' }, limits.q = {} },
            { name = 'free', limits.p = { capacity = 10, refill = '10/m' }, limits.q = {} },
        ]",
    );
    let receipt = fixture.run(ShardCommand::Check(check(0, 1_000_000))).receipt;
    let (policy, key, cost) = (PolicyId(2), fingerprint(1, 0), Cost::new(3).unwrap());
    let limits = [Limit { policy, key, cost }].into_iter().collect();
    let monthly = fixture.run(ShardCommand::Check(Check { limits, ..Check::default() })).receipt;
    for plan in ["pro", "free"] {
        join(&mut fixture, 0, plan);
        fixture.now += 2 * DAY;
        assert!(decision(charge(&mut fixture, 0, 10)).allowed);
    }
    assert_eq!(refund(&mut fixture, 0, receipt, 1_000_000), Answer::Undone(0));
    let charges = [Charge { policy, key, ..crate::fixture::charge(0, 3) }].into_iter().collect();
    let answer = fixture.operate(ShardCommand::Refund { receipt: monthly.position(), at: monthly.stamp, charges });
    assert_eq!(answer, Answer::Undone(1));
}

#[test]
fn permit_that_is_renewed_long_after_a_downgrade_can_be_released() {
    let mut fixture = with_policies(
        "policy = [
            { name = 'p', algorithm = 'concurrency', limit = 1, ttl = '30m' },
            { name = 'q', algorithm = 'token_bucket', capacity = 10, refill = '10/s' },
        ]
        plan = [{ name = 'free', limits.p = {}, limits.q = { refill = '10/m' } }]",
    );
    let receipt = fixture.run(ShardCommand::Check(check(0, 1))).receipt;
    join(&mut fixture, 0, "free");
    while fixture.now < 2 * DAY {
        fixture.now += 20 * MINUTE;
        let charges = vec![Charge { key: fingerprint(0, 0), ..crate::fixture::charge(0, 1) }];
        assert_eq!(fixture.operate(ShardCommand::Renew { receipt: receipt.position(), charges }), Answer::Undone(1));
    }
    assert_eq!(refund(&mut fixture, 0, receipt, 1), Answer::Undone(1));
}

/// Returns the FNV-1a hash of the shard's snapshot. The tests that use it expect the bytes that release 0.5.0 writes.
fn snapshot_hash(fixture: &Fixture) -> u64 {
    let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    snapshot(&fixture.shard).into_iter().fold(0xcbf2_9ce4_8422_2325, add)
}

#[test]
fn position_of_a_first_plan_is_stored_as_released() {
    let file = |policy: &str| {
        format!(
            "policy = [{{ name = 'p', {WINDOW} }}, {{ name = 'q', {WINDOW} }}]
            plan = [{{ name = 'free', limits.{policy}.window = '1h' }}, {{ name = 'pro', limits.{policy}.window = '1s' }}]"
        )
    };
    let mut fixture = Fixture::at(ShardVersion::V6, &[WINDOW]);
    install(&mut fixture, &file("q"));
    charge(&mut fixture, 0, 4);
    // The position's entry lies between those of the two plans.
    join(&mut fixture, 0, "free");
    join(&mut fixture, 1, "pro");
    install(&mut fixture, &file("p"));
    assert!(String::from_utf8_lossy(&snapshot(&fixture.shard)).contains("planned since"));
    assert_eq!(snapshot_hash(&fixture), 4221802653980793741);
}

#[test]
fn boundary_of_a_bucket_is_stored_as_released_up_to_the_end_of_time() {
    let hash = |version, now, last_plan: Option<&str>| {
        let mut fixture = Fixture::at(version, &[WINDOW]);
        fixture.now = now;
        install(
            &mut fixture,
            "policy = [{ name = 'p', algorithm = 'token_bucket', capacity = 1000, refill = '1/d' }]
            plan = [
                { name = 'slow', limits.p = { capacity = 10, refill = '2/d' } },
                { name = 'fast', limits.p = { capacity = 10, refill = '10/s' } },
            ]",
        );
        charge(&mut fixture, 0, 1_000);
        join(&mut fixture, 0, "slow");
        fixture.operate(assign(0, last_plan.map(|plan| Assignment::new(key_text(0), plan)), false));
        snapshot_hash(&fixture)
    };
    let hashes = [ShardVersion::V4, ShardVersion::V5, ShardVersion::V6].map(|version| {
        [(0, None), (0, Some("fast")), (caps::LONGEST_US - 9 * DAY, Some("fast"))]
            .map(|(now, plan)| hash(version, now, plan))
    });
    assert_eq!(
        hashes,
        [
            [845680827157108013, 9582119478809000737, 14449433010617748575],
            [8873097657013416245, 968266707867797539, 13761724632831706359],
            [8685389141323933719, 14202882133710268208, 1399951730365312368]
        ]
    );
}
