//! Makes one change to each of many keys, in the shards that own them, and audits the changes.

use std::collections::BTreeMap;

use futures::future::join_all;
use quorate_core::ShardId;
use quorate_proto::v1::{self, ErrorCode};
use tonic::Status;

use crate::auth::Action;
use crate::caps;
use crate::services::forward::errors::{mismatch, refusal};
use crate::services::forward::{Repeat, ServiceCall, UNCONFIRMED};

/// A request with changes that are safe to repeat.
pub(super) trait Batch {
    /// The result of one change.
    type Change: Clone;
    /// The changes' name in messages, in the plural.
    const NOUN: &str;

    fn keys(&self) -> Vec<&str>;

    /// Returns the request for the changes at `indexes`.
    fn part(&self, indexes: &[usize]) -> v1::keys_call::Call;

    /// Returns the outcome of the `nth` change of a part.
    fn outcome(reply: &v1::KeysReply, nth: usize) -> Option<Result<Self::Change, &v1::Error>>;
}

/// The outcome of one change.
#[derive(Clone)]
pub(super) struct Written<T> {
    pub(super) change: Result<T, Status>,
    /// True if an attempt that got no answer may have made the change.
    pub(super) had_lost_attempt: bool,
}

/// A change to audit.
pub(super) struct Audited<'a> {
    /// The policy or plan.
    pub(super) target: &'a str,
    pub(super) key: &'a str,
    pub(super) detail: String,
    pub(super) is_confirmed: bool,
}

/// Returns the changes, or the first failure, which says how many changes were made.
pub(super) fn all_or_error<B: Batch>(
    written: Vec<Written<B::Change>>,
    is_dry_run: bool,
) -> Result<Vec<B::Change>, Status> {
    let (count, done) = (written.len(), written.iter().filter(|one| one.change.is_ok()).count());
    written.into_iter().map(|one| one.change).collect::<Result<_, _>>().map_err(|status| {
        if done == 0 || is_dry_run {
            return status;
        }
        Status::new(status.code(), format!("only {done} of {count} {} were changed: {}", B::NOUN, status.message()))
    })
}

impl ServiceCall {
    /// Sends each shard its part of `batch`, and follows splits.
    pub(super) async fn write<B: Batch>(&mut self, batch: &B) -> Result<Vec<Written<B::Change>>, Status> {
        self.confirm_caller().await?;
        let mut written = vec![Written { change: Err(mismatch()), had_lost_attempt: false }; batch.keys().len()];
        let mut unsent: Vec<usize> = (0..written.len()).collect();
        loop {
            let mut moved = Vec::new();
            while !unsent.is_empty() {
                moved.extend(self.send_parts(batch, &mut unsent, &mut written).await?);
            }
            unsent = moved;
            if unsent.is_empty() || self.await_layout(self.state.layout() + 1).await.is_err() {
                return Ok(written);
            }
        }
    }

    /// Like [`write`](Self::write), for a `call` that changes only `key`. `take` finds the result in the reply.
    pub(super) async fn write_one<T>(
        &self,
        key: &str,
        call: v1::keys_call::Call,
        take: fn(v1::KeysReply) -> Option<T>,
    ) -> Result<Written<T>, Status> {
        self.confirm_caller().await?;
        let request = self.change_request(call);
        let routed = Box::pin(self.ask_leader(self.hash_of(key), request, Repeat::Allowed)).await;
        let change = routed.reply.and_then(|reply| take(reply).ok_or_else(mismatch));
        Ok(Written { change, had_lost_attempt: routed.had_lost_attempt })
    }

    /// Sends each shard its next part of the changes at the indexes `unsent`, and leaves the others there. Returns the indexes of those that a split has moved.
    async fn send_parts<B: Batch>(
        &self,
        batch: &B,
        unsent: &mut Vec<usize>,
        written: &mut [Written<B::Change>],
    ) -> Result<Vec<usize>, Status> {
        let (keys, mut by_shard) = (batch.keys(), BTreeMap::<ShardId, Vec<usize>>::new());
        for at in std::mem::take(unsent) {
            let part = by_shard.entry(self.shard_of(keys[at])?.id).or_default();
            if part.len() < caps::CHANGES_PER_ENTRY { part.push(at) } else { unsent.push(at) }
        }
        let calls = by_shard.values().map(|indexes| {
            let mut request = self.change_request(batch.part(indexes));
            request.is_resend |= indexes.iter().any(|at| written[*at].had_lost_attempt);
            self.ask_leader(self.hash_of(keys[indexes[0]]), request, Repeat::Allowed)
        });
        let mut moved = Vec::new();
        for (indexes, routed) in by_shard.values().zip(join_all(calls).await) {
            for (nth, &at) in indexes.iter().enumerate() {
                written[at].had_lost_attempt |= routed.had_lost_attempt;
                let reply = routed.reply.as_ref().map_err(Status::clone);
                written[at].change = reply.and_then(|reply| match B::outcome(reply, nth).ok_or_else(mismatch)? {
                    Err(error) if error.code() == ErrorCode::WrongShard => {
                        moved.push(at);
                        Err(Status::unavailable("the key's shard is being split; retry"))
                    }
                    outcome => outcome.map_err(refusal),
                });
            }
        }
        Ok(moved)
    }

    fn change_request(&self, call: v1::keys_call::Call) -> v1::KeysCall {
        let (change_id, is_resend) = (self.attempt.id.clone(), self.attempt.is_resend);
        debug_assert!(
            !change_id.is_empty() || matches!(call, v1::keys_call::Call::Revision(_) | v1::keys_call::Call::Wallets(_)),
            "use `handle_change`"
        );
        v1::KeysCall { patterns: self.access.scope().patterns(), change_id, is_resend, ..self.request(call) }
    }

    pub(super) fn audit_changes<'a>(&self, action: Action, changes: impl IntoIterator<Item = Audited<'a>>) {
        let mut by_target: BTreeMap<&str, Vec<Audited<'_>>> = BTreeMap::new();
        changes.into_iter().for_each(|change| by_target.entry(change.target).or_default().push(change));
        let note = |detail: String, is_confirmed: bool| match (is_confirmed, detail.is_empty()) {
            (true, _) => detail,
            (false, true) => UNCONFIRMED.to_owned(),
            (false, false) => format!("{UNCONFIRMED}; {detail}"),
        };
        for (target, changed) in by_target {
            // A large file must not push everything else out of the bounded audit log.
            if changed.len() > caps::OVERRIDES_AUDITED_SINGLY {
                let is_confirmed = changed.iter().all(|change| change.is_confirmed);
                self.access.audit(action, target, b"", &note(format!("{} keys", changed.len()), is_confirmed));
                continue;
            }
            for change in changed {
                self.access.audit(action, target, change.key.as_bytes(), &note(change.detail, change.is_confirmed));
            }
        }
    }
}
