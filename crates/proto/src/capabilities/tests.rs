//! Tests of announced capabilities and placeholder policies.

use prost::Message as _;
use quorate_core::{
    AlgorithmDef, Answer, Calendar, CommandResult, Cost, Decision, LimitAnswer, Micros, OnUnavailable, Period,
    PolicyDef, PolicyId, Portion, Rate, Receipt, Refusal, SessionId, ShardId,
};

use super::*;
use crate::codec::Shaped as _;
use crate::convert::{def_from_wire, def_to_wire, defs_from_wire, pack_answers, resolve_time_zone};

/// Treats `max_cost` as a feature that needs the capability `stand-ins`.
const MAX_COST_IS_NEW: &[Feature] =
    &[Feature::new("max_cost", "stand-ins", 3, |policy| policy.max_cost.is_some(), |policy| policy.max_cost = None)];

fn announcing(values: &[&str]) -> Capabilities {
    let mut metadata = MetadataMap::new();
    for value in values {
        metadata.append(HEADER, value.parse().unwrap());
    }
    Capabilities::of(&metadata)
}

fn policy(id: u32, on_unavailable: OnUnavailable) -> v1::Policy {
    let window = AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) };
    let mut policy = PolicyDef::new(format!("p{id}"), window).with_id(PolicyId(id));
    policy.on_unavailable = on_unavailable;
    def_to_wire(&policy)
}

fn local(id: u32) -> v1::Policy {
    policy(id, OnUnavailable::Local { share_ppm: Some(500_000) })
}

#[test]
fn header_is_a_list_in_which_unknown_names_are_ignored() {
    for values in [&["stand-ins"][..], &["later, Stand-Ins ,,more"], &["later", "stand-ins"], &["stand-ins,stand-ins"]]
    {
        assert_eq!(announcing(values).names, ["stand-ins"], "{values:?}");
    }
    for values in [&[][..], &[""], &[","], &["later"], &["stand-ins2"], &["stand ins"], &["\u{e9}"]] {
        assert!(announcing(values).is_empty(), "{values:?}");
    }
    let after = |others: usize| announcing(&[&format!("{}stand-ins", "x,".repeat(others))]);
    assert!(!after(MAX_NAMES - 1).is_empty() && after(MAX_NAMES).is_empty());
    let knows_all = announcing(&[CURRENT]).lacked().all(|feature| feature.capability.is_none());
    assert!(knows_all, "CURRENT must name the capability of every row of FEATURES");
}

#[test]
fn policies_of_the_release_reach_every_caller_unchanged() {
    for wire in [local(1), policy(2, OnUnavailable::FailOpen), v1::Policy { mode: 2, on_full: 1, ..local(3) }] {
        assert_eq!(announcing(&[]).adapt(wire.clone()), wire);
    }
}

#[test]
fn unknown_kinds_get_valid_placeholders_that_fail_closed() {
    let rateless = v1::policy::Algorithm::TokenBucket(v1::TokenBucket { capacity: 9, refill: None });
    let policies = vec![
        local(1),
        v1::Policy { algorithm: None, description: "\u{e9}".repeat(512), ..policy(2, OnUnavailable::FailOpen) },
        v1::Policy { algorithm: Some(rateless), ..local(3) },
        v1::Policy { mode: 3, ..local(4) },
        v1::Policy { on_unavailable: 3, ..local(5) },
        v1::Policy { on_full: -1, mode: 9, ..local(6) },
    ];
    let set = v1::PolicySet { version: 7, policies };
    assert!(defs_from_wire(&set).is_err());
    for caller in [announcing(&[]), Capabilities::current()] {
        let seen = defs_from_wire(&caller.adapt_set(set.clone())).unwrap();
        let adapted = seen.as_slice();
        assert_eq!((seen.version().0, &adapted[0]), (7, &def_from_wire(&local(1)).unwrap()));
        assert_eq!(adapted.len(), 6);
        for (placeholder, id) in adapted[1..].iter().zip(2..) {
            let algorithm = match id {
                2 | 3 => AlgorithmDef::FixedWindow { limit: 0, window: Micros(caps::SPAN_MAX_US) },
                _ => adapted[0].algorithm.clone(),
            };
            let description = placeholder.description.clone();
            assert!(description.starts_with(STAND_IN_PREFIX) && placeholder.validate().is_ok(), "{placeholder:?}");
            let mut expected = PolicyDef::new(format!("p{id}"), algorithm).with_id(PolicyId(id));
            expected.description = description;
            assert_eq!(*placeholder, expected);
        }
    }
}

