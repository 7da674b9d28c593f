//! Keeps the checks that a leader can grant early out of the frames that wait for a commit, since a frame is answered as
//! a whole.
//!
//! Invariant: commands that name the same policy are sent in the order of their calls, unless one has a request ID.

use quorate_core::PolicyId;

use super::frame::KeyCommand;
use crate::types::check_spec::{CheckSpec, Limit};

/// A kind of frame. Each has its own limit on frames in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Lane {
    #[default]
    Durable,
    Early,
}

/// The lane of a command or a frame, and what it may overtake.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Order {
    pub(crate) lane: Lane,
    /// A filter of the policies that are named.
    policies: u64,
}

impl Order {
    fn new(lane: Lane, policies: impl Iterator<Item = PolicyId>) -> Order {
        Order { lane, policies: policies.fold(0, |bits, policy| bits | 1 << (policy.0 % u64::BITS)) }
    }

    pub(super) fn of_check(spec: &CheckSpec<'_>) -> Order {
        if spec.request.is_some() {
            return Order::default();
        }
        let is_early = spec.limits.iter().all(|limit| limit.resolved.as_ref().is_some_and(|policy| policy.has_escrow));
        Order::new(if is_early { Lane::Early } else { Lane::Durable }, spec.limits.iter().map(Limit::policy_id))
    }

    pub(super) fn of_operation(operation: &KeyCommand<'_, '_>) -> Order {
        match operation {
            KeyCommand::Refund(part)
            | KeyCommand::Rollback(part)
            | KeyCommand::Renew(part)
            | KeyCommand::Settle { part, .. } => Order::new(Lane::Durable, part.items.iter().map(|item| item.policy)),
            KeyCommand::Reserve { spec, .. }
            | KeyCommand::Reset { spec, .. }
            | KeyCommand::Adjust { spec, .. }
            | KeyCommand::Block { spec, .. } => Order::new(Lane::Durable, spec.limits.iter().map(Limit::policy_id)),
        }
    }

    pub(super) fn may_overtake(self, earlier: Order) -> bool {
        self.policies & earlier.policies == 0
    }

    /// Adds the policies of `other`, and keeps the lane.
    pub(super) fn add(&mut self, other: Order) {
        self.policies |= other.policies;
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::ShardId;
    use tokio::time::Instant;

    use super::*;
    use crate::queue::Queue;
    use crate::queue::reply::ReplySlot;
    use crate::types::policies::ResolvedPolicy;

    /// Queues a check for each list of policies. Policy 1 has an escrow.
    fn queue(checks: &[&[u32]]) -> Queue {
        let queue = Queue::new(ShardId(1), tokio::sync::mpsc::unbounded_channel().0);
        let limit = |id: &u32| {
            let policy = ResolvedPolicy {
                cluster: Default::default(),
                id: PolicyId(*id),
                name: "p".into(),
                has_escrow: *id == 1,
            };
            Limit { resolved: Some(policy), ..crate::limit("p", "k") }
        };
        for policies in checks {
            queue.check(&policies.iter().map(limit).collect(), 1, ReplySlot::single(Instant::now()).0);
        }
        queue
    }

    fn take(queue: &Queue, wanted: Lane) -> Option<usize> {
        queue.take_in(|lane| lane == wanted).map(|frame| frame.len())
    }

    #[test]
    fn checks_with_escrow_overtake_only_the_commands_of_other_policies() {
        let apart = queue(&[&[2], &[1], &[2], &[1], &[1]]);
        assert_eq!([Lane::Early, Lane::Durable].map(|lane| take(&apart, lane)), [Some(3), Some(2)]);
        let shared = queue(&[&[1], &[2], &[1, 2], &[1]]);
        assert_eq!(
            [Lane::Durable, Lane::Early, Lane::Durable].map(|lane| take(&shared, lane)),
            [None, Some(1), Some(3)]
        );
    }
}
