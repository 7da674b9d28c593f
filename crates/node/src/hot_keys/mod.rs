//! Key tracking: the keys with the most checks and denials, each key's latest denials, and the denial log.
//!
//! ```text
//!  ingress ─► FrameKeys ── with the frame's answers ─┬► current slice ── every 10 s ─► history ─► Summary
//!             (the keys' text)                       ├► recent denials, by hash
//!                                                    └► denial log
//! ```
//!
//! A node counts the checks that it answers as leader. It takes one short lock per frame, and reads no clock.
//!
//! Invariants:
//!
//! - Key text stays in memory, and leaves the node only in answers to operators and, if enabled, in the denial log.
//! - Nothing is kept about the keys of a policy that is removed or has `track_keys = false`.
//! - Memory is bounded by the `HOT_KEY_*` and `RECENT_DENIAL*` caps, whatever the keys and policies.
//! - The counts depend only on the order of the frames and their arrival times.

mod denial_log;
mod frame;
mod history;
mod recent;
mod sampler;
mod slice;
mod summary;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use quorate_core::{LimitAnswer, Micros, PolicyDefs, PolicyId, PolicyVersion, Stamp};
use quorate_proto::v1;

use self::denial_log::DenialLog;
pub(crate) use self::frame::{FrameKeys, KeyCollector};
use self::history::History;
use self::recent::RecentDenials;
use self::slice::Slice;
pub(crate) use self::summary::{Counts, Summary};
use crate::caps;
use crate::clock::Monotonic;
use crate::mutex::locked;

/// The counts and recent denials of the keys that one node has decided.
#[derive(Default)]
pub(crate) struct HotKeys {
    state: Mutex<State>,
    /// The version of the state's policies, readable without the lock.
    policy_version: AtomicU64,
    /// The bytes of long keys in all [`FrameKeys`].
    pending_bytes: AtomicUsize,
    logs_keys: AtomicBool,
}

#[derive(Default)]
struct State {
    policies: PolicyDefs,
    /// The latest time seen. Frames are answered in a different order than they arrive.
    now: Monotonic,
    current: Option<Slice>,
    history: History,
    recent: RecentDenials,
    log: DenialLog,
}

/// One limit of an answered check.
struct Sighting<'a> {
    /// The table hash of the policy and the key.
    hash: u64,
    /// `None` if there was no memory for the text.
    key: Option<&'a [u8]>,
    answer: &'a LimitAnswer,
    stamp: Stamp,
}

impl HotKeys {
    /// Sets whether the denial log has the start of each key's run of denials, instead of a sample without keys.
    pub(crate) fn log_keys(&self, enabled: bool) {
        self.logs_keys.store(enabled, Ordering::Relaxed);
    }

    /// Logs how many runs of denials the log has omitted since it last said so.
    pub(crate) fn report_omissions(&self) {
        let state = &mut *locked(&self.state);
        state.log.report_omissions(&state.policies);
    }

    /// Returns the number of runs of denials that the log has omitted since the node started.
    pub(crate) fn omissions(&self) -> u64 {
        locked(&self.state).log.omissions
    }

    /// Adopts the policies that `policies` returns if their `version` is newer than the known one.
    pub(crate) fn follow_policies(&self, version: PolicyVersion, policies: impl FnOnce() -> PolicyDefs) {
        if version.0 <= self.policy_version.load(Ordering::Relaxed) {
            return;
        }
        let policies = policies();
        let state = &mut *locked(&self.state);
        if policies.version() > state.policies.version() {
            state.close_slice();
            state.log.report_omissions(&state.policies);
            state.history.retain(|policy| is_tracked(&policies, policy));
            state.recent.retain(|policy| is_tracked(&policies, policy));
            self.policy_version.store(policies.version().0, Ordering::Relaxed);
            state.policies = policies;
        }
    }

