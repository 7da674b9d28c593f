//! Admission control: limits a shard's queued and in-flight commands to the number that it can answer in time.
//!
//! ```text
//!   outstanding commands  =  throughput  ×  latency        (Little's law)
//! ```
//!
//! Throughput is fixed by the hardware, so the number of outstanding commands determines the latency. If callers wait
//! for more than [`caps::ADMISSION_TARGET_RATIO`] of their timeouts, the shard is admitting too much, and answers that
//! arrive after the timeout are wasted work. If that lasts for [`caps::ADMISSION_OVERLOAD_WINDOW`], the limit is cut to
//! the number of commands that would have met the target. It grows again while answers are on time, and is lifted once
//! nothing has been late or rejected for a second. Frames over the limit are rejected at once, so that their callers
//! can fall back or slow down.
//!
//! Timeouts open the clients' circuit breakers, so overload comes in waves, each of which may be shorter than the window.
//! The probes between them are on time, but say nothing about the next wave. So once a large batch has timed out, the
//! shard is in a [surge](Surge): smaller batches do not restart the window, and raise the limit only if it has
//! rejected a frame. A disk stall hits batches of the usual size, so the batches after it end the surge.
//!
//! A caller's timeout counts as at least [`caps::ADMISSION_MIN_TIMEOUT`], and at least twice the log's baseline
//! latency. A caller with a shorter timeout would be late, or nearly so, at any load, and is no reason to reject
//! callers with longer ones.

use quorate_core::Micros;

use crate::caps;
use crate::clock::Monotonic;

/// Returns whether `more` units fit into `capacity` beside the `held` ones, for a sender that already has `own` of them
/// queued. The sender may hold at most [`caps::QUEUE_SHARE_FACTOR`] times the free space.
pub(super) fn fits_share(held: usize, own: usize, more: usize, capacity: usize) -> bool {
    let free = capacity.saturating_sub(held);
    more <= free && own.saturating_add(more) <= free.saturating_mul(caps::QUEUE_SHARE_FACTOR)
}

/// An adaptive limit on a shard's outstanding commands. It is unlimited until batches are late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AdmissionLimit {
    commands: usize,
    /// True if the limit has rejected a frame since the last batch completed.
    rejected: bool,
    /// The last time that a batch was late or a frame was rejected.
    last_pressure: Monotonic,
    /// The start of the current window of late batches.
    late_since: Option<Monotonic>,
    surge: Option<Surge>,
}

/// Evidence that the callers have more work than the shard can do, even while they send little.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Surge {
    /// The size of the largest batch that has timed out. A timely batch of this size ends the surge.
    commands: usize,
    /// The last time that a large batch timed out or a frame was rejected.
    confirmed_at: Monotonic,
    /// True if a batch has been on time since the last large one timed out, so that only the surge keeps the window open.
    is_between_waves: bool,
}

/// The measurement of a completed batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// The number of commands whose callers waited for the batch.
    pub(super) commands: usize,
    /// The average fraction of their timeouts that its callers waited.
    pub(super) timeout_used: f64,
}

impl AdmissionLimit {
    pub(super) fn new() -> AdmissionLimit {
        AdmissionLimit {
            commands: usize::MAX,
            rejected: false,
            last_pressure: Monotonic::default(),
            late_since: None,
            surge: None,
        }
    }

    /// Returns whether `more` commands are admitted in addition to the `held` outstanding ones, from a sender that has
    /// `own` commands queued. If nothing is outstanding, any frame is admitted.
    pub(super) fn admits(&mut self, held: usize, own: usize, more: usize, now: Monotonic) -> bool {
        if held == 0 || fits_share(held, own, more, self.commands) {
            return true;
        }
        self.expire_surge(now);
        if let Some(surge) = &mut self.surge {
            surge.confirmed_at = now;
        } else if now.0.saturating_sub(self.last_pressure.0) > caps::ADMISSION_RESET_DELAY.0 {
            // Nothing has been late or rejected recently, so the limit is stale: lift it.
            *self = AdmissionLimit::new();
            return true;
        }
        (self.rejected, self.last_pressure) = (true, now);
        false
    }

    /// Adjusts the limit after a batch completes. `held` is the number of outstanding commands including that batch.
    pub(super) fn adjust(&mut self, held: usize, batch: Sample, now: Monotonic) {
        self.expire_surge(now);
        if batch.timeout_used > caps::ADMISSION_TARGET_RATIO {
            self.on_late(held, batch, now);
        } else {
            self.on_timely(batch);
        }
        self.rejected = false;
    }

