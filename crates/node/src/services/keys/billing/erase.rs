//! Erases a key from every place that has its text.
//!
//! ```text
//!  wait until splits have left no copy ─► the key's shard ─► the audit log ─► every node's hot keys
//! ```
//!
//! Each step can be repeated. Backups need none, because each takes snapshots that cover all that was committed before it.
//!
//! Invariant: no audit entry or error of this call has the key's text.

use futures::future::join_all;
use quorate_core::{Answer, Erase, Refusal, reasons};
use quorate_proto::convert::keys::check_key;
use quorate_proto::convert::refusal_to_wire;
use quorate_proto::trailers;
use quorate_proto::v1::{self, ErrorCode, keys_call};
use tonic::Status;

use super::credit_log;
use crate::auth::{Action, Scope};
use crate::control::{ControlCommand, ControlState, ShardInfo};
use crate::services::forward::errors::{mismatch, refused};
use crate::services::forward::{Forwarder, Repeat, Served, ServiceCall, ShardLeader, UNCONFIRMED};
use crate::services::ingress::error;

impl ServiceCall {
    pub(in crate::services::keys) async fn erase(
        mut self,
        request: v1::EraseRequest,
    ) -> Result<v1::EraseResponse, Status> {
        check_key(&request.key)?;
        Box::pin(self.catch_up()).await?;
        let hash = self.hash_of(&request.key);
        if !request.dry_run {
            // This comes first, so that a caller who has to retry still learns what the key had.
            Box::pin(self.await_sweeps(hash))
                .await
                .map_err(|status| failed("cannot erase the key yet; retry shortly", &status))?;
        }
        let mut erased = Box::pin(self.erase_in_shard(&request)).await?;
        let record = v1::ErasedKey {
            id: 0,
            hash: self.state.erasure_hash(&request.key),
            at_us: self.now().0,
            principal: self.access.name().to_owned(),
            patterns: self.access.scope().patterns(),
        };
        erased.audit_entries = self.state.entries_to_erase(&record).len() as u64;
        erased.scoped = self.access.has_patterns();
        if !request.dry_run {
            let event = credit_log::Event { at: self.now(), key_hash: record.hash };
            credit_log::write_erasure(event, &self.policies_with_credits());
            let copies = Box::pin(self.erase_copies(request.key, record, describe(&erased))).await;
            erased.unreachable =
                copies.map_err(|status| failed("the key is only partly erased; erase it again", &status))?;
        }
        Ok(erased)
    }

    async fn erase_in_shard(&self, request: &v1::EraseRequest) -> Result<v1::EraseResponse, Status> {
        let written = self.write_one(&request.key, keys_call::Call::Erase(request.clone()), Some).await?;
        let result = written.change.and_then(|reply| match reply.reason.as_str() {
            trailers::NEEDS_FORCE => Err(refused(trailers::NEEDS_FORCE, reasons::ERASE_NEEDS_FORCE)),
            _ => reply.erased.ok_or_else(mismatch),
        });
        if result.is_err() && written.had_lost_attempt && !request.dry_run {
            self.access.audit(Action::KeyErase, &self.access.scope().patterns().join(" "), b"", UNCONFIRMED);
        }
        result
    }

    /// Erases `key` outside its shard, and audits the erasure with `detail`. Returns the nodes that did not answer.
    async fn erase_copies(
        &mut self,
        key: String,
        record: v1::ErasedKey,
        detail: String,
    ) -> Result<Vec<String>, Status> {
        let (hash, patterns) = (self.hash_of(&key), record.patterns.clone());
        let entry = self.access.entry(Action::KeyErase, patterns.join(" "), detail, self.now());
        if let Err(status) = self.commit(ControlCommand::EraseKey(record), &entry).await {
            self.access.queue_entry(entry);
            return Err(status);
        }
        let forget = v1::KeysCall { patterns, ..self.request(keys_call::Call::Forget(key)) };
        let (_, unreachable) = self.ask_each(self.state.nodes.keys().copied().collect(), forget).await;

        // A split may have copied the key just before it was erased.
        let swept = self.state.splits.clone();
        self.catch_up().await?;
        if self.state.splits != swept {
            Box::pin(self.await_sweeps(hash)).await?;
        }
        Ok(unreachable)
    }

