//! A circuit breaker per shard, so that an unresponsive shard does not cost every check its full deadline.
//!
//! The breaker is per shard, not per node, because shards fail independently of nodes: a shard can be leaderless while
//! all nodes are up, and keep working while one is down. A per-node breaker would keep waiting on nodes that cannot
//! help, and would block shards that have moved to another node.
//!
//! ```text
//!            5 consecutive checks time out, over at least 100 ms
//!   closed ───────────────────────────────────────────────────────────────► open ◄──┐ no response, or a late one:
//!     ▲                                                                      │      │ probe again after a backoff
//!     └──────────────── any response within the slow-call threshold ─────── probe ──┘ with full jitter
//! ```
//!
//! With a deadline of seconds, five timeouts would take too long. So one is enough after an *outage*: the shard has
//! answered nothing for longer than an election, and for nearly the whole deadline. If no node has answered meanwhile
//! either, the breakers of all shards on the same nodes open with it.
//!
//! If a shard works only intermittently, closing on each success would make the following checks time out again. So a
//! breaker that reopens soon after closing starts a *trial*: it closes only after responses have been timely for 100 ms
//! without interruption. The trial doubles on each reopening, up to 800 ms.
//!
//! A probe needs a commit, which an early grant does not. So if the shard's checks have an escrow, a late response also
//! closes the breaker every few seconds, for long enough to see whether those checks are timely.
//!
//! An `acquire` whose fallback may allow it counts as timed out once the client's deadline has passed, however long its
//! caller would wait.
//!
//! Callers with a shorter deadline than the client's cannot open the breaker for everyone else: a response counts even
//! if its callers have given up, and the breaker stays closed until a timely response could have arrived.
//!
//! If a tower layer gives its requests more time than the client's deadline, the breaker uses the layer's deadline: see
//! [`SlowCallThreshold`].
//!
//! The engine sends the probes, at most one per shard at a time, and no caller waits for one. Commands that are already
//! queued stay queued, so a caller with a longer deadline than the client's is served as soon as the shard recovers.
//!
//! The engine owns the [`Breaker`]. Callers read the [`BreakerGate`], which costs one atomic load.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use quorate_core::ShardId;
use tokio::time::Instant;

use crate::caps;
use crate::error::Error;
use crate::telemetry::observe;
use crate::time::nanos;

/// The latency above which the circuit breakers count a response as late. Clones share the value.
///
/// It is the client's deadline, or the longest deadline of any tower layer that uses the client. A layer's requests
/// should fail fast like ordinary checks, and a response within the layer's deadline is not late.
#[derive(Clone, Debug)]
pub(crate) struct SlowCallThreshold(Arc<AtomicU64>);

impl SlowCallThreshold {
    pub(crate) fn new(threshold: Duration) -> SlowCallThreshold {
        SlowCallThreshold(Arc::new(AtomicU64::new(nanos(threshold))))
    }

    pub(crate) fn get(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }

    /// Raises the threshold to at least the given duration. It is never lowered.
    #[cfg(feature = "tower")]
    pub(crate) fn raise(&self, threshold: Duration) {
        self.0.fetch_max(nanos(threshold), Ordering::Relaxed);
    }
}

/// The state of one shard's circuit breaker, initially closed. In its methods, `threshold` is the
/// [`SlowCallThreshold`].
#[derive(Debug, Default)]
pub(crate) struct Breaker {
    /// The time at which the breaker opened, while it is open.
    opened_at: Option<Instant>,
    /// Whether checks with an escrow have been sent to the shard.
    pub(crate) expects_early_grants: bool,
    /// The number of consecutive checks that timed out, and the time of the first of those timeouts.
    timeouts: u32,
    first_timeout: Option<Instant>,
    /// The last time the breaker closed.
    closed_at: Option<Instant>,
    /// How long responses must stay timely before the breaker closes, and, while it is open, the start of the current
    /// run of timely responses.
    trial: Duration,
    timely_since: Option<Instant>,
}

impl Breaker {
    pub(crate) fn is_open(&self) -> bool {
        self.opened_at.is_some()
    }

    /// Records that `checks` more checks timed out. Returns true if that opens the breaker.
    pub(crate) fn record_timeouts(&mut self, checks: u32, threshold: Duration, now: Instant) -> bool {
        let window_elapsed = now >= *self.first_timeout.get_or_insert(now) + caps::BREAKER_WINDOW.max(threshold);
        self.timeouts = self.timeouts.saturating_add(checks);
        self.timeouts >= caps::BREAKER_FAILURES && window_elapsed && self.open(now)
    }

    /// Returns whether a shard that has left calls unanswered for `silence` has an outage.
    pub(crate) fn is_outage(silence: Duration, threshold: Duration) -> bool {
        // The engine sees a call a little after its deadline has started to run.
        silence >= caps::BREAKER_OUTAGE.max(threshold - threshold / 8)
    }

