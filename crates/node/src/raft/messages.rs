//! The wire encoding of Raft messages between nodes, version 1.
//!
//! Integers are little-endian. An optional value is preceded by a byte that is 0 or 1. Decoding checks every length
//! against the remaining input. The version comes first, because the nodes of a cluster may be one release apart.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use quorate_core::{Micros, NodeId};

use super::codec;
use super::types::{Entry, LogId, Payload, SnapshotMeta, TypeConfig, Vote, log_id};
use crate::log::{self, EntryKind};

const VERSION: u8 = 1;

/// A failure to decode a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The message has an unsupported version, so another release wrote it.
    #[error(
        "a peer sent Raft message version {0}, but this node supports {VERSION}: run the same or adjacent releases on \
        all nodes"
    )]
    Version(u8),
    /// The message is truncated or contains an invalid value.
    #[error("malformed Raft message: {0}")]
    Malformed(&'static str),
}

type Read<T> = Result<T, MessageError>;

/// A value that can be sent between nodes.
pub trait Message: Sized {
    /// Appends the value's encoding to `out`.
    fn put(&self, out: &mut BytesMut);
    /// Decodes a value from the front of `from`.
    fn read(from: &mut Bytes) -> Read<Self>;

    /// Returns the approximate encoded size in bytes, for preallocating the buffer.
    fn room(&self) -> usize {
        64
    }

    /// Encodes the value as a complete message, with the version first.
    fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.room());
        out.put_u8(VERSION);
        self.put(&mut out);
        out.freeze()
    }

    /// Decodes a complete message. Trailing bytes are ignored, so that a later release can append fields.
    fn decode(mut bytes: Bytes) -> Read<Self> {
        match u8::read(&mut bytes)? {
            VERSION => Self::read(&mut bytes),
            other => Err(MessageError::Version(other)),
        }
    }
}

impl Message for u8 {
    fn put(&self, out: &mut BytesMut) {
        out.put_u8(*self);
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        from.try_get_u8().map_err(|_| MessageError::Malformed("unexpected end of input"))
    }
}

impl Message for u64 {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64_le(*self);
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        from.try_get_u64_le().map_err(|_| MessageError::Malformed("unexpected end of input"))
    }
}

impl Message for bool {
    fn put(&self, out: &mut BytesMut) {
        out.put_u8(u8::from(*self));
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        match u8::read(from)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(MessageError::Malformed("a boolean is neither 0 nor 1")),
        }
    }
}

impl Message for Bytes {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64_le(self.len() as u64);
        out.put_slice(self);
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        let length = u64::read(from)?;
        if length > from.len() as u64 {
            return Err(MessageError::Malformed("a length exceeds the remaining input"));
        }
        Ok(from.split_to(length as usize))
    }
}

impl<T: Message> Message for Option<T> {
    fn put(&self, out: &mut BytesMut) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        if bool::read(from)? { T::read(from).map(Some) } else { Ok(None) }
    }
}

impl<T: Message> Message for Vec<T> {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64_le(self.len() as u64);
        self.iter().for_each(|item| item.put(out));
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        let count = u64::read(from)?;
        // Every item takes at least one byte, so a larger count is invalid.
        if count > from.len() as u64 {
            return Err(MessageError::Malformed("an item count exceeds the remaining input"));
        }
        (0..count).map(|_| T::read(from)).collect()
    }
}

impl Message for NodeId {
    fn put(&self, out: &mut BytesMut) {
        self.0.put(out);
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        u64::read(from).map(NodeId)
    }
}

impl Message for LogId {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64_le(self.committed_leader_id().term);
        out.put_u64_le(self.index());
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        match (u64::read(from)?, u64::read(from)?) {
            (_, u64::MAX) => Err(MessageError::Malformed("entry index out of range")),
            (term, index) => Ok(log_id(term, index)),
        }
    }
}

impl Message for Vote {
    fn put(&self, out: &mut BytesMut) {
        self.leader_id().term.put(out);
        self.leader_id().voted_for.put(out);
        self.is_committed().put(out);
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        let (term, node) = (u64::read(from)?, NodeId::read(from)?);
        Ok(if bool::read(from)? { Vote::new_committed(term, node) } else { Vote::new(term, node) })
    }
}

impl Message for SnapshotMeta {
    fn put(&self, out: &mut BytesMut) {
        // Uses the same encoding as snapshot files, with a length prefix.
        let mut bytes = Vec::new();
        codec::put_snapshot_meta(self, &mut bytes);
        Bytes::from(bytes).put(out);
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        codec::Reader(&Bytes::read(from)?).snapshot_meta().ok_or(MessageError::Malformed("invalid snapshot metadata"))
    }
}

