//! Derives the record of a request ID, in the same way for a call of `Requests` and for a check in a frame.
//!
//! The hashes name stored records, so they must never change.

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use prost::Message;
use quorate_core::key::route;
use quorate_core::{
    Answer, CommandResult, IdempotencyKey, PolicyDefs, Receipt, RecordOptions, Shard, ShardCommand, TableSecret,
};
use quorate_proto::convert::Malformed;
use quorate_proto::convert::limits::content_of;
use quorate_proto::v1::{self, ErrorCode};
use siphasher::sip128::{Hasher128 as _, SipHasher13};

use super::ingress::error;
use super::node_command::Commands;

/// The name of a check in the digest of its content.
pub(super) const CHECK: &str = "Check";

/// The principal that request IDs belong to.
#[derive(Clone, Copy)]
pub(super) struct Requester<'a> {
    pub(super) principal: &'a str,
    pub(super) secret: TableSecret,
}

impl Requester<'_> {
    /// Returns the record of `request`, whose first limit has `first_key`.
    pub(super) fn record(
        self,
        request: &v1::RequestId,
        first_key: &str,
        method: &str,
        content: &impl Message,
    ) -> Result<IdempotencyKey, Malformed> {
        let id =
            self.hash(&[b"request ID", self.principal.as_bytes(), route(first_key.as_bytes()), request.id.as_bytes()]);
        let digest = self.hash(&[b"request", method.as_bytes(), &content.encode_to_vec()]);
        Ok(IdempotencyKey::new(id, digest, request.retention()?))
    }

    fn hash(self, parts: &[&[u8]]) -> [u8; 16] {
        let mut hasher = SipHasher13::new_with_key(&self.secret.0);
        for part in parts {
            hasher.write(&(part.len() as u64).to_le_bytes());
            hasher.write(part);
        }
        hasher.finish128().as_bytes()
    }

    /// Puts the checks of a frame that have `requests` under their records. `texts` has the keys by their table hashes.
    pub(super) fn wrap(
        self,
        requests: &[v1::FrameRequest],
        commands: &mut Commands,
        texts: &BTreeMap<u64, &[u8]>,
        policies: &PolicyDefs,
    ) -> Result<(), v1::Error> {
        let unsuitable = || {
            let problem = "requests: expected a check that is no peek, and whose keys are text and have one route";
            error(ErrorCode::Invalid, problem)
        };
        let mut options = RecordOptions::new(self.principal);
        for v1::FrameRequest { place, request } in requests {
            let at = commands.binary_search_by_key(place, |(place, _)| *place).map_err(|_| unsuitable())?;
            let command = std::mem::replace(&mut commands[at].1, ShardCommand::Tick);
            let (request, content) =
                request.as_ref().zip(content_of(&command, texts, policies)).ok_or_else(unsuitable)?;
            let record = self.record(request, &content.limits[0].key, CHECK, &content);
            let record = record.map_err(|problem| error(ErrorCode::Invalid, problem.to_string()))?;
            options.skips_denial = !request.retry;
            options.attempt = request.hold();
            commands[at].1 = command.once(record).ok_or_else(unsuitable)?.with_record_options(options.clone());
        }
        Ok(())
    }
}

/// Returns the answers to a frame of nothing but repeats, on its first transmission. A resent frame may have stored the
/// records itself, and gets its session's answers.
///
/// This needs neither a commit nor the leader lease: a refusal changes nothing, and sends the caller to `Requests`.
pub(super) fn refuse_repeats(shard: &Shard, commands: &Commands) -> Option<Vec<CommandResult>> {
    let receipt = Receipt { shard: shard.id(), ..Receipt::default() };
    let refuse = |(place, command): &(u32, ShardCommand)| {
        Some(CommandResult {
            place: *place,
            receipt,
            answer: Answer::Refused(shard.stored_answers().refusal_of_repeat(command)?),
        })
    };
    commands.iter().map(refuse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_a_record_never_change() {
        let request = v1::RequestId { id: "r".into(), ..Default::default() };
        let limits = vec![v1::CallerLimit::new("api".into(), "{acme}/7".into(), Some(1), Default::default())];
        let content = v1::LimitsCheckRequest { limits, ..Default::default() };
        let requester = Requester { principal: "token:shop", secret: TableSecret([7; 16]) };
        let record = requester.record(&request, "{acme}/7", CHECK, &content).unwrap();
        assert_eq!(
            [record.id, record.digest].map(u128::from_le_bytes),
            [0x1d4b0cffd0823092f2a95b77977ef79, 0x96130c5f630b059630bb1f88fb8ce975]
        );
    }
}
