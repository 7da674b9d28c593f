//! Encodes and decodes a [`v1::NodeCommand`], which only nodes can send to a shard's leader.
//!
//! No frame can hold an idempotency record, so a client can neither choose a record's ID nor read another's answer.

use bytes::Bytes;
use quorate_core::reasons::Reason;
use quorate_core::{
    Answer, AttemptStep, Charge, CommandResult, Cost, Fingerprint, HashRange, IdempotencyKey, Micros, PolicyId,
    Receipt, RecordClass, RecordOptions, Refusal, Retention, Shard, ShardCommand, Stamp, reasons,
};
use quorate_proto::convert::limits::{self, tightest};
use quorate_proto::convert::{mark_from_wire, pack_answers, receipt_from_wire};
use quorate_proto::trailers;
use quorate_proto::v1::ended::Cause;
use quorate_proto::v1::idempotency_record::Retention as WireRetention;
use quorate_proto::v1::node_command::Command as WireCommand;
use quorate_proto::v1::record_options::{Attempt, Class};
use quorate_proto::v1::{self, ErrorCode};

use super::forward::errors::DIVIDED;
use super::ingress::error;
use super::limits::refund_digest;

/// Commands, each with its position in its frame.
pub(super) type Commands = Vec<(u32, ShardCommand)>;

pub(super) fn record_to_wire(record: IdempotencyKey) -> v1::IdempotencyRecord {
    let retention = match record.retention {
        Retention::KeyUntil(until) => Some(WireRetention::KeyUntilUs(until.0)),
        Retention::Handle(until) => Some(WireRetention::HandleUntilUs(until.0)),
        Retention::Key => None,
        other => other.ttl().map(|ttl| WireRetention::KeyForUs(ttl.0)),
    };
    let (id, digest) = (Bytes::copy_from_slice(&record.id), Bytes::copy_from_slice(&record.digest));
    v1::IdempotencyRecord { id, digest, retention }
}

fn record_from_wire(wire: &v1::IdempotencyRecord) -> Result<IdempotencyKey, v1::Error> {
    let hash = |bytes: &[u8]| bytes.try_into().map_err(|_| malformed("record"));
    let stamp = |us: i64| Stamp(us.clamp(0, quorate_core::caps::LONGEST_US));
    let retention = match wire.retention {
        Some(WireRetention::KeyUntilUs(us)) => Retention::KeyUntil(stamp(us)),
        Some(WireRetention::HandleUntilUs(us)) => Retention::Handle(stamp(us)),
        Some(WireRetention::KeyForUs(us)) => Retention::key_for(Micros(us)),
        None => Retention::Key,
    };
    Ok(IdempotencyKey::new(hash(&wire.id)?, hash(&wire.digest)?, retention))
}

/// Decodes a refund, a renewal or a settlement. The result is empty for a claim.
pub(super) fn unpack_correction(command: Option<&WireCommand>) -> Result<Commands, v1::Error> {
    let command = match command {
        None => return Ok(Vec::new()),
        Some(WireCommand::Frame(_)) => return Err(malformed("correction")),
        Some(WireCommand::Refund(grant)) => {
            let (receipt, charges) = unpack_grant(grant)?;
            ShardCommand::Refund { receipt: receipt.position(), at: receipt.stamp, charges: charges.into() }
        }
        Some(WireCommand::Renew(grant)) => {
            let (receipt, charges) = unpack_grant(grant)?;
            ShardCommand::Renew { receipt: receipt.position(), charges }
        }
        Some(WireCommand::Settle(v1::Settlement { grant, ttl_us, actual, .. })) => {
            let (receipt, charges) = unpack_grant(grant.as_ref().ok_or_else(|| malformed("settlement"))?)?;
            let actual = (actual.len() == charges.len()).then(|| actual.iter().copied().map(Cost::new).collect());
            ShardCommand::Settle {
                receipt: receipt.position(),
                at: receipt.stamp,
                ttl: Micros((*ttl_us).clamp(0, quorate_core::caps::RESERVATION.0)),
                charges: charges.into(),
                actual: actual.flatten().ok_or_else(|| malformed("settlement"))?,
            }
        }
    };
    Ok(vec![(0, command)])
}