impl Message for Entry {
    fn put(&self, out: &mut BytesMut) {
        // Uses the same kind and payload as the log, with a length prefix before the payload.
        let log::Entry { kind, payload, .. } = codec::to_log(self.clone());
        self.log_id.put(out);
        (kind as u8).put(out);
        if kind != EntryKind::Blank {
            payload.put(out);
        }
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        let log_id = LogId::read(from)?;
        let kind = EntryKind::from_number(u8::read(from)?);
        let kind = kind.ok_or(MessageError::Malformed("unknown entry kind"))?;
        let payload = match kind {
            EntryKind::Blank => Bytes::new(),
            // Copy the payload. The entry is long-lived, and a slice would keep the whole receive buffer alive.
            EntryKind::Proposal | EntryKind::Membership => Bytes::copy_from_slice(&Bytes::read(from)?),
        };
        let entry = log::Entry { id: codec::to_entry_id(log_id), kind, payload };
        codec::from_log(entry).map_err(|_| MessageError::Malformed("invalid membership"))
    }
}

impl Message for AppendEntriesRequest<TypeConfig> {
    fn put(&self, out: &mut BytesMut) {
        self.vote.put(out);
        self.prev_log_id.put(out);
        self.leader_commit.put(out);
        self.entries.put(out);
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        let (vote, prev_log_id) = (Vote::read(from)?, Option::read(from)?);
        let (leader_commit, entries) = (Option::read(from)?, Vec::read(from)?);
        Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
    }

    fn room(&self) -> usize {
        let payload = |entry: &Entry| match &entry.payload {
            Payload::Normal(proposal) => proposal.0.len(),
            Payload::Blank | Payload::Membership(_) => 0,
        };
        64 + self.entries.iter().map(|entry| 32 + payload(entry)).sum::<usize>()
    }
}

/// A follower's verdict on an append.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AppendEntriesResponse {
    /// The follower has stored all entries.
    Success,
    /// The follower has stored the entries up to this one.
    PartialSuccess(Option<LogId>),
    /// The follower lacks the entry that precedes the append.
    Conflict,
    /// The follower has a higher vote than the sender.
    HigherVote(Vote),
}