    fn on_late(&mut self, held: usize, batch: Sample, now: Monotonic) {
        self.last_pressure = now;
        if batch.timeout_used > 1.0 && batch.commands > caps::ADMISSION_MIN_COMMANDS {
            let largest = self.surge.map_or(0, |surge| surge.commands);
            self.surge =
                Some(Surge { commands: largest.max(batch.commands), confirmed_at: now, is_between_waves: false });
        }
        if now.0.saturating_sub(self.late_since.get_or_insert(now).0) >= caps::ADMISSION_OVERLOAD_WINDOW.0 {
            let on_target = held as f64 * caps::ADMISSION_TARGET_RATIO / batch.timeout_used;
            self.commands = self.commands.min(on_target as usize).max(caps::ADMISSION_MIN_COMMANDS);
            // A shard in a surge cuts at every late batch, because breakers would open within another window.
            if self.surge.is_none() {
                self.late_since = Some(now);
            }
        }
    }

    fn on_timely(&mut self, batch: Sample) {
        self.surge.take_if(|surge| batch.commands >= surge.commands);
        let mut grows = self.rejected;
        if let Some(surge) = &mut self.surge {
            surge.is_between_waves = true;
        } else {
            self.late_since = None;
            grows |= batch.timeout_used < caps::ADMISSION_TARGET_RATIO / 2.0;
        }
        if grows {
            self.commands = self.commands.saturating_add(self.commands / 8);
        }
    }

    fn expire_surge(&mut self, now: Monotonic) {
        if let Some(surge) = self.surge
            && now.0.saturating_sub(surge.confirmed_at.0) > caps::ADMISSION_SURGE_TIMEOUT.0
        {
            self.surge = None;
            if surge.is_between_waves {
                self.late_since = None;
            }
        }
    }
}

/// Computes the fraction of their timeouts that a batch's callers have waited, averaged over its commands.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TimeoutUsage {
    commands: f64,
    /// The time at which the batch was assembled.
    assembled_at: Monotonic,
    /// The sum over all commands of the fraction of the timeout used at `assembled_at`.
    fraction_sum: f64,
    /// The log's latency when few commands are in flight.
    baseline_latency: Micros,
    /// The growth of `fraction_sum` per microsecond.
    growth_per_us: f64,
}

impl TimeoutUsage {
    /// Moves the time of the batch's assembly forward to `now`, which is when the next frames are added.
    pub(super) fn advance(&mut self, now: Monotonic, baseline_latency: Micros) {
        self.fraction_sum += self.growth_per_us * self.age(now).0 as f64;
        (self.assembled_at, self.baseline_latency) = (now, baseline_latency);
    }

    /// Adds a frame of `commands` commands that waits for the batch, with its arrival time and deadline.
    pub(super) fn add(&mut self, commands: usize, arrived: Monotonic, deadline: Monotonic) {
        self.growth_per_us += self.add_wait_so_far(commands, arrived, deadline);
    }

    /// Adds a frame that is answered early, and so waits no longer.
    pub(super) fn add_answered(&mut self, commands: usize, arrived: Monotonic, deadline: Monotonic) {
        self.add_wait_so_far(commands, arrived, deadline);
    }

    /// Adds a frame's wait up to `assembled_at`, and returns its growth per microsecond.
    fn add_wait_so_far(&mut self, commands: usize, arrived: Monotonic, deadline: Monotonic) -> f64 {
        let timeout =
            deadline.0.saturating_sub(arrived.0).max(caps::ADMISSION_MIN_TIMEOUT.0).max(2 * self.baseline_latency.0);
        let (commands, growth_per_us) = (commands as f64, commands as f64 / timeout as f64);
        self.commands += commands;
        self.fraction_sum += growth_per_us * self.assembled_at.0.saturating_sub(arrived.0).max(0) as f64;
        growth_per_us
    }

    /// Returns the time since the batch was assembled.
    pub(super) fn age(&self, now: Monotonic) -> Micros {
        Micros(now.0.saturating_sub(self.assembled_at.0).max(0))
    }

    /// Returns the average fraction of the timeout used at `now`, or `None` if the batch has no client commands.
    pub(super) fn fraction_at(&self, now: Monotonic) -> Option<f64> {
        let more = self.growth_per_us * self.age(now).0 as f64;
        (self.commands > 0.0).then(|| (self.fraction_sum + more) / self.commands)
    }
}

#[cfg(test)]
mod tests;
