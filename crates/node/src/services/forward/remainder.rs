//! Completes the answers of a client's frame that a split has affected.
//!
//! A client sends the correction of a grant to the shard of its first key. If a split has divided the grant's keys, that
//! shard corrects its own, and its leader forwards the *remainder*. The remainder's record is named by the receipt of the
//! first part, which a resent frame gets again, so the remainder is corrected at most once.
//!
//! Clients do not divide a check again after a refusal. So the refusal of a check with several keys waits until
//! clients have the new topology.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, join_all};
use prost::Message as _;
use quorate_client::task;
use quorate_core::{
    Answer, Charge, CommandResult, HashRange, IdempotencyKey, Position, Receipt, Refusal, Retention, ShardCommand,
    Stamp, reasons,
};
use quorate_proto::convert::{mark_to_wire, receipt_to_wire};
use quorate_proto::v1;
use quorate_proto::v1::node_command::Command;
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};

use super::{Forwarder, Outgoing, RetrySafety};
use crate::caps;
use crate::sequencer::{Reply, ShardReader};
use crate::services::admin::Cluster;
use crate::services::errors::JOINING;
use crate::services::ingress::Ingress;

/// Returns the ring hash of the first key of a correction, or `None` if it has no keys.
pub(super) fn first_hash(correction: &Command) -> Option<u64> {
    let grant = match correction {
        Command::Refund(grant) | Command::Renew(grant) => grant,
        Command::Settle(settlement) => settlement.grant.as_ref()?,
        Command::Frame(_) => return None,
    };
    grant.charges.first().map(|charge| charge.ring_hash)
}

/// Returns the part of a correction whose keys are not in `range`.
pub(super) fn outside(mut correction: Command, range: HashRange) -> Command {
    let is_outside = |charge: &v1::HashedCharge| !range.contains(charge.ring_hash);
    if quorate_core::planted!(RemainderTakesFirstAmounts)
        && let Command::Settle(v1::Settlement { grant: Some(grant), actual, .. }) = &mut correction
    {
        grant.charges.retain(is_outside);
        actual.truncate(grant.charges.len());
        return correction;
    }
    match &mut correction {
        Command::Refund(grant) | Command::Renew(grant) => grant.charges.retain(is_outside),
        Command::Settle(v1::Settlement { grant: Some(grant), actual, .. }) => {
            let mut charges = grant.charges.iter();
            actual.retain(|_| charges.next().is_some_and(is_outside));
            grant.charges.retain(is_outside);
        }
        Command::Settle(_) | Command::Frame(_) => {}
    }
    correction
}

type Forward = dyn Fn(Command, Receipt, Instant) -> BoxFuture<'static, Result<u32, Status>> + Send + Sync;

/// Sends remainders to their shards.
#[derive(Clone)]
pub(crate) struct Remainders(Arc<Forward>);

impl std::fmt::Debug for Remainders {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Remainders")
    }
}

impl Remainders {
    /// Creates the sender for the node behind `cluster`, which owns `ingress`.
    pub(crate) fn new(cluster: Weak<dyn Cluster>, ingress: Weak<Ingress>) -> Remainders {
        Remainders(Arc::new(move |remainder, first, deadline| {
            let forwarder =
                cluster.upgrade().zip(ingress.upgrade()).map(|(cluster, ingress)| Forwarder::new(cluster, ingress));
            forward(forwarder, remainder, first, deadline).boxed()
        }))
    }
}

/// Executes the remainder of the correction whose first part has the receipt `first`. Returns the number of limits that
/// it changed.
async fn forward(
    forwarder: Option<Forwarder>,
    remainder: Command,
    first: Receipt,
    deadline: Instant,
) -> Result<u32, Status> {
    let forwarder = Arc::new(forwarder.ok_or_else(|| Status::unavailable("the node is stopping"))?);
    let state = forwarder.cluster.state().ok_or_else(|| Status::unavailable(JOINING))?;
    let call = forwarder.own_call(state, deadline);
    let receipt = receipt_to_wire(&first);
    let hash = Sha256::new_with_prefix("remainder").chain_update(receipt.encode_to_vec()).finalize();
    let until = first.stamp.saturating_add(caps::STEP_RECORD_GRACE);
    let record = IdempotencyKey::new(std::array::from_fn(|at| hash[at]), [0; 16], Retention::Handle(until));
    // As a follow-up, the record may use all the memory that is free.
    let outgoing = Outgoing::new(remainder, RetrySafety::Deduplicated(record)).following(Some(receipt));
    Ok(call.correct(outgoing).await?.answer)
}

/// The commands of one frame whose answers a split may affect.
pub(crate) struct SplitWatch {
    /// The corrections whose keys have different ring hashes, by place.
    corrections: Vec<(u32, Command)>,
    /// Whether the frame has a check with several keys, and the shard is splitting or has just done so.
    delays_refusals: bool,
    shard: ShardReader,
    remainders: Remainders,
}

impl SplitWatch {
    /// Returns the watch for the commands of `frame`, or `None` if they need none, as nearly all do.
    pub(crate) fn of(
        frame: &v1::Frame,
        commands: &[(u32, ShardCommand)],
        shard: &ShardReader,
        remainders: &Remainders,
    ) -> Option<SplitWatch> {
        if frame.operations.is_empty() && frame.limit_counts.iter().all(|count| *count == 1) {
            return None;
        }
        let (mut corrections, mut has_check) = (Vec::new(), false);
        for (place, command) in commands.iter().filter(|(_, command)| has_several_hashes(command)) {
            match correction_to_wire(command) {
                Some(correction) => corrections.push((*place, correction)),
                None => has_check = true,
            }
        }
        let delays_refusals =
            has_check && (shard.is_splitting() || shard.read(|shard| shard.inspect().has_foreign_keys()) == Some(true));
        let is_needed = delays_refusals || !corrections.is_empty();
        is_needed.then(|| SplitWatch {
            corrections,
            delays_refusals,
            shard: shard.clone(),
            remainders: remainders.clone(),
        })
    }

