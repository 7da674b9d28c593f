//! The history of client calls: each request and its outcome, as the caller saw them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_client::{Adjusted, DecidedBy, Decision, ErrorKind, Receipt};
use quorate_core::{PolicyVersion, ShardId};

use crate::common::trace::Trace;

/// The placeholder shard ID in the receipt of a decision that a client made locally, against its share of a limit.
pub const LOCAL: ShardId = ShardId(u32::MAX);

/// Returns whether a real shard issued `receipt`. A receipt that a client made up has shard 0 or [`LOCAL`].
pub fn is_from_shard(receipt: &Receipt) -> bool {
    !matches!(receipt.shard, ShardId(0) | LOCAL)
}

/// One limit of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitRequest {
    /// The policy name.
    pub policy: &'static str,
    /// The key that the policy is applied to.
    pub key: String,
    /// The cost, in the policy's units.
    pub cost: u64,
    /// The limit that the caller brings, if any.
    pub limit: Option<u64>,
    /// The floor, and whether the limit is fixed.
    pub extras: quorate_law::subject::Extras,
}

/// A call that a client made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// A check, which charges its limits if it is granted.
    Check(Vec<LimitRequest>),
    /// A peek, which charges nothing.
    Peek(LimitRequest),
    /// A reservation: a check whose charge can be settled later.
    Reserve(Vec<LimitRequest>),
    /// A settlement: the reserved limits, the actual cost of each limit that was charged, and the charge's receipt.
    Settle(Vec<LimitRequest>, Vec<u64>, Vec<Receipt>),
    /// A refund: the limits of the original check, and the receipts of its charges.
    Refund(Vec<LimitRequest>, Vec<Receipt>),
    /// An acquire, which waits until the limit grants the request.
    Acquire(LimitRequest),
    /// A reset of one key to its initial state.
    Reset(LimitRequest),
    /// An adjustment of one key by this many units.
    Adjust(LimitRequest, i64),
    /// A block of one key for this many microseconds.
    Block(LimitRequest, i64),
    /// A renewal: the limits of the original check, and the receipts of its charges.
    Renew(Vec<LimitRequest>, Vec<Receipt>),
}

/// The result for one limit of a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitResult {
    /// The policy name.
    pub policy: Arc<str>,
    /// The key that the policy was applied to.
    pub key: String,
    /// Whether this limit, taken alone, grants the request.
    pub allowed: bool,
    /// Whether this limit was charged.
    pub charged: bool,
    /// Whether the policy is in shadow mode, and so cannot deny the check.
    pub shadow: bool,
    /// Whether the client decided this limit from a lease. `receipt` is then that of the lease's reservation.
    pub leased: bool,
    /// The limit's maximum, in units.
    pub limit: u64,
    /// The units remaining.
    pub remaining: u64,
    /// The time to wait after a denial, in microseconds.
    pub retry_after: Option<i64>,
    /// The time until the key is back in its initial state, in microseconds.
    pub reset_after: i64,
    /// The time that the caller must delay a granted request (leaky bucket), in microseconds.
    pub delay: Option<i64>,
    /// The position of this limit's decision in its shard's log.
    pub receipt: Receipt,
}

