//! Fuzzes the pre-decode count of a protobuf message's parts, which bounds memory. The count must never be lower than
//! the number of parts that prost allocates, even if decoding fails. The changes of plans and credits that nodes forward
//! must also round-trip through the types of the core, and their commands through the log.
//!
//! The first byte selects the message type; the rest is the message.

use prost::Message;
use quorate_core::{
    Anchor, Assignment, ChangeTime, CommandList, Cost, CreditChange, NextPlan, PlanChange, PlanSync, PolicyId,
    Revision, ShardEntry, ShardVersion, Stamp,
};
use quorate_node::internals::services::fuzzing::forwarded_commands;
use quorate_proto::codec::Shaped;
use quorate_proto::convert::{FrameHead, FramePacker, LimitRef, plan_change_from_wire, plan_change_to_wire};
use quorate_proto::v1;
use quorate_proto::v1::idempotency_record::Retention;
use quorate_proto::v1::keys_call::Call;
use quorate_proto::v1::node_command::Command;
use quorate_proto::v1::record_options::Attempt;

use super::Target;

pub(super) const TARGET: Target = Target { name: "request", run, seeds, load: None };

const MESSAGES: &[fn(&[u8])] = &[
    holds::<v1::Frame>,
    holds::<v1::LimitsCheckRequest>,
    holds::<v1::FalsePositiveReport>,
    holds::<v1::ClusterInitRequest>,
    holds::<v1::PolicyApplyRequest>,
    holds::<v1::PolicyRemoveRequest>,
    holds::<v1::PeerRequests>,
    holds::<v1::TopologyUpdate>,
    holds::<v1::OverrideSetRequest>,
    keys_call,
];

fn run(bytes: &[u8]) {
    let Some((kind, message)) = bytes.split_first() else { return };
    if let Some(holds) = MESSAGES.get(usize::from(*kind)) {
        holds(message);
    }
}

fn holds<M: Message + Default + Shaped>(bytes: &[u8]) {
    let Some(parts) = parts_in::<M>(bytes) else { return };
    assert!(2 * parts <= bytes.len(), "each part takes at least two bytes, so short messages need no count");
    let mut message = M::default();
    let read = message.merge(bytes);
    let made = parts_in::<M>(&message.encode_to_vec()).expect("what prost writes can be counted");
    // A failed decode may leave one partly built element behind.
    assert!(made <= parts + usize::from(read.is_err()), "{made} parts were made, and {parts} counted: {read:?}");
}

fn keys_call(bytes: &[u8]) {
    holds::<v1::KeysCall>(bytes);
    let Ok(message) = v1::KeysCall::decode(bytes) else { return };
    match message.call {
        Some(Call::Credit(request)) => {
            let Ok(change) = request.change() else { return };
            assert_eq!(v1::CreditsChangeRequest::new(&request.policy, change.clone()).change(), Ok(change));
        }
        Some(Call::SyncPlan(request)) => {
            let Ok(sync) = request.sync() else { return };
            assert_eq!(v1::PlanSyncRequest::new(&request.key, sync.clone()).sync(), Ok(sync));
        }
        Some(Call::Change(request)) => {
            for change in request.changes.iter().flat_map(plan_change_from_wire) {
                assert_eq!(plan_change_from_wire(&plan_change_to_wire(&change)), Ok(change));
            }
        }
        Some(Call::Command(command)) => {
            let Some(commands) = forwarded_commands(&command, message.ring_hash) else { return };
            let entry = ShardEntry::batch(ShardVersion::NEWEST, Stamp(1), [CommandList::new(None, commands)]);
            let mut bytes = Vec::new();
            entry.encode(&mut bytes);
            assert_eq!(ShardEntry::decode(&bytes).as_ref(), Ok(&entry), "every replica must read what the leader logs");
        }
        _ => {}
    }
}

fn parts_in<M: Shaped>(bytes: &[u8]) -> Option<usize> {
    M::SHAPE.count(bytes, usize::MAX).map(|budget| usize::MAX - budget)
}

/// Returns a valid call that executes `command` under a record.
fn recorded(command: Option<Command>, retention: Retention) -> Call {
    attempted(command, retention, None)
}

