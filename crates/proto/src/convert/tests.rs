//! Tests that valid values round-trip, and that malformed input gets an error that names the field.

use proptest::prelude::*;
use quorate_core::*;

use super::*;
use crate::v1;

/// A stand-in for the node's key hashing that gives different results for different keys and policies.
fn fingerprint(policy: PolicyId, key: &[u8]) -> Fingerprint {
    let fold = |seed: u64| key.iter().fold(seed, |sum, &byte| sum.wrapping_mul(31).wrapping_add(u64::from(byte) + 1));
    Fingerprint { ring: fold(1), table: fold(u64::from(policy.0) + 7) }
}

fn unpack(frame: &v1::Frame) -> Result<Vec<(u32, ShardCommand)>, UnpackError<()>> {
    unpack_commands(frame, |policy, key| Ok(fingerprint(policy, key)))
}

type OwnedLimit = (u32, Vec<u8>, u64);

#[derive(Clone, Debug)]
enum TestCommand {
    Check(Vec<OwnedLimit>, bool, Option<i64>),
    Refund(Receipt, Vec<(OwnedLimit, Option<i128>)>),
    Reserve(Vec<OwnedLimit>, i64),
    Settle(Receipt, i64, Vec<(OwnedLimit, Option<i128>, u64)>),
    Reset(u32, Vec<u8>),
}

fn limit() -> impl Strategy<Value = OwnedLimit> {
    let cost = prop_oneof![3 => Just(1), 1 => 0..=caps::UNITS];
    (any::<u32>(), prop::collection::vec(any::<u8>(), 0..40), cost)
}

fn limits() -> impl Strategy<Value = Vec<OwnedLimit>> {
    prop_oneof![4 => prop::collection::vec(limit(), 1..=1), 1 => prop::collection::vec(limit(), 1..=16)]
}

fn receipt() -> impl Strategy<Value = Receipt> {
    (any::<u32>(), any::<u64>(), any::<u64>(), any::<u32>(), 0..=caps::LONGEST_US).prop_map(
        |(shard, term, index, place, stamp)| Receipt {
            shard: ShardId(shard),
            term: Term(term),
            index: Index(index),
            place,
            stamp: Stamp(stamp),
        },
    )
}

fn command() -> impl Strategy<Value = TestCommand> {
    let ttl = 1..=caps::RESERVATION.0;
    let charge = (limit(), any::<Option<i128>>());
    let settled = (limit(), any::<Option<i128>>(), 0..=caps::UNITS);
    prop_oneof![
        8 => (limits(), any::<bool>(), prop::option::of(0..=caps::LONGEST_US)).prop_map(|(l, p, d)| TestCommand::Check(l, p, d)),
        8 => limits().prop_map(|l| TestCommand::Check(l, false, None)),
        1 => (receipt(), prop::collection::vec(charge, 1..4)).prop_map(|(r, c)| TestCommand::Refund(r, c)),
        1 => (limits(), ttl.clone()).prop_map(|(l, t)| TestCommand::Reserve(l, t)),
        1 => (receipt(), ttl, prop::collection::vec(settled, 1..4)).prop_map(|(r, t, c)| TestCommand::Settle(r, t, c)),
        1 => (any::<u32>(), prop::collection::vec(any::<u8>(), 0..40)).prop_map(|(p, k)| TestCommand::Reset(p, k)),
    ]
}

fn limit_ref((policy, key, units): &OwnedLimit) -> LimitRef<'_> {
    LimitRef { policy: PolicyId(*policy), key, cost: Cost::new(*units).unwrap() }
}

fn charge_ref<'a>((policy, key, units): &'a OwnedLimit, mark: &Option<i128>) -> ChargeRef<'a> {
    ChargeRef { policy: PolicyId(*policy), key, cost: Cost::new(*units).unwrap(), mark: *mark }
}

fn core_limit(limit: &OwnedLimit) -> Limit {
    let LimitRef { policy, key, cost } = limit_ref(limit);
    Limit { policy, key: fingerprint(policy, key), cost }
}

fn core_charge(limit: &OwnedLimit, mark: &Option<i128>) -> Charge {
    let Limit { policy, key, cost } = core_limit(limit);
    Charge { policy, key, cost, mark: *mark }
}

