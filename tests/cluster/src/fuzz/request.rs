//! Fuzzes the pre-decode count of a protobuf message's parts, which bounds memory. The count must never be lower than
//! the number of parts that prost allocates, even if decoding fails.
//!
//! The first byte selects the message type; the rest is the message.

use prost::Message;
use quorate_proto::codec::Shaped;
use quorate_proto::v1;

use super::Target;

pub(super) const TARGET: Target = Target { name: "request", run, seeds, load: None };

const MESSAGES: &[fn(&[u8])] = &[
    holds::<v1::Frame>,
    holds::<v1::CheckRequest>,
    holds::<v1::FalsePositiveReport>,
    holds::<v1::ClusterInitRequest>,
    holds::<v1::PolicyApplyRequest>,
    holds::<v1::PolicyRemoveRequest>,
    holds::<v1::PeerRequests>,
    holds::<v1::TopologyUpdate>,
    holds::<v1::OverrideSetRequest>,
    holds::<v1::KeysCall>,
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

fn parts_in<M: Shaped>(bytes: &[u8]) -> Option<usize> {
    M::SHAPE.count(bytes, usize::MAX).map(|budget| usize::MAX - budget)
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
    vec![
        ("frame", of_kind(0, frame.encode_to_vec())),
        ("names", of_kind(5, names.encode_to_vec())),
        ("policies", of_kind(7, update.encode_to_vec())),
    ]
}
