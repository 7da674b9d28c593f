//! Fuzzes the decoding of a client's frame. The decoded commands must round-trip through both the wire and the log
//! encodings.

use std::cell::RefCell;

use prost::Message as _;
use quorate_core::{
    Charge, CheckKind, CommandList, Cost, Fingerprint, Floor, FrameId, Index, Limit, LimitOptions, Micros, PolicyId,
    Position, Receipt, Sequence, SessionId, ShardCommand, ShardEntry, ShardId, ShardVersion, Stamp, caps,
};
use quorate_proto::convert::{
    ChargeRef, FrameHead, FramePacker, LimitRef, frame_commands, unpack_commands, unpack_head,
};
use quorate_proto::v1;

use super::Target;

pub(super) const TARGET: Target = Target { name: "frame", run, seeds, load: None };

/// Interns key texts and uses their index in place of a hash, so that a decoded command can be encoded again.
#[derive(Default)]
struct Texts(RefCell<Vec<Vec<u8>>>);

impl Texts {
    fn fingerprint(&self, key: &[u8]) -> Fingerprint {
        let mut texts = self.0.borrow_mut();
        let at = texts.iter().position(|text| text == key).unwrap_or_else(|| {
            texts.push(key.to_vec());
            texts.len() - 1
        });
        Fingerprint { table: at as u64, ring: at as u64 }
    }

    fn unpack(&self, frame: &v1::Frame) -> Option<Vec<(u32, ShardCommand)>> {
        unpack_commands(frame, |_, key| Ok::<_, ()>(self.fingerprint(key))).ok()
    }

    fn pack(&self, head: &FrameHead, commands: &[(u32, ShardCommand)], requests: &[v1::FrameRequest]) -> v1::Frame {
        let texts = self.0.borrow();
        let text = |key: Fingerprint| texts[key.table as usize].as_slice();
        let limit = |limit: &Limit| LimitRef { policy: limit.policy, key: text(limit.key), cost: limit.cost };
        let charge = |charge: &Charge| {
            let Charge { policy, key, cost, mark } = *charge;
            ChargeRef { policy, key: text(key), cost, mark }
        };
        let receipt_at =
            |at: &Position, stamp: Stamp| Receipt { index: at.index, place: at.place, stamp, ..Receipt::default() };
        let mut packer = FramePacker::default();
        for (place, command) in commands {
            match command.unwrapped() {
                ShardCommand::Refund { receipt, at, charges } if command.rollback().is_some() => {
                    packer.roll_back(
                        *place,
                        &receipt_at(receipt, *at),
                        &charges.iter().map(charge).collect::<Vec<_>>(),
                    );
                }
                ShardCommand::Check(check) => {
                    let limits: Vec<_> = check.limits.iter().map(limit).collect();
                    packer.check(*place, &limits, check.peek, check.max_delay);
                }
                ShardCommand::Refund { receipt, at, charges } => {
                    packer.refund(*place, &receipt_at(receipt, *at), &charges.iter().map(charge).collect::<Vec<_>>());
                }
                ShardCommand::Settle { receipt, at, ttl, charges, actual } => {
                    let settled: Vec<_> = charges.iter().map(charge).zip(actual.iter().copied()).collect();
                    packer.settle(*place, &receipt_at(receipt, *at), *ttl, &settled);
                }
                ShardCommand::Reset { policy, key } => packer.operation(
                    *place,
                    v1::operation::Operation::Reset(v1::Reset {
                        policy: policy.0,
                        key: text(*key).to_vec().into(),
                        report: false,
                        report_total: false,
                        force: false,
                    }),
                ),
                ShardCommand::OpenSession => packer.open_session(*place),
                ShardCommand::CloseSession(session) => packer.close_session(*place, *session),
                ShardCommand::Adjust { policy, key, units, window } => {
                    packer.adjust(*place, *policy, text(*key), *units);
                    packer.supply(
                        [*window].into_iter().map(|window| quorate_core::LimitOptions { window, ..Default::default() }),
                    );
                }
                ShardCommand::Renew { receipt, charges } => {
                    packer.renew(
                        *place,
                        &receipt_at(receipt, Stamp(0)),
                        &charges.iter().map(charge).collect::<Vec<_>>(),
                    );
                }
                ShardCommand::ResetAndCount { policy, key } => packer.operation(
                    *place,
                    v1::operation::Operation::Reset(v1::Reset {
                        policy: policy.0,
                        key: text(*key).to_vec().into(),
                        report: true,
                        report_total: false,
                        force: false,
                    }),
                ),
                ShardCommand::Clear { policy, key, force, .. } => packer.reset(*place, *policy, text(*key), *force),
                ShardCommand::GeneralCheck { check, kind, options, .. } => {
                    let limits: Vec<_> = check.limits.iter().map(limit).collect();
                    match *kind {
                        CheckKind::Check => packer.check(*place, &limits, check.peek, check.max_delay),
                        CheckKind::Reserve(ttl) => packer.reserve(*place, &limits, ttl, check.max_delay),
                        CheckKind::Lease(ttl) => packer.lease(*place, &limits, ttl),
                    }
                    packer.supply(options.iter().copied());
                }
                ShardCommand::Block { policy, key, duration, .. } => {
                    packer.block(*place, *policy, text(*key), *duration)
                }
                _ => panic!("a client frame must never decode to {command:?}"),
            }
            if let Some(found) = requests.iter().find(|request| request.place == *place) {
                packer.identify(*place, found.request.clone().unwrap_or_default());
            }
        }
        let mut frame = packer.pack(head);
        // The client's leases have no longest delay, so the packer takes none, but the wire can carry one.
        for v1::Operation { place, operation } in &mut frame.operations {
            if let Some(v1::operation::Operation::Reserve(reserve)) = operation
                && let Some((_, ShardCommand::GeneralCheck { check, kind: CheckKind::Lease(_), .. })) =
                    commands.iter().find(|(at, _)| at == place)
            {
                reserve.max_delay_us = check.max_delay.map_or(0, |delay| delay.0 as u64 + 1);
            }
        }
        frame
    }
}