#[test]
fn only_callers_without_the_capability_get_the_placeholder() {
    let [old, new] =
        [announcing(&[]), announcing(&[CURRENT])].map(|caller| Capabilities { features: MAX_COST_IS_NEW, ..caller });
    let open = policy(1, OnUnavailable::FailOpen);
    for (real, seen) in [(local(1), policy(1, OnUnavailable::FailClosed)), (open.clone(), open)] {
        let real = v1::Policy { max_cost: Some(2), ..real };
        assert_eq!(new.adapt(real.clone()), real);
        assert_eq!(old.missing_for(&real).map(|feature| feature.name), Some("max_cost"));
        assert_eq!(old.adapt(real), v1::Policy { description: STAND_IN_PREFIX.into(), ..seen });
    }
}

fn with_options(escrow: Option<Portion>, lease: Option<Portion>) -> PolicyDef {
    let mut policy = def_from_wire(&local(1)).unwrap();
    (policy.escrow, policy.lease) = (escrow, lease);
    policy
}

#[test]
fn caller_gets_the_real_policy_with_the_options_that_it_knows() {
    let (escrow, lease) = (Some(Portion::Ppm(20_000)), Some(Portion::Units(3)));
    let real = def_to_wire(&with_options(escrow, lease));
    for (announced, seen) in [
        ("", local(1)),
        ("stand-ins", local(1)),
        (&format!("{CURRENT},{WITHOUT_OPTIONS}"), local(1)),
        ("escrow", def_to_wire(&with_options(escrow, None))),
        ("lease", def_to_wire(&with_options(None, lease))),
        (CURRENT, real.clone()),
    ] {
        assert_eq!(announcing(&[announced]).adapt(real.clone()), seen, "{announced}");
    }
    assert_eq!(def_from_wire(&real), Ok(with_options(escrow, lease)));
    assert_eq!(def_to_wire(&with_options(Some(Portion::Units(0)), None)), local(1));
}

#[test]
fn options_without_an_algorithm_or_amount_are_malformed() {
    let Some(v1::policy::Algorithm::WithOptions(valid)) =
        def_to_wire(&with_options(Some(Portion::Units(1)), None)).algorithm
    else {
        panic!("a policy with options must use `with_options`");
    };
    let no_amount = v1::AlgorithmWithOptions { lease: Some(v1::Portion::default()), ..valid };
    let no_algorithm = v1::AlgorithmWithOptions { algorithm: None, ..valid };
    for (options, field) in [(no_amount, "with_options.lease"), (no_algorithm, "algorithm")] {
        let policy = v1::Policy { algorithm: Some(v1::policy::Algorithm::WithOptions(options)), ..local(1) };
        assert_eq!(def_from_wire(&policy).unwrap_err().field, field);
    }
}

fn def(algorithm: &AlgorithmDef, set: impl FnOnce(&mut PolicyDef)) -> PolicyDef {
    let mut policy = PolicyDef::new("p", algorithm.clone()).with_id(PolicyId(1));
    policy.on_unavailable = OnUnavailable::Local { share_ppm: None };
    set(&mut policy);
    policy
}

fn monthly(timezone: &str) -> PolicyDef {
    let calendar = Calendar::new(Period::Month { starts_on: 15 }, timezone).unwrap();
    def(&AlgorithmDef::calendar_window(5, calendar), |_| {})
}

