//! Keeps the calls that wait for the same limits and floors in order, so that small costs cannot starve a large one.
//!
//! A call joins its *line* when it is denied, or at once if the line exists. Only the first waiter asks the cluster. A
//! grant tells what remains, and the next waiters that fit into that get a *pass* to ask together.
//!
//! Invariants: no line is empty, and its first waiter is awake or has been notified.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_core::Floor;
use tokio::sync::Notify;

use crate::caps;
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::decision::Decision;

/// The policy, key and floor of each limit, sorted by the first two.
type LineKey = Vec<(String, String, Floor)>;

/// The waiters of a line, by the order of their arrival.
type Line = BTreeMap<u64, Waiter>;

struct Waiter {
    /// The cost of each limit of the line's key.
    costs: Vec<u64>,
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
    waiters: &'a Waiters,
    arrival: u64,
    /// Set while the call is in its line.
    joined: Option<(LineKey, Arc<Notify>)>,
}

impl Waiters {
    /// Returns the place of a validated call, which is in its line only if others wait there already.
    pub(crate) fn arrive(&self, spec: &CheckSpec<'_>) -> Place<'_> {
        let mut place = Place { waiters: self, arrival: self.arrivals.fetch_add(1, Ordering::Relaxed), joined: None };
        if self.count.load(Ordering::Relaxed) > 0 && self.lock().contains_key(&line_key(&sorted(spec))) {
            place.join(spec);
        }
        place
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<LineKey, Line>> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Place<'_> {
    /// Joins the line, unless the call is in it, and gives up any pass.
    pub(crate) fn join(&mut self, spec: &CheckSpec<'_>) {
        let limits = sorted(spec);
        let (key, wake) = self.joined.get_or_insert_with(|| (line_key(&limits), Arc::default()));
        let waiter =
            Waiter { costs: limits.iter().map(|limit| limit.cost).collect(), has_pass: false, wake: wake.clone() };
        let mut lines = self.waiters.lock();
        lines.entry(key.clone()).or_default().insert(self.arrival, waiter);
        self.waiters.count.store(lines.len(), Ordering::Relaxed);
    }

    /// Returns whether the call may make an attempt now.
    pub(crate) fn is_turn(&self) -> bool {
        let Some((key, _)) = &self.joined else { return true };
        let line = &self.waiters.lock()[key];
        line.keys().next() == Some(&self.arrival) || line[&self.arrival].has_pass
    }

    /// Resolves once it [is the call's turn](Self::is_turn).
    pub(crate) async fn turn(&self) {
        while let Some((_, wake)) = self.joined.as_ref().filter(|_| !self.is_turn()) {
            wake.notified().await;
        }
    }

    /// Leaves the line. `grant` is the decision that has ended the wait, if any.
    pub(crate) fn leave(&mut self, grant: Option<&Decision>) {
        let Some((key, _)) = self.joined.take() else { return };
        let mut lines = self.waiters.lock();
        let line = lines.get_mut(&key).expect("a line lasts as long as its waiters");
        line.remove(&self.arrival);
        let Some(first) = line.values().next() else {
            lines.remove(&key);
            return self.waiters.count.store(lines.len(), Ordering::Relaxed);
        };
        first.wake.notify_one();
        if let Some(grant) = grant {
            hand_out_passes(line, key.iter().map(|limit| free_units(limit, grant)).collect());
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

fn line_key(limits: &[&Limit<'_>]) -> LineKey {
    limits.iter().map(|limit| (limit.policy.to_owned(), limit.key.clone(), limit.options.floor)).collect()
}

/// Returns the units that `grant` leaves above the floor of a limit. One that it did not enforce has no bound.
fn free_units((policy, key, floor): &(String, String, Floor), grant: &Decision) -> u64 {
    let decided = grant.limits.iter().find(|limit| *limit.policy == **policy && limit.key == *key && !limit.shadow);
    decided.map_or(u64::MAX, |limit| limit.remaining.saturating_sub(floor.of(limit.limit)))
}

/// Gives a pass to the first waiters of `line`, as far as their costs fit into `free` together.
fn hand_out_passes(line: &mut Line, mut free: Vec<u64>) {
    for waiter in line.values_mut().take(caps::WAITERS_PER_GRANT) {
        if waiter.costs.iter().zip(&free).any(|(cost, free)| cost > free) {
            return;
        }
        free.iter_mut().zip(&waiter.costs).for_each(|(free, cost)| *free -= cost);
        if !std::mem::replace(&mut waiter.has_pass, true) {
            waiter.wake.notify_one();
        }
    }
}