fn unpack_grant(grant: &v1::Grant) -> Result<(Receipt, Vec<Charge>), v1::Error> {
    let charge = |wire: &v1::HashedCharge| {
        let key = Fingerprint { ring: wire.ring_hash, table: wire.table_hash };
        let (cost, mark) = (Cost::new(wire.cost)?, mark_from_wire(&wire.mark).ok()?);
        Some(Charge { policy: PolicyId(wire.policy), key, cost, mark })
    };
    let has_valid_count = (1..=quorate_core::caps::LIMITS_PER_CHECK).contains(&grant.charges.len());
    let charges = has_valid_count.then(|| grant.charges.iter().map(charge).collect()).flatten();
    receipt_from_wire(grant.receipt.as_ref()).ok().zip(charges).ok_or_else(|| malformed("grant"))
}

/// The idempotency record under which a shard executes a node's command.
pub(super) struct Record {
    /// `None` if the command only reserves the record of its correction.
    key: Option<IdempotencyKey>,
    options: Option<RecordOptions>,
    /// Whether the command is a refund that the shard can execute as a rollback.
    rolls_back: bool,
}

impl Record {
    /// Returns the record of `command`, which is addressed to the hash `home`.
    pub(super) fn of(command: &v1::NodeCommand, home: Option<u64>) -> Result<Record, v1::Error> {
        let key = command.record.as_ref().map(record_from_wire).transpose()?;
        let options = command.options.as_ref().map(|wire| options_from_wire(wire, home, key.is_none())).transpose()?;
        let rolls_back = options.as_ref().is_some_and(|it| it.is_rollback);
        Ok(Record { key, rolls_back, options: options.filter(|options| key.is_some() || options.reserve.is_some()) })
    }

    /// Puts the only one of `commands` under the record. Without a command, the result claims the record.
    pub(super) fn wrap(self, mut commands: Commands) -> Result<Commands, v1::Error> {
        if self.key.is_none() && self.options.is_none() {
            return Ok(commands);
        }
        let key = self.key.unwrap_or(IdempotencyKey::new([0; 16], [0; 16], Retention::Key));
        let command = match (commands.pop(), commands.is_empty()) {
            (None, _) => Some(ShardCommand::claim(key)),
            (Some((0, command)), true) if self.rolls_back => command.into_rollback().once(key),
            (Some((0, command)), true) => command.once(key),
            _ => None,
        };
        let command = command.ok_or_else(|| malformed("command"))?;
        commands.push((0, self.options.into_iter().fold(command, ShardCommand::with_record_options)));
        // A stored answer comes with its first receipt. That of a tick beside it shows whether this is the first time.
        commands.extend(self.key.map(|_| (1, ShardCommand::Tick)));
        Ok(commands)
    }
}

fn options_from_wire(
    wire: &v1::RecordOptions,
    home: Option<u64>,
    has_no_key: bool,
) -> Result<RecordOptions, v1::Error> {
    let mut options = RecordOptions::new(&wire.owner);
    (options.home, options.layout) = (home, wire.layout);
    options.transient = wire.transient || has_no_key;
    options.reserve = wire.reserve_us.map(|us| Micros(us.clamp(0, quorate_core::caps::SPAN_MAX_US)));
    (options.skips_denial, options.provisional) = (wire.skips_denial, wire.provisional);
    options.is_rollback = wire.is_rollback;
    options.class = match wire.class() {
        Class::Grant => RecordClass::Grant,
        Class::Denial => RecordClass::Denial,
        Class::Release => RecordClass::Release,
    };
    options.attempt = wire.attempt.map(|attempt| match attempt {
        Attempt::Holds(number) => AttemptStep::Hold(number),
        Attempt::HoldsOrMovesOn(number) => AttemptStep::HoldOrMoveOn(number),
        Attempt::GivesUp(number) => AttemptStep::GiveUp(number),
        Attempt::SupersedesUs(us) => AttemptStep::Supersede(Stamp(us)),
    });
    if let Some(receipt) = &wire.follows {
        options.follow(&receipt_from_wire(Some(receipt)).map_err(|_| malformed("receipt"))?);
    }
    Ok(options)
}

