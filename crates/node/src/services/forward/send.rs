//! Sends one command to the leader of a shard, and decodes its answer.

use quorate_core::{Answer, HashRange, IdempotencyKey, Micros, Receipt, Retention, Stamp};
use quorate_proto::convert::limits::tightest;
use quorate_proto::convert::{FrameHead, FramePacker, Outcome, unpack_answer};
use quorate_proto::v1::node_command::Command;
use quorate_proto::v1::record_options::{Attempt, Class};
use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use super::ServiceCall;
use super::errors::{DIVIDED, charged, may_have_charged, mismatch, refusal, refused};
use super::remainder::{first_hash, outside};
use super::route::{Repeat, Routed};
use crate::auth::Action;
use crate::services::node_command::{range_from_wire, record_to_wire};

/// The audit log's note on a change that was sent but not confirmed.
pub(crate) const UNCONFIRMED: &str = "not confirmed, but possibly applied";

/// The protection of a command against being executed twice.
#[derive(Clone, Copy)]
pub(crate) enum RetrySafety {
    /// The shard stores the answer under this record.
    Deduplicated(IdempotencyKey),
    /// The same, for a record whose end is a reading of the cluster clock, and not a time of a shard.
    DeduplicatedByClock(IdempotencyKey),
    /// Executing the command twice does no harm.
    Idempotent,
    /// The command is not sent again if its outcome is unknown.
    AtMostOnce,
}

/// The ways in which a command saves the memory that denied calls take. The default stores every answer.
#[derive(Clone, Copy, Default)]
pub(crate) struct Denials {
    /// A denial is not stored, unless the command has to be resent.
    pub(crate) skip: bool,
    /// The command is refused while denials have used their quota, because another shard may deny the call.
    pub(crate) provisional: bool,
}

/// One command for a shard.
#[derive(Clone)]
pub(crate) struct Outgoing {
    /// If `None`, the record in `safety` is only claimed.
    command: Option<Command>,
    safety: RetrySafety,
    options: v1::RecordOptions,
    permits: Vec<v1::HashedCharge>,
    state_of: Option<v1::Receipt>,
}

/// The state of a command's record, as its shard's leader has read it after the command.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecordState {
    /// The shard's time.
    pub(crate) now: Stamp,
    /// Whether all holders have given up the request ID.
    pub(crate) is_abandoned: bool,
}

/// A shard's answer to one command.
#[derive(Clone, Debug)]
pub(crate) struct Executed<A = Answer> {
    pub(crate) receipt: Receipt,
    pub(crate) answer: A,
    /// Whether the answer was stored by an earlier execution.
    pub(crate) replayed: bool,
    /// The indexes of the limits whose permits a replayed grant no longer holds.
    pub(crate) lost_permits: Vec<u32>,
    /// Whether the shard's policies have other concurrency limits than those that the command listed.
    pub(crate) has_other_permits: bool,
    /// The layout with which a claim was first made.
    pub(crate) layout: u32,
    /// The time at which a replayed claim or grant expires, if the leader reports it.
    pub(crate) claim_until: Option<Stamp>,
    /// The correction of a replayed grant, if the leader reports it.
    pub(crate) grant_state: Option<Box<v1::GrantState>>,
    /// The tightest limit after a settlement.
    pub(crate) allowance: Option<v1::Allowance>,
    pub(crate) record: RecordState,
    /// The range that the shard owned when it executed the command.
    range: HashRange,
    /// The range that it owns now.
    pub(crate) owned_now: HashRange,
}

impl Outgoing {
    pub(crate) fn new(command: Command, safety: RetrySafety) -> Outgoing {
        Outgoing { command: Some(command), safety, options: Default::default(), permits: Vec::new(), state_of: None }
    }

    /// Binds the record's ID to its digest, and executes nothing.
    pub(crate) fn claim(record: IdempotencyKey) -> Outgoing {
        let (options, permits) = Default::default();
        Outgoing { command: None, safety: RetrySafety::Deduplicated(record), options, permits, state_of: None }
    }

    /// Only finds out whether the record exists: if it does, the answer is replayed.
    pub(crate) fn look_up(record: IdempotencyKey) -> Outgoing {
        Outgoing { options: v1::RecordOptions { transient: true, ..Default::default() }, ..Outgoing::claim(record) }
    }