fn pack_one(packer: &mut FramePacker, place: u32, command: &TestCommand) -> ShardCommand {
    match command {
        TestCommand::Check(limits, peek, max_delay) => {
            let refs: Vec<_> = limits.iter().map(limit_ref).collect();
            let max_delay = max_delay.map(Micros);
            packer.check(place, &refs, *peek, max_delay);
            ShardCommand::Check(Check { limits: limits.iter().map(core_limit).collect(), peek: *peek, max_delay })
        }
        TestCommand::Refund(receipt, charges) => {
            let refs: Vec<_> = charges.iter().map(|(limit, mark)| charge_ref(limit, mark)).collect();
            packer.refund(place, receipt, &refs);
            let charges = charges.iter().map(|(limit, mark)| core_charge(limit, mark)).collect();
            ShardCommand::Refund { receipt: receipt.position(), at: receipt.stamp, charges }
        }
        TestCommand::Reserve(limits, ttl) => {
            let refs: Vec<_> = limits.iter().map(limit_ref).collect();
            packer.reserve(place, &refs, Micros(*ttl), None);
            let limits = limits.iter().map(core_limit).collect();
            ShardCommand::reserve(Check { limits, ..Check::default() }, Micros(*ttl))
        }
        TestCommand::Settle(receipt, ttl, settled) => {
            let cost = |units: &u64| Cost::new(*units).unwrap();
            let refs: Vec<_> = settled.iter().map(|(limit, mark, to)| (charge_ref(limit, mark), cost(to))).collect();
            packer.settle(place, receipt, Micros(*ttl), &refs);
            ShardCommand::Settle {
                receipt: receipt.position(),
                at: receipt.stamp,
                ttl: Micros(*ttl),
                charges: settled.iter().map(|(limit, mark, _)| core_charge(limit, mark)).collect(),
                actual: settled.iter().map(|(_, _, to)| cost(to)).collect(),
            }
        }
        TestCommand::Reset(policy, key) => {
            packer.operation(
                place,
                v1::operation::Operation::Reset(v1::Reset {
                    policy: *policy,
                    key: key.to_vec().into(),
                    report: false,
                    report_total: false,
                    force: false,
                }),
            );
            ShardCommand::Reset { policy: PolicyId(*policy), key: fingerprint(PolicyId(*policy), key) }
        }
    }
}

fn limit_answer() -> impl Strategy<Value = LimitAnswer> {
    let span = || prop::option::of((0..=caps::LONGEST_US).prop_map(Micros));
    let flags = (any::<bool>(), any::<bool>(), any::<bool>());
    (any::<u32>(), flags, any::<u64>(), any::<u64>(), span(), span(), span(), any::<Option<i128>>()).prop_map(
        |(policy, (allowed, charged, shadow), limit, remaining, retry_after, reset_after, delay, mark)| LimitAnswer {
            policy: PolicyId(policy),
            ordinal: 0,
            allowed,
            charged,
            shadow,
            limit,
            remaining,
            retry_after,
            reset_after: reset_after.unwrap_or_default(),
            delay,
            mark,
            cost: Cost::ZERO,
        },
    )
}

/// Generates a decision whose overall fields are derived from its limits, as in the core.
fn decision() -> impl Strategy<Value = Decision> {
    let limits = prop_oneof![4 => prop::collection::vec(limit_answer(), 1..=1), 1 => prop::collection::vec(limit_answer(), 0..=16)];
    (limits, any::<bool>(), any::<bool>(), 1..3_u64).prop_map(|(mut limits, shadow_denied, degraded, version)| {
        for (nth, limit) in limits.iter_mut().enumerate() {
            limit.ordinal = nth as u16;
        }
        let denying: Vec<_> = limits.iter().filter(|limit| !limit.allowed && !limit.shadow).cloned().collect();
        let allowed = denying.is_empty();
        let never = denying.iter().any(|limit| limit.retry_after.is_none());
        Decision {
            allowed,
            shadow_denied,
            degraded,
            retry_after: if never { None } else { denying.iter().filter_map(|limit| limit.retry_after).max() },
            delay: if allowed { limits.iter().filter_map(|limit| limit.delay).max() } else { None },
            limits: limits.into(),
            version: PolicyVersion(version),
        }
    })
}

