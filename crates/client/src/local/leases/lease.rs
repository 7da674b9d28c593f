//! The lease of one hot key, as a state machine without I/O: checks spend it, and its task asks it for the next
//! [`Step`].
//!
//! Invariants:
//! - There are at most two slices, oldest first, and their reserved units add up to at most the policy's lease.
//! - A slice is removed before it is settled, so its count of used units is final.
//! - The task runs one step at a time, so no slice is requested while another is being settled.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::Receipt;
use smallvec::SmallVec;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::terms::{Demand, Terms};
use crate::caps;
use crate::types::decision::{Decision, LimitDecision};

/// A reading of both clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    /// Tokio's clock, for rates and timers.
    pub(crate) timer: Instant,
    /// The lease clock, which includes suspension. Only this one decides whether a slice may be spent.
    pub(super) clock: Duration,
}

/// The ways in which a check uses a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spend {
    /// Reports without charging.
    Peek,
    /// Charges.
    Charge,
    /// Charges, and delays the slice's settlement until [`Lease::release`], because another limit may still deny.
    Provisional,
}

/// The next action of a lease's task.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Ask the cluster how much of the limit remains.
    Peek,
    /// Reserve a slice of this many units.
    Reserve(u64),
    /// Settle a slice.
    Settle { receipt: Receipt, reserved: u64, used: u64 },
    /// Sleep this long, or until woken.
    Wait(Duration),
    /// The lease has ended, and nothing is left to settle.
    Exit,
}

/// One reservation.
#[derive(Debug)]
struct Slice {
    receipt: Receipt,
    reserved: u64,
    unspent: u64,
    /// The time on the lease clock from which the slice may not be spent.
    end: Duration,
    /// Whether checks have moved on to the next slice.
    is_retired: bool,
    /// The number of provisional charges.
    provisional: u32,
}

impl Slice {
    #[inline]
    fn is_open(&self, clock: Duration) -> bool {
        if quorate_core::planted!(LeaseSpentAfterEnd) {
            return !self.is_retired;
        }
        !self.is_retired && clock < self.end
    }
}

/// The key's state in the cluster's last response. Times are on the lease clock.
#[derive(Debug, Default)]
struct Status {
    limit: u64,
    remaining: u64,
    recovered_at: Duration,
    /// The earliest time at which the window can end, or `None` for a token bucket.
    window_end: Option<Duration>,
    /// The time from which `remaining` is too old to size a slice by.
    stale_at: Duration,
}

#[derive(Debug)]
pub(crate) struct Lease {
    pub(super) key: Box<str>,
    pub(super) terms: Terms,
    /// Wakes the task.
    pub(super) wake: Arc<Notify>,
    slices: SmallVec<[Slice; 2]>,
    status: Status,
    /// The demand since `demand_since`, which sizes the next slice.
    demand: Demand,
    demand_since: Instant,
    /// The checks in the current [`caps::HOT_KEY_INTERVAL`], which ends at `interval_end`.
    interval_checks: u32,
    interval_end: Instant,
    /// No slice is requested before this time.
    retry_at: Instant,
    /// Until this time the cluster may hold a reservation that is not in `slices`.
    in_doubt_until: Instant,
    has_ended: bool,
}

impl Lease {
    /// Creates the lease of a key that a check of `cost` has just made hot.
    pub(super) fn new(key: &str, terms: Terms, cost: u64, now: Instant) -> Lease {
        let checks = u64::from(caps::HOT_KEY_CHECKS);
        Lease {
            key: key.into(),
            terms,
            wake: Arc::default(),
            slices: SmallVec::new(),
            status: Status::default(),
            demand: Demand { checks, units: checks * cost },
            demand_since: now,
            interval_checks: 0,
            interval_end: now + caps::HOT_KEY_INTERVAL,
            retry_at: now,
            in_doubt_until: now,
            has_ended: false,
        }
    }

