//! Peeks without the log: frames of nothing but peeks wait for a heartbeat round, and are answered from the applied state.
//!
//! A caller may turn a peek's count into allowance, so unlike an early denial it does not rest on the leader lease and
//! its clock. The round takes its turn among the entries in flight, so a peek sees every frame that came before it.

use quorate_core::{Answer, Applied, CommandResult, Receipt, ShardCommand, ShardEntry};

use super::context::Context;
use super::early::uses_escrow;
use super::{Proposer, QueuedFrame};
use crate::raft::ProposeError;

/// Returns whether `frame` can be answered without the log. While the escrow `is_open`, the applied state lacks the early
/// grants of its policies.
pub(super) fn is_read<S: Proposer>(context: &Context<S>, is_open: bool, frame: &QueuedFrame) -> bool {
    let is_peek = |(_, command): &(u32, ShardCommand)| {
        let check = command.as_check().map(|command| command.check());
        check.is_some_and(|check| check.peek && !(is_open && uses_escrow(&context.policies, check)))
    };
    S::CONFIRMS_READS && frame.first && frame.group.commands.iter().all(is_peek)
}

/// Answers the peeks of `entry`, after a quorum has confirmed that this node still leads.
pub(super) fn answer<S: Proposer>(context: &mut Context<S>, entry: &ShardEntry) -> Result<Applied, ProposeError> {
    let replica = std::sync::Arc::clone(&context.shard);
    let groups = replica.read(|shard, index| {
        let mut groups = Vec::with_capacity(entry.steps().len());
        for step in entry.steps() {
            let stamp = step.stamp.max(shard.stamp());
            let mut results = Vec::with_capacity(step.group.commands.len());
            for (place, command) in &step.group.commands {
                let command = command.as_check()?;
                if shard.escrow().is_some() && uses_escrow(shard.policy_defs(), command.check()) {
                    return None;
                }
                let receipt = Receipt {
                    shard: shard.id(),
                    term: context.term,
                    index,
                    place: context.next_unlogged_place(),
                    stamp,
                };
                if quorate_core::planted!(PeekAtAppliedStamp) {
                    results.push(CommandResult { place: *place, receipt, answer: shard.peek(shard.stamp(), command) });
                    continue;
                }
                results.push(CommandResult { place: *place, receipt, answer: shard.peek(stamp, command) });
            }
            groups.push(results);
        }
        Some(groups)
    });
    // A frame that is resent goes through the log.
    let groups = groups.flatten().ok_or(ProposeError::Unknown)?;
    if let Some(metrics) = replica.metrics() {
        let is_denial =
            |result: &&CommandResult| matches!(&result.answer, Answer::Decision(decision) if !decision.allowed);
        metrics.count_verdicts(groups.iter().flatten().filter(is_denial), &context.policies);
    }
    Ok(Applied { groups })
}