/// Returns the indexes of the `permits` that the stored grant in `result` has taken, and that no longer count in
/// `shard`. A limit in shadow mode denies nothing, so its permit is never lost.
fn lost_permits(shard: &Shard, result: &CommandResult, permits: &[v1::HashedCharge]) -> Vec<u32> {
    let Answer::Decision(decision) = &result.answer else { return Vec::new() };
    if quorate_core::planted!(ReplayedPermitNotChecked) {
        return Vec::new();
    }
    let is_lost = |permit: &&v1::HashedCharge| {
        let key = Fingerprint { ring: permit.ring_hash, table: permit.table_hash };
        let answer = decision.limits.iter().find(|answer| u32::from(answer.ordinal) == permit.index);
        answer.filter(|answer| answer.charged && !answer.shadow).is_some_and(|answer| {
            shard.inspect().permit_counts(shard.stamp(), result.receipt.position(), answer.policy, key) != Some(true)
        })
    };
    permits.iter().filter(is_lost).map(|permit| permit.index).collect()
}

/// Returns whether the sender, which has listed `permits`, disagrees with `shard` on which limits of the decision in
/// `result` are concurrency limits.
fn has_other_permits(shard: &Shard, result: &CommandResult, permits: &[v1::HashedCharge]) -> bool {
    let Answer::Decision(decision) = &result.answer else { return false };
    decision.limits.iter().any(|answer| {
        let is_listed = permits.iter().any(|permit| permit.index == u32::from(answer.ordinal));
        shard.policy_defs().get(answer.policy).is_some_and(|policy| policy.algorithm.is_concurrency() != is_listed)
    })
}

/// Returns the indexes of the charges of `grant` whose permits do not count in `shard` at `now`.
pub(super) fn lost_permits_of(shard: &Shard, now: Stamp, grant: &v1::Grant) -> Result<Vec<u32>, v1::Error> {
    let (receipt, charges) = unpack_grant(grant)?;
    let is_lost = |charge: &Charge| {
        shard.inspect().permit_counts(now, receipt.position(), charge.policy, charge.key) != Some(true)
    };
    Ok(grant.charges.iter().zip(&charges).filter(|(_, charge)| is_lost(charge)).map(|(wire, _)| wire.index).collect())
}

/// Returns the current state of the [`tightest`] limit of `settlement` that `shard` has, and that is not fixed.
fn allowance_after(shard: &Shard, settlement: &v1::Settlement) -> Option<v1::Allowance> {
    let allowance = |charge: &v1::HashedCharge| {
        let key = Fingerprint { ring: charge.ring_hash, table: charge.table_hash };
        limits::allowance(shard, shard.stamp(), PolicyId(charge.policy), key, charge.caller_limit)
    };
    let held = settlement.grant.as_ref()?.charges.iter().filter(|it| settlement.fixed.unbounded_shr(it.index) & 1 == 0);
    tightest(held.filter_map(allowance))
}

/// Fails if a split has moved `hash` away from `shard`.
pub(super) fn ensure_owned(shard: &Shard, hash: Option<u64>) -> Result<(), v1::Error> {
    match hash.is_none_or(|hash| shard.arc().contains(hash)) {
        true => Ok(()),
        false => Err(error(ErrorCode::WrongShard, reasons::MOVED)),
    }
}

pub(super) fn range_to_wire(range: HashRange) -> v1::Range {
    v1::Range { first: range.start, last: range.end_inclusive }
}

/// Decodes a range.
pub(super) fn range_from_wire(range: Option<v1::Range>) -> HashRange {
    range.map_or(HashRange::WHOLE, |range| HashRange { start: range.first, end_inclusive: range.last })
}