    /// Grants `cost` if an open slice covers it. The caller fills in the result's key.
    #[inline]
    pub(super) fn spend(&mut self, cost: u64, how: Spend, clock: Duration) -> Option<LimitDecision> {
        if self.has_ended || !self.terms.allows(cost) {
            return None;
        }
        let charged = how != Spend::Peek && cost > 0;
        if charged {
            self.interval_checks = self.interval_checks.saturating_add(1);
            self.demand = Demand { checks: self.demand.checks + 1, units: self.demand.units.saturating_add(cost) };
        }
        let at = self.slices.iter().position(|slice| slice.is_open(clock) && slice.unspent >= cost)?;
        let (older, newer) = self.slices.split_at_mut(at);
        let slice = newer.first_mut()?;
        if charged {
            let (before, half) = (slice.unspent, slice.reserved / 2);
            slice.unspent -= cost;
            slice.provisional += u32::from(how == Spend::Provisional);
            let has_retired = older.first_mut().is_some_and(|older| !std::mem::replace(&mut older.is_retired, true));
            if has_retired || slice.unspent == 0 || (before > half && slice.unspent <= half) {
                self.wake.notify_one();
            }
        }
        let receipt = slice.receipt;
        let remaining = self.status.remaining.saturating_add(self.unspent(clock)).min(self.status.limit);
        Some(LimitDecision {
            policy: Arc::clone(&self.terms.policy.name),
            key: String::new(),
            allowed: true,
            charged,
            shadow: false,
            leased: true,
            cost,
            limit: self.status.limit,
            remaining,
            used: self.status.limit - remaining,
            retry_after: None,
            reset_after: self.status.recovered_at.saturating_sub(clock),
            delay: None,
            receipt,
            cluster: self.terms.policy.cluster,
            id: self.terms.policy.id,
            mark: None,
            reason: None,
        })
    }

    /// Returns `cost` to the slice with this receipt if that is open. Returns whether it was.
    pub(super) fn refund(&mut self, receipt: &Receipt, cost: u64, clock: Duration) -> bool {
        let is_open = |slice: &&mut Slice| slice.receipt == *receipt && slice.is_open(clock);
        let Some(slice) = self.slices.iter_mut().find(is_open).filter(|_| !self.has_ended) else { return false };
        // The cost comes from a public field, so it may be more than was granted.
        slice.unspent = slice.unspent.saturating_add(cost).min(slice.reserved);
        true
    }

    /// Ends a provisional charge, and returns `undone` units of it to its slice. Returns `false` if the slice has
    /// been removed, which counted the charge as used.
    pub(super) fn release(&mut self, receipt: &Receipt, undone: u64, clock: Duration) -> bool {
        let Some(slice) = self.slices.iter_mut().find(|slice| slice.receipt == *receipt) else { return false };
        slice.unspent = slice.unspent.saturating_add(undone).min(slice.reserved);
        slice.provisional -= 1;
        self.demand.units = self.demand.units.saturating_sub(undone);
        self.demand.checks = self.demand.checks.saturating_sub(u64::from(undone > 0));
        if slice.provisional == 0 && (self.has_ended || slice.unspent == 0 || !slice.is_open(clock)) {
            self.wake.notify_one();
        }
        true
    }

    /// Stops all spending for good. The task then settles the slices and exits.
    pub(crate) fn end(&mut self) {
        if !std::mem::replace(&mut self.has_ended, true) {
            self.wake.notify_one();
        }
    }

    #[inline]
    fn unspent(&self, clock: Duration) -> u64 {
        self.slices.iter().filter(|slice| slice.is_open(clock)).map(|slice| slice.unspent).sum()
    }

    /// Returns what the task has to do next. It must report the result of a peek or a reservation with
    /// [`on_response`](Self::on_response) or [`on_failure`](Self::on_failure).
    pub(crate) fn next_step(&mut self, now: Now) -> Step {
        self.end_if_cold(now.timer);
        while let Some(Slice { receipt, reserved, unspent, .. }) = self.take_finished(now.clock) {
            if self.terms.needs_settlement(unspent) {
                return Step::Settle { receipt, reserved, used: reserved - unspent };
            }
        }
        if self.has_ended && self.slices.is_empty() && now.timer >= self.in_doubt_until {
            return Step::Exit;
        }
        self.renewal(now).unwrap_or_else(|| Step::Wait(self.time_to_next_event(now)))
    }

    /// Returns whether the lease has ended and has nothing left to settle.
    pub(super) fn is_settled(&self) -> bool {
        self.has_ended && self.slices.is_empty()
    }

    fn end_if_cold(&mut self, now: Instant) {
        if quorate_core::planted!(LeaseSpentAfterEnd) {
            return;
        }
        if now >= self.interval_end {
            self.has_ended |= std::mem::take(&mut self.interval_checks) < caps::COLD_KEY_CHECKS;
            self.interval_end = now + caps::HOT_KEY_INTERVAL;
        }
    }

    /// Removes a slice that will not be spent any more. It waits for provisional charges while there is still time to
    /// settle afterwards. Any that remain then count as used, because their checks may still be granted.
    fn take_finished(&mut self, clock: Duration) -> Option<Slice> {
        let at = self.slices.iter().position(|slice| {
            (self.has_ended || slice.unspent == 0 || !slice.is_open(clock))
                && (slice.provisional == 0 || clock >= slice.end + caps::LEASE_SETTLE_TIMEOUT / 2)
        })?;
        Some(self.slices.remove(at))
    }

