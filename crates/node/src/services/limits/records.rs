//! Derives the IDs under which shards store the answers of a call.
//!
//! ```text
//!  principal, idempotency key ─► the key's record, on its home shard ─► its receipt ─► Scope ─► a record per step
//!  principal, first key, request ID ─► the same, but its home is the shard of that key
//!  a handle's grant ───────────► the grant's record, on the grant's shard
//! ```
//!
//! Every request with one key meets on the key's home shard, whichever shards its limits are on. The records of a
//! call's steps depend on the receipt of that claim and all end together, after the claim. So a repeat finds all of
//! them, and a later use of the same key finds none.
//!
//! A split copies the records to both sides. A claim keeps the layout by which its call was divided, and a repeat
//! divides the call by that layout too, so that its steps have the same records.
//!
//! A grant or a claim reserves the record of its correction or verdict, and the shard names that by the receipt. The IDs
//! here serve for a stored grant or claim that has reserved none.

use prost::Message;
use quorate_core::{IdempotencyKey, Micros, Retention, ShardId, Stamp};
use quorate_proto::convert::receipt_to_wire;
use quorate_proto::v1::record_options::Attempt;
use quorate_proto::{IDEMPOTENCY_KEY_BYTES, v1};
use sha2::{Digest as _, Sha256};
use tonic::Status;

use crate::auth::secret::sign;
use crate::caps;
use crate::control::ControlState;
use crate::random::Random;
use crate::services::forward::errors::charged;
use crate::services::forward::{Denials, Executed, Outgoing, RecordState, RetrySafety, ServiceCall};
use crate::services::request_id::Requester;

/// The purpose of the record that a refund and a settlement of one grant share.
pub(super) const CORRECTION: &str = "correction";
/// The content of a refund. That of a settlement is its amounts.
pub(super) const REFUND: &[u8] = b"refund";
/// The idempotency key or the request ID of a call.
#[derive(Clone, Copy)]
pub(super) struct CallId {
    pub(super) record: IdempotencyKey,
    /// The ring hash whose owner stores the record.
    pub(super) home: u64,
    /// Whether a denial on one shard needs no record: the call is the first attempt of a request ID.
    pub(super) skips_denial: bool,
    /// `None` if the call pins its charge.
    pub(super) attempt: Option<v1::Attempt>,
}

impl CallId {
    /// Returns the option that makes a command on the ID's own record hold the grant.
    pub(super) fn hold(&self) -> Option<Attempt> {
        let v1::Attempt { number, moves_on, .. } = self.attempt?;
        Some(if moves_on { Attempt::HoldsOrMovesOn(number) } else { Attempt::Holds(number) })
    }
}

/// The source of the records of one call's steps.
#[derive(Clone, Copy)]
pub(super) struct Scope {
    seed: [u8; 32],
    until: Stamp,
    /// The time for which the records last.
    pub(super) ttl: Micros,
    /// Whether the records' end is a reading of this node's clock, and not a time of a shard.
    pub(super) ends_by_clock: bool,
    /// The home hash of the caller's key. It is `None` if the node made the scope up, so that no repeat can share it.
    pub(super) home: Option<u64>,
    /// The receipt of the key's claim.
    pub(super) claim: Option<v1::Receipt>,
    /// The layout of the first round.
    pub(super) layout: u32,
    /// The state of the key's claim.
    pub(super) claimed: RecordState,
    /// Whether an earlier call has made the claim, and so may have executed steps.
    pub(super) is_repeat: bool,
}

/// The way to send a call's only command.
pub(super) struct Protection {
    /// The hash to address.
    pub(super) to: u64,
    pub(super) safety: RetrySafety,
    /// The layout that this rests on.
    pub(super) layout: u32,
}

/// A step of a call that happens at most once per round and shard.
#[derive(Clone, Copy)]
pub(super) enum Step {
    Execute,
    Peek,
    Refund,
    /// The verdict that a round stands. It excludes `Abort`.
    Commit,
    Abort,
    /// The claim of a round after the first, which reserves the record of its verdict.
    Begin,
}

impl Scope {
    /// Creates a scope for a call without a key, which lasts only as long as the call.
    pub(super) fn private(random: &dyn Random, now: Stamp, layout: u32) -> Scope {
        let mut seed = [0; 32];
        random.fill(&mut seed);
        Scope {
            seed,
            until: now.saturating_add(caps::STEP_RECORD_GRACE),
            ttl: caps::STEP_RECORD_GRACE,
            ends_by_clock: true,
            home: None,
            claim: None,
            layout,
            claimed: RecordState::default(),
            is_repeat: false,
        }
    }

