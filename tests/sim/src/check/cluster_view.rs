//! Restates the history as the shards' logs see it, so that the other checkers hold early grants to the same standard
//! as any grant, and need not know about leases.
//!
//! - An early grant that was committed gets the receipt of its place in the log, and so does its refund.
//! - An early grant that was lost keeps its receipt, and is listed in [`Replay::lost`].
//! - A limit that a lease decided is removed from its call's result. [`leases`](super::leases) checks it.

use std::collections::{BTreeMap, HashMap};

use quorate_core::{Position, Receipt, ShardCommand, ShardId};

use super::replay::{LostGrant, Replay};
use super::traffic::Traffic;
use crate::workload::history::{Call, Op, Outcome, Verdict};
use crate::workload::policies::LEASED;

/// The position in the log of each committed early answer, by the position in its receipt.
pub type Committed = HashMap<(ShardId, Position), Position>;

/// Looks up each unlogged decision among the early steps of its shard's log. Adds those that are not there to the
/// replay if they are grants or peeks, and points the log's refunds of the others to their place in the log. Returns
/// those places together with the ones that are already `committed`.
pub fn locate_early_answers(
    traffic: &Traffic,
    replays: &mut BTreeMap<ShardId, Replay>,
    mut committed: Committed,
) -> Committed {
    for ((shard, position), exchange) in &traffic.unlogged {
        let Some(replay) = replays.get_mut(shard) else { continue };
        let Receipt { term, stamp, .. } = exchange.receipt;
        if let Some(logged) = replay.early.get(&(term.0, stamp.0, exchange.id)) {
            committed.insert((*shard, *position), *logged);
        } else if !exchange.charged.is_empty() {
            replay.lost.insert(
                *position,
                LostGrant { at: stamp.0, charged: exchange.charged.clone(), callers: exchange.callers.clone() },
            );
        } else if matches!(&exchange.command, ShardCommand::Check(check) if check.peek) {
            replay.unlogged_peeks.insert(*position);
        }
    }
    for (shard, replay) in replays {
        let lineage = &replay.lineage;
        let relocate =
            |receipt: &mut Position| *receipt = *committed.get(&lineage.place(*shard, *receipt)).unwrap_or(receipt);
        for (_, command) in replay.executed.values_mut() {
            if let ShardCommand::Refund { receipt, .. } = command {
                relocate(receipt);
            }
        }
        for operation in replay.operations.values_mut() {
            if let ShardCommand::Renew { receipt, .. } = operation {
                relocate(receipt);
            }
        }
    }
    committed
}

/// Returns `ops` with the logged receipts of the committed early answers.
pub fn with_logged_receipts(ops: &[Op], committed: &Committed) -> Vec<Op> {
    let relocate = |receipt: &mut Receipt| {
        if let Some(logged) = committed.get(&(receipt.shard, receipt.position())) {
            (receipt.index, receipt.place) = (logged.index, logged.place);
        }
    };
    let mut ops = ops.to_vec();
    for op in &mut ops {
        if let Call::Refund(_, receipts) | Call::Renew(_, receipts) = &mut op.call {
            receipts.iter_mut().for_each(relocate);
        }
        if let Outcome::Decided(verdict) | Outcome::Fallback(_, verdict) = &mut op.outcome {
            relocate(&mut verdict.receipt);
            verdict.limits.iter_mut().for_each(|limit| relocate(&mut limit.receipt));
        }
    }
    ops
}

/// Returns `ops` without the results that leases gave and the refunds that they took. The calls keep their numbers.
pub fn without_leases(ops: &[Op], traffic: &Traffic) -> Vec<Op> {
    let is_lease = |receipt: &Receipt| traffic.reservations.contains_key(&(receipt.shard, receipt.position()));
    let mut ops = ops.to_vec();
    for op in &mut ops {
        match (&mut op.call, &mut op.outcome) {
            (_, Outcome::Leased(_)) => op.outcome = Outcome::Done,
            (_, Outcome::Decided(verdict) | Outcome::Fallback(_, verdict)) => remove_leased_results(verdict),
            (Call::Refund(requested, receipts), _)
                if requested.iter().any(|one| LEASED.contains(&one.policy)) && receipts.iter().any(is_lease) =>
            {
                requested.retain(|one| !LEASED.contains(&one.policy));
                receipts.retain(|receipt| !is_lease(receipt));
                // The number of changed limits does not say whether it includes the lease.
                op.outcome = Outcome::Done;
            }
            _ => {}
        }
    }
    ops
}

fn remove_leased_results(verdict: &mut Verdict) {
    let has_lease_receipt = verdict.limits.iter().any(|limit| limit.leased && limit.receipt == verdict.receipt);
    verdict.limits.retain(|limit| !limit.leased);
    if has_lease_receipt {
        verdict.receipt = verdict.limits.first().map(|limit| limit.receipt).unwrap_or_default();
    }
}
