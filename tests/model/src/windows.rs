//! Reference models of the fixed window, the sliding log and the sliding counter.

use num_bigint::BigInt;
use num_rational::BigRational;
use num_traits::Zero;

use crate::calendar::Calendar;
use crate::numbers::{Time, floor_at_zero, fraction, minus, rational};
use crate::period::OwnPeriod;

/// The most that an adjustment may take the sum of a sliding log to.
const ADJUSTED_LOG_MAX: u64 = 200_000;

/// The way in which time is divided into fixed windows.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Windows {
    Aligned(Time),
    Calendar(Calendar, Option<OwnPeriod>),
    /// A window of this length starts with a charge while none runs.
    FirstUse(Time),
}

impl Windows {
    fn end_after(&self, t: Time) -> Time {
        match self {
            Windows::Aligned(window) => (t / window + 1) * window,
            Windows::FirstUse(window) => t + window,
            Windows::Calendar(calendar, Some(own)) => own.end_after(calendar, t),
            Windows::Calendar(calendar, None) => calendar.end_after(t),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct FixedWindow {
    pub(crate) limit: u64,
    windows: Windows,
    /// The end of the current window.
    end: Time,
    used: u128,
}

impl FixedWindow {
    pub fn new(limit: u64, windows: Windows) -> Self {
        FixedWindow { limit, windows, end: windows.end_after(0), used: 0 }
    }

    pub fn pass(&mut self, t: Time) {
        if t >= self.end || (self.used == 0 && matches!(self.windows, Windows::FirstUse(_))) {
            self.end = self.windows.end_after(t);
            self.used = 0;
        }
    }

    pub fn grants(&self, cost: u64, _: Option<Time>) -> bool {
        self.used + u128::from(cost) <= u128::from(self.limit)
    }

    pub fn limit(&self) -> BigInt {
        self.limit.into()
    }

    pub fn remaining(&self) -> BigInt {
        u128::from(self.limit).saturating_sub(self.used).into()
    }

    pub fn is_new(&self) -> bool {
        self.used == 0
    }

    pub fn free(&self) -> BigRational {
        rational(self.limit) - rational(self.used)
    }

    pub fn charge(&mut self, cost: u64) {
        self.used += u128::from(cost);
    }

    pub fn refund(&mut self, at: Time, units: u64) {
        // The key voids the charges of a first-use window when that ends.
        if matches!(self.windows, Windows::FirstUse(_)) || self.windows.end_after(at) == self.end {
            self.give_back(units);
        }
    }

    pub fn give_back(&mut self, units: u64) {
        self.used = self.used.saturating_sub(units.into());
    }

    pub fn total(&self) -> (Time, u128) {
        (self.end, self.used)
    }

    pub fn inherit(&mut self, old: &FixedWindow) {
        self.used = old.used;
        if let Windows::FirstUse(_) = self.windows {
            self.end = self.end.min(old.end);
        }
    }

    /// Makes the window that the next charge starts, if none runs, end at `end`.
    pub fn plan_end(&mut self, end: Time) {
        if self.used == 0 {
            self.end = end;
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct SlidingLog {
    pub(crate) limit: u64,
    window: Time,
    /// The window of the caller that has added the first entry, while there is any entry.
    own: Option<Time>,
    /// The window of the caller that is about to be charged.
    supplied: Option<Time>,
    now: Time,
    granted: Vec<(Time, u64)>,
}

impl SlidingLog {
    pub fn new(limit: u64, window: Time) -> Self {
        SlidingLog { limit, window, own: None, supplied: None, now: 0, granted: Vec::new() }
    }

    pub fn pass(&mut self, t: Time) {
        self.now = t;
        let window = self.own.unwrap_or(self.window);
        self.keep(|(at, _)| *at > t - window);
    }

    fn keep(&mut self, counts: impl Fn(&(Time, u64)) -> bool) {
        self.granted.retain(counts);
        self.own.take_if(|_| self.granted.is_empty());
        self.supplied = None;
    }

    /// Makes the next charge, if it is the first entry, give the log this window.
    pub fn supply_window(&mut self, window: Time) {
        self.supplied = Some(window);
    }

    fn sum(&self) -> u64 {
        self.granted.iter().map(|(_, cost)| cost).sum()
    }

    pub fn grants(&self, cost: u64, _: Option<Time>) -> bool {
        self.sum() + cost <= self.limit
    }

    pub fn limit(&self) -> BigInt {
        self.limit.into()
    }

    pub fn remaining(&self) -> BigInt {
        self.limit.saturating_sub(self.sum()).into()
    }

    pub fn is_new(&self) -> bool {
        self.granted.is_empty()
    }

    pub fn free(&self) -> BigRational {
        rational(self.limit) - rational(self.sum())
    }

    pub fn charge(&mut self, cost: u64) {
        let supplied = self.supplied.take();
        if cost > 0 {
            if self.granted.is_empty() {
                self.own = supplied;
            }
            self.granted.push((self.now, cost));
        }
    }

    pub fn refund(&mut self, at: Time, mut units: u64) {
        for entry in self.granted.iter_mut().filter(|entry| entry.0 == at) {
            let part = units.min(entry.1);
            entry.1 -= part;
            units -= part;
        }
        self.keep(|entry| entry.1 > 0);
    }

    pub fn can_add(&self, units: u64) -> bool {
        units == 0 || self.sum() + units <= ADJUSTED_LOG_MAX
    }

    pub fn give_back(&mut self, mut units: u64) {
        for entry in self.granted.iter_mut().rev() {
            let part = units.min(entry.1);
            entry.1 -= part;
            units -= part;
        }
        self.keep(|entry| entry.1 > 0);
    }

    pub fn inherit(&mut self, old: SlidingLog) {
        self.granted = old.granted;
        self.own = old.own.map(|own| own.min(self.window));
        self.pass(self.now);
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct SlidingCounter {
    pub(crate) limit: u64,
    window: Time,
    now: Time,
    k: Time,
    prev: u128,
    curr: u128,
}

impl SlidingCounter {
    pub fn new(limit: u64, window: Time) -> Self {
        SlidingCounter { limit, window, now: 0, k: 0, prev: 0, curr: 0 }
    }

    pub fn pass(&mut self, t: Time) {
        self.now = t;
        let k = t / self.window;
        if k == self.k {
            return;
        }
        self.prev = if k == self.k + 1 { self.curr } else { 0 };
        self.curr = 0;
        self.k = k;
    }

    fn estimate(&self) -> BigRational {
        let e = self.now - self.k * self.window;
        fraction(BigInt::from(self.prev) * (self.window - e) + BigInt::from(self.curr) * self.window, self.window)
    }

    pub fn grants(&self, cost: u64, _: Option<Time>) -> bool {
        self.free() >= rational(cost)
    }

    pub fn limit(&self) -> BigInt {
        self.limit.into()
    }

    pub fn remaining(&self) -> BigInt {
        floor_at_zero(&self.free())
    }

    pub fn is_new(&self) -> bool {
        self.prev == 0 && self.curr == 0
    }

    pub fn free(&self) -> BigRational {
        -minus(&self.estimate(), self.limit)
    }

    pub fn charge(&mut self, cost: u64) {
        self.curr += u128::from(cost);
    }

    pub fn refund(&mut self, at: Time, units: u64) {
        match self.k - at / self.window {
            0 => self.curr = self.curr.saturating_sub(units.into()),
            1 => self.prev = self.prev.saturating_sub(units.into()),
            _ => {}
        }
    }

    pub fn give_back(&mut self, units: u64) {
        let from_curr = self.curr.min(units.into());
        self.curr -= from_curr;
        self.prev = self.prev.saturating_sub(u128::from(units) - from_curr);
    }

    pub fn inherit(&mut self, old: &SlidingCounter) {
        if old.window == self.window {
            (self.prev, self.curr) = (old.prev, old.curr);
            return;
        }
        let estimate = old.estimate().ceil().to_integer();
        assert!(estimate >= BigInt::zero());
        self.curr = estimate.try_into().expect("the estimate is non-negative and fits in 128 bits");
    }
}
