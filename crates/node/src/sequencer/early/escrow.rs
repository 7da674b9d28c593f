//! Decides when a leader opens, closes and forfeits its shard's escrow.
//!
//! ```text
//!            frequent checks             opening applied           idle, policy change or hand-over
//!   Closed ─────────────────► Opening ───────────────────► Open ───────────────────────────────────► Closing
//!    ▲  ▲                        └──────── an entry failed ──┴──────┬──────────────────────────────────┘ │
//!    │  └── forfeit applied ── Forfeiting ◄─────────────────────────┘ or it is open when the term starts │
//!    └──────────────────────────────────────────── close applied ────────────────────────────────────────┘
//! ```
//!
//! While it is open, frames become [`Steps`]. While it is closed or closing, they go into plain batches. While it is
//! opening or being forfeited, they wait in the queue.
//!
//! An opening covers only the [active policies](super::demand). If they change, the
//! leader closes the escrow and opens it again as soon as the close is applied.

use std::time::Duration;

use quorate_core::{Applied, Mode, PolicyId, ShardEntry, Stamp};
use tokio::time::Instant;

use super::demand::{ActivePolicies, Demand};
use super::escrow_checks;
use super::grants::Steps;
use crate::caps;
use crate::clock::Monotonic;
use crate::metrics::Wait;
use crate::raft::{Handover, HandoverDelay};
use crate::sequencer::context::Context;
use crate::sequencer::in_flight::{Contents, Pipeline};
use crate::sequencer::proposer::Proposer;
use crate::sequencer::queue::QueuedFrame;
use crate::sequencer::reply::Failure;

/// A leader's view of its shard's escrow in one term.
pub(in crate::sequencer) struct Escrow {
    phase: Phase,
    /// Present while frames become steps.
    steps: Option<Steps>,
    handover: Handover,
    /// Held from the proposal of the opening until the close is applied or can no longer be.
    handover_delay: Option<HandoverDelay>,
    /// The demand while frames go into plain batches.
    demand: Demand,
    /// Not empty while the escrow is closing or closed only if it is to be opened again.
    active: ActivePolicies,
    /// The policies that the last opening named.
    opened: Vec<PolicyId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Closed,
    Opening,
    Open {
        flush_at: Instant,
    },
    Closing,
    /// If the escrow turns out to be closed, the forfeit does nothing but show that no earlier entry can still open it.
    Forfeiting {
        /// The time of the next attempt.
        due_at: Instant,
    },
}

impl Escrow {
    /// Starts a term. The shard must have applied all entries of earlier terms, as it has once `Leadership::is_self`.
    /// That relies on a restarted leader never resuming its term.
    pub(in crate::sequencer) fn new(shard: &impl Proposer) -> Self {
        let phase = horizon(shard).map_or(Phase::Closed, |_| Phase::Forfeiting { due_at: Instant::now() });
        let (demand, active) = Default::default();
        Escrow {
            phase,
            steps: None,
            handover: shard.handover(),
            handover_delay: None,
            demand,
            active,
            opened: Vec::new(),
        }
    }

    /// Returns the steps while the escrow is open.
    pub(in crate::sequencer) fn steps(&self) -> Option<&Steps> {
        self.steps.as_ref()
    }

    pub(in crate::sequencer) fn steps_mut(&mut self) -> Option<&mut Steps> {
        self.steps.as_mut()
    }

    /// Returns whether frames go into plain batches.
    pub(in crate::sequencer) fn allows_batches(&self) -> bool {
        matches!(self.phase, Phase::Closed | Phase::Closing)
    }

    /// Returns whether nothing but a forfeit may be proposed.
    pub(in crate::sequencer) fn is_forfeiting(&self) -> bool {
        matches!(self.phase, Phase::Forfeiting { .. })
    }

    /// Returns the time at which [`advance`](Self::advance) has work to do.
    pub(in crate::sequencer) fn wake_at(&self, pipeline: &Pipeline) -> Option<Instant> {
        match self.phase {
            Phase::Open { flush_at } => Some(flush_at),
            Phase::Forfeiting { due_at } if pipeline.is_empty() => Some(due_at),
            _ => None,
        }
    }

