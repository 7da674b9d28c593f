//! Derives the IDs under which shards store the answers of a call.
//!
//! ```text
//!  principal, idempotency key ─► the key's record, on its home shard ─► its receipt ─► Scope ─► a record per step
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
//! From cluster version 4 on, a grant or a claim reserves the record of its correction or verdict, and the shard names
//! that by the receipt. The IDs here then serve only for what was granted or claimed before the upgrade.

use prost::Message;
use quorate_core::caps::IDEMPOTENCY_TTL;
use quorate_core::{IdempotencyKey, Micros, Retention, ShardId, ShardVersion, Stamp};
use quorate_proto::convert::receipt_to_wire;
use quorate_proto::{IDEMPOTENCY_KEY_BYTES, v1};
use sha2::{Digest as _, Sha256};
use tonic::Status;

use crate::auth::secret::sign;
use crate::caps;
use crate::control::ControlState;
use crate::random::Random;
use crate::services::forward::errors::charged;
use crate::services::forward::{Call, Executed, Outgoing, RetrySafety};

/// The purpose of the record that a refund and a settlement of one grant share.
pub(super) const CORRECTION: &str = "correction";
/// The time for which the records of a call's steps last, if it has a key.
pub(super) const KEYED_SCOPE_TTL: Micros = Micros(IDEMPOTENCY_TTL.0 + caps::STEP_RECORD_GRACE.0);

/// The source of the records of one call's steps.
#[derive(Clone, Copy)]
pub(super) struct Scope {
    seed: [u8; 32],
    until: Stamp,
    /// The home hash of the caller's key. It is `None` if the node made the scope up, so that no repeat can share it.
    pub(super) home: Option<u64>,
    /// The receipt of the key's claim.
    pub(super) claim: Option<v1::Receipt>,
    /// The layout of the first round.
    pub(super) layout: u32,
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
        Scope { seed, until: now.saturating_add(caps::STEP_RECORD_GRACE), home: None, claim: None, layout }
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

impl Call {
    /// Returns the record of the caller's `key`, or `None` if the key is empty. `request` must not contain the key.
    pub(super) fn key_record(
        &self,
        key: &str,
        method: &str,
        request: &impl Message,
    ) -> Result<Option<IdempotencyKey>, Status> {
        if key.len() > IDEMPOTENCY_KEY_BYTES {
            let problem =
                format!("the idempotency key has {} bytes; at most {IDEMPOTENCY_KEY_BYTES} are allowed", key.len());
            return Err(Status::invalid_argument(problem));
        }
        Ok((!key.is_empty()).then(|| {
            let id = self.mac("idempotency key", self.access.name().as_bytes(), key.as_bytes());
            let digest = self.mac("request", method.as_bytes(), &request.encode_to_vec());
            IdempotencyKey::new(truncate(id), truncate(digest), Retention::Key)
        }))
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
        IdempotencyKey::new(id, truncate(Sha256::digest(content).into()), Retention::Handle(until))
    }

    /// Claims a key for its request. Fails if the key was used for another one. With `has_verdict`, the claim reserves
    /// the record of a verdict. The call's state then has the layout of the scope.
    pub(super) async fn claim(&mut self, key: IdempotencyKey, has_verdict: bool) -> Result<Scope, Status> {
        let (home, claim) = (home_of(&key), Outgoing::claim(key).reserving(has_verdict.then_some(KEYED_SCOPE_TTL)));
        let Executed { receipt, mut layout, .. } =
            self.send(home, claim).await.map_err(|status| charged(status, false))?;
        if quorate_core::planted!(RepeatUsesNewLayout) {
            layout = self.state.layout();
        }
        self.await_layout(layout).await?;
        Ok(Scope {
            layout,
            seed: self.mac("scope", &key.id, &receipt_to_wire(&receipt).encode_to_vec()),
            until: receipt.stamp.saturating_add(KEYED_SCOPE_TTL),
            home: Some(home),
            claim: Some(receipt_to_wire(&receipt)),
        })
    }

    /// Returns whether `key` has been used for its request, without claiming it. Below cluster version 4 there is no
    /// way to find out, and the answer is no.
    pub(super) async fn is_claimed(&self, key: IdempotencyKey) -> Result<bool, Status> {
        if self.state.cluster_version < ShardVersion::SHARES.get() {
            return Ok(false);
        }
        let found = self.send(home_of(&key), Outgoing::look_up(key)).await;
        Ok(found.map_err(|status| charged(status, false))?.replayed)
    }

    /// Returns whether `hash` was on the home shard of `key` in `layout`. A call of one command then needs no claim: the
    /// key's own record stores its answer.
    pub(super) fn is_at_home(&self, key: &IdempotencyKey, layout: u32, hash: u64) -> Result<bool, Status> {
        Ok(self.shard_in(layout, home_of(key))? == self.shard_in(layout, hash)?)
    }

    /// Returns the address and the retry safety of a call that is a single command on one key, whose ring hash is `hash`.
    pub(super) async fn protect(&mut self, key: Option<IdempotencyKey>, hash: u64) -> Result<Protection, Status> {
        let mut layout = self.state.layout();
        let Some(key) = key else { return Ok(Protection { to: hash, safety: RetrySafety::AtMostOnce, layout }) };
        if !self.is_at_home(&key, layout, hash)? {
            let scope = self.claim(key, false).await?;
            layout = scope.layout;
            if !self.is_at_home(&key, layout, hash)? {
                let record = scope.record(Step::Execute, 0, self.shard_in(layout, hash)?);
                return Ok(Protection { to: hash, safety: RetrySafety::Deduplicated(record), layout });
            }
        }
        Ok(Protection { to: home_of(&key), safety: RetrySafety::Deduplicated(key), layout })
    }

    fn mac(&self, purpose: &str, first: &[u8], second: &[u8]) -> [u8; 32] {
        mac(&self.state, purpose, first, second)
    }
}

/// Returns the ring hash whose owner is the home shard of `key`.
pub(super) fn home_of(key: &IdempotencyKey) -> u64 {
    u128::from_be_bytes(key.id) as u64
}

/// Returns the ID under which the cluster in `state` stores the correction of the grant with this `receipt`, if the
/// grant has reserved no record. A restore changes it.
pub(crate) fn correction_id(state: &ControlState, receipt: &quorate_core::Receipt) -> [u8; 16] {
    grant_record_id(state, CORRECTION, &receipt_to_wire(receipt))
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