#[test]
fn options_that_change_the_limit_get_placeholders_that_allow_no_more() {
    let (second, month) = (Micros(1_000_000), Period::Month { starts_on: 1 }.nominal_window());
    let nothing = |window| AlgorithmDef::FixedWindow { limit: 0, window };
    let log = AlgorithmDef::SlidingLog { limit: 5, window: second };
    let bucket = AlgorithmDef::TokenBucket { capacity: 6, refill: Rate { units: 2, period: second } };
    for (name, real, placeholder) in [
        ("calendar", monthly("Europe/Paris"), nothing(month)),
        ("first_use", def(&AlgorithmDef::FirstUseWindow { limit: 5, window: second }, |_| {}), nothing(second)),
        ("block_for", def(&log, |policy| policy.block_for = Some(second)), nothing(second)),
        ("block_for", def(&bucket, |policy| policy.block_for = Some(second)), nothing(Micros(3_000_000))),
        ("caller_limit", def(&log, |policy| policy.caller_limit = true), log.clone()),
        ("concurrency", def(&AlgorithmDef::Concurrency { limit: 5, ttl: second }, |_| {}), log.clone()),
    ] {
        let wire = def_to_wire(&real);
        assert_eq!(def_from_wire(&announcing(&[name]).adapt(wire.clone())), Ok(real), "{name}");
        for caller in [announcing(&[]), announcing(&[CURRENT, WITHOUT_OPTIONS])] {
            assert_eq!(caller.missing_for(&wire).and_then(|feature| feature.capability), Some(name));
            let mut expected = PolicyDef::new("p", placeholder.clone()).with_id(PolicyId(1));
            expected.description = STAND_IN_PREFIX.into();
            assert_eq!(caller.adapt(wire.clone()), def_to_wire(&expected), "{name}");
        }
    }
    let untracked = def(&log, |policy| policy.track_keys = false);
    assert_eq!(def_from_wire(&def_to_wire(&untracked)).as_ref(), Ok(&untracked));
    assert_eq!(announcing(&[]).adapt(def_to_wire(&untracked)), def_to_wire(&def(&log, |_| {})));
}

#[test]
fn caller_of_the_second_release_gets_caller_limits_without_their_escrow() {
    let window = AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) };
    let real = def(&window, |policy| (policy.caller_limit, policy.escrow) = (true, Some(Portion::Ppm(20_000))));
    let seen = announcing(&["stand-ins,escrow,lease,caller_limit"]).adapt(def_to_wire(&real));
    assert_eq!(def_from_wire(&seen), Ok(def(&window, |policy| policy.caller_limit = true)));
    assert_eq!(def_from_wire(&Capabilities::current().adapt(def_to_wire(&real))), Ok(real));
}

#[test]
fn time_zone_is_looked_up_only_on_request() {
    let named = |name: &str| {
        let time_zone = Some(v1::TimeZone { name: name.into(), ..Default::default() });
        v1::Policy { time_zone, ..def_to_wire(&monthly("UTC")) }
    };
    for (mut wire, zone) in [(named("Asia/Tokyo"), "Asia/Tokyo"), (v1::Policy { time_zone: None, ..named("") }, "UTC")]
    {
        assert_eq!(def_from_wire(&wire).unwrap_err().field, "time_zone.rules");
        resolve_time_zone(&mut wire).unwrap();
        assert_eq!(def_from_wire(&wire), Ok(monthly(zone)));
    }
    assert!(resolve_time_zone(&mut named("Mars/Olympus")).unwrap_err().problem.contains("Mars/Olympus"));
    let without_calendar = v1::Policy { time_zone: named("UTC").time_zone, ..local(1) };
    assert_eq!(def_from_wire(&without_calendar).unwrap_err().field, "time_zone");
}

fn values_of<E: TryFrom<i32>>() -> Vec<i32> {
    (0..1000).filter(|value| E::try_from(*value).is_ok()).collect()
}