fn answer() -> impl Strategy<Value = Answer> {
    prop_oneof![
        6 => decision().prop_map(Answer::Decision),
        1 => any::<u16>().prop_map(Answer::Undone),
        1 => any::<u64>().prop_map(|id| Answer::SessionOpened(SessionId(id))),
        1 => Just(Answer::Done),
    ]
}

proptest! {
    #[test]
    fn frames_round_trip(commands in prop::collection::vec(command(), 1..40), gaps in prop::collection::vec(0..3_u32, 40), dense: bool) {
        let mut packer = FramePacker::default();
        let (mut place, mut expected) = (0, Vec::new());
        for (command, gap) in commands.iter().zip(gaps) {
            place += if dense { 0 } else { gap };
            expected.push((place, pack_one(&mut packer, place, command)));
            place += 1;
        }
        prop_assert_eq!(packer.len(), expected.len());
        prop_assert_eq!(unpack(&packer.pack(&FrameHead::default())), Ok(expected));
    }

    #[test]
    fn answers_round_trip(answers in prop::collection::vec((answer(), receipt(), any::<bool>()), 1..20)) {
        let mut given: Vec<CommandResult> = Vec::new();
        for (at, (answer, receipt, same_entry)) in answers.into_iter().enumerate() {
            let receipt = match given.last() {
                Some(last) if same_entry => Receipt { place: last.receipt.place.wrapping_add(1), ..last.receipt },
                _ => Receipt { shard: ShardId(5), ..receipt },
            };
            given.push(CommandResult { place: at as u32 * 2, receipt, answer });
        }
        let packed = pack_answers(9, ShardId(5), &given);
        let mut back = Vec::new();
        for answer in &packed {
            prop_assert_eq!((answer.tag, answer.shard), (9, 5));
            back.extend(unpack_answer(answer).unwrap());
        }
        back.sort_by_key(|outcome| outcome.place);
        let expected: Vec<_> = given
            .into_iter()
            .map(|CommandResult { place, receipt, answer }| PlaceOutcome { place, receipt, outcome: Outcome::Answer(answer) })
            .collect();
        prop_assert_eq!(back, expected);
    }

    #[test]
    fn arbitrary_columns_never_cause_a_panic(
        columns in prop::collection::vec(prop::collection::vec(prop_oneof![0..4_u64, any::<u64>()], 0..4), 9),
        keys in prop::collection::vec(any::<u8>(), 0..8),
    ) {
        let short = |at: usize| columns[at].iter().map(|&value| value as u32).collect::<Vec<_>>();
        let frame = v1::Frame {
            places: short(0),
            limit_counts: short(1),
            flags: short(2),
            max_delays_us: columns[3].clone(),
            policies: short(4),
            key_lengths: short(5),
            costs: columns[6].clone(),
            caller_limits: columns[7].clone(),
            keys: keys.into(),
            ..v1::Frame::default()
        };
        let _ = (unpack(&frame), frame_commands(&frame).count());
        let answer = v1::FrameAnswer {
            places: short(0),
            limit_counts: short(1),
            verdicts: short(2),
            policies: short(4),
            ordinals: short(5),
            limit_flags: short(4),
            limits: columns[7].clone(),
            remaining: columns[8].clone(),
            reset_after_us: columns[6].clone(),
            retry_after_us: columns[3].clone(),
            ..v1::FrameAnswer::default()
        };
        let _ = unpack_answer(&answer);
    }
}

fn frame(keys: &[&str]) -> v1::Frame {
    let mut packer = FramePacker::default();
    for (at, key) in keys.iter().enumerate() {
        let limit = LimitRef { policy: PolicyId(1), key: key.as_bytes(), cost: Cost::ONE };
        packer.check(at as u32, &[limit], false, None);
    }
    packer.pack(&FrameHead { shard: ShardId(1), ..FrameHead::default() })
}

#[test]
fn default_columns_are_omitted() {
    let frame = frame(&["alice", "bob"]);
    assert_eq!((&frame.policies, &frame.key_lengths, &frame.keys[..]), (&vec![1, 1], &vec![5, 3], &b"alicebob"[..]));
    let others = [frame.places.len(), frame.limit_counts.len(), frame.flags.len(), frame.costs.len()];
    assert_eq!((others, frame.max_delays_us.len()), ([0; 4], 0));
}

