//! The states that keys will have once the uncommitted entries are applied.
//!
//! A key is *unknown* while the backlog names it. The backlog holds each uncertain change, and each later check that
//! depends on one. Once the uncertain change is applied, those checks are evaluated on top of the shard's state, so a
//! key becomes known again even if it always has a check in flight.
//!
//! Invariants:
//! - A key is tracked exactly while `touches` names it.
//! - A tracked state includes the key's changes before its first backlog item, and the shard's state does if there is
//!   no tracked one.

use std::borrow::Cow;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::mem;

use foldhash::fast::FixedState;
use smallvec::SmallVec;

use super::WaitReason;
use super::evaluate::{Loaded, ResolvedCheck, heap_bytes};
use crate::answer::Decision;
use crate::command::Charge;
use crate::ids::Position;
use crate::limit::State;
use crate::shard::Shard;
use crate::shard::keys::resolved::ResolvedLimit;
use crate::table::Key;
use crate::units::Stamp;

/// A key that uncommitted entries may change.
#[derive(Debug, Default)]
struct Tracked {
    state: Option<State>,
    /// The units of the key's uncommitted early grants.
    early: u64,
    /// The last entry that touches the key, and the units that it granted early.
    last_entry: (u64, u64),
    /// The number of touches that name the key.
    touches: u32,
    /// The number of backlog items that name the key.
    backlog: u32,
}

/// One possible change of one key by the entry `sequence`.
#[derive(Debug)]
struct Touch {
    sequence: u64,
    key: Key,
    /// The units that were granted early.
    early: u64,
}

/// A change that cannot be followed yet.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "most changes are checks, and a box would allocate for each")]
enum Change {
    /// A change whose effect only applying it shows.
    Uncertain(Key),
    /// A check that is certain to be executed.
    Check(ResolvedCheck),
}

impl Change {
    fn keys(&self) -> impl Iterator<Item = Key> {
        let (key, limits) = match self {
            Change::Uncertain(key) => (Some(*key), &[][..]),
            Change::Check(check) => (None, check.limits.as_slice()),
        };
        key.into_iter().chain(limits.iter().map(|limit| limit.key))
    }
}

/// The keys that uncommitted entries may change.
#[derive(Debug, Default)]
pub(super) struct Overlay {
    keys: HashMap<Key, Tracked, FixedState>,
    /// In log order.
    touches: VecDeque<Touch>,
    /// In log order, each change with the sequence number of its entry.
    backlog: VecDeque<(u64, Change)>,
    /// Whether a backlog item was applied since the last replay.
    needs_replay: bool,
    /// The total [`heap_bytes`] of the tracked states.
    bytes: usize,
}

impl Overlay {
    /// Returns the number of recorded touches.
    pub(super) fn len(&self) -> usize {
        self.touches.len()
    }

    /// Returns whether an uncommitted change has an uncertain effect on `key`.
    pub(super) fn is_unknown(&self, key: Key) -> bool {
        self.keys.get(&key).is_some_and(|tracked| tracked.backlog > 0)
    }