/// If you extend these lists, add a row to `FEATURES`.
#[test]
fn every_field_and_value_of_a_policy_is_released_or_a_feature() {
    assert_eq!(v1::Policy::SHAPE.numbers, [1, 2, 3, 4, 5, 6, 7, 14, 8, 9, 10, 11, 12, 13, 16, 17]);
    assert_eq!(
        v1::AlgorithmWithOptions::SHAPE.numbers,
        [3, 4, 5, 6, 7, 1, 2, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18]
    );
    assert_eq!(v1::Calendar::SHAPE.numbers, [1, 2, 3]);
    assert_eq!(v1::TimeZone::SHAPE.numbers, [1, 2]);
    assert_eq!(values_of::<v1::calendar::Period>(), [0, 1, 2, 3, 4, 5]);
    assert_eq!(v1::Portion::SHAPE.numbers, [1, 2]);
    for shape in [v1::Window::SHAPE, v1::TokenBucket::SHAPE, v1::LeakyBucket::SHAPE, v1::Rate::SHAPE] {
        assert_eq!(shape.numbers, [1, 2]);
    }
    assert_eq!(values_of::<v1::Mode>(), [0, 1, 2]);
    assert_eq!(values_of::<v1::OnUnavailable>(), [0, 1, 2]);
    assert_eq!(values_of::<v1::OnFull>(), [0, 1]);
}

/// Anything else in an answer needs a capability, and must be translated for callers without it.
#[test]
fn answers_use_only_the_codes_kinds_and_marks_of_the_release() {
    // Only callers with credentials, which the release cannot send, get code 15.
    assert_eq!(values_of::<v1::ErrorCode>(), Vec::from_iter(0..=15));
    assert_eq!(v1::PlaceAnswer::SHAPE.numbers, [1, 2, 3, 4, 5, 6]);

    let limit = |mark| LimitAnswer {
        policy: PolicyId(1),
        ordinal: 0,
        allowed: true,
        charged: true,
        shadow: false,
        limit: 1,
        remaining: 0,
        retry_after: None,
        reset_after: Micros(1),
        delay: None,
        mark,
        cost: Cost::ONE,
    };
    let limits = [None, Some(0), Some(i128::MIN)].map(limit).into_iter().collect();
    let refusals = [
        Refusal::UnknownPolicy(PolicyId(1)),
        Refusal::CostAboveMax { cost: Cost::MAX, max: Cost::ONE },
        Refusal::CostTooLarge,
        Refusal::TableFull,
        Refusal::UnknownSession(SessionId(1)),
        Refusal::SessionSpan,
        Refusal::Acknowledged,
        Refusal::NotReservable,
        Refusal::Invalid("why"),
    ];
    let decision = Answer::Decision(Decision { limits, ..Decision::default() });
    let answers = [decision, Answer::SessionOpened(SessionId(1)), Answer::Undone(0), Answer::Done];
    let answers = answers.into_iter().chain(refusals.map(Answer::Refused));
    let results = answers.zip(0..).map(|(answer, place)| CommandResult { place, receipt: Receipt::default(), answer });
    let packed = pack_answers(1, ShardId(1), &results.collect::<Vec<_>>()).remove(0);

    assert_eq!(packed.marks.iter().map(|mark| mark.len()).collect::<Vec<_>>(), [0, 16, 16]);
    let (mut kinds, mut codes) = (Vec::new(), Vec::new());
    for other in packed.others {
        if let Some(v1::place_answer::Answer::Error(error)) = &other.answer {
            codes.push(error.code);
        }
        // The first byte is the field's number and, in its lowest three bits, its wire type.
        kinds.push(v1::PlaceAnswer { answer: other.answer, ..Default::default() }.encode_to_vec()[0] >> 3);
    }
    kinds.dedup();
    assert_eq!((kinds, codes), (vec![3, 4, 5, 6], vec![2, 3, 1, 4, 11, 12, 13, 1, 1]));
}