    /// Only asks for the state of the grant with this `receipt`. It goes through the log, so the shard's time is current.
    pub(crate) fn state_of(receipt: Option<v1::Receipt>) -> Outgoing {
        Outgoing { state_of: receipt, ..Outgoing::look_up(IdempotencyKey::new([0; 16], [0; 16], Retention::Key)) }
    }

    /// Makes a grant or a claim reserve the record of its correction, if that may come within a `lifetime`.
    pub(crate) fn reserving(mut self, lifetime: Option<Micros>) -> Outgoing {
        self.options.reserve_us = lifetime.map(|lifetime| lifetime.0);
        self
    }

    /// Makes the command the one correction of the grant or claim with this `receipt`.
    pub(crate) fn following(mut self, receipt: Option<v1::Receipt>) -> Outgoing {
        self.options.follows = receipt;
        self
    }

    pub(crate) fn with_denials(mut self, denials: Denials) -> Outgoing {
        (self.options.skips_denial, self.options.provisional) = (denials.skip, denials.provisional);
        self
    }

    /// Sets the command's effect on the attempts of its request ID.
    pub(crate) fn with_attempt(mut self, attempt: Option<Attempt>) -> Outgoing {
        self.options.attempt = attempt;
        self
    }

    /// Makes the record count against the quota of `class`.
    pub(crate) fn in_class(mut self, class: Class) -> Outgoing {
        self.options.set_class(class);
        self
    }

    /// Names the keys whose permits must still count if a grant is replayed.
    pub(crate) fn with_permits(self, permits: Vec<v1::HashedCharge>) -> Outgoing {
        Outgoing { permits, ..self }
    }
}

impl Executed {
    /// Replaces the answer by what `select` finds in it. Fails if the answer is of another kind.
    pub(crate) fn narrow<A>(self, select: impl FnOnce(Answer) -> Option<A>) -> Result<Executed<A>, Status> {
        let Executed {
            receipt,
            answer,
            replayed,
            lost_permits,
            has_other_permits,
            layout,
            claim_until,
            grant_state,
            allowance,
            record,
            range,
            owned_now,
        } = self;
        let answer = select(answer).ok_or_else(|| charged(mismatch(), true))?;
        Ok(Executed {
            receipt,
            answer,
            replayed,
            lost_permits,
            has_other_permits,
            layout,
            claim_until,
            grant_state,
            allowance,
            record,
            range,
            owned_now,
        })
    }
}

impl ServiceCall {
    /// Returns the only command of `packer`, as a frame without a shard.
    pub(crate) fn frame(&self, packer: FramePacker) -> Command {
        let (epoch, policy_version) = (self.state.epoch, self.state.policy_defs().version());
        Command::Frame(packer.pack(&FrameHead { epoch, policy_version, ..FrameHead::default() }))
    }

    /// Executes a command on the shard that owns `hash`. An error is marked if the command may have been executed.
    pub(crate) async fn send(&self, hash: u64, outgoing: Outgoing) -> Result<Executed, Status> {
        let Outgoing { command, safety, options, permits, state_of } = outgoing;
        let layout = self.state.layout();
        let ends_by_cluster_clock = matches!(safety, RetrySafety::DeduplicatedByClock(_));
        let options =
            Some(v1::RecordOptions { owner: self.access.name().to_owned(), layout, ends_by_cluster_clock, ..options });
        let (record, repeat) = match safety {
            RetrySafety::Deduplicated(record) | RetrySafety::DeduplicatedByClock(record) => {
                (Some(record_to_wire(record)), Repeat::Allowed)
            }
            RetrySafety::Idempotent => (None, Repeat::Allowed),
            RetrySafety::AtMostOnce => (None, Repeat::Never),
        };
        let call = keys_call::Call::Command(v1::NodeCommand { record, command, options, permits, state_of });
        let Routed { reply, mut had_lost_attempt } = self.ask_leader(hash, self.request(call), repeat).await;
        if quorate_core::planted!(KeyedTimeoutHidesCharge) && matches!(safety, RetrySafety::Deduplicated(_)) {
            had_lost_attempt = false;
        }
        let reply = reply.map_err(|status| charged(status, had_lost_attempt))?;
        let outcomes = reply.answers.first().and_then(|answer| unpack_answer(answer).ok());
        let result = outcomes.and_then(|mut outcomes| outcomes.pop()).ok_or_else(|| charged(mismatch(), true))?;
        let status = match result.outcome {
            Outcome::Answer(answer) => {
                let v1::KeysReply {
                    replayed, lost_permits, has_other_permits, allowance, range, current_range, ..
                } = reply;
                let layout = if replayed { reply.layout } else { layout };
                let claim_until = reply.claim_until_us.map(Stamp);
                let [range, owned_now] = [range, current_range].map(range_from_wire);
                return Ok(Executed {
                    receipt: result.receipt,
                    answer,
                    replayed,
                    lost_permits,
                    has_other_permits,
                    layout,
                    claim_until,
                    grant_state: reply.grant_state.map(Box::new),
                    allowance,
                    record: RecordState { now: Stamp(reply.now_us), is_abandoned: reply.is_abandoned },
                    range,
                    owned_now,
                });
            }
            Outcome::Error(error) if reply.reason == DIVIDED => return Err(refused(DIVIDED, error.message)),
            Outcome::Error(error) if reply.reason.is_empty() => refusal(&error),
            Outcome::Error(error) => refused(&reply.reason, error.message.trim_start_matches("invalid: ")),
        };
        // A lost attempt may still be on its way.
        Err(charged(status, had_lost_attempt))
    }