/// Returns the reply to `command`, which was addressed to the hash `home`. `results` are those of what [`Record::wrap`]
/// has returned, which `shard` has applied. Fails if the sender has to try again, perhaps on another shard.
pub(super) fn reply(
    shard: &Shard,
    command: &v1::NodeCommand,
    home: Option<u64>,
    results: &[CommandResult],
) -> Result<v1::KeysReply, v1::Error> {
    let (results, tick) = results.split_at(results.len().min(1));
    let replayed = results.iter().zip(tick).any(|(CommandResult { receipt, .. }, tick)| {
        (receipt.index, receipt.place.wrapping_add(1)) != (tick.receipt.index, tick.receipt.place)
    });
    let [result] = results else { return Err(malformed("command")) };
    let reason = match &result.answer {
        Answer::Refused(Refusal::TableFull) => trailers::TABLE_FULL,
        Answer::Refused(Refusal::CostAboveMax { .. }) => trailers::COST_ABOVE_MAX,
        Answer::Refused(refusal) => match refusal.reason() {
            Some(Reason::Moved) => ensure_owned(shard, home).map(|()| DIVIDED)?,
            Some(Reason::KeyReused) => trailers::KEY_REUSED,
            Some(Reason::HandleSpent) => trailers::HANDLE_SPENT,
            Some(Reason::HandleExpired) => trailers::HANDLE_EXPIRED,
            Some(Reason::RecordsFull) => trailers::IDEMPOTENCY_FULL,
            Some(Reason::Superseded) => trailers::SUPERSEDED,
            Some(Reason::PartlyCorrected | Reason::StaleChange | Reason::NeedsForce) | None => "",
        },
        _ => "",
    };
    let mut reply = v1::KeysReply {
        // A stored answer may come from an ancestor.
        answers: pack_answers(0, result.receipt.shard, results).into_vec(),
        reason: reason.to_owned(),
        replayed,
        range: Some(range_to_wire(shard.range_at(result.receipt.index))),
        current_range: Some(range_to_wire(shard.arc())),
        has_other_permits: has_other_permits(shard, result, &command.permits),
        now_us: shard.stamp().0,
        ..v1::KeysReply::default()
    };
    let attempt = command.options.as_ref().and_then(|options| options.attempt);
    let is_give_up = matches!(attempt, Some(Attempt::GivesUp(_)));
    if is_give_up {
        // The sweep after a split may have dropped the record.
        ensure_owned(shard, home)?;
    }
    if let Some(record) = command.record.as_ref().filter(|_| replayed || is_give_up) {
        // The shard may have applied later entries. They cannot abandon a grant that this command holds.
        reply.is_abandoned = shard.stored_answers().is_abandoned(record_from_wire(record)?.id);
    }
    if let Some(WireCommand::Settle(settlement)) = &command.command {
        reply.allowance = allowance_after(shard, settlement);
    }
    if replayed {
        reply.lost_permits = lost_permits(shard, result, &command.permits);
    }
    // A verdict is stored under another ID than its own, and needs no layout.
    let is_verdict = command.options.as_ref().is_some_and(|options| options.follows.is_some());
    let is_claim = command.command.is_none() && !is_verdict;
    let is_grant = matches!((&command.command, &result.answer), (Some(WireCommand::Frame(_)), Answer::Decision(decision))
        if decision.limits.iter().any(|limit| limit.charged));
    if let Some(record) = &command.record
        && replayed
        && (is_claim || is_grant)
    {
        // The shard may have applied later entries, and a grant's follow-up can expire together with its answer.
        let expired = || error(ErrorCode::Unavailable, "the stored answer has just expired");
        let id = record_from_wire(record)?.id;
        reply.layout = shard.stored_answers().record_layout(id, &result.receipt).ok_or_else(expired)?;
        reply.claim_until_us = shard.stored_answers().record_expiry(id).map(|until| until.0);
        reply.grant_state = is_grant.then(|| grant_state(shard, &result.receipt));
    }
    if let Some(receipt) = &command.state_of {
        ensure_owned(shard, home)?;
        let receipt = receipt_from_wire(Some(receipt)).map_err(|_| malformed("receipt"))?;
        reply.grant_state = Some(grant_state(shard, &receipt));
    }
    Ok(reply)
}

/// Returns what `shard` knows about the correction of the grant with this `receipt`.
fn grant_state(shard: &Shard, receipt: &Receipt) -> v1::GrantState {
    let now_us = shard.stamp().0;
    let Some(follow_up) = shard.stored_answers().follow_up(receipt, refund_digest()) else {
        return v1::GrantState { range: Some(range_to_wire(shard.arc())), now_us, ..Default::default() };
    };
    let cause = match follow_up.has_digest {
        Some(true) => Cause::Refunded,
        Some(false) => Cause::Settled,
        None => Cause::Unspecified,
    };
    v1::GrantState {
        range: Some(range_to_wire(follow_up.range)),
        now_us,
        until_us: Some(follow_up.until.0),
        cause: cause.into(),
        charged: follow_up.charged.map(|units| v1::Units { units }),
    }
}

fn malformed(what: &str) -> v1::Error {
    error(ErrorCode::Invalid, format!("a node sent a malformed {what}; check that all nodes have the same version"))
}
