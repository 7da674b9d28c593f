//! Fuzzes the Raft messages between nodes. Messages must round-trip, and so must their entries through the log
//! encoding.
//!
//! The first byte selects the message type; the rest is the message.

use std::fmt::Debug;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse};
use quorate_core::NodeId;
use quorate_node::internals::raft::codec::{from_log, to_log};
use quorate_node::internals::raft::messages::{AppendEntriesResponse, Appended, Message};
use quorate_node::internals::raft::{
    Entry, Membership, Payload, Proposal, SnapshotMeta, StoredMembership, TypeConfig, Vote, log_id,
};

use super::Target;

pub(super) const TARGET: Target = Target { name: "message", run, seeds, load: None };

fn run(bytes: &[u8]) {
    let Some((kind, message)) = bytes.split_first() else { return };
    let message = Bytes::copy_from_slice(message);
    match kind {
        0 => {
            let Some(append) = assert_round_trip::<AppendEntriesRequest<TypeConfig>>(message) else { return };
            for entry in append.entries {
                let kept = from_log(to_log(entry.clone()));
                assert_eq!(kept, Ok(entry), "a received entry must round-trip through the log encoding");
            }
        }
        1 => drop(assert_round_trip::<Appended>(message)),
        2 => drop(assert_round_trip::<VoteRequest<TypeConfig>>(message)),
        3 => drop(assert_round_trip::<VoteResponse<TypeConfig>>(message)),
        4 => drop(assert_round_trip::<TransferLeaderRequest<TypeConfig>>(message)),
        5 => drop(assert_round_trip::<SnapshotResponse<TypeConfig>>(message)),
        6 => drop(assert_round_trip::<SnapshotMeta>(message)),
        _ => {}
    }
}

/// Decodes a message and asserts that it round-trips. Returns `None` if the bytes are not a valid message.
fn assert_round_trip<M: Message + Debug>(bytes: Bytes) -> Option<M> {
    let message = M::decode(bytes).ok()?;
    let written = message.encode();
    let again = M::decode(written.clone()).expect("an encoded message decodes");
    assert_eq!(format!("{again:?}"), format!("{message:?}"));
    assert_eq!(again.encode(), written);
    Some(message)
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let vote = Vote::new_committed(4, NodeId(2));
    let nodes = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<std::collections::BTreeSet<_>>();
    let membership = Membership::new_with_defaults(vec![nodes(&[1, 2, 3]), nodes(&[2, 3, 4])], nodes(&[9]));
    let last = Some(log_id(3, 70));
    let entry = |index, payload| Entry { log_id: log_id(4, index), payload };
    let entries = vec![
        entry(71, Payload::Blank),
        entry(72, Payload::Normal(Proposal(Bytes::from_static(b"a batch")))),
        entry(73, Payload::Membership(membership.clone())),
    ];
    let append = AppendEntriesRequest::<TypeConfig> { vote, prev_log_id: last, entries, leader_commit: last };
    let asked = VoteRequest::<TypeConfig> { vote, last_log_id: last, leadership_transfer_from: Some(vote) };
    let answered = VoteResponse::<TypeConfig> { vote, last_log_id: last, vote_granted: true };
    let meta = SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, membership) };
    let of_kind = |kind: u8, message: Bytes| [&[kind][..], &message].concat();
    vec![
        ("append", of_kind(0, append.encode())),
        ("appended", of_kind(1, AppendEntriesResponse::PartialSuccess(last).encode())),
        ("refused", of_kind(1, AppendEntriesResponse::HigherVote(vote).encode())),
        ("vote", of_kind(2, asked.encode())),
        ("voted", of_kind(3, answered.encode())),
        ("transfer", of_kind(4, TransferLeaderRequest::<TypeConfig>::new(vote, NodeId(3), last).encode())),
        ("installed", of_kind(5, SnapshotResponse::<TypeConfig>::new(vote).encode())),
        ("meta", of_kind(6, meta.encode())),
    ]
}