    /// Opens the breaker. Returns false if it was open already.
    pub(crate) fn open(&mut self, now: Instant) -> bool {
        let opens = !self.is_open();
        if opens {
            self.opened_at = Some(now);
            let is_flapping = self.closed_at.is_some_and(|closed_at| now < closed_at + caps::BREAKER_FLAP_WINDOW);
            let longer = (self.trial * 2).clamp(caps::BREAKER_TRIAL, caps::BREAKER_TRIAL_MAX);
            self.trial = if is_flapping { longer } else { Duration::ZERO };
        }
        opens
    }

    /// Records a response that arrived `latency` after its frame was sent. Returns true if that closes the breaker.
    pub(crate) fn record_response(&mut self, latency: Duration, threshold: Duration, now: Instant) -> bool {
        if latency > threshold {
            self.record_failure();
            let is_due = |opened_at: &mut Instant| now >= *opened_at + caps::BREAKER_ESCROW_INTERVAL;
            let closes = self.expects_early_grants && self.opened_at.take_if(is_due).is_some();
            if closes {
                (self.timeouts, self.first_timeout) = (0, Some(now + caps::BREAKER_ESCROW_GRACE));
            }
            return closes;
        }
        (self.timeouts, self.first_timeout) = (0, None);
        if !self.is_open() || now < *self.timely_since.get_or_insert(now) + self.trial {
            return false;
        }
        (self.opened_at, self.closed_at, self.timely_since) = (None, Some(now), None);
        true
    }

    /// Records a missing or late response, which restarts the trial.
    pub(crate) fn record_failure(&mut self) {
        self.timely_since = None;
    }

    /// Returns whether the breaker is open but responses are currently timely.
    pub(crate) fn is_on_trial(&self) -> bool {
        self.timely_since.is_some()
    }
}

/// The callers' view of a shard's circuit breaker: it rejects checks while the breaker is open.
#[derive(Debug)]
pub(crate) struct BreakerGate {
    shard: ShardId,
    open: AtomicBool,
    /// The error that checks are rejected with while the breaker is open.
    why: RwLock<Option<Error>>,
    silence: Mutex<Silence>,
}

/// The evidence for a [long outage](crate::dispatch::outage).
#[derive(Debug, Default)]
struct Silence {
    /// The time since which the shard has answered nothing within [`caps::OUTAGE_LATENCY`], while the breaker is open.
    since: Option<Instant>,
    /// The deadline of the latest peek in a frame that stands for waiting unary calls.
    watched_until: Option<Instant>,
    /// The deadline of the latest unary peek.
    probed_until: Option<Instant>,
}

/// Sets `slot` to `until`, unless it holds a time in the future. Returns whether it has.
fn claim(slot: &mut Option<Instant>, until: Instant) -> bool {
    let is_free = slot.is_none_or(|taken| taken <= Instant::now());
    if is_free {
        *slot = Some(until);
    }
    is_free
}

impl BreakerGate {
    pub(crate) fn new(shard: ShardId) -> BreakerGate {
        BreakerGate { shard, open: AtomicBool::new(false), why: RwLock::new(None), silence: Mutex::default() }
    }

    /// Returns the error to reject a check with if the breaker is open, and `None` if it is closed.
    pub(crate) fn error(&self) -> Option<Error> {
        if !self.open.load(Ordering::Acquire) {
            return None;
        }
        self.why.read().unwrap_or_else(PoisonError::into_inner).as_ref().map(Error::duplicate)
    }

    /// Like [`error`](Self::error), but only if the shard has been silent for about `wait`.
    pub(crate) fn error_after(&self, wait: Duration) -> Option<Error> {
        let error = self.error()?;
        // The silence is noticed a little after the first call has started to wait.
        (self.silence().since?.elapsed() >= wait - wait / 8).then_some(error)
    }

    /// Records that the shard has answered nothing from `since` on.
    pub(crate) fn start_silence(&self, since: Instant) {
        self.silence().since = Some(since);
    }

    /// Records that the shard answers calls, although frames may not reach it.
    pub(crate) fn end_silence(&self) {
        if self.open.load(Ordering::Acquire) {
            self.silence().since = None;
        }
    }

    /// Returns whether the caller should send a peek that waits `until` then. An open breaker has its own probes.
    pub(crate) fn start_watch(&self, until: Instant) -> bool {
        let mut silence = self.silence();
        if self.open.load(Ordering::Acquire) {
            silence.since.get_or_insert_with(Instant::now);
            return false;
        }
        claim(&mut silence.watched_until, until)
    }

    /// Returns whether the caller should send a unary peek that waits `until` then.
    pub(crate) fn start_probe(&self, until: Instant) -> bool {
        claim(&mut self.silence().probed_until, until)
    }

    fn silence(&self) -> MutexGuard<'_, Silence> {
        self.silence.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_open(&self, why: Error) {
        tracing::warn!(shard = %self.shard, %why, "circuit breaker opened: checks for this shard fail fast until it responds again");
        *self.why.write().unwrap_or_else(PoisonError::into_inner) = Some(why);
        if !self.open.swap(true, Ordering::Release) {
            observe::breaker(true);
        }
    }

    pub(crate) fn set_closed(&self) {
        if self.open.swap(false, Ordering::Release) {
            tracing::info!(shard = %self.shard, "circuit breaker closed: the shard is responding again");
            observe::breaker(false);
        }
    }
}