impl AppendEntriesResponse {
    /// Converts the result of `Raft::append_entries`, which accepts an append as a whole or not at all.
    pub(super) fn of(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// Returns the result of an append whose entries follow `prev` and end at `last`.
    pub(super) fn into_result(self, prev: Option<LogId>, last: Option<LogId>) -> Read<AppendResult<TypeConfig>> {
        match (self, prev) {
            (Self::Success, _) => Ok(Ok(last)),
            (Self::PartialSuccess(upto), _) => Ok(Ok(upto)),
            (Self::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (Self::Conflict, None) => Err(MessageError::Malformed("a conflict before the first entry")),
            (Self::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
        }
    }

    /// Returns true if the follower has stored all entries.
    pub fn is_success(&self) -> bool {
        *self == Self::Success
    }
}

impl Message for AppendEntriesResponse {
    fn put(&self, out: &mut BytesMut) {
        match self {
            AppendEntriesResponse::Success => 0u8.put(out),
            AppendEntriesResponse::PartialSuccess(upto) => {
                1u8.put(out);
                upto.put(out);
            }
            AppendEntriesResponse::Conflict => 2u8.put(out),
            AppendEntriesResponse::HigherVote(vote) => {
                3u8.put(out);
                vote.put(out);
            }
        }
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        match u8::read(from)? {
            0 => Ok(AppendEntriesResponse::Success),
            1 => Ok(AppendEntriesResponse::PartialSuccess(Option::read(from)?)),
            2 => Ok(AppendEntriesResponse::Conflict),
            3 => Ok(AppendEntriesResponse::HigherVote(Vote::read(from)?)),
            _ => Err(MessageError::Malformed("unknown append response kind")),
        }
    }
}

/// A follower's response to an append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The verdict.
    pub response: AppendEntriesResponse,
    /// The follower's vote timeout: how long it refuses votes after hearing from a leader. `None` if the follower does
    /// not report it.
    pub patience: Option<Micros>,
}

impl Message for Appended {
    fn put(&self, out: &mut BytesMut) {
        self.response.put(out);
        if let Some(patience) = self.patience {
            patience.0.unsigned_abs().put(out);
        }
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        let response = AppendEntriesResponse::read(from)?;
        let patience = u64::read(from).ok().and_then(|micros| i64::try_from(micros).ok());
        Ok(Appended { response, patience: patience.map(Micros) })
    }
}

/// A message of an election, followed by its sender's sync latency. A missing latency is read as zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct WithLatency<M>(pub(super) M, pub(super) Duration);

impl<M: Message> Message for WithLatency<M> {
    fn put(&self, out: &mut BytesMut) {
        self.0.put(out);
        u64::try_from(self.1.as_micros()).unwrap_or(u64::MAX).put(out);
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        Ok(WithLatency(M::read(from)?, u64::read(from).map_or(Duration::ZERO, Duration::from_micros)))
    }
}

impl Message for VoteRequest<TypeConfig> {
    fn put(&self, out: &mut BytesMut) {
        self.vote.put(out);
        self.last_log_id.put(out);
        self.leadership_transfer_from.is_some().put(out);
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        let (vote, last_log_id) = (Vote::read(from)?, Option::read(from)?);
        // The message says only that this is a transfer. The candidate's own vote marks that, and overrides no lease
        // until the receiver replaces it by the vote of the leader that made the transfer.
        Ok(VoteRequest { vote, last_log_id, leadership_transfer_from: bool::read(from)?.then_some(vote) })
    }
}

impl Message for VoteResponse<TypeConfig> {
    fn put(&self, out: &mut BytesMut) {
        self.vote.put(out);
        self.last_log_id.put(out);
        self.vote_granted.put(out);
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        let (vote, last_log_id) = (Vote::read(from)?, Option::read(from)?);
        Ok(VoteResponse { vote, last_log_id, vote_granted: bool::read(from)? })
    }
}

impl Message for TransferLeaderRequest<TypeConfig> {
    fn put(&self, out: &mut BytesMut) {
        self.from_leader().put(out);
        self.to_node_id().put(out);
        self.last_log_id().copied().put(out);
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        let (vote, to) = (Vote::read(from)?, NodeId::read(from)?);
        Ok(TransferLeaderRequest::new(vote, to, Option::read(from)?))
    }
}

impl Message for SnapshotResponse<TypeConfig> {
    fn put(&self, out: &mut BytesMut) {
        self.vote.put(out);
    }

    fn read(from: &mut Bytes) -> Read<Self> {
        Ok(SnapshotResponse::new(Vote::read(from)?))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::types::{Membership, Proposal};
    use super::*;

    /// The encoding must stay stable, because nodes of different releases exchange entries.
    #[test]
    fn entry_encoding_is_stable() {
        let node: &[u8] = b"\x01\0\0\0\x05\0\0\0\0\0\0\0";
        let voter = Membership::new_with_defaults(vec![BTreeSet::from([NodeId(5)])], []);
        let cases: [(Payload, &[&[u8]]); 3] = [
            (Payload::Blank, &[b"\0"]),
            (Payload::Normal(Proposal(Bytes::from_static(b"a batch"))), &[b"\x01\x07\0\0\0\0\0\0\0", b"a batch"]),
            (Payload::Membership(voter), &[b"\x02\x1d\0\0\0\0\0\0\0", b"\x01\x01\0\0\0", node, node]),
        ];
        for (payload, carried) in cases {
            let entry = Entry { log_id: log_id(3, 7), payload };
            let mut bytes = BytesMut::new();
            entry.put(&mut bytes);
            let log_id_bytes = b"\x03\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0";
            assert_eq!(bytes.to_vec(), [&log_id_bytes[..], &carried.concat()].concat());
            assert_eq!(Entry::read(&mut bytes.freeze()), Ok(entry));
        }
    }

    #[test]
    fn decoded_entry_does_not_retain_the_receive_buffer() {
        let payload = Payload::Normal(Proposal(Bytes::from_static(b"a batch")));
        let entry = Entry { log_id: log_id(3, 7), payload };
        let mut whole = BytesMut::zeroed(1 << 20);
        entry.put(&mut whole);
        let whole = whole.freeze();
        let read = Entry::read(&mut whole.slice(1 << 20..)).unwrap();
        assert_eq!(read, entry);
        assert!(whole.is_unique());
    }

    #[test]
    fn sync_latency_in_a_vote_request_is_compatible_with_older_releases() {
        let request = VoteRequest::<TypeConfig>::new(Vote::new(3, NodeId(2)), Some(log_id(2, 7)));
        assert_eq!(WithLatency::decode(request.encode()), Ok(WithLatency(request.clone(), Duration::ZERO)));
        let extended = WithLatency(request.clone(), Duration::from_micros(0x0102));
        assert_eq!(extended.encode(), [&request.encode()[..], b"\x02\x01\0\0\0\0\0\0"].concat());
        assert_eq!(VoteRequest::decode(extended.encode()), Ok(request));
        assert_eq!(WithLatency::decode(extended.encode()), Ok(extended));
    }

    #[test]
    fn vote_timeout_in_append_response_is_compatible_with_older_releases() {
        let response = AppendEntriesResponse::PartialSuccess(Some(log_id(3, 7)));
        let before = Appended::decode(response.encode());
        assert_eq!(before, Ok(Appended { response: response.clone(), patience: None }));
        let appended = Appended { response: response.clone(), patience: Some(Micros(700_000)) };
        assert_eq!(Appended::decode(appended.encode()), Ok(appended.clone()));
        assert_eq!(
            AppendEntriesResponse::decode(appended.encode()),
            Ok(response),
            "an older release ignores the trailing vote timeout"
        );
    }
}
