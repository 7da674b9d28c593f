//! Tests of the frame operations that need shard version 3.

use quorate_core::{
    Charge, Check, CheckKind, Cost, Fingerprint, Index, Limit, LimitOptions, Micros, PolicyId, Receipt, ShardCommand,
    ShardId, caps,
};

use super::*;
use crate::v1::{self, operation::Operation as Wire};

const TTL: Micros = Micros(1_000);
const KEY: Fingerprint = Fingerprint { ring: 1, table: 2 };

fn limits(policies: &[u32]) -> Vec<LimitRef<'static>> {
    policies.iter().map(|policy| LimitRef { policy: PolicyId(*policy), key: b"k", cost: Cost::ONE }).collect()
}

fn check(policies: &[u32], peek: bool) -> Check {
    let limits = policies.iter().map(|policy| Limit { policy: PolicyId(*policy), key: KEY, cost: Cost::ONE });
    Check { limits: limits.collect(), peek, max_delay: None }
}

fn frame(add: impl FnOnce(&mut FramePacker)) -> v1::Frame {
    let mut packer = FramePacker::default();
    add(&mut packer);
    packer.pack(&FrameHead { shard: ShardId(1), ..FrameHead::default() })
}

fn unpack(frame: &v1::Frame) -> Result<Vec<(u32, ShardCommand)>, UnpackError<()>> {
    unpack_commands(frame, |_, _| Ok(KEY))
}

fn receipt() -> Receipt {
    Receipt { index: Index(9), place: 4, ..Receipt::default() }
}

fn mixed() -> v1::Frame {
    frame(|packer| {
        packer.adjust(7, PolicyId(7), b"k", -3);
        packer.check(0, &limits(&[1]), false, None);
        packer.check(1, &limits(&[2, 3]), true, None);
        packer.supply(
            [None, Some(0)].into_iter().map(|limit| quorate_core::LimitOptions { limit, ..Default::default() }),
        );
        packer.check(2, &limits(&[1]), false, None);
        packer.supply([None].into_iter().map(|limit| quorate_core::LimitOptions { limit, ..Default::default() }));
        packer.reserve(3, &limits(&[4]), TTL, None);
        packer.supply([Some(8)].into_iter().map(|limit| quorate_core::LimitOptions { limit, ..Default::default() }));
        packer.lease(4, &limits(&[5]), TTL);
        packer.renew(5, &receipt(), &[ChargeRef { policy: PolicyId(6), key: b"k", cost: Cost::ONE, mark: None }]);
        packer.operation(
            6,
            v1::operation::Operation::Reset(v1::Reset {
                policy: 1,
                key: b"k".to_vec().into(),
                report: true,
                report_total: false,
                force: false,
            }),
        );
    })
}

#[test]
fn operations_round_trip_beside_commands() {
    let charges = vec![Charge { policy: PolicyId(6), key: KEY, cost: Cost::ONE, mark: None }];
    let expected = [
        (0, ShardCommand::Check(check(&[1], false))),
        (
            1,
            ShardCommand::from_check(
                check(&[2, 3], true),
                quorate_core::CheckKind::Check,
                &[
                    quorate_core::LimitOptions { limit: None, ..Default::default() },
                    quorate_core::LimitOptions { limit: Some(0), ..Default::default() },
                ],
            ),
        ),
        (2, ShardCommand::Check(check(&[1], false))),
        (
            3,
            ShardCommand::from_check(
                check(&[4], false),
                quorate_core::CheckKind::Reserve(TTL),
                &[quorate_core::LimitOptions { limit: Some(8), ..Default::default() }],
            ),
        ),
        (4, ShardCommand::lease(check(&[5], false), TTL)),
        (5, ShardCommand::Renew { receipt: receipt().position(), charges }),
        (6, ShardCommand::ResetAndCount { policy: PolicyId(1), key: KEY }),
        (7, ShardCommand::Adjust { policy: PolicyId(7), key: KEY, units: -3, window: None }),
    ];
    assert_eq!(unpack(&mixed()).unwrap(), expected);
}

