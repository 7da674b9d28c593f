//! The places of a record on the ring, by which the halves of a split tell their records apart.

use smallvec::SmallVec;

use crate::codec::DecodeError;
use crate::command::{Idempotent, Retention, ShardCommand};
use crate::ring::HashRange;

/// The top 16 bits of each ring hash at which a record can be asked for. If there are none, it can be at any.
#[derive(Clone, Debug, Default)]
pub(super) struct Homes(SmallVec<[[u8; 2]; 8]>);

fn prefix(hash: u64) -> [u8; 2] {
    ((hash >> 48) as u16).to_be_bytes()
}

impl Homes {
    /// Returns the homes of the command's own record.
    pub(super) fn of_answer(idempotent: &Idempotent) -> Homes {
        let is_check = idempotent.command().and_then(ShardCommand::check).is_some();
        match idempotent.key().retention {
            Retention::Key => Homes::at(idempotent.options().and_then(|options| options.home)),
            _ if is_check || idempotent.is_request() => Homes::at(idempotent.anchor()),
            _ => Homes::of_correction(idempotent),
        }
    }

    /// Returns the homes of a correction, which goes to each shard that has one of the keys, or of a claim's verdict.
    pub(super) fn of_correction(idempotent: &Idempotent) -> Homes {
        match idempotent.command() {
            Some(command) => Homes::at(command.keys().map(|(_, key)| key.ring)),
            None => Homes::at(idempotent.anchor()),
        }
    }

    fn at(hashes: impl IntoIterator<Item = u64>) -> Homes {
        let mut homes = Homes(hashes.into_iter().map(prefix).collect());
        homes.0.sort_unstable();
        homes.0.dedup();
        homes
    }

    pub(super) fn are_known(&self) -> bool {
        !self.0.is_empty()
    }

    pub(super) fn overlap(&self, range: HashRange) -> bool {
        self.0.iter().any(|home| (prefix(range.start)..=prefix(range.end_inclusive)).contains(home))
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        self.0.as_flattened()
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Result<Homes, DecodeError> {
        match bytes.as_chunks() {
            (homes, []) if !homes.is_empty() => Ok(Homes(SmallVec::from_slice(homes))),
            _ => Err(DecodeError::OutOfBounds("a record's homes")),
        }
    }
}