#[test]
fn malformed_frames_get_specific_errors() {
    type Corrupt = fn(&mut v1::Frame);
    let cases: [(Corrupt, &str); 20] = [
        (|f| f.policies.clear(), "key_lengths: 2 elements; expected 0 to match the other columns"),
        (|f| f.key_lengths[1] = 1025, "key_lengths[1]: key of 1025 bytes; expected at most 1024"),
        (|f| f.key_lengths[1] = u32::MAX, "key_lengths[1]: key of 4294967295 bytes; expected at most 1024"),
        (|f| f.key_lengths[1] = 4, "keys: 8 bytes, but key_lengths add up to 9"),
        (|f| f.costs = vec![1], "costs: 1 elements; expected 2 to match the other columns"),
        (|f| f.costs = vec![1, caps::UNITS + 1], "costs[1]: 1000000000001 units; expected 0 to 1000000000000"),
        (|f| f.places = vec![3, 3], "places[1]: duplicate position 3; each command needs its own"),
        (|f| f.places = vec![3, 1024], "places[1]: position 1024 is out of range; expected 0 to 1023"),
        (|f| f.places = vec![3, u32::MAX], "places[1]: position 4294967295 is out of range; expected 0 to 1023"),
        (|f| f.flags = vec![0, 32], "flags[1]: unknown flag in 32; expected 0 to 31"),
        (|f| f.flags = vec![0, 8], "flags[1]: flag 8 must be set exactly if the check has leave_units"),
        (|f| f.flags = vec![0, 16], "flags[1]: flag 16 must be set exactly if the check has leave_ppm"),
        (|f| f.flags = vec![0, 4], "flags[1]: flag 4 must be set exactly if the check has caller_windows_us"),
        (|f| f.limit_counts = vec![0, 2], "limit_counts[0]: 0 limits; expected 1 to 16"),
        (|f| f.limit_counts = vec![17], "limit_counts[0]: 17 limits; expected 1 to 16"),
        (|f| f.limit_counts = vec![1, 1, 1], "limit_counts: the counts add up to 3, but policies has 2 elements"),
        (
            |f| f.max_delays_us = vec![0, u64::MAX],
            "max_delays_us[1]: 18446744073709551615 (microseconds plus one) is out of range; expected 0 to 2^62",
        ),
        (
            |f| f.operations = vec![v1::Operation { place: 2, operation: None }],
            "operation[0]: missing, or of an unknown kind",
        ),
        (
            |f| f.operations = vec![v1::Operation { place: 0, operation: None }],
            "operations.place[0]: duplicate position 0; each command needs its own",
        ),
        (
            |f| {
                f.operations = (2..1025).map(|place| v1::Operation { place, operation: None }).collect();
            },
            "frame: 1025 commands; expected 1 to 1024",
        ),
    ];
    for (corrupt, expected) in cases {
        let mut frame = frame(&["alice", "bob"]);
        corrupt(&mut frame);
        match unpack(&frame) {
            Err(UnpackError::Malformed(problem)) => assert_eq!(problem.to_string(), expected),
            other => panic!("{expected}: {other:?}"),
        }
    }
}