    /// Decides a check as the shard will, and charges the tracked states. The caller must [`touch`](Self::touch)
    /// each charged key. On an error nothing is charged.
    pub(super) fn check(&mut self, shard: &Shard, check: &ResolvedCheck) -> Result<Decision, WaitReason> {
        let limits = &check.limits;
        if !self.backlog.is_empty() && limits.iter().any(|limit| self.is_unknown(limit.key)) {
            return Err(if check.has_escrow { WaitReason::UnknownKey } else { WaitReason::NoEscrow });
        }
        let mut loaded: SmallVec<[Loaded<'_>; 4]> = SmallVec::new();
        for limit in limits {
            loaded.push(self.load(shard, limit));
        }
        let mut decided = check.evaluate(shard, &mut loaded, self.bytes);
        let answers = decided.as_ref().map_or(&[][..], |decision| &decision.limits);
        let charged = answers.iter().fold(0u32, |bits, answer| bits | u32::from(answer.charged) << answer.ordinal);
        for (ordinal, (limit, loaded)) in limits.iter().zip(loaded).enumerate() {
            if loaded.was_tracked || charged & 1 << ordinal != 0 {
                self.store(limit.key, loaded.state.into_owned());
            }
        }
        if let Ok(decision) = &mut decided {
            decision.version = shard.policy_version();
        }
        decided
    }

    fn load<'a>(&mut self, shard: &'a Shard, limit: &ResolvedLimit) -> Loaded<'a> {
        match self.keys.get_mut(&limit.key).and_then(|tracked| tracked.state.take()) {
            Some(state) => {
                self.bytes -= heap_bytes(&state);
                Loaded { state: Cow::Owned(state), was_tracked: true }
            }
            None => Loaded { state: shard.keys.view_state(limit, shard.stamp()), was_tracked: false },
        }
    }

    fn store(&mut self, key: Key, state: State) {
        self.bytes += heap_bytes(&state);
        self.keys.entry(key).or_default().state = Some(state);
    }

    /// Records that the entry `sequence` may change `key`, and grants `early` units of it early. Returns the units of
    /// the key's early grants: in all uncommitted entries, and in this one.
    pub(super) fn touch(&mut self, sequence: u64, key: Key, early: u64) -> (u64, u64) {
        self.touches.push_back(Touch { sequence, key, early });
        let tracked = self.keys.entry(key).or_default();
        tracked.touches += 1;
        tracked.early += early;
        let in_entry = early + if tracked.last_entry.0 == sequence { tracked.last_entry.1 } else { 0 };
        tracked.last_entry = (sequence, in_entry);
        (tracked.early, in_entry)
    }

    /// Turns the early grants recorded since [`len`](Self::len) was `from`, all in one entry, into charges that wait
    /// for their commit.
    pub(super) fn cancel_early_grants(&mut self, from: usize) {
        for touch in self.touches.range_mut(from..) {
            if let Some(tracked) = self.keys.get_mut(&touch.key) {
                let early = mem::take(&mut touch.early);
                tracked.early -= early;
                tracked.last_entry.1 -= early;
            }
        }
    }

    /// Makes `key` unknown until the entry `sequence` is applied.
    pub(super) fn mark_unknown(&mut self, sequence: u64, key: Key) {
        self.touch(sequence, key, 0);
        self.push_backlog(sequence, Change::Uncertain(key));
    }

    /// Keeps a check that cannot be evaluated yet. Its keys are unknown until it is evaluated or applied.
    pub(super) fn defer(&mut self, sequence: u64, check: ResolvedCheck) {
        for limit in &check.limits {
            self.touch(sequence, limit.key, 0);
        }
        self.push_backlog(sequence, Change::Check(check));
    }

    fn push_backlog(&mut self, sequence: u64, change: Change) {
        change.keys().for_each(|key| self.keys.entry(key).or_default().backlog += 1);
        self.backlog.push_back((sequence, change));
    }

    /// Forgets the entries up to `sequence`.
    pub(super) fn applied(&mut self, sequence: u64) {
        while let Some((_, change)) = self.backlog.pop_front_if(|(entry, _)| *entry <= sequence) {
            self.needs_replay = true;
            for key in change.keys() {
                let Some(tracked) = self.keys.get_mut(&key) else { continue };
                tracked.backlog -= 1;
                self.bytes -= tracked.state.take().as_ref().map_or(0, heap_bytes);
            }
        }
        while let Some(touch) = self.touches.pop_front_if(|touch| touch.sequence <= sequence) {
            let Entry::Occupied(mut entry) = self.keys.entry(touch.key) else { continue };
            let tracked = entry.get_mut();
            tracked.early -= touch.early;
            tracked.touches -= 1;
            if tracked.touches == 0 {
                self.bytes -= entry.remove().state.as_ref().map_or(0, heap_bytes);
            }
        }
    }

    /// Evaluates the deferred checks that no longer depend on an uncertain change. `shard` must have applied exactly
    /// the entries that were reported as [`applied`](Self::applied).
    pub(super) fn replay(&mut self, shard: &Shard) {
        if !mem::take(&mut self.needs_replay) {
            return;
        }
        for key in self.backlog.iter().flat_map(|(_, change)| change.keys()) {
            self.keys.entry(key).or_default().backlog = 0;
        }
        // One rotation of the queue. A key's count covers only the items that were already pushed back.
        for _ in 0..self.backlog.len() {
            let Some((sequence, change)) = self.backlog.pop_front() else { break };
            if !matches!(&change, Change::Check(check) if self.check(shard, check).is_ok()) {
                self.push_backlog(sequence, change);
            }
        }
    }

    /// The planted fault `EarlyGrantPastRefund`: treats an uncommitted refund as if it were committed.
    pub(super) fn trust_refund(
        &mut self,
        shard: &Shard,
        sequence: u64,
        t: Stamp,
        (receipt, at): (Position, Stamp),
        charge: &Charge,
    ) {
        let Some(policy_index) = shard.keys.installed.find(charge.policy) else { return };
        let key = Key::of(charge);
        let limit = shard.keys.resolved(policy_index, key, charge.cost);
        let mut state = self.load(shard, &limit).state.into_owned();
        let algorithm = shard.keys.effective(&limit).algorithm(&state);
        state.usage_mut().refund(&algorithm, t, receipt, at.min(t), charge);
        self.store(key, state);
        self.touch(sequence, key, 0);
    }

    /// Returns whether nothing is tracked.
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.touches.is_empty() && self.backlog.is_empty() && self.bytes == 0
    }
}
