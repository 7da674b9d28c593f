//! Keeps the calls that wait for the same limits and floors in order, so that small costs cannot starve a large one.
//!
//! A call joins its *line* when it is denied, or at once if the line exists. Only the first waiter asks the cluster. A
//! grant tells what remains, and the next waiters that fit into that get a *pass* to ask together.
//!
//! A waiter that can only hope for another's settlement must not hold up those that fit. It moves to a second line, in
//! which the smallest cost comes first.
//!
//! Invariants: no line is empty, and its first waiter is awake or has been notified. A waiter that is never polled again
//! is removed soon after its wait has ended.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_core::Floor;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};

use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::decision::Decision;
use crate::{caps, task};

/// The chance that a waiter is granted in its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Prospect {
    /// Its limits recover in time, or others hold units that they are going to return.
    Expected,
    /// It needs the settlement of a reservation that may not exist.
    Speculative,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct LineKey {
    /// The policy, key and floor of each limit, sorted by the first two.
    limits: Vec<(String, String, Floor)>,
    prospect: Prospect,
}

/// The order of a waiter in its line: its total cost if it is speculative, and then its arrival.
type Rank = (u64, u64);

struct Line {
    waiters: BTreeMap<Rank, Waiter>,
    /// The task that runs [`Waiters::expire`].
    expiry: AbortHandle,
}

struct Waiter {
    /// The cost of each limit of the line's key.
    costs: Vec<u64>,
    until: Instant,
    has_pass: bool,
    wake: Arc<Notify>,
}

/// The lines of one client. Each waiter is a future that its caller holds, which bounds their memory.
#[derive(Default)]
pub(crate) struct Waiters {
    lines: Mutex<HashMap<LineKey, Line>>,
    /// The number of lines, so that a call need not look for one while there is none.
    count: AtomicUsize,
    arrivals: AtomicU64,
}

/// The place of one call. Dropping it leaves the line.
pub(crate) struct Place<'a> {
    waiters: &'a Arc<Waiters>,
    arrival: u64,
    until: Instant,
    /// Set while the call is in its line.
    joined: Option<(LineKey, Rank, Arc<Notify>)>,
}