    /// Makes the records of a private scope's later rounds last from `shard_time` on.
    pub(super) fn restart_at(&mut self, shard_time: Stamp) {
        debug_assert!(self.home.is_none(), "the repeats of a call must agree on the end of its records");
        self.until = shard_time.saturating_add(self.ttl);
        self.ends_by_clock = false;
    }

    pub(super) fn record(&self, step: Step, round: u8, shard: ShardId) -> IdempotencyKey {
        // The steps that finish a round use the memory for handles, so that a flood of new keys cannot block them.
        let (slot, retention) = match step {
            Step::Execute | Step::Peek | Step::Begin => (step, Retention::KeyUntil(self.until)),
            Step::Refund => (step, Retention::Handle(self.until)),
            Step::Commit | Step::Abort => (Step::Commit, Retention::Handle(self.until)),
        };
        let id =
            Sha256::new_with_prefix(self.seed).chain_update([slot as u8, round]).chain_update(shard.0.to_be_bytes());
        IdempotencyKey::new(truncate(id.finalize().into()), [step as u8; 16], retention)
    }
}

impl ServiceCall {
    /// Returns the record of the caller's `key`, or `None` if the key is empty. `request` must not contain the key.
    pub(super) fn key_record(&self, key: &str, method: &str, request: &impl Message) -> Result<Option<CallId>, Status> {
        if key.len() > IDEMPOTENCY_KEY_BYTES {
            let problem =
                format!("the idempotency key has {} bytes; at most {IDEMPOTENCY_KEY_BYTES} are allowed", key.len());
            return Err(Status::invalid_argument(problem));
        }
        Ok((!key.is_empty()).then(|| {
            let id = self.mac("idempotency key", self.access.name().as_bytes(), key.as_bytes());
            let digest = self.mac("request", method.as_bytes(), &request.encode_to_vec());
            let record = IdempotencyKey::new(truncate(id), truncate(digest), Retention::Key);
            CallId { record, home: u128::from_be_bytes(record.id) as u64, skips_denial: false, attempt: None }
        }))
    }

    /// Like [`key_record`](Self::key_record), for a call that may have a `request` ID instead, and whose first limit has
    /// `first_key`.
    pub(super) async fn identify(
        &mut self,
        key: String,
        request: Option<v1::RequestId>,
        first_key: &str,
        method: &str,
        content: &impl Message,
    ) -> Result<Option<CallId>, Status> {
        let Some(request) = request else { return self.key_record(&key, method, content) };
        if !key.is_empty() {
            return Err(Status::invalid_argument(
                "the call has both a request ID and an idempotency key; send one of them",
            ));
        }
        let requester = Requester { principal: self.access.name(), secret: self.state.table_secret() };
        let record = requester.record(&request, first_key, method, content);
        let record = record.map_err(|problem| Status::invalid_argument(problem.to_string()))?;
        let mut skips_denial = !request.retry;
        if quorate_core::planted!(RetryDenialNotStored) {
            skips_denial = true;
        }
        let attempt = request.attempt;
        if quorate_core::planted!(RequestHomeFromId) {
            return Ok(Some(CallId { record, home: u128::from_be_bytes(record.id) as u64, skips_denial, attempt }));
        }
        Ok(Some(CallId { record, home: self.hash_of(first_key), skips_denial, attempt }))
    }

    /// Returns the record that lets `grant` be corrected once for each `purpose`, until `until`. A second correction
    /// gets the first one's answer if it has the same `content`, and is refused otherwise.
    pub(super) fn grant_record(
        &self,
        purpose: &str,
        grant: &v1::Grant,
        content: &[u8],
        until: Stamp,
    ) -> IdempotencyKey {
        let id = grant_record_id(&self.state, purpose, &grant.receipt.unwrap_or_default());
        IdempotencyKey::new(id, digest(content), Retention::Handle(until))
    }