    /// Schedules a flush, or proposes the close, the reopening or the forfeit, if one is due.
    pub(in crate::sequencer) fn advance<S: Proposer>(
        &mut self,
        context: &mut Context<S>,
        pipeline: &mut Pipeline,
        now: Instant,
    ) {
        match (self.phase, &mut self.steps) {
            (Phase::Opening | Phase::Open { .. }, _) if self.handover.is_requested() => self.close(context, pipeline),
            (Phase::Open { flush_at }, Some(steps)) if flush_at <= now => {
                self.active.add(steps.take_active(context.now()));
                self.active.retain(|policy| has_escrow(context, policy));
                self.active.advance(now);
                let has_changed = !self.active.ids().eq(self.opened.iter().copied());
                if has_changed || self.active.is_empty() {
                    return self.propose_close(context, pipeline);
                }
                steps.schedule_flush(context, caps::ESCROW_REFRESH_AGE);
                self.phase = Phase::Open { flush_at: next_flush(context.now()) };
            }
            (Phase::Closed, _) if !self.active.is_empty() => self.open(context, pipeline),
            (Phase::Forfeiting { due_at }, _) if due_at <= now && pipeline.is_empty() => {
                self.forfeit(context, pipeline, now);
            }
            _ => {}
        }
    }

    /// Counts the frames of a plain batch that have to wait because the escrow is closed. Returns whether it is worth
    /// opening.
    pub(in crate::sequencer) fn record_demand<S: Proposer>(
        &mut self,
        context: &mut Context<S>,
        batch: &[QueuedFrame],
    ) -> bool {
        if !context.policies.has_options() {
            return false;
        }
        let checks = batch.iter().map(|frame| escrow_checks(&context.policies, &frame.group)).sum();
        if checks == 0 {
            return false;
        }
        if let Some(metrics) = context.shard.metrics() {
            metrics.escrow.count_waits(Wait::Closed, checks);
        }
        let time @ (now, _) = context.stamp();
        context.shard.read(|shard, _| {
            let plain = batch.iter().filter(|frame| frame.first && frame.group.can_be_early(shard.version()));
            plain.for_each(|frame| self.demand.record(shard, time, &frame.group));
        });
        self.demand.is_high(now)
    }

    /// Proposes the opening, if the escrow is closed and early grants would be possible.
    pub(in crate::sequencer) fn open<S: Proposer>(&mut self, context: &mut Context<S>, pipeline: &mut Pipeline) {
        if self.phase != Phase::Closed {
            return;
        }
        let mut active = std::mem::take(&mut self.active);
        // On a log that is slower than the horizon is long, every stamp would be beyond the committed horizon.
        let is_log_fast_enough = pipeline.baseline_latency() < quorate_core::caps::ESCROW_HORIZON;
        if !is_log_fast_enough || pipeline.changes_policies() || !context.shard.has_lease(context.term) {
            return;
        }
        let (now, stamp) = context.stamp();
        active.add(self.demand.take(now));
        context.shard.read(|shard, _| active.retain(|policy| shard.may_open_escrow(stamp, policy)));
        let Some(delay) = (!active.is_empty()).then(|| self.handover.delay()).flatten() else { return };
        self.opened = active.ids().collect();
        let entry = ShardEntry::OpenEscrowFor { stamp, policies: self.opened.clone() };
        pipeline.push(context, entry, Contents::default(), now);
        context.separate_stamps();
        (self.phase, self.handover_delay, self.active) = (Phase::Opening, Some(delay), active);
    }

    /// Proposes the pending steps and the close, if the escrow is open or opening. Any entry may follow at once: if one
    /// of these fails, the shard ignores it.
    pub(in crate::sequencer) fn close<S: Proposer>(&mut self, context: &mut Context<S>, pipeline: &mut Pipeline) {
        self.active = ActivePolicies::default();
        if matches!(self.phase, Phase::Opening | Phase::Open { .. }) {
            self.propose_close(context, pipeline);
        }
    }

    fn propose_close<S: Proposer>(&mut self, context: &mut Context<S>, pipeline: &mut Pipeline) {
        let sequence = self.steps.as_mut().map_or(1, |steps| steps.flush(context, pipeline));
        pipeline.push(context, ShardEntry::CloseEscrow { sequence }, Contents::default(), context.now());
        self.phase = Phase::Closing;
        if quorate_core::planted!(EarlyGrantAfterClose) {
            return;
        }
        self.steps = None;
    }