#[test]
fn malformed_operations_get_specific_errors() {
    use v1::operation::Operation as O;
    let charge = |mark: &'static [u8]| v1::Charge { policy: 1, key: "k".into(), cost: 1, mark: mark.into() };
    let stamped = |stamp_us| Some(v1::Receipt { stamp_us, ..v1::Receipt::default() });
    let settle =
        |actual, ttl_us| O::Settle(v1::Settle { receipt: stamped(1), charges: vec![charge(b"")], ttl_us, actual });
    let long = "x".repeat(1025);
    let cases = [
        (O::Refund(v1::Refund::default()), "receipt[0]: missing; send the receipt that came with the decision"),
        (O::Refund(v1::Refund { receipt: stamped(1), charges: vec![] }), "charges[0]: 0 limits; expected 1 to 16"),
        (
            O::Refund(v1::Refund { receipt: stamped(-1), charges: vec![charge(b"")] }),
            "receipt.stamp_us[0]: timestamp -1 is out of range; expected 0 to 2^62",
        ),
        (
            O::Refund(v1::Refund { receipt: stamped(1), charges: vec![charge(b"abc")] }),
            "mark[0]: 3 bytes; expected 16 or 0",
        ),
        (settle(vec![], 1), "actual[0]: 0 elements; expected 1 to match the other columns"),
        (settle(vec![1], 0), "ttl_us[0]: 0 microseconds; expected 1 to 3600000000 (1h)"),
        (settle(vec![1], i64::MAX), "ttl_us[0]: 9223372036854775807 microseconds; expected 1 to 3600000000 (1h)"),
        (
            O::Reset(v1::Reset { policy: 1, key: long.into(), report: false, report_total: false, force: false }),
            "key[0]: key of 1025 bytes; expected at most 1024",
        ),
        (O::Reserve(v1::Reserve::default()), "limits[0]: 0 limits; expected 1 to 16"),
    ];
    for (operation, expected) in cases {
        let operations = vec![v1::Operation { place: 0, operation: Some(operation) }];
        match unpack(&v1::Frame { operations, ..v1::Frame::default() }) {
            Err(UnpackError::Malformed(problem)) => assert_eq!(problem.to_string(), expected),
            other => panic!("{expected}: {other:?}"),
        }
    }
    let operations = vec![v1::Operation { place: 0, operation: Some(O::OpenSession(v1::OpenSession {})) }];
    let opening = v1::Frame { session: 3, operations, ..v1::Frame::default() };
    assert!(matches!(unpack(&opening), Err(UnpackError::Malformed(problem)) if problem.field == "open_session"));
}

#[test]
fn rejected_key_error_names_the_command_position() {
    let frame = frame(&["alice", "bob"]);
    let error =
        unpack_commands(&frame, |policy, key| if key == b"bob" { Err("moved") } else { Ok(fingerprint(policy, key)) });
    assert_eq!(error, Err(UnpackError::Key { place: 1, error: "moved" }));
}

#[test]
fn headers_round_trip_and_malformed_ones_get_specific_errors() {
    let id = FrameId { session: SessionId(4), sequence: Sequence(9), lowest_unanswered: Sequence(7) };
    let head = FrameHead {
        tag: 1,
        shard: ShardId(2),
        epoch: Epoch(3),
        policy_version: PolicyVersion(5),
        frame: Some(id),
        budget: Some(Micros(50_000)),
        first: true,
    };
    let frame = FramePacker::default().pack(&head);
    assert_eq!(unpack_head(&frame), Ok(head));
    assert_eq!(FramePacker::default().pack(&FrameHead { budget: Some(Micros(0)), ..head }).budget_us, 1);
    for (malformed, expected) in [
        (v1::Frame { shard: 0, ..frame.clone() }, "shard: got 0; shards are numbered from 1"),
        (v1::Frame { sequence: 0, ..frame.clone() }, "sequence: got 0; a session's frames are numbered from 1"),
        (
            v1::Frame { lowest_unanswered: 10, ..frame.clone() },
            "lowest_unanswered: got 10; expected 1 to 9 (the frame's sequence)",
        ),
        (
            v1::Frame { lowest_unanswered: 0, ..frame },
            "lowest_unanswered: got 0; expected 1 to 9 (the frame's sequence)",
        ),
    ] {
        assert_eq!(unpack_head(&malformed).unwrap_err().to_string(), expected);
    }
}

#[test]
fn columns_of_equal_values_are_folded() {
    let answer = |place: u32, remaining, policy| {
        let limit =
            LimitAnswer { policy: PolicyId(policy), allowed: true, limit: 9, remaining, ..LimitAnswer::default() };
        let decision = Decision { allowed: true, limits: [limit].into_iter().collect(), ..Decision::default() };
        CommandResult { place, receipt: Receipt { place, ..Receipt::default() }, answer: Answer::Decision(decision) }
    };
    let alike = pack_answers(1, ShardId(1), &[answer(0, 8, 1), answer(1, 7, 1), answer(2, 6, 1)]).remove(0);
    assert_eq!((&alike.verdicts[..], &alike.policies[..], &alike.limits[..]), (&[1][..], &[1][..], &[9][..]));
    assert_eq!(alike.remaining, [8, 7, 6]);
    let other = pack_answers(1, ShardId(1), &[answer(0, 8, 1), answer(1, 7, 2)]).remove(0);
    assert_eq!((&other.verdicts[..], &other.policies[..]), (&[1][..], &[1, 2][..]));
}