    /// Claims a key for its request. Fails if the key was used for another one. With `has_verdict`, the claim reserves
    /// the record of a verdict. The call's state then has the layout of the scope.
    pub(super) async fn claim(&mut self, key: CallId, has_verdict: bool, denials: Denials) -> Result<Scope, Status> {
        let CallId { record, home, .. } = key;
        let with_grace = |ttl: i64| Micros(ttl + caps::STEP_RECORD_GRACE.0);
        let ttl = with_grace(record.retention.ttl().expect("a caller's key has no fixed end").0);
        let claim = Outgoing::claim(record).reserving(has_verdict.then_some(ttl)).with_denials(denials);
        // A claim charges nothing, but its attempt would keep another's grant from being refunded.
        let unclaimed = |status| if key.attempt.is_some() { status } else { charged(status, false) };
        let Executed { receipt, mut layout, claim_until, record: claimed, replayed, .. } =
            self.send(home, claim.with_attempt(key.hold())).await.map_err(unclaimed)?;
        // A repeat may ask for another time than the first call did.
        let ttl = claim_until.map_or(ttl, |until| with_grace(until.0 - receipt.stamp.0));
        if quorate_core::planted!(RepeatUsesNewLayout) {
            layout = self.state.layout();
        }
        self.await_layout(layout).await.map_err(|status| charged(status, key.attempt.is_some()))?;
        Ok(Scope {
            layout,
            claimed,
            is_repeat: replayed,
            seed: self.mac("scope", &record.id, &receipt_to_wire(&receipt).encode_to_vec()),
            until: receipt.stamp.saturating_add(ttl),
            ttl,
            ends_by_clock: false,
            home: Some(home),
            claim: Some(receipt_to_wire(&receipt)),
        })
    }

    /// Returns whether `key` has been used for its request, without claiming it.
    pub(super) async fn is_claimed(&self, key: CallId) -> Result<bool, Status> {
        let found = self.send(key.home, Outgoing::look_up(key.record)).await;
        Ok(found.map_err(|status| charged(status, false))?.replayed)
    }

    /// Returns whether `hash` was on the home shard of `key` in `layout`. A call of one command then needs no claim: the
    /// key's own record stores its answer.
    pub(super) fn is_at_home(&self, key: &CallId, layout: u32, hash: u64) -> Result<bool, Status> {
        Ok(self.shard_in(layout, key.home)? == self.shard_in(layout, hash)?)
    }

    /// Returns the address and the retry safety of a call that is a single command on one key, whose ring hash is `hash`.
    pub(super) async fn protect(&mut self, key: Option<CallId>, hash: u64) -> Result<Protection, Status> {
        let mut layout = self.state.layout();
        let Some(key) = key else { return Ok(Protection { to: hash, safety: RetrySafety::AtMostOnce, layout }) };
        if !self.is_at_home(&key, layout, hash)? {
            let scope = self.claim(key, false, Denials::default()).await?;
            layout = scope.layout;
            if !self.is_at_home(&key, layout, hash)? {
                let record = scope.record(Step::Execute, 0, self.shard_in(layout, hash)?);
                return Ok(Protection { to: hash, safety: RetrySafety::Deduplicated(record), layout });
            }
        }
        Ok(Protection { to: key.home, safety: RetrySafety::Deduplicated(key.record), layout })
    }

    fn mac(&self, purpose: &str, first: &[u8], second: &[u8]) -> [u8; 32] {
        mac(&self.state, purpose, first, second)
    }
}

/// Returns the ID under which the cluster in `state` stores the correction of the grant with this `receipt`, if the
/// grant has reserved no record. A restore changes it.
pub(crate) fn correction_id(state: &ControlState, receipt: &quorate_core::Receipt) -> [u8; 16] {
    grant_record_id(state, CORRECTION, &receipt_to_wire(receipt))
}

/// Returns the digest that tells the record of a refund from that of a settlement.
pub(crate) fn refund_digest() -> [u8; 16] {
    digest(REFUND)
}

fn digest(content: &[u8]) -> [u8; 16] {
    truncate(Sha256::digest(content).into())
}

fn grant_record_id(state: &ControlState, purpose: &str, receipt: &v1::Receipt) -> [u8; 16] {
    truncate(mac(state, purpose, &state.cluster_id, &receipt.encode_to_vec()))
}

fn mac(state: &ControlState, purpose: &str, first: &[u8], second: &[u8]) -> [u8; 32] {
    sign(state, purpose, &[&(first.len() as u64).to_be_bytes(), first, second].concat())
}

fn truncate(hash: [u8; 32]) -> [u8; 16] {
    std::array::from_fn(|at| hash[at])
}