fn run(bytes: &[u8]) {
    let Ok(frame) = v1::Frame::decode(bytes) else { return };
    let texts = Texts::default();
    let mut described: Vec<_> = frame_commands(&frame).map(|command| (command.place, command.policies)).collect();
    let (Ok(head), Some(unpacked)) = (unpack_head(&frame), texts.unpack(&frame)) else { return };
    let places: Vec<u32> = unpacked.iter().map(|(place, _)| *place).collect();
    assert!((1..=caps::COMMANDS_PER_FRAME).contains(&places.len()));
    assert!(places.is_sorted_by(|a, b| a < b), "command positions must be strictly increasing");
    let mut hashed = Vec::new();
    let _ = unpack_commands(&frame, |policy, _| {
        hashed.push(policy);
        Ok::<_, ()>(Fingerprint::default())
    });
    let named: Vec<_> = described.iter().flat_map(|(_, policies)| policies).copied().collect();
    described.sort_by_key(|(place, _)| *place);
    let is_complete = named == hashed && described.iter().map(|(place, _)| place).eq(&places);
    assert!(is_complete, "authorization must see every command and every policy");

    for request in frame.requests.iter().filter_map(|found| found.request.as_ref()) {
        if let Ok(retention) = request.retention() {
            assert!(retention.ttl().is_some_and(|ttl| caps::REQUEST_TTL.contains(&ttl)), "{request:?}");
        }
    }

    let again = texts.pack(&head, &unpacked, &frame.requests);
    assert_eq!(again.requests.len(), frame.requests.len(), "each request ID belongs to a check of its own");
    assert_eq!(unpack_head(&again).as_ref(), Ok(&head));
    assert_eq!(texts.unpack(&again).as_ref(), Some(&unpacked));

    let entry = ShardEntry::batch(ShardVersion::FIRST, Stamp(1), [CommandList::new(head.frame, unpacked)]);
    let mut bytes = Vec::new();
    entry.encode(&mut bytes);
    assert_eq!(
        ShardEntry::decode(&bytes).as_ref(),
        Ok(&entry),
        "a valid frame must round-trip through the log encoding"
    );
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let id = FrameId { session: SessionId(3), sequence: Sequence(9), lowest_unanswered: Sequence(7) };
    let head = FrameHead { tag: 1, shard: ShardId(2), frame: Some(id), first: true, ..FrameHead::default() };
    let limit = |policy, key: &'static str, cost| LimitRef { policy: PolicyId(policy), key: key.as_bytes(), cost };
    let receipt =
        Receipt { shard: ShardId(2), index: Index(70), place: 1, stamp: Stamp(1 << 50), ..Receipt::default() };
    let charge = ChargeRef { policy: PolicyId(1), key: b"alice", cost: Cost::ONE, mark: Some(-5) };

    let mut usual = FramePacker::default();
    ["alice", "bob", "carol"].iter().zip(0..).for_each(|(key, place)| {
        usual.check(place, &[limit(1, key, Cost::ONE)], false, None);
    });
    let mut checks = FramePacker::default();
    checks.check(4, &[limit(1, "alice", Cost::ONE), limit(2, "{acme}", Cost::ZERO)], true, Some(Micros(5)));
    checks.check(2, &[limit(3, "", Cost::MAX)], false, None);
    let mut others = FramePacker::default();
    others.refund(0, &receipt, &[charge]);
    others.reserve(1, &[limit(1, "alice", Cost::ONE)], Micros(1_000_000), None);
    others.settle(2, &receipt, Micros(1_000_000), &[(charge, Cost::ZERO)]);
    others.operation(
        3,
        v1::operation::Operation::Reset(v1::Reset { policy: 1, key: b"alice".to_vec().into(), ..Default::default() }),
    );
    let (mut operations, alice) = (FramePacker::default(), [limit(1, "alice", Cost::ONE)]);
    operations.check(0, &alice, false, None);
    operations.check(1, &alice, false, None);
    operations.supply([Some(9)].into_iter().map(|limit| quorate_core::LimitOptions { limit, ..Default::default() }));
    operations.reserve(2, &alice, Micros(1_000_000), None);
    operations.supply([Some(0)].into_iter().map(|limit| quorate_core::LimitOptions { limit, ..Default::default() }));
    operations.lease(3, &alice, Micros(1_000_000));
    operations.adjust(4, PolicyId(1), b"alice", -3);
    operations.renew(5, &receipt, &[ChargeRef { mark: None, ..charge }]);
    operations.operation(
        6,
        v1::operation::Operation::Reset(v1::Reset {
            policy: 1,
            key: b"alice".to_vec().into(),
            report: true,
            report_total: false,
            force: false,
        }),
    );
    let mut clear = FramePacker::default();
    clear.reset(0, PolicyId(1), b"alice", true);
    let mut floors = FramePacker::default();
    let floor = LimitOptions { floor: Floor::from_parts(8, 300_000), ..LimitOptions::default() };
    floors.check(0, &alice, false, None);
    floors.supply([LimitOptions { window: Some(Micros(1_000_000)), ..floor }].into_iter());
    floors.reserve(1, &alice, Micros(1_000_000), None);
    floors.supply([LimitOptions { is_fixed: true, ..floor }].into_iter());
    floors.block(2, PolicyId(1), b"alice", Micros(1_000_000));
    let mut requests = FramePacker::default();
    requests.check(0, &alice, false, None);
    requests.check(1, &alice, false, None);
    requests.identify(1, v1::RequestId { id: "order-7".into(), ttl_us: Some(60_000_000), retry: true, attempt: None });
    let mut attempts = FramePacker::default();
    let attempt = Some(v1::Attempt { number: 7, moves_on: true, after_denial: true, ..v1::Attempt::default() });
    attempts.check(0, &alice, false, None);
    attempts.identify(0, v1::RequestId { id: "order-7".into(), attempt, ..v1::RequestId::default() });
    attempts.roll_back(1, &receipt, &[charge]);
    let mut session = FramePacker::default();
    session.open_session(0);
    session.close_session(1, SessionId(3));
    let without = FrameHead { frame: None, budget: Some(Micros(9)), ..head };
    vec![
        ("usual", usual.pack(&head).encode_to_vec()),
        ("checks", checks.pack(&head).encode_to_vec()),
        ("others", others.pack(&head).encode_to_vec()),
        ("operations", operations.pack(&head).encode_to_vec()),
        ("clear", clear.pack(&head).encode_to_vec()),
        ("floors", floors.pack(&head).encode_to_vec()),
        ("requests", requests.pack(&head).encode_to_vec()),
        ("attempts", attempts.pack(&head).encode_to_vec()),
        ("session", session.pack(&without).encode_to_vec()),
    ]
}