/// A decision as the caller received it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the request was granted.
    pub allowed: bool,
    /// The time to wait after a denial, in microseconds.
    pub retry_after: Option<i64>,
    /// The position of the decision in the log.
    pub receipt: Receipt,
    /// Whether the client answered from its denial cache.
    pub remembered: bool,
    /// The policy version that the decision reports.
    pub policies: PolicyVersion,
    /// Whether a shard failed to respond. That shard's results are missing from `limits`, but it may have charged.
    pub is_partial: bool,
    /// The result for each limit.
    pub limits: Vec<LimitResult>,
}

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The call is still in flight.
    Pending,
    /// The caller canceled the call, or its client ended, before the response arrived.
    Abandoned,
    /// The cluster made the decision.
    Decided(Verdict),
    /// The client made the whole decision from its leases.
    Leased(Verdict),
    /// The cluster did not respond in time, so the client's fallback made all or part of the decision.
    Fallback(DecidedBy, Verdict),
    /// A refund or settlement succeeded and changed this many limits.
    Corrected(usize),
    /// An adjustment succeeded.
    Adjusted {
        /// Its position in the log.
        receipt: Receipt,
        /// The key's limit.
        limit: u64,
        /// The units remaining afterwards.
        remaining: u64,
        /// The time until the key is back in its initial state, in microseconds.
        reset_after: i64,
    },
    /// A renewal succeeded and moved this many permits.
    Renewed(usize),
    /// The call succeeded and has no result to check.
    Done,
    /// The call returned an error instead of a decision.
    Failed {
        /// The error's kind.
        kind: ErrorKind,
        /// Whether the call may have been executed despite the error.
        may_have_charged: bool,
        /// The error message.
        text: String,
    },
}

/// One call and its outcome.
#[derive(Clone, Debug)]
pub struct Op {
    /// The index of the calling client.
    pub client: usize,
    /// The simulated time at which the call started, in microseconds.
    pub started_at: i64,
    /// The simulated time at which the call ended, in microseconds.
    pub ended_at: Option<i64>,
    /// The request.
    pub call: Call,
    /// A key under the [`TAGS`](super::policies::TAGS) policy that no other call charges. It identifies the call in the
    /// log.
    pub tag: Option<String>,
    /// The result of the call so far.
    pub outcome: Outcome,
}

/// All calls of one run. Clones share the same history.
#[derive(Clone, Debug)]
pub struct History {
    ops: Arc<Mutex<Vec<Op>>>,
    trace: Trace,
}

impl History {
    /// Creates an empty history that also writes each call to `trace`.
    pub fn new(trace: Trace) -> History {
        History { ops: Arc::default(), trace }
    }

    /// Locks and returns all calls so far.
    pub fn ops(&self) -> MutexGuard<'_, Vec<Op>> {
        self.ops.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of calls that the cluster decided. Fallback decisions do not count: they leave little to
    /// check.
    pub fn decided(&self) -> u64 {
        self.ops().iter().filter(|op| matches!(op.outcome, Outcome::Decided(_))).count() as u64
    }

    /// Records the start of a call and returns its index.
    pub fn begin(&self, client: usize, call: Call, tag: Option<String>, now: i64) -> usize {
        let mut ops = self.ops();
        self.trace.line(format_args!("client {client} starts call {}: {call:?} {tag:?}", ops.len()));
        ops.push(Op { client, started_at: now, ended_at: None, call, tag, outcome: Outcome::Pending });
        ops.len() - 1
    }

    /// Marks all pending calls of `client` as abandoned.
    pub fn abandon(&self, client: usize) {
        let waits = |op: &&mut Op| op.client == client && op.outcome == Outcome::Pending;
        self.ops().iter_mut().filter(waits).for_each(|op| op.outcome = Outcome::Abandoned);
    }

    /// Records the outcome of the call with index `op`.
    pub fn end(&self, op: usize, outcome: Outcome, now: i64) {
        self.trace.line(format_args!("call {op} returns: {outcome:?}"));
        let mut ops = self.ops();
        (ops[op].outcome, ops[op].ended_at) = (outcome, Some(now));
    }
}