    /// Executes a refund, a settlement or a renewal on the shard that owns `hash`. Its answer is the number of limits
    /// that it changed.
    pub(crate) async fn correct_at(&self, hash: u64, outgoing: Outgoing) -> Result<Executed<u32>, Status> {
        self.send(hash, outgoing).await?.narrow(|answer| match answer {
            Answer::Undone(changed) => Some(changed.into()),
            _ => None,
        })
    }

    /// Executes the correction of a grant on every shard that now owns some of its keys.
    ///
    /// A shard skips the keys that it does not own, and reports its range. Each side of a split has a copy of the
    /// correction's record, so each key is corrected at most once, and a repeat finishes what a failure has left.
    pub(crate) async fn correct(&self, mut outgoing: Outgoing) -> Result<Executed<u32>, Status> {
        let mut done: Option<Executed<u32>> = None;
        while let Some(hash) = outgoing.command.as_ref().and_then(first_hash) {
            let part = self.correct_at(hash, outgoing.clone()).await;
            let mut part = part.map_err(|status| if done.is_some() { charged(status, true) } else { status })?;
            outgoing.command = outgoing.command.filter(|_| part.range.contains(hash)).map(|it| outside(it, part.range));
            if let Some(done) = done {
                let allowance = tightest(done.allowance.into_iter().chain(part.allowance));
                let (answer, replayed) = (done.answer + part.answer, done.replayed && part.replayed);
                part = Executed { answer, replayed, allowance, ..done };
            }
            done = Some(part);
        }
        done.ok_or_else(mismatch)
    }

    /// Like [`correct`](Self::correct), for the rollback of `grant`. Returns the `index` of each charge that stays in a
    /// recorded total.
    pub(crate) async fn roll_back(&self, mut grant: v1::Grant, safety: RetrySafety) -> Result<Vec<u32>, Status> {
        let mut kept = Vec::new();
        while let Some(hash) = grant.charges.first().map(|charge| charge.ring_hash) {
            let mut outgoing = Outgoing::new(Command::Refund(grant.clone()), safety).following(grant.receipt);
            outgoing.options.is_rollback = true;
            let part = self.send(hash, outgoing).await?;
            match part.answer {
                Answer::Undone(_) => {}
                Answer::Decision(decision) => {
                    let charges =
                        decision.limits.iter().filter_map(|limit| grant.charges.get(usize::from(limit.ordinal)));
                    kept.extend(charges.map(|charge| charge.index));
                }
                _ => return Err(mismatch()),
            }
            grant.charges.retain(|charge| part.range.contains(hash) && !part.range.contains(charge.ring_hash));
        }
        Ok(kept)
    }

    /// Audits a command on `key`, unless its `result` shows that it was not executed.
    pub(crate) fn audit(
        &self,
        result: &Result<Executed, Status>,
        action: Action,
        policy: &str,
        key: &str,
        detail: &str,
    ) {
        let note = match result {
            Ok(_) => "",
            Err(status) if may_have_charged(status) => UNCONFIRMED,
            Err(_) => return,
        };
        let notes: Vec<&str> = [detail, note].into_iter().filter(|note| !note.is_empty()).collect();
        self.access.audit(action, policy, key.as_bytes(), &notes.join("; "));
    }
}
