//! Quorate's encodings of openraft's types, for the log, snapshots and the wire. openraft's serde support is not used,
//! because its types may change while these bytes must stay stable.
//!
//! A membership starts with its format version. All numbers are little-endian and of fixed width.

use bytes::Bytes;

use super::types::{Entry, LogId, Membership, Payload, Proposal, SnapshotMeta, StoredMembership, log_id};
use crate::log;

/// A decoding failure. The field names the value that could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode {0}: the data is corrupt, or was written by a newer version of quorated")]
pub struct CodecError(pub &'static str);

/// Decodes values from the front of a byte slice. Each method returns `None` if the input is too short or invalid.
#[derive(Debug)]
pub(crate) struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    /// Reads a byte.
    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.take().map(|[byte]| byte)
    }

    /// Reads a 64-bit integer.
    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    /// Reads an optional log ID.
    pub(crate) fn log_id(&mut self) -> Option<Option<LogId>> {
        match self.u8()? {
            0 => Some(None),
            // Reject the maximum index, so that computing the next index cannot overflow.
            1 => match (self.u64()?, self.u64()?) {
                (_, u64::MAX) => None,
                (term, index) => Some(Some(log_id(term, index))),
            },
            _ => None,
        }
    }

    /// Reads a membership.
    pub(crate) fn membership(&mut self) -> Option<Membership> {
        log::membership::decode(&mut self.0)
    }

    /// Reads a membership and the ID of the entry that set it.
    pub(crate) fn stored_membership(&mut self) -> Option<StoredMembership> {
        Some(StoredMembership::new(self.log_id()?, self.membership()?))
    }

    /// Reads a snapshot's metadata.
    pub(crate) fn snapshot_meta(&mut self) -> Option<SnapshotMeta> {
        Some(SnapshotMeta { last_log_id: self.log_id()?, last_membership: self.stored_membership()? })
    }
}

/// Appends the encoding of an optional log ID.
pub(crate) fn put_log_id(id: Option<LogId>, into: &mut Vec<u8>) {
    into.push(id.is_some().into());
    if let Some(id) = id {
        into.extend_from_slice(&id.leader_id.term.to_le_bytes());
        into.extend_from_slice(&id.index.to_le_bytes());
    }
}

/// Appends the encoding of a membership.
pub(crate) fn put_membership(membership: &Membership, into: &mut Vec<u8>) {
    log::membership::encode(membership, into);
}

/// Appends the encoding of a membership and of the ID of the entry that set it.
pub(crate) fn put_stored_membership(stored: &StoredMembership, into: &mut Vec<u8>) {
    put_log_id(*stored.log_id(), into);
    put_membership(stored.membership(), into);
}

/// Appends the encoding of a snapshot's metadata.
pub(crate) fn put_snapshot_meta(meta: &SnapshotMeta, into: &mut Vec<u8>) {
    put_log_id(meta.last_log_id, into);
    put_stored_membership(&meta.last_membership, into);
}

/// Converts an openraft entry to the log's representation.
pub fn to_log(entry: Entry) -> log::Entry {
    let (kind, payload) = match entry.payload {
        Payload::Blank => (log::EntryKind::Blank, Bytes::new()),
        Payload::Normal(Proposal(bytes)) => (log::EntryKind::Proposal, bytes),
        Payload::Membership(membership) => {
            let mut bytes = Vec::new();
            put_membership(&membership, &mut bytes);
            (log::EntryKind::Membership, bytes.into())
        }
    };
    log::Entry { id: to_entry_id(entry.log_id), kind, payload }
}

/// Converts an entry from the log's representation to openraft's.
///
/// # Errors
/// Fails if the entry holds a membership that cannot be decoded.
pub fn from_log(entry: log::Entry) -> Result<Entry, CodecError> {
    let payload = match entry.kind {
        log::EntryKind::Blank => Payload::Blank,
        log::EntryKind::Proposal => Payload::Normal(Proposal(entry.payload)),
        log::EntryKind::Membership => {
            Payload::Membership(Reader(&entry.payload).membership().ok_or(CodecError("a membership"))?)
        }
    };
    Ok(Entry { log_id: from_entry_id(entry.id), payload })
}

/// Converts an openraft log ID to the log's representation.
pub(crate) fn to_entry_id(id: LogId) -> log::EntryId {
    log::EntryId::new(id.leader_id.term, id.index)
}

/// Converts an entry ID from the log's representation to openraft's.
pub(crate) fn from_entry_id(id: log::EntryId) -> LogId {
    log_id(id.term.0, id.index.0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_core::NodeId;

    use super::*;

    #[test]
    fn snapshot_meta_and_membership_entries_round_trip() {
        let ids = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect::<BTreeSet<_>>();
        let memberships = [
            Membership::default(),
            Membership::new_with_defaults(vec![ids(&[1, 2, 3])], []),
            Membership::new_with_defaults(vec![ids(&[1, 2, 3]), ids(&[3, 4, 5])], ids(&[9])),
        ];
        for membership in memberships {
            for id in [None, Some(log_id(3, 70))] {
                let meta =
                    SnapshotMeta { last_log_id: id, last_membership: StoredMembership::new(id, membership.clone()) };
                let mut bytes = Vec::new();
                put_snapshot_meta(&meta, &mut bytes);
                let mut reader = Reader(&bytes);
                assert_eq!(reader.snapshot_meta(), Some(meta));
                assert!(reader.0.is_empty());
                (0..bytes.len()).for_each(|len| assert_eq!(Reader(&bytes[..len]).snapshot_meta(), None));
            }
            let entry = Entry { log_id: log_id(1, 2), payload: Payload::Membership(membership) };
            assert_eq!(from_log(to_log(entry.clone())), Ok(entry));
        }
    }

    #[test]
    fn membership_with_a_newer_version_is_rejected() {
        let mut bytes = Vec::new();
        put_membership(&Membership::default(), &mut bytes);
        bytes[0] += 1;
        assert_eq!(Reader(&bytes).membership(), None);
    }
}