    /// Returns the next step toward a new slice, if one is due.
    fn renewal(&mut self, now: Now) -> Option<Step> {
        let interval = self.terms.renewal_interval();
        let is_due = match &self.slices[..] {
            [] => true,
            [only] => only.unspent <= only.reserved / 2 || only.end <= now.clock + interval,
            _ => false,
        };
        if !is_due || self.has_ended || now.timer < self.retry_at.max(self.in_doubt_until) {
            return None;
        }
        let elapsed = self.age_demand(now.timer);
        let reserved = self.slices.iter().map(|slice| slice.reserved).sum();
        let (least, mut size) = self.terms.slice_size(self.demand, elapsed, reserved)?.into_inner();
        if now.clock >= self.status.stale_at {
            return Some(Step::Peek);
        }
        let window_left = self.status.window_end.map(|end| end.saturating_sub(now.clock));
        if let Some(left) = window_left.filter(|left| *left < interval * 2) {
            let expected = self.demand.during(left.saturating_sub(caps::LEASE_CLOCK_MARGIN), elapsed);
            size = size.min(expected.saturating_sub(self.unspent(now.clock)));
        }
        size = size.min(self.status.remaining / caps::LEASE_REMAINING_DIVISOR);
        if size < least {
            self.back_off(now);
            return None;
        }
        (self.demand, self.demand_since) = (Demand::default(), now.timer);
        Some(Step::Reserve(size))
    }

    /// Halves the weight of demand that is older than a slice's lifetime. Returns the time that the demand covers.
    fn age_demand(&mut self, now: Instant) -> Duration {
        let elapsed = now.saturating_duration_since(self.demand_since);
        if elapsed <= self.terms.lifetime() {
            return elapsed;
        }
        self.demand = Demand { checks: self.demand.checks / 2, units: self.demand.units / 2 };
        self.demand_since += elapsed / 2;
        elapsed / 2
    }

    /// Delays the next request, but not beyond the start of a new window.
    fn back_off(&mut self, now: Now) {
        let window_left = self.status.window_end.and_then(|end| end.checked_sub(now.clock));
        self.retry_at = now.timer + window_left.unwrap_or(Duration::MAX).min(caps::LEASE_RETRY_INTERVAL);
        self.status.stale_at = Duration::ZERO;
    }

    fn time_to_next_event(&self, now: Now) -> Duration {
        let renew_at = |slice: &Slice| slice.end.saturating_sub(self.terms.renewal_interval());
        let on_clock = self.slices.iter().flat_map(|slice| [renew_at(slice), slice.end]);
        let waits = on_clock.map(|at| at.saturating_sub(now.clock));
        let waits = waits.chain([self.retry_at.saturating_duration_since(now.timer)]);
        waits.filter(|wait| !wait.is_zero()).fold(caps::LEASE_POLL_INTERVAL, Duration::min)
    }

    /// Records the response to a peek or a reservation that was first sent after `asked`.
    pub(crate) fn on_response(&mut self, decision: &Decision, asked: Now, now: Now) {
        let limit = decision.limits.first();
        let is_usable = decision.policy_version == self.terms.version
            && !decision.degraded
            && limit.is_some_and(|limit| limit.cluster == self.terms.policy.cluster);
        let Some(limit) = limit else { return self.back_off(now) };
        let stamp = limit.receipt.stamp;
        let window_end = self.terms.window_left(stamp).map(|left| asked.clock + left);
        self.status = Status {
            limit: limit.limit,
            remaining: limit.remaining,
            recovered_at: now.clock.saturating_add(limit.reset_after),
            window_end,
            stale_at: window_end.unwrap_or(Duration::MAX).min(now.clock + self.terms.renewal_interval() * 2),
        };
        let end = asked.clock + self.terms.spendable_for(stamp);
        if limit.charged {
            let (receipt, reserved) = (limit.receipt, limit.cost);
            self.slices.push(Slice {
                receipt,
                reserved,
                unspent: reserved,
                end,
                is_retired: !is_usable,
                provisional: 0,
            });
        }
        if !is_usable || !limit.allowed || end <= now.clock {
            self.back_off(now);
        }
    }

    /// Records that a command failed. If the cluster may now hold a reservation that cannot be settled, no slice is
    /// requested until that has expired.
    pub(crate) fn on_failure(&mut self, may_hold_units: bool, now: Now) {
        self.retry_at = now.timer + caps::LEASE_RETRY_INTERVAL;
        self.status.stale_at = Duration::ZERO;
        if may_hold_units {
            self.in_doubt_until = now.timer + self.terms.ttl();
        }
    }
}
