//! Keeps the text of a frame's keys from ingress until the frame is answered, because only the answers tell which keys
//! were denied.
//!
//! The text is copied: a slice of the frame would keep its connection's whole read buffer alive.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::{Answer, CommandResult, PolicyDefs};
use quorate_proto::convert::{CommandKind, frame_commands};
use quorate_proto::v1;

use super::{HotKeys, Sighting};
use crate::caps;
use crate::clock::Monotonic;

/// The text per key that the limits on queued commands already allow for. Only the excess needs a budget.
const SHORT_KEY_BYTES: usize = 64;

/// Collects a frame's keys in the order in which ingress hashes them.
pub(crate) struct KeyCollector {
    /// Each key's table hash, and the end of its text.
    keys: Vec<(u64, usize)>,
    text: Vec<u8>,
}

/// The keys of one frame that awaits its answers.
pub(crate) struct FrameKeys {
    hot_keys: Arc<HotKeys>,
    arrived: Monotonic,
    keys: Vec<(u64, usize)>,
    /// `None` if the budget for long keys was used up.
    text: Option<Vec<u8>>,
    /// The place and the keys of each check and reservation, sorted by place. `None` if every command is a check whose
    /// place is the index of its only key.
    checks: Option<Vec<(u32, Range<usize>)>>,
    prechecks: Option<Box<Prechecks>>,
    /// The bytes taken from the budget for long keys.
    charged_bytes: usize,
}

/// The peeks of a frame that count if their denial is the answer to a check.
struct Prechecks {
    /// In ascending order.
    places: Vec<u32>,
    policies: PolicyDefs,
}

impl KeyCollector {
    pub(crate) fn new(frame: &v1::Frame) -> KeyCollector {
        let keys = frame.policies.len().min(quorate_core::caps::COMMANDS_PER_FRAME);
        KeyCollector { keys: Vec::with_capacity(keys), text: Vec::with_capacity(frame.keys.len()) }
    }

    #[inline]
    pub(crate) fn push(&mut self, hash: u64, key: &[u8]) {
        self.text.extend_from_slice(key);
        self.keys.push((hash, self.text.len()));
    }

    /// Returns each key's table hash and text.
    pub(crate) fn texts(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.keys.iter().scan(0, |start, &(hash, end)| Some((hash, &self.text[std::mem::replace(start, end)..end])))
    }

    /// Returns the keys of `frame`, which must be valid, or `None` if it has nothing to count.
    pub(crate) fn finish(
        self,
        frame: &v1::Frame,
        policies: &PolicyDefs,
        hot_keys: &Arc<HotKeys>,
        arrived: Monotonic,
    ) -> Option<Box<FrameKeys>> {
        let KeyCollector { keys, text } = self;
        let is_plain = frame.operations.is_empty() && frame.places.is_empty() && frame.limit_counts.is_empty();
        let mut places = Vec::new();
        let checks = (!is_plain || !frame.flags.is_empty()).then(|| counted_checks(frame, &mut places));
        let prechecks = (!places.is_empty()).then(|| Box::new(Prechecks { places, policies: policies.clone() }));
        if checks.as_ref().is_some_and(Vec::is_empty) {
            return None;
        }
        let excess = text.capacity().saturating_sub(SHORT_KEY_BYTES * keys.len());
        let take = |used: usize| Some(used + excess).filter(|sum| *sum <= caps::HOT_KEY_PENDING_BYTES);
        let fits =
            excess == 0 || hot_keys.pending_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok();
        let (text, charged_bytes) = if fits { (Some(text), excess) } else { (None, 0) };
        Some(Box::new(FrameKeys {
            hot_keys: Arc::clone(hot_keys),
            arrived,
            keys,
            text,
            checks,
            prechecks,
            charged_bytes,
        }))
    }
}

/// Returns [`FrameKeys::checks`], and adds the places of the prechecks among them to `prechecks`.
fn counted_checks(frame: &v1::Frame, prechecks: &mut Vec<u32>) -> Vec<(u32, Range<usize>)> {
    let (mut checks, mut end) = (Vec::new(), 0);
    for command in frame_commands(frame) {
        let start = end;
        end += command.policies.len();
        if command.is_precheck {
            prechecks.push(command.place);
        }
        if command.is_precheck || matches!(command.kind, CommandKind::Check | CommandKind::Reserve) {
            checks.push((command.place, start..end));
        }
    }
    prechecks.sort_unstable();
    checks.sort_unstable_by_key(|(place, _)| *place);
    checks
}

impl FrameKeys {
    /// Counts each limit of the decisions in `answers`.
    pub(crate) fn count(&self, answers: &[CommandResult]) {
        self.hot_keys.count(self.arrived, |counter| {
            for result in answers {
                let Answer::Decision(decision) = &result.answer else { continue };
                if let Some(prechecks) = &self.prechecks
                    && prechecks.places.binary_search(&result.place).is_ok()
                    && (decision.allowed || decision.may_start_block(&prechecks.policies))
                {
                    // The check itself follows.
                    continue;
                }
                for answer in &decision.limits {
                    let Some(at) = self.index(result.place, answer.ordinal) else { continue };
                    let Some(&(hash, end)) = self.keys.get(at) else { continue };
                    let start = at.checked_sub(1).map_or(0, |previous| self.keys[previous].1);
                    let key = self.text.as_deref().map(|text| &text[start..end]);
                    counter.add(&Sighting { hash, key, answer, stamp: result.receipt.stamp });
                }
            }
        });
    }

    /// Returns the index of the key of a check's limit, whose `ordinal` counts only distinct limits.
    #[inline]
    fn index(&self, place: u32, ordinal: u16) -> Option<usize> {
        let Some(checks) = &self.checks else { return Some(place as usize) };
        let range = checks[checks.binary_search_by_key(&place, |(place, _)| *place).ok()?].1.clone();
        let keys = self.keys.get(range.clone())?;
        let is_first = |at: &usize| keys[..*at].iter().all(|(hash, _)| *hash != keys[*at].0);
        (0..keys.len()).filter(is_first).nth(ordinal.into()).map(|at| range.start + at)
    }
}

impl Drop for FrameKeys {
    fn drop(&mut self) {
        if self.charged_bytes > 0 {
            self.hot_keys.pending_bytes.fetch_sub(self.charged_bytes, Ordering::Relaxed);
        }
    }
}

impl fmt::Debug for FrameKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameKeys").field("keys", &self.keys.len()).finish_non_exhaustive()
    }
}
