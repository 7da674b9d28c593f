//! Puts checks and reservations in the queue of their shard, unless its circuit breaker rejects them.

use std::sync::Arc;

use quorate_core::Micros;
use tokio::time::Instant;

use super::Dispatcher;
use super::route::queue_for;
use crate::error::Error;
use crate::queue::Queue;
use crate::queue::frame::KeyCommand;
use crate::queue::gather::ResultSlot;
use crate::queue::outcome::Failure;
use crate::queue::reply::{OutcomeReceiver, ReplySlot};
use crate::queue::routes::Routes;
use crate::types::check_spec::CheckSpec;

impl Dispatcher {
    /// Queues a validated check that must be answered by `deadline`, or fails immediately.
    pub(crate) fn submit(&self, spec: &mut CheckSpec<'_>, deadline: Instant) -> Result<OutcomeReceiver, Failure> {
        self.submit_with_slot(spec, deadline, None, ReplySlot::single)
    }

    /// Like [`submit`](Self::submit), with a reply slot made by `slot`. If `ttl` is set, queues a reservation instead
    /// of a check.
    pub(crate) fn submit_with_slot(
        &self,
        spec: &mut CheckSpec<'_>,
        deadline: Instant,
        ttl: Option<Micros>,
        slot: impl FnOnce(Instant) -> (ReplySlot, OutcomeReceiver),
    ) -> Result<OutcomeReceiver, Failure> {
        self.with_queue(spec, |spec, version, queue| {
            self.admit(spec, queue, deadline)?;
            let (slot, outcome) = slot(deadline);
            match ttl {
                None => queue.check(spec, version, slot),
                Some(ttl) => queue.operation(&KeyCommand::Reserve { spec, ttl }, version, slot),
            }
            Ok(outcome)
        })
    }

    /// Like [`submit`](Self::submit), for one check of a batch. The whole batch uses the same `routes`, and the outcome
    /// goes to `result_slot`.
    pub(crate) fn submit_batched(
        &self,
        routes: Option<&Arc<Routes>>,
        spec: &mut CheckSpec<'_>,
        result_slot: ResultSlot,
        deadline: Instant,
    ) {
        let mut result_slot = Some(result_slot);
        let queued = self.with_queue_in(routes, spec, |spec, version, queue| {
            self.admit(spec, queue, deadline)?;
            if let Some(result_slot) = result_slot.take() {
                queue.check(spec, version, ReplySlot::batched(result_slot, deadline));
            }
            Ok(())
        });
        if let (Err(failure), Some(result_slot)) = (queued, result_slot) {
            result_slot.fill(Err(failure));
        }
    }

    /// Rejects a check if the shard's circuit breaker is open, unless the check is an `acquire` or has a long deadline.
    /// The long default holds only until the shard has an outage.
    fn admit(&self, spec: &CheckSpec<'_>, queue: &Queue, deadline: Instant) -> Result<(), Failure> {
        let Some(error) = queue.gate.error().filter(|_| !spec.always_waits) else { return Ok(()) };
        let waits = match spec.outwaits_election {
            true => queue.gate.error_after(self.fail_closed_deadline).is_none(),
            false => self.has_long_deadline(deadline),
        };
        if waits { Ok(()) } else { Err(Failure::Final(error)) }
    }

    /// Returns the error of an open circuit breaker of any shard of `spec`.
    pub(crate) fn breaker_error(&self, spec: &CheckSpec<'_>) -> Option<Error> {
        let routes = self.engine.routes.load();
        let routes = routes.as_ref()?;
        spec.limits.iter().find_map(|limit| routes.gate_of(limit.key.as_bytes())?.error())
    }

    /// Resolves the policies, finds the shard's queue, and calls `go` with the spec, the policy set's version and that
    /// queue.
    pub(super) fn with_queue<'q, T>(
        &self,
        spec: &mut CheckSpec<'q>,
        go: impl FnOnce(&CheckSpec<'q>, u64, &Queue) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.with_queue_in(self.engine.routes.load().as_ref(), spec, go)
    }

    fn with_queue_in<'q, T>(
        &self,
        routes: Option<&Arc<Routes>>,
        spec: &mut CheckSpec<'q>,
        go: impl FnOnce(&CheckSpec<'q>, u64, &Queue) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Some(routes) = routes else { return Err(self.no_topology()) };
        let queue = queue_for(routes, spec)?;
        go(spec, routes.policies.set.version().0, queue)
    }
}