    /// Proposes the forfeit if the leader's time has passed the horizon, and otherwise schedules the next attempt.
    fn forfeit<S: Proposer>(&mut self, context: &mut Context<S>, pipeline: &mut Pipeline, now: Instant) {
        let horizon = horizon(&*context.shard);
        context.separate_stamps();
        let (monotonic, stamp) = context.stamp();
        let left = horizon.map_or(0, |horizon| horizon.0 - stamp.0 + 1).max(0);
        self.phase = Phase::Forfeiting { due_at: now + Duration::from_micros(left as u64) };
        if left == 0 {
            pipeline.push(context, ShardEntry::Forfeit { stamp }, Contents::default(), monotonic);
        }
    }

    /// Records that the oldest entry in flight has been applied.
    pub(in crate::sequencer) fn applied<S: Proposer>(
        &mut self,
        context: &Context<S>,
        entry: &ShardEntry,
        applied: &Applied,
    ) {
        match (entry, self.phase) {
            (ShardEntry::OpenEscrowFor { stamp, .. }, Phase::Opening) => {
                self.active.advance(Instant::now());
                (self.phase, self.steps) =
                    (Phase::Open { flush_at: next_flush(context.now()) }, Some(Steps::new(*stamp)));
            }
            (ShardEntry::Steps(_), _) => {
                self.steps.iter_mut().zip(entry.sequence()).for_each(|(steps, sequence)| steps.applied(sequence));
            }
            (ShardEntry::CloseEscrow { .. }, Phase::Closing) => self.stop(context, Phase::Closed),
            (ShardEntry::Forfeit { .. }, Phase::Forfeiting { .. }) => {
                self.phase = Phase::Closed;
                if !applied.groups.is_empty() {
                    report_forfeit(context);
                }
            }
            _ => {}
        }
    }

    /// Records that the oldest entry in flight has failed, or that the shard has ignored it.
    pub(in crate::sequencer) fn failed<S: Proposer>(
        &mut self,
        context: &Context<S>,
        entry: &ShardEntry,
        was_ignored: bool,
    ) {
        let delay = match entry {
            ShardEntry::Forfeit { .. } => caps::TICK_MIN_INTERVAL,
            ShardEntry::OpenEscrowFor { .. } => Duration::ZERO,
            _ if was_ignored || entry.sequence().is_some() => Duration::ZERO,
            _ => return,
        };
        self.active = ActivePolicies::default();
        self.stop(context, Phase::Forfeiting { due_at: Instant::now() + delay });
    }

    /// Ends the term. If the escrow is still open, the next leader forfeits it.
    pub(in crate::sequencer) fn step_down<S: Proposer>(&mut self, context: &Context<S>, failure: Failure) {
        if let Some(steps) = self.steps.take() {
            steps.abandon(context, failure);
        }
        self.handover_delay = None;
    }

    fn stop<S: Proposer>(&mut self, context: &Context<S>, next: Phase) {
        self.step_down(context, Failure::NotLeader { leader: None });
        self.phase = next;
    }
}

/// Returns whether `policy` is enabled and has an escrow. An early grant can also name disabled policies.
fn has_escrow<S>(context: &Context<S>, policy: PolicyId) -> bool {
    context.policies.get(policy).is_some_and(|policy| policy.mode != Mode::Disabled && policy.escrow.is_some())
}

/// Returns the horizon if the escrow is open in the applied state.
fn horizon(shard: &impl Proposer) -> Option<Stamp> {
    shard.read(|shard, _| shard.escrow().map(|open| open.horizon)).flatten()
}

/// Returns the next multiple of the flush interval on the node's clock. All shards of a node flush at these times, so
/// that their entries share syncs and peer messages.
fn next_flush(now: Monotonic) -> Instant {
    let interval = caps::ESCROW_FLUSH_INTERVAL.0;
    Instant::now() + Duration::from_micros((interval - now.0.rem_euclid(interval)) as u64)
}

fn report_forfeit<S: Proposer>(context: &Context<S>) {
    tracing::warn!(
        shard = %context.shard.id(),
        term = %context.term,
        "the shard forfeited its escrow, because a leader failed or lost its quorum before it had committed all early \
         grants, or because the shard was restored from a state with an open escrow; each key of a policy whose \
         escrow was open was charged up to the escrow"
    );
    if let Some(metrics) = context.shard.metrics() {
        metrics.escrow.count_forfeit();
    }
}