    /// Counts the limits that `sightings` passes to its argument, for a frame that arrived at `arrived`.
    fn count(&self, arrived: Monotonic, sightings: impl FnOnce(&mut Counter<'_>)) {
        let state = &mut *locked(&self.state);
        state.advance(arrived);
        let State { policies, now, current, recent, log, .. } = state;
        let slice = current.get_or_insert_with(|| Slice::new(*now));
        let logs_keys = self.logs_keys.load(Ordering::Relaxed);
        sightings(&mut Counter { policies, now: *now, slice, recent, log, logs_keys });
    }

    /// Returns the counts of the last `window` before `now`, of one policy or of all.
    pub(crate) fn summary(&self, now: Monotonic, window: Micros, policy: Option<PolicyId>) -> Summary {
        let mut state = locked(&self.state);
        state.advance(now);
        let since = Monotonic(now.0.saturating_sub(window.0));
        let mut slices = state.history.since(since);
        slices.extend(state.current.as_ref().map(|slice| (slice.start(), slice.summary().into())));
        drop(state);
        let mut summary = Summary::merge(slices.iter().map(|(_, summary)| &**summary), policy);
        summary.window = slices.first().map_or(window, |(start, _)| now.since(*start).max(window));
        summary
    }

    /// Drops the text, counts and denials of `keys`, which are policies with table hashes. The policies' totals stay.
    pub(crate) fn forget(&self, keys: &BTreeSet<(PolicyId, u64)>) {
        let mut state = locked(&self.state);
        // A sketch cannot drop a key.
        if state.current.as_ref().is_some_and(|slice| keys.iter().any(|(_, hash)| slice.holds(*hash))) {
            state.close_slice();
        }
        state.history.remove(keys);
        keys.iter().for_each(|(_, hash)| state.recent.remove(*hash));
    }

    /// Returns the remembered denials of a key under each policy. `hash` returns its table hash under a policy.
    pub(crate) fn denials(&self, hash: impl Fn(PolicyId) -> u64) -> Vec<v1::KeyDenials> {
        let policies = locked(&self.state).policies.clone();
        let hashes: Vec<u64> = policies.iter().map(|policy| hash(policy.id)).collect();
        let state = locked(&self.state);
        hashes.into_iter().filter_map(|hash| state.recent.get(hash)).collect()
    }
}

impl fmt::Debug for HotKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HotKeys").finish_non_exhaustive()
    }
}

impl State {
    fn advance(&mut self, now: Monotonic) {
        let slice_of = |time: Monotonic| time.0.div_euclid(caps::HOT_KEY_SLICE.0);
        if slice_of(now) > slice_of(self.now) {
            self.close_slice();
            self.history.age(now);
            self.log.start_slice();
        }
        self.now = self.now.max(now);
    }

    fn close_slice(&mut self) {
        if let Some(slice) = self.current.take() {
            self.history.push(slice.start(), self.now, slice.summary());
        }
    }
}

/// Counts the limits of one frame, under the lock.
struct Counter<'a> {
    policies: &'a PolicyDefs,
    now: Monotonic,
    slice: &'a mut Slice,
    recent: &'a mut RecentDenials,
    log: &'a mut DenialLog,
    logs_keys: bool,
}

impl Counter<'_> {
    #[inline]
    fn add(&mut self, sighting: &Sighting<'_>) {
        let policy = sighting.answer.policy;
        let was_counted = self.slice.add(sighting, self.now, || is_tracked(self.policies, policy));
        if sighting.answer.allowed {
            // A cost of 0 is granted even to a blocked key.
            if self.logs_keys && sighting.answer.cost.get() > 0 {
                self.recent.end_run(sighting);
            }
            return;
        }
        match was_counted.then(|| self.recent.add(sighting)) {
            Some(run) if self.logs_keys => self.log.record(run, sighting, self.now, self.policies),
            _ => self.log.sample(sighting.answer, self.policies),
        }
    }
}

/// Returns whether the policy exists and allows tracking.
fn is_tracked(policies: &PolicyDefs, policy: PolicyId) -> bool {
    policies.get(policy).is_some_and(|policy| policy.track_keys)
}