impl Drop for BreakerGate {
    fn drop(&mut self) {
        // Remove this breaker from the gauge of open breakers.
        if *self.open.get_mut() {
            observe::breaker(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    const THRESHOLD: Duration = Duration::from_millis(50);

    #[tokio::test(start_paused = true)]
    async fn opens_after_enough_timeouts_spread_over_the_window() {
        let start = Instant::now();
        for (threshold, window) in [(THRESHOLD, caps::BREAKER_WINDOW), (20 * THRESHOLD, 20 * THRESHOLD)] {
            let mut breaker = Breaker::default();
            assert!(
                !breaker.record_timeouts(1_000, threshold, start),
                "a single burst of timeouts does not open the breaker"
            );
            assert!(!breaker.record_timeouts(1, threshold, start + window - Duration::from_micros(1)));
            assert!(breaker.record_timeouts(1, threshold, start + window));
            assert!(
                !breaker.record_timeouts(1, threshold, start + window),
                "an open breaker does not report opening again"
            );
        }

        let mut breaker = Breaker::default();
        for miss in 1..caps::BREAKER_FAILURES {
            assert!(
                !breaker.record_timeouts(1, THRESHOLD, start + caps::BREAKER_WINDOW * miss),
                "{miss} consecutive timeouts are too few"
            );
        }
        assert!(!breaker.record_response(THRESHOLD, THRESHOLD, start), "a closed breaker does not report closing");
        assert!(
            !breaker.record_timeouts(1, THRESHOLD, start + caps::BREAKER_WINDOW * 9),
            "a response resets the count"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_timely_response_closes_the_breaker() {
        let (mut breaker, start) = (Breaker::default(), Instant::now());
        breaker.record_timeouts(caps::BREAKER_FAILURES, THRESHOLD, start);
        let now = start + caps::BREAKER_WINDOW;
        assert!(breaker.record_timeouts(1, THRESHOLD, now));
        assert!(!breaker.record_response(THRESHOLD + Duration::from_micros(1), THRESHOLD, now) && breaker.is_open());
        assert!(breaker.record_response(THRESHOLD, THRESHOLD, now) && !breaker.is_open());
        let later = now + caps::BREAKER_WINDOW;
        assert!(
            !breaker.record_timeouts(caps::BREAKER_FAILURES, THRESHOLD, later),
            "closing resets the timeout window"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn trial_doubles_each_time_the_breaker_reopens_soon() {
        let (mut breaker, mut now) = (Breaker::default(), Instant::now());
        let mut closes_after = |pause: Duration, late: Option<u32>| {
            now += pause;
            breaker.record_timeouts(caps::BREAKER_FAILURES, THRESHOLD, now);
            now += caps::BREAKER_WINDOW;
            assert!(breaker.record_timeouts(1, THRESHOLD, now));
            let (opened, mut answers) = (now, 0);
            loop {
                answers += 1;
                let latency = if late == Some(answers) { THRESHOLD * 2 } else { THRESHOLD };
                if breaker.record_response(latency, THRESHOLD, now) {
                    return (now - opened).as_millis();
                }
                assert_eq!(breaker.is_on_trial(), late != Some(answers));
                now += caps::BREAKER_PROBE_INTERVAL;
            }
        };
        let soon = Duration::from_secs(1);
        let trials = [soon; 6].map(|pause| closes_after(pause, None));
        assert_eq!(trials, [0, 100, 200, 400, 800, 800]);
        assert_eq!(closes_after(caps::BREAKER_FLAP_WINDOW, None), 0, "there is no trial after a long healthy period");
        // The fourth response, at 75 ms, is late, so the 100 ms trial restarts with the fifth.
        assert_eq!(closes_after(soon, Some(4)), 200);
    }

    #[tokio::test(start_paused = true)]
    async fn late_probe_lets_checks_with_an_escrow_try_again() {
        let (mut breaker, start) = (Breaker::default(), Instant::now());
        let (late, due) = (2 * THRESHOLD, start + caps::BREAKER_ESCROW_INTERVAL);
        breaker.open(start);
        assert!(!breaker.record_response(late, THRESHOLD, due), "no check has had an escrow");
        breaker.expects_early_grants = true;
        assert!(!breaker.record_response(late, THRESHOLD, due - THRESHOLD));
        assert!(breaker.record_response(late, THRESHOLD, due));
        assert!(!breaker.record_timeouts(100, THRESHOLD, due + caps::BREAKER_ESCROW_GRACE));
        assert!(breaker.record_timeouts(1, THRESHOLD, due + caps::BREAKER_ESCROW_GRACE + caps::BREAKER_WINDOW));
    }

    #[test]
    fn gate_returns_the_error_only_while_the_breaker_is_open() {
        let gate = BreakerGate::new(ShardId(3));
        assert!(gate.error().is_none());
        gate.set_open(Error::new(ErrorKind::NoLeader, "no leader"));
        let error = gate.error().unwrap();
        assert_eq!((error.kind(), error.to_string().as_str()), (ErrorKind::NoLeader, "no leader"));
        gate.set_closed();
        assert!(gate.error().is_none());
    }
}
