//! Keeps a delayed attempt of a change of plans, overrides, credits or blocks from undoing a later change.
//!
//! All attempts of a call have one ID, from which each key's idempotency record is derived. The first attempt of a call with
//! many keys only looks its records up, so that an import takes no memory for them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use prost::Message;
use quorate_core::reasons::Reason;
use quorate_core::{Answer, IdempotencyKey, Micros, RecordOptions, Retention, ShardCommand};
use quorate_proto::convert::refusal_to_wire;
use quorate_proto::{trailers, v1};
use sha2::{Digest as _, Sha256};
use tonic::{Request, Response, Status};

use super::{Forwarder, Served, ServiceCall, ShardLeader};
use crate::sequencer::Failure;
use crate::services::node_command::Commands;

/// The time for which a change is remembered, which is several times as long as TCP retransmits.
const CHANGE_TTL: Micros = Micros(3600 * 1_000_000);
/// The owner of the records. It is no principal, so that a caller's flood of checks does not take their memory.
const OWNER: &str = "(changes)";

/// One attempt of a call that changes plans, overrides or credits, lifts a block, or erases a key.
#[derive(Clone, Default)]
pub(crate) struct Attempt {
    /// Empty if the call needs no records.
    pub(crate) id: Bytes,
    pub(crate) is_resend: bool,
}

/// The answer to one command of an attempt.
pub(crate) struct Changed {
    pub(crate) place: usize,
    pub(crate) answer: Answer,
    /// False if another attempt has executed the command, and this is its stored answer.
    pub(crate) is_new: bool,
}

impl Forwarder {
    /// Like [`handle`](Self::handle), and tells the call which attempt `request` is.
    pub(in crate::services) async fn handle_change<Q: Message, A: Send + 'static, F>(
        self: &Arc<Self>,
        request: Request<Q>,
        handler: impl FnOnce(ServiceCall, Q) -> F,
    ) -> Result<Response<A>, Status>
    where
        F: Future<Output = Result<A, Status>> + Send + 'static,
    {
        let is_resend = request.metadata().contains_key(trailers::RESEND);
        let name = match request.metadata().get(trailers::CHANGE_ID) {
            Some(name) => Sha256::digest(name.as_bytes()),
            None => {
                let number = self.changes.fetch_add(1, Ordering::Relaxed);
                Sha256::digest(format!("{:?} {} {number}", self.cluster.me(), self.cluster.now().0))
            }
        };
        self.handle(request, |mut call, request| {
            let hash = Sha256::new_with_prefix(name).chain_update(Sha256::digest(call.access.name()));
            let id = Bytes::copy_from_slice(&hash.chain_update(request.encode_to_vec()).finalize());
            call.attempt = Attempt { id, is_resend };
            handler(call, request)
        })
        .await
    }
}

impl ShardLeader<'_> {
    /// Executes `command` unless another attempt has, and returns the first answer. A refusal becomes an error.
    pub(crate) async fn change_one(&self, command: ShardCommand) -> Served<Answer> {
        match self.submit_one(command).await?.answer {
            Answer::Refused(refusal) => Err(refusal_to_wire(&refusal)),
            answer => Ok(answer),
        }
    }

    /// Like [`change_once`](Self::change_once), for one command.
    pub(crate) async fn submit_one(&self, command: ShardCommand) -> Served<Changed> {
        let mut changes = self.change_once(vec![(0, command)]).await?;
        changes.pop().ok_or_else(|| self.forwarder.ingress.failure_to_wire(self.shard(), Failure::Unknown))
    }

    /// Executes those of `commands` that no other attempt has executed.
    pub(crate) async fn change_once(&self, mut commands: Commands) -> Served<Vec<Changed>> {
        let has_records = !self.request.change_id.is_empty();
        let mut is_stored = self.request.is_resend || commands.len() == 1;
        let mut changes = Vec::new();
        while let Some(&(last, _)) = commands.last() {
            let protect = |command: &ShardCommand| {
                if has_records { self.protect(command, is_stored) } else { command.clone() }
            };
            let mut group: Commands = commands.iter().map(|(place, command)| (*place, protect(command))).collect();
            // A stored answer comes with its first receipt, which a tick's tells from a new one.
            group.push((last + 1, ShardCommand::Tick));
            let mut results = self.submit(group).await?;
            let mut first = results.pop().map(|tick| tick.receipt.position()).unwrap_or_default();
            first.place = first.place.saturating_sub(results.len() as u32);
            for (result, command) in results.into_iter().zip(std::mem::take(&mut commands)) {
                match result.answer {
                    // A ban must work without memory for its record.
                    Answer::Refused(full) if is_stored && full.reason() == Some(Reason::RecordsFull) => {
                        commands.push(command)
                    }
                    answer => changes.push(Changed {
                        place: result.place as usize,
                        answer,
                        is_new: result.receipt.position() >= first,
                    }),
                }
            }
            is_stored = false;
        }
        Ok(changes)
    }

    fn protect(&self, command: &ShardCommand, is_stored: bool) -> ShardCommand {
        let (policy, key) = command.keys().next().expect("a change has a key");
        let hash = Sha256::new_with_prefix(&self.request.change_id).chain_update(policy.0.to_be_bytes());
        let mut hash = hash.chain_update(key.ring.to_be_bytes()).chain_update(key.table.to_be_bytes());
        // One call may change several lots of a key.
        if let ShardCommand::Credit(credit) = command {
            hash.update(v1::CreditsChangeRequest::new("", credit.change.clone()).encode_to_vec());
        }
        let hash = hash.finalize();
        let record = IdempotencyKey::new(std::array::from_fn(|at| hash[at]), [0; 16], Retention::key_for(CHANGE_TTL));
        let mut options = RecordOptions::new(OWNER);
        options.transient = !is_stored;
        command.clone().once(record).expect("a change can have a record").with_record_options(options)
    }
}
