//! Keeps the calls that wait for the same limits and floors in order, so that small costs cannot starve a large one.
//!
//! A call joins its *line* when it is denied, or at once if the line exists. Only the first waiter asks the cluster. A
//! grant tells what remains, and the next waiters that fit into that get a *pass* to ask together.
//!
//! A waiter that can only hope for another's settlement must not hold up those that fit. It moves to a second line, in
//! which the smallest cost comes first.
//!
//! A caller may stop polling its future, as a buffered stream does. So the line's task *pings* the first waiter, and one that
//! does not answer is *idle*: it keeps its place, but the others pass it.
//!
//! Invariants: no line is empty, and each waiter with only idle ones ahead is awake, or is notified by the next ping. A waiter
//! that is never polled again is removed soon after its wait has ended.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::task::AtomicWaker;
use quorate_core::Floor;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::caps;
use crate::task::Runtime;
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::decision::Decision;

/// The chance that a waiter is granted in its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Prospect {
    /// Its limits recover in time, or others hold units that they are going to return.
    Expected,
    /// It needs the settlement of a reservation that may not exist, or a rollback that may never finish.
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
    /// The task that runs [`Waiters::supervise`].
    supervisor: AbortHandle,
}

impl Line {
    /// Notifies the first waiter that is not idle, and those ahead of it.
    fn notify_first(&self) {
        let idle = self.waiters.values().take_while(|waiter| waiter.signal.is_idle()).count();
        self.waiters.values().take(idle + 1).for_each(|waiter| waiter.signal.turn.notify_one());
    }

    /// Pings the first waiter. Behind an idle one there are usually more, so it then pings many at once.
    fn ping(&self) {
        let mut waiters = self.waiters.values().skip_while(|waiter| waiter.signal.is_idle());
        let Some(first) = waiters.next() else { return };
        first.signal.ping();
        if self.waiters.values().next().is_some_and(|waiter| waiter.signal.is_idle()) {
            waiters.take(caps::WAITERS_PER_GRANT).for_each(|waiter| waiter.signal.ping());
            self.notify_first();
        }
    }
}

/// The link between a waiter's future and its line.
#[derive(Default)]
pub(crate) struct Signal {
    turn: Notify,
    waker: AtomicWaker,
    /// The number of pings since the future was last polled.
    pings: AtomicU8,
}

impl Signal {
    /// Runs the whole wait, and notes each time that it is polled.
    pub(crate) async fn answer_pings<F: Future>(self: Arc<Self>, mut wait: Pin<&mut F>) -> F::Output {
        poll_fn(|cx| {
            self.waker.register(cx.waker());
            self.pings.store(0, Ordering::Relaxed);
            wait.as_mut().poll(cx)
        })
        .await
    }

    fn ping(&self) {
        if !self.is_idle() {
            self.pings.fetch_add(1, Ordering::Relaxed);
            self.waker.wake();
        }
    }

    /// Returns whether a ping has gone unanswered for a whole interval.
    fn is_idle(&self) -> bool {
        self.pings.load(Ordering::Relaxed) > 1
    }
}

struct Waiter {
    /// The cost of each limit of the line's key.
    costs: Vec<u64>,
    until: Instant,
    has_pass: bool,
    signal: Arc<Signal>,
}

/// The lines of one client. Each waiter is a future that its caller holds, which bounds their memory.
#[derive(Default)]
pub(crate) struct Waiters {
    runtime: Runtime,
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
    signal: Arc<Signal>,
    /// Set while the call is in its line.
    joined: Option<(LineKey, Rank)>,
}

impl Waiters {
    pub(crate) fn new(runtime: Runtime) -> Waiters {
        Waiters { runtime, ..Waiters::default() }
    }

    /// Returns the place of a validated call, which is in its line only if others wait there already.
    pub(crate) fn arrive(self: &Arc<Self>, spec: &CheckSpec<'_>, until: Instant) -> Place<'_> {
        let arrival = self.arrivals.fetch_add(1, Ordering::Relaxed);
        let mut place = Place { waiters: self, arrival, until, signal: Arc::default(), joined: None };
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
        if line.waiters.is_empty() {
            line.supervisor.abort();
            lines.remove(key);
            return self.count.store(lines.len(), Ordering::Relaxed);
        }
        line.notify_first();
        if let Some(grant) = grant {
            hand_out_passes(line, key.limits.iter().map(|limit| free_units(limit, grant)).collect());
        }
    }

    /// Pings the waiters of a line, and removes the first whenever its wait has ended.
    async fn supervise(self: Arc<Self>, key: LineKey) {
        while let Some((rank, until)) = self.first(&key) {
            // The waiter makes its last attempt at `until`.
            let expires_at = until + caps::ACQUIRE_RESPONSE_TIMEOUT;
            if expires_at <= Instant::now() {
                self.remove(&key, rank, None);
            } else {
                sleep(caps::WAITER_PING_INTERVAL).await;
                if let Some(line) = self.lock().get(&key).filter(|line| line.waiters.len() > 1) {
                    line.ping();
                }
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
    pub(crate) fn signal(&self) -> Arc<Signal> {
        Arc::clone(&self.signal)
    }

    /// Joins the line for `prospect`, unless the call is in it, and gives up any pass.
    pub(crate) fn join(&mut self, spec: &CheckSpec<'_>, prospect: Prospect) {
        if self.joined.as_ref().is_some_and(|(key, ..)| key.prospect != prospect) {
            self.leave(None);
        }
        let limits = sorted(spec);
        let costs: Vec<u64> = limits.iter().map(|limit| limit.cost).collect();
        let rank = (if prospect == Prospect::Speculative { costs.iter().sum() } else { 0 }, self.arrival);
        let (key, _) = self.joined.get_or_insert_with(|| (line_key(&limits, prospect), rank));
        let mut lines = self.waiters.lock();
        let line = lines.entry(key.clone()).or_insert_with(|| Line {
            waiters: BTreeMap::new(),
            supervisor: self.waiters.runtime.spawn(Arc::clone(self.waiters).supervise(key.clone())).abort_handle(),
        });
        line.waiters
            .insert(rank, Waiter { costs, until: self.until, has_pass: false, signal: Arc::clone(&self.signal) });
        self.waiters.count.store(lines.len(), Ordering::Relaxed);
    }

    /// Returns whether the call may make an attempt now. So may one that has expired as the first of its line.
    pub(crate) fn is_turn(&self) -> bool {
        let Some((key, rank)) = &self.joined else { return true };
        let lines = self.waiters.lock();
        let Some(Line { waiters, .. }) = lines.get(key) else { return true };
        waiters.range(..rank).all(|(_, ahead)| ahead.signal.is_idle())
            || waiters.get(rank).is_none_or(|waiter| waiter.has_pass)
    }

    /// Resolves once it [is the call's turn](Self::is_turn).
    pub(crate) async fn turn(&self) {
        while !self.is_turn() {
            self.signal.turn.notified().await;
        }
    }

    /// Leaves the line. `grant` is the decision that has ended the wait, if any.
    pub(crate) fn leave(&mut self, grant: Option<&Decision>) {
        if let Some((key, rank)) = self.joined.take() {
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
    for waiter in line.waiters.values_mut().filter(|waiter| !waiter.signal.is_idle()).take(caps::WAITERS_PER_GRANT) {
        if waiter.costs.iter().zip(&free).any(|(cost, free)| cost > free) {
            return;
        }
        free.iter_mut().zip(&waiter.costs).for_each(|(free, cost)| *free -= cost);
        if !std::mem::replace(&mut waiter.has_pass, true) {
            waiter.signal.turn.notify_one();
        }
    }
}
