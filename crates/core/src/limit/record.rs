//! The usage record of a key under a policy with `record_usage`: its text, and the totals of its ended windows.
//!
//! A window ends lazily, as an override does: the first read of the key after the end moves the total into the record.
//!
//! Invariant: that happens before anything else changes the usage or the key's numbers at a later time.

use std::sync::Arc;

use super::effective::EffectiveLimit;
use super::first_use::FirstUseWindow;
use super::state::State;
use crate::caps;
use crate::digest::{Hash, Part};
use crate::policy::AlgorithmDef;
use crate::units::Stamp;

/// The accounted size of a record without its name. It includes all ended windows, so that ending one needs no memory.
const RECORD_BYTES: u64 = 192;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UsageRecord {
    /// The key's text.
    pub(crate) name: Arc<[u8]>,
    /// Oldest first.
    pub(crate) ended: Vec<EndedWindow>,
}

/// The total of one window, with the key's limit and plan at its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EndedWindow {
    pub(crate) start: Stamp,
    pub(crate) end: Stamp,
    pub(crate) used: u64,
    /// `None` if the key was unlimited.
    pub(crate) limit: Option<u64>,
    pub(crate) plan: Option<Arc<str>>,
}

impl EndedWindow {
    /// Returns the time from which the total is no longer kept.
    pub(crate) fn expires_at(&self) -> Stamp {
        Stamp(self.end.0 + caps::ENDED_WINDOW_TTL.0)
    }
}

impl UsageRecord {
    pub(crate) fn bytes(&self) -> u64 {
        RECORD_BYTES + self.name.len() as u64
    }

    pub(crate) fn digest(&self) -> u64 {
        let add = |hash: Hash, EndedWindow { start, end, used, limit, plan }: &EndedWindow| {
            let hash = hash.word(start.0 as u64).word(end.0 as u64).word(*used).word(limit.unwrap_or(u64::MAX));
            hash.bytes(plan.as_deref().unwrap_or_default().as_bytes())
        };
        self.ended.iter().fold(Hash::of(Part::UsageRecord).bytes(&self.name), add).end() as u64
    }
}

impl State {
    #[inline]
    pub(crate) fn record(&self) -> Option<&UsageRecord> {
        self.annotations()?.record.as_ref()
    }
}

impl EffectiveLimit<'_> {
    /// Returns the key's total in the window that contains `t`, or `None` unless its algorithm is a fixed window.
    pub(crate) fn window_at(&self, state: &State, t: Stamp) -> Option<EndedWindow> {
        let algorithm = self.algorithm(state);
        let (start, end) = match algorithm {
            AlgorithmDef::FirstUseWindow { limit, window } => {
                let (start, end, _) = FirstUseWindow { limit, window }.at(state.usage(), t);
                (start, end)
            }
            _ => algorithm.window_at(t)?,
        };
        Some(EndedWindow {
            start,
            end,
            used: state.usage().used_units(&algorithm, t),
            limit: (!self.is_unlimited(state)).then(|| algorithm.size()),
            plan: self.planned().map(|assignment| Arc::clone(&assignment.plan)),
        })
    }

    /// Moves the key's total into its record, if it has one and the window has ended by `t`.
    pub(super) fn end_window(&self, state: &mut State, t: Stamp) {
        if state.record().is_none() {
            return;
        }
        let end = state.usage().recovered_at(&self.algorithm(state));
        let Some(window) = (Stamp(0) < end && end <= t).then(|| self.window_at(state, Stamp(end.0 - 1))).flatten()
        else {
            return;
        };
        *state.usage_mut() = State::NEW;
        let Some(UsageRecord { ended, .. }) = &mut state.annotate().record else { return };
        ended.drain(..ended.len().saturating_sub(caps::ENDED_WINDOWS - 1));
        ended.reserve_exact(1);
        ended.push(EndedWindow { end, ..window });
    }
}