    /// Waits until only its owner has keys with the ring hash `hash`. Both sides of a split start with all keys, and no
    /// command can reach the foreign ones.
    async fn await_sweeps(&mut self, hash: u64) -> Result<(), Status> {
        while self.relatives(hash).iter().any(|shard| self.state.splits.is_splitting(shard.id)) {
            self.await_layout(self.state.layout() + 1).await?;
        }
        let mut questions = Vec::new();
        for shard in self.relatives(hash) {
            if !shard.arc.contains(hash) {
                let request = self.request(keys_call::Call::Swept(hash));
                questions.push(self.ask_leader(shard.arc.start, request, Repeat::Allowed));
            }
        }
        join_all(questions).await.into_iter().try_for_each(|routed| routed.reply.map(drop))
    }

    /// Returns the shards that descend from the first owner of `hash`, including the present one.
    fn relatives(&self, hash: u64) -> Vec<&ShardInfo> {
        self.state.shards.iter().filter(|shard| self.state.original_range(shard).contains(hash)).collect()
    }
}

impl ShardLeader<'_> {
    /// Erases a key within the caller's patterns, and reports what the shard had just before.
    pub(crate) async fn erase(&self, request: &v1::EraseRequest) -> Served {
        let command = Erase::new(&self.state.ring_secret(), &self.state.table_secret(), &request.key);
        let command = command.with_force(request.force).with_patterns(&self.request.patterns);
        self.tick().await?;
        let mut erased =
            self.read(|view| view.shard.billing().erasure(view.now, &command).map_err(|it| refusal_to_wire(&it)))?;
        if !request.dry_run {
            let changed = self.submit_one(command.into()).await?;
            match changed.answer {
                Answer::Refused(Refusal::Invalid(reasons::ERASE_NEEDS_FORCE)) => {
                    return Ok(v1::KeysReply { reason: trailers::NEEDS_FORCE.to_owned(), ..Default::default() });
                }
                Answer::Refused(refusal) => return Err(refusal_to_wire(&refusal)),
                _ if !changed.is_new => erased = Default::default(),
                _ => {}
            }
        }
        Ok(v1::KeysReply { erased: Some(erased.into()), ..Default::default() })
    }

    /// Fails temporarily while the shard may hold keys with the ring hash `hash`, which another shard owns.
    pub(crate) fn ensure_swept(&self, hash: u64) -> Served {
        if self.read(|view| Ok(view.shard.inspect().has_foreign_keys() || view.shard.arc().contains(hash)))? {
            return Err(error(ErrorCode::Unavailable, "it is still dropping the keys that a split has moved"));
        }
        Ok(v1::KeysReply::default())
    }
}

impl Forwarder {
    /// Drops `key` from this node's hot keys and denials, under the policies that `patterns` cover.
    pub(crate) fn forget(&self, state: &ControlState, key: &str, patterns: &[String]) -> v1::KeysReply {
        let (scope, secret) = (Scope::new(patterns), state.table_secret());
        let policies = state.policy_defs().iter().filter(|policy| scope.covers(&policy.name));
        self.hot_keys(state).forget(&policies.map(|it| (it.id, secret.hash(it.id, key.as_bytes()))).collect());
        v1::KeysReply::default()
    }
}

fn failed(outcome: &str, cause: &Status) -> Status {
    // The rest of the message is advice about that step alone.
    let cause = cause.message().split(';').next().unwrap_or_default();
    Status::unavailable(format!("{cause}: {outcome}"))
}

/// Describes what was removed, for the audit log.
fn describe(erased: &v1::EraseResponse) -> String {
    let policies = erased.policies.iter().map(|it| match (it.used, it.balance) {
        (0, 0) => it.policy.clone(),
        (used, balance) => format!("{} (used {used}, balance {balance})", it.policy),
    });
    let plan = erased.plan.iter().map(|plan| format!("plan {plan}"));
    plan.chain(policies).collect::<Vec<_>>().join(", ")
}