    /// Returns the channel for the frame's reply, which goes on to `to` once it is complete. `timeout` is the frame's.
    pub(crate) fn relay(self, to: mpsc::UnboundedSender<Reply>, timeout: Duration) -> mpsc::UnboundedSender<Reply> {
        let (sender, mut replies) = mpsc::unbounded_channel::<Reply>();
        task::spawn(async move {
            let Some(mut reply) = replies.recv().await else { return };
            if let Ok(answers) = &mut reply.outcome {
                let deadline = Instant::now() + (timeout / 2).min(caps::SPLIT_ANSWER_TIMEOUT);
                join_all(answers.iter_mut().filter_map(|result| self.complete(result, deadline))).await;
                let is_moved = |result: &CommandResult| result.answer.is_moved();
                if self.delays_refusals && answers.iter().any(is_moved) {
                    let _ = timeout_at(deadline, self.topology_published()).await;
                }
            }
            // A send error means that the client has disconnected.
            let _ = to.send(reply);
        });
        sender
    }

    /// Returns the work that adds the remainder to `result`, if that is the answer to a correction with one.
    fn complete<'a>(
        &self,
        result: &'a mut CommandResult,
        deadline: Instant,
    ) -> Option<impl Future<Output = ()> + use<'a>> {
        if quorate_core::planted!(RemainderNotForwarded) {
            return None;
        }
        let Answer::Undone(changed) = result.answer else { return None };
        let (_, correction) = self.corrections.iter().find(|(place, _)| *place == result.place)?;
        let mut remainder = outside(correction.clone(), self.shard.read(|shard| shard.range_at(result.receipt.index))?);
        first_hash(&remainder)?;
        if quorate_core::planted!(RemainderRepeatsFirstPart) {
            remainder = correction.clone();
        }
        let forwarded = (self.remainders.0)(remainder, result.receipt, deadline);
        Some(async move {
            result.answer = match forwarded.await {
                Ok(more) => Answer::Undone(changed.saturating_add(more as u16)),
                Err(status) if status.code() == Code::Unavailable => {
                    Answer::Refused(Refusal::Invalid(reasons::PARTLY_CORRECTED))
                }
                // The other shard has refused for good, so its keys stay charged.
                Err(_) => Answer::Undone(changed),
            };
        })
    }

    async fn topology_published(&self) {
        while self.shard.is_splitting() {
            sleep(caps::SPLIT_POLL_INTERVAL).await;
        }
        sleep(2 * caps::TOPOLOGY_DEBOUNCE).await;
    }
}

fn has_several_hashes(command: &ShardCommand) -> bool {
    if matches!(command, ShardCommand::Check(check) if check.limits.len() == 1) {
        return false;
    }
    let mut hashes = command.keys().map(|(_, key)| key.ring);
    hashes.next().is_some_and(|first| hashes.any(|other| other != first))
}

fn correction_to_wire(command: &ShardCommand) -> Option<Command> {
    let grant = |Position { index, place }, stamp: Stamp, charges: &[Charge]| v1::Grant {
        receipt: Some(receipt_to_wire(&Receipt { index, place, stamp, ..Receipt::default() })),
        charges: charges.iter().map(charge_to_wire).collect(),
    };
    Some(match command {
        ShardCommand::Refund { receipt, at, charges } => Command::Refund(grant(*receipt, *at, charges)),
        // After a split, a rollback is an ordinary refund.
        ShardCommand::Rollback { .. } => return correction_to_wire(command.unwrapped()),
        ShardCommand::Renew { receipt, charges } => Command::Renew(grant(*receipt, Stamp(0), charges)),
        ShardCommand::Settle { receipt, at, ttl, charges, actual } => Command::Settle(v1::Settlement {
            grant: Some(grant(*receipt, *at, charges)),
            ttl_us: ttl.0,
            actual: actual.iter().map(|cost| cost.get()).collect(),
            fixed: 0,
        }),
        _ => return None,
    })
}

fn charge_to_wire(&Charge { policy, key, cost, mark }: &Charge) -> v1::HashedCharge {
    let (ring_hash, table_hash) = (key.ring, key.table);
    v1::HashedCharge {
        kept: 0,
        policy: policy.0,
        ring_hash,
        table_hash,
        cost: cost.get(),
        mark: mark_to_wire(mark),
        index: 0,
        caller_limit: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remainder_of_a_settlement_keeps_the_amounts_of_its_own_keys() {
        let settlement = |keys: &[(u64, u64)]| {
            let charges = keys.iter().map(|&(ring_hash, _)| v1::HashedCharge { ring_hash, ..Default::default() });
            let grant = Some(v1::Grant { receipt: None, charges: charges.collect() });
            let actual = keys.iter().map(|(_, units)| *units).collect();
            Command::Settle(v1::Settlement { grant, ttl_us: 1, actual, fixed: 0 })
        };
        let remainder =
            outside(settlement(&[(5, 1), (20, 2), (9, 3), (10, 4)]), HashRange { start: 0, end_inclusive: 9 });
        assert_eq!(remainder, settlement(&[(20, 2), (10, 4)]));
    }
}