fn us(duration: std::time::Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

impl Outcome {
    /// Converts a client decision to an outcome.
    pub fn of(decision: &Decision) -> Outcome {
        let verdict = Verdict::of(decision);
        match decision.decided_by {
            DecidedBy::Cluster => Outcome::Decided(verdict),
            DecidedBy::Lease => Outcome::Leased(verdict),
            by => Outcome::Fallback(by, verdict),
        }
    }

    /// Returns the decision, if there is one, whether the cluster, a lease or the fallback made it.
    pub fn verdict(&self) -> Option<&Verdict> {
        match self {
            Outcome::Decided(verdict) | Outcome::Leased(verdict) | Outcome::Fallback(_, verdict) => Some(verdict),
            _ => None,
        }
    }
}

impl Verdict {
    /// Copies the fields of `decision` that the checkers need.
    pub fn of(decision: &Decision) -> Verdict {
        let limits = decision.limits.iter().map(|limit| LimitResult {
            policy: Arc::clone(&limit.policy),
            key: limit.key.clone(),
            allowed: limit.allowed,
            charged: limit.charged,
            shadow: limit.shadow,
            leased: limit.leased,
            limit: limit.limit,
            remaining: limit.remaining,
            retry_after: limit.retry_after.map(us),
            reset_after: us(limit.reset_after),
            delay: limit.delay.map(us),
            receipt: limit.receipt,
        });
        Verdict {
            allowed: decision.allowed,
            retry_after: decision.retry_after.map(us),
            receipt: decision.receipt,
            remembered: decision.remembered,
            policies: decision.policy_version,
            is_partial: decision.cause().is_some(),
            limits: limits.collect(),
        }
    }
}

impl Verdict {
    /// Groups the limits by the receipt of the shard that decided them, in request order. Most decisions have one part.
    /// Limits that the client's fallback decided are left out.
    pub fn parts(&self) -> Vec<(Receipt, Vec<&LimitResult>)> {
        let mut parts: Vec<(Receipt, Vec<&LimitResult>)> = Vec::new();
        for limit in self.limits.iter().filter(|limit| is_from_shard(&limit.receipt)) {
            match parts.iter_mut().find(|(receipt, _)| *receipt == limit.receipt) {
                Some((_, limits)) => limits.push(limit),
                None => parts.push((limit.receipt, vec![limit])),
            }
        }
        if parts.is_empty() && is_from_shard(&self.receipt) {
            parts.push((self.receipt, Vec::new()));
        }
        parts
    }
}

impl Call {
    /// Returns the limits that the call names.
    pub fn limits(&self) -> &[LimitRequest] {
        match self {
            Call::Check(requested)
            | Call::Refund(requested, _)
            | Call::Renew(requested, _)
            | Call::Reserve(requested)
            | Call::Settle(requested, ..) => requested,
            Call::Peek(one) | Call::Reset(one) | Call::Acquire(one) | Call::Adjust(one, _) | Call::Block(one, _) => {
                std::slice::from_ref(one)
            }
        }
    }

    /// Returns the receipts of the charges that the call refunds or settles.
    pub fn corrects(&self) -> &[Receipt] {
        match self {
            Call::Refund(_, charged) | Call::Settle(_, _, charged) => charged,
            _ => &[],
        }
    }

    /// Returns whether the call is a refund, settlement, reset or adjustment that goes only to shards, not to the
    /// client's local share.
    pub fn is_shard_correction(&self) -> bool {
        matches!(self, Call::Refund(..) | Call::Settle(..) | Call::Reset(_) | Call::Adjust(..))
            && self.corrects().iter().all(is_from_shard)
    }
}

impl From<&Adjusted> for Outcome {
    fn from(adjusted: &Adjusted) -> Self {
        let Adjusted { receipt, limit, remaining, reset_after, .. } = *adjusted;
        Outcome::Adjusted { receipt, limit, remaining, reset_after: us(reset_after) }
    }
}

impl From<&quorate_client::Error> for Outcome {
    fn from(error: &quorate_client::Error) -> Self {
        Outcome::Failed { kind: error.kind(), may_have_charged: error.may_have_charged(), text: error.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fallback_decisions_do_not_count_as_cluster_decisions() {
        let (history, verdict) = (History::new(Trace::default()), Verdict::of(&Decision::default()));
        let alone = [DecidedBy::FailOpen, DecidedBy::Local].map(|by| Outcome::Fallback(by, verdict.clone()));
        for outcome in alone.into_iter().chain([Outcome::Decided(verdict)]) {
            let op = history.begin(1, Call::Check(Vec::new()), None, 0);
            history.end(op, outcome, 1);
        }
        assert_eq!(history.decided(), 1);
    }
}