#[test]
fn descriptions_name_each_kind_and_the_policies_in_the_order_of_hashing() {
    use CommandKind::{Check, GiveBack, Peek, Renew, Reserve, Reset};
    let (frame, mut hashed) = (mixed(), Vec::new());
    let kinds: Vec<_> = frame_commands(&frame).map(|command| (command.place, command.kind)).collect();
    assert_eq!(
        kinds,
        [(0, Check), (1, Peek), (2, Check), (7, GiveBack), (3, Reserve), (4, Reserve), (5, Renew), (6, Reset)]
    );
    let hash = |policy, _: &[u8]| {
        hashed.push(policy);
        Ok::<_, ()>(KEY)
    };
    unpack_commands(&frame, hash).unwrap();
    assert_eq!(frame_commands(&frame).flat_map(|command| command.policies).collect::<Vec<_>>(), hashed);
}

/// An older node ignores unknown fields, but rejects flags above 1 and unknown kinds of operations.
#[test]
fn callers_limit_travels_only_where_a_released_node_rejects_it() {
    let valid = frame(|packer| {
        packer.check(0, &limits(&[1]), false, None);
        packer.supply([Some(5)].into_iter().map(|limit| quorate_core::LimitOptions { limit, ..Default::default() }));
    });
    assert_eq!((&valid.flags[..], &valid.caller_limits[..]), (&[2][..], &[6][..]));
    let mut reserve = frame(|packer| {
        packer.reserve(0, &limits(&[1]), TTL, None);
        packer.supply([Some(5)].into_iter().map(|limit| quorate_core::LimitOptions { limit, ..Default::default() }));
    });
    let Some(Wire::ReserveWithLimits(inner)) = reserve.operations[0].operation.take() else { panic!("{reserve:?}") };
    reserve.operations[0].operation = Some(Wire::Reserve(inner));
    for (frame, field) in [
        (v1::Frame { flags: vec![], ..valid.clone() }, "flags"),
        (v1::Frame { caller_limits: vec![], ..valid.clone() }, "flags"),
        (v1::Frame { caller_limits: vec![6, 6], ..valid.clone() }, "caller_limits"),
        (v1::Frame { caller_limits: vec![caps::UNITS + 2], ..valid }, "caller_limits"),
        (reserve, "limits.caller_limit"),
        (frame(|packer| packer.adjust(0, PolicyId(1), b"k", i64::MIN)), "adjust.units"),
    ] {
        assert!(matches!(unpack(&frame), Err(UnpackError::Malformed(problem)) if problem.field == field), "{frame:?}");
    }
}

#[test]
fn windows_reach_only_the_command_that_they_follow() {
    let (mut packer, second) = (FramePacker::default(), Some(Micros(1_000_000)));
    let limit = |policy| LimitRef { policy: PolicyId(policy), key: b"k", cost: Cost::ONE };
    packer.check(0, &[limit(1)], false, None);
    packer.check(1, &[limit(2), limit(3)], true, None);
    packer.supply([None, second].into_iter().map(|window| quorate_core::LimitOptions { window, ..Default::default() }));
    packer.check(2, &[limit(1)], false, None);
    packer.reserve(3, &[limit(4)], TTL, None);
    packer.supply([second].into_iter().map(|window| quorate_core::LimitOptions { window, ..Default::default() }));
    packer.adjust(4, PolicyId(7), b"k", 3);
    packer.supply([second].into_iter().map(|window| quorate_core::LimitOptions { window, ..Default::default() }));
    let supplied = |check, windows: Vec<_>, ttl: Option<Micros>| {
        let options = Vec::from_iter(windows.into_iter().map(|window| LimitOptions { window, ..Default::default() }));
        ShardCommand::from_check(check, ttl.map_or(CheckKind::Check, CheckKind::Reserve), &options)
    };
    let expected = [
        (0, ShardCommand::Check(check(&[1], false))),
        (1, supplied(check(&[2, 3], true), vec![None, second], None)),
        (2, ShardCommand::Check(check(&[1], false))),
        (3, supplied(check(&[4], false), vec![second], Some(TTL))),
        (4, ShardCommand::Adjust { policy: PolicyId(7), key: KEY, units: 3, window: second }),
    ];
    assert_eq!(unpack(&packer.pack(&FrameHead::default())).unwrap(), expected);
}