impl Waiters {
    /// Returns the place of a validated call, which is in its line only if others wait there already.
    pub(crate) fn arrive(self: &Arc<Self>, spec: &CheckSpec<'_>, until: Instant) -> Place<'_> {
        let arrival = self.arrivals.fetch_add(1, Ordering::Relaxed);
        let mut place = Place { waiters: self, arrival, until, joined: None };
        if self.count.load(Ordering::Relaxed) > 0
            && self.lock().contains_key(&line_key(&sorted(spec), Prospect::Expected))
        {
            place.join(spec, Prospect::Expected);
        }
        place
    }

    /// Removes a waiter if it is still there. `grant` is the decision that has ended its wait, if any.
    fn remove(&self, key: &LineKey, rank: Rank, grant: Option<&Decision>) {
        let mut lines = self.lock();
        let Some(line) = lines.get_mut(key) else { return };
        line.waiters.remove(&rank);
        let Some(first) = line.waiters.values().next() else {
            line.expiry.abort();
            lines.remove(key);
            return self.count.store(lines.len(), Ordering::Relaxed);
        };
        first.wake.notify_one();
        if let Some(grant) = grant {
            hand_out_passes(line, key.limits.iter().map(|limit| free_units(limit, grant)).collect());
        }
    }

    /// Removes the first waiter of a line whenever its wait has ended.
    async fn expire(self: Arc<Self>, key: LineKey) {
        while let Some((rank, until)) = self.first(&key) {
            // The waiter makes its last attempt at `until`.
            let expires_at = until + caps::ACQUIRE_RESPONSE_TIMEOUT;
            if expires_at <= Instant::now() {
                self.remove(&key, rank, None);
            } else {
                sleep_until(expires_at.min(Instant::now() + caps::ACQUIRE_POLL_INTERVAL)).await;
            }
        }
    }

    fn first(&self, key: &LineKey) -> Option<(Rank, Instant)> {
        self.lock().get(key)?.waiters.first_key_value().map(|(rank, waiter)| (*rank, waiter.until))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<LineKey, Line>> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Place<'_> {
    /// Joins the line for `prospect`, unless the call is in it, and gives up any pass.
    pub(crate) fn join(&mut self, spec: &CheckSpec<'_>, prospect: Prospect) {
        if self.joined.as_ref().is_some_and(|(key, ..)| key.prospect != prospect) {
            self.leave(None);
        }
        let limits = sorted(spec);
        let costs: Vec<u64> = limits.iter().map(|limit| limit.cost).collect();
        let rank = (if prospect == Prospect::Speculative { costs.iter().sum() } else { 0 }, self.arrival);
        let (key, _, wake) = self.joined.get_or_insert_with(|| (line_key(&limits, prospect), rank, Arc::default()));
        let mut lines = self.waiters.lock();
        let line = lines.entry(key.clone()).or_insert_with(|| Line {
            waiters: BTreeMap::new(),
            expiry: task::spawn(Arc::clone(self.waiters).expire(key.clone())).abort_handle(),
        });
        line.waiters.insert(rank, Waiter { costs, until: self.until, has_pass: false, wake: wake.clone() });
        self.waiters.count.store(lines.len(), Ordering::Relaxed);
    }

    /// Returns whether the call may make an attempt now. So may one that has expired as the first of its line.
    pub(crate) fn is_turn(&self) -> bool {
        let Some((key, rank, _)) = &self.joined else { return true };
        let lines = self.waiters.lock();
        let Some(Line { waiters, .. }) = lines.get(key) else { return true };
        waiters.keys().next() == Some(rank) || waiters.get(rank).is_none_or(|waiter| waiter.has_pass)
    }

    /// Resolves once it [is the call's turn](Self::is_turn).
    pub(crate) async fn turn(&self) {
        while let (Some((.., wake)), false) = (&self.joined, self.is_turn()) {
            wake.notified().await;
        }
    }

    /// Leaves the line. `grant` is the decision that has ended the wait, if any.
    pub(crate) fn leave(&mut self, grant: Option<&Decision>) {
        if let Some((key, rank, _)) = self.joined.take() {
            self.waiters.remove(&key, rank, grant);
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.leave(None);
    }
}

fn sorted<'s>(spec: &'s CheckSpec<'_>) -> Vec<&'s Limit<'s>> {
    let mut limits: Vec<&Limit<'_>> = spec.limits.iter().collect();
    limits.sort_unstable_by_key(|limit| (limit.policy, &limit.key));
    limits
}

fn line_key(limits: &[&Limit<'_>], prospect: Prospect) -> LineKey {
    let limits = limits.iter().map(|limit| (limit.policy.to_owned(), limit.key.clone(), limit.options.floor)).collect();
    LineKey { limits, prospect }
}

/// Returns the units that `grant` leaves above the floor of a limit. One that it did not enforce has no bound.
fn free_units((policy, key, floor): &(String, String, Floor), grant: &Decision) -> u64 {
    let decided = grant.limits.iter().find(|limit| *limit.policy == **policy && limit.key == *key && !limit.shadow);
    decided.map_or(u64::MAX, |limit| limit.remaining.saturating_sub(floor.of(limit.limit)))
}

/// Gives a pass to the first waiters of `line`, as far as their costs fit into `free` together.
fn hand_out_passes(line: &mut Line, mut free: Vec<u64>) {
    for waiter in line.waiters.values_mut().take(caps::WAITERS_PER_GRANT) {
        if waiter.costs.iter().zip(&free).any(|(cost, free)| cost > free) {
            return;
        }
        free.iter_mut().zip(&waiter.costs).for_each(|(free, cost)| *free -= cost);
        if !std::mem::replace(&mut waiter.has_pass, true) {
            waiter.wake.notify_one();
        }
    }
}