#[test]
fn malformed_answers_get_specific_errors() {
    type Corrupt = fn(&mut v1::FrameAnswer);
    let cases: [(Corrupt, &str); 8] = [
        (|a| a.remaining = vec![1; 1025], "remaining: 1025 answers; a frame has at most 1024 commands"),
        (|a| a.limit_counts = vec![1; 1025], "limit_counts: 1025 answers; a frame has at most 1024 commands"),
        (|a| a.verdicts = vec![1; 2], "verdicts: 2 elements; expected 1 to match the other columns"),
        (|a| a.limits.clear(), "limits: 0 elements; expected 1 to match the other columns"),
        (|a| a.limit_counts = vec![u32::MAX], "limit_counts[0]: 4294967295 limits; expected 0 to 16"),
        (|a| a.ordinals = vec![16], "ordinals[0]: 16 is out of range; expected 0 to 15"),
        (|a| a.marks = vec!["ab".into()], "marks[0]: 2 bytes; expected 16 or 0"),
        (|a| a.stamp_us = -1, "stamp_us: timestamp -1 is out of range; expected 0 to 2^62"),
    ];
    let decision =
        Decision { allowed: true, limits: [LimitAnswer::default()].into_iter().collect(), ..Decision::default() };
    let given = [CommandResult { place: 0, receipt: Receipt::default(), answer: Answer::Decision(decision) }];
    for (corrupt, expected) in cases {
        let mut answer = pack_answers(1, ShardId(1), &given).remove(0);
        assert!(unpack_answer(&answer).is_ok());
        corrupt(&mut answer);
        assert_eq!(unpack_answer(&answer).unwrap_err().to_string(), expected);
    }
}

#[test]
fn policies_round_trip() {
    let (span, rate) = (Micros(60_000_000), Rate { units: 7, period: Micros(1_000_000) });
    let algorithms = [
        AlgorithmDef::FixedWindow { limit: 1, window: span },
        AlgorithmDef::SlidingLog { limit: 2, window: span },
        AlgorithmDef::SlidingCounter { limit: 3, window: span },
        AlgorithmDef::TokenBucket { capacity: 4, refill: rate },
        AlgorithmDef::LeakyBucket { queue: 5, rate },
    ];
    let unavailable = [
        OnUnavailable::FailClosed,
        OnUnavailable::FailOpen,
        OnUnavailable::Local { share_ppm: None },
        OnUnavailable::Local { share_ppm: Some(9) },
    ];
    let modes = [Mode::Enforce, Mode::Shadow, Mode::Disabled];
    let mut policies = Vec::new();
    for (at, algorithm) in algorithms.into_iter().cycle().take(60).enumerate() {
        let mut policy = PolicyDef::new(format!("policy-{at}"), algorithm);
        policy.id = PolicyId(at as u32 + 1);
        policy.mode = modes[at % 3];
        policy.on_unavailable = unavailable[at % 4];
        policy.on_full = if at % 2 == 0 { OnFull::Refuse } else { OnFull::Evict };
        policy.max_cost = if at % 7 == 0 { None } else { Cost::new(at as u64) };
        policy.description = "d".repeat(at);
        policies.push(policy);
    }
    let set = PolicyDefs::new(PolicyVersion(3), policies);
    assert_eq!(defs_from_wire(&defs_to_wire(&set)), Ok(set.clone()));

    let mut twice = defs_to_wire(&set);
    twice.policies[1].name = "policy-0".into();
    assert!(defs_from_wire(&twice).unwrap_err().to_string().contains("duplicate ID or name"));
    let mut unknown_mode = defs_to_wire(&set);
    unknown_mode.policies[4].mode = 77;
    assert_eq!(defs_from_wire(&unknown_mode).unwrap_err().at, Some(4));
}