fn attempted(command: Option<Command>, retention: Retention, attempt: Option<Attempt>) -> Call {
    let record =
        v1::IdempotencyRecord { id: vec![1; 16].into(), digest: vec![2; 16].into(), retention: Some(retention) };
    let options = v1::RecordOptions {
        owner: "team".into(),
        layout: 1,
        reserve_us: Some(1_000_000),
        attempt,
        ..Default::default()
    };
    let command = v1::NodeCommand { record: Some(record), command, options: Some(options), ..Default::default() };
    assert!(forwarded_commands(&command, None).is_some(), "{command:?}");
    Call::Command(command)
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let of_kind = |kind: u8, message: Vec<u8>| [&[kind][..], &message].concat();
    let refund = v1::Refund { receipt: Some(v1::Receipt::default()), charges: vec![v1::Charge::default(); 3] };
    let operation = v1::Operation { place: 300, operation: Some(v1::operation::Operation::Refund(refund)) };
    let frame = v1::Frame { keys: vec![b'k'; 9].into(), operations: vec![operation; 2], ..v1::Frame::default() };
    let names =
        v1::PolicyRemoveRequest { names: vec![String::new(), "a".into()], expected_version: 1, discard_credits: false };
    let set = v1::PolicySet { version: 1, policies: vec![v1::Policy { id: 1, ..v1::Policy::default() }; 2] };
    let update = v1::TopologyUpdate { epoch: 1, policies: Some(set), ..v1::TopologyUpdate::default() };
    let forwarded = |call: Call| {
        let message = v1::KeysCall { shard: 1, call: Some(call), patterns: vec!["a*".into()], ..Default::default() };
        of_kind(9, message.encode_to_vec())
    };
    let anchor = Anchor::new(7_200, true);
    let lot = CreditChange::add("acme", "order-7", 100).expires(Stamp(1 << 50));
    let void = CreditChange::partial_void("acme", "order-7", 40);
    let revision: Revision = "01".repeat(16).parse().expect("a revision has 32 digits");
    let next = NextPlan::new(Some("free"), Stamp(1 << 50)).with_anchor(anchor);
    let sync = PlanSync::new(Some("pro")).with_anchor(anchor).with_next(next).with_revision(revision);
    let change = PlanChange::assign(Assignment::new("acme", "pro").with_anchor(anchor));
    let changes = vec![plan_change_to_wire(&change.with_at(ChangeTime::PeriodEnd).with_as_of(Stamp(1 << 50)))];
    let charges = vec![v1::HashedCharge { policy: 1, cost: 3, ..Default::default() }];
    let grant = v1::Grant { receipt: Some(v1::Receipt::default()), charges };
    let settlement = v1::Settlement { grant: Some(grant.clone()), ttl_us: 1_000_000, actual: vec![2], fixed: 0 };
    let mut packer = FramePacker::default();
    packer.check(0, &[LimitRef { policy: PolicyId(1), key: b"acme", cost: Cost::ONE }], false, None);
    let check = packer.pack(&FrameHead::default());
    vec![
        ("claim", forwarded(recorded(None, Retention::KeyForUs(600_000_000)))),
        ("check", forwarded(recorded(Some(Command::Frame(check)), Retention::KeyUntilUs(1 << 50)))),
        ("give-up", forwarded(attempted(None, Retention::KeyForUs(600_000_000), Some(Attempt::GivesUp(7))))),
        ("refund", forwarded(recorded(Some(Command::Refund(grant)), Retention::HandleUntilUs(1 << 50)))),
        ("settle", forwarded(recorded(Some(Command::Settle(settlement)), Retention::HandleUntilUs(1 << 50)))),
        ("credit", forwarded(Call::Credit(v1::CreditsChangeRequest::new("api", lot)))),
        ("partial-void", forwarded(Call::Credit(v1::CreditsChangeRequest::new("api", void)))),
        ("sync", forwarded(Call::SyncPlan(v1::PlanSyncRequest::new("acme", sync)))),
        ("change", forwarded(Call::Change(v1::PlanChangeRequest { changes, ..Default::default() }))),
        ("erase", forwarded(Call::Erase(v1::EraseRequest { key: "acme".into(), ..Default::default() }))),
        ("frame", of_kind(0, frame.encode_to_vec())),
        ("names", of_kind(5, names.encode_to_vec())),
        ("policies", of_kind(7, update.encode_to_vec())),
    ]
}
