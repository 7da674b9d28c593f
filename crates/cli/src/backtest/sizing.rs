//! The figures of a report that need further passes over the requests: the limits that would have denied a given share
//! of them, and the totals of the most-denied keys.
//!
//! A first replay with the largest valid limit shows how much each key would need. The largest need is the limit that
//! denies nothing. The other limits are found by bisection, with a real replay for each candidate. Keys do not affect
//! each other, so those replays leave out every key whose need is within the candidate.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};

use quorate_core::policy::file::OverrideSpec;
use quorate_core::{AlgorithmDef, Assignment, Mode, PolicyDef, caps};

use super::caps::PEAK_SLOTS;
use super::error::RunError;
use super::progress::Progress;
use super::replay::Replay;
use super::sort::{Record, Sorted, Sorter};
use super::summary::Results;

/// The shares of the requests that the limits may deny, in thousandths, in descending order.
pub(super) const TARGETS_PER_MILLE: [u64; 3] = [10, 1, 0];

/// The further figures of one policy.
#[derive(Debug, Default)]
pub(super) struct Sizes {
    /// The name of the field that is varied, and its present value.
    pub(super) field: (&'static str, u64),
    /// For each of [`TARGETS_PER_MILLE`]: the smallest value that meets it, if a valid one does.
    pub(super) candidates: [Option<Candidate>; 3],
    /// True if keys were left out because they have overrides.
    pub(super) has_overrides: bool,
    /// True if keys were left out because their plans or anchors change the policy.
    pub(super) has_plans: bool,
    /// The number of checks of each of the most-denied keys.
    pub(super) top_key_checks: Vec<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) value: u64,
    pub(super) denied: u64,
}

/// Returns the figures of each policy in `results`.
pub(super) fn measure(
    results: &Results,
    overrides: &[OverrideSpec],
    progress: &mut Progress,
) -> Result<Vec<Sizes>, RunError> {
    let mut all = Vec::new();
    for (index, policy) in results.policies.iter().enumerate() {
        let own = overrides.iter().filter(|spec| spec.policy == policy.spec.name);
        let mut overridden: HashSet<&str> = own.map(|spec| spec.value.key.as_str()).collect();
        let mut sizes =
            Sizes { field: policy.spec.algorithm.units(), has_overrides: !overridden.is_empty(), ..Sizes::default() };
        for (key, plan, anchor) in &results.assigned {
            let planned = policy.spec.algorithm_for(&Assignment::new("", plan.clone()).with_anchor(*anchor));
            if planned != policy.spec.algorithm || policy.spec.plan(plan).is_some_and(|numbers| !numbers.is_empty()) {
                overridden.insert(key);
                sizes.has_plans = true;
            }
        }
        if policy.counts.asked() > 0 {
            let slots = vec![Slot::default(); (results.requests.records() as usize).clamp(1, PEAK_SLOTS)];
            let (spec, hasher) = (&policy.spec, RandomState::new());
            let mut search = Search { spec, index, overridden, slots, hasher, progress };
            sizes.candidates = search.run(&results.requests)?;
        }
        all.push(Sizes { top_key_checks: vec![0; policy.keys.top.len()], ..sizes });
    }
    count_top_keys(results, &mut all)?;
    Ok(all)
}

fn count_top_keys(results: &Results, all: &mut [Sizes]) -> Result<(), RunError> {
    let mut places: HashMap<&str, Vec<(usize, usize)>> = HashMap::new();
    for (index, policy) in results.policies.iter().enumerate() {
        for (rank, (key, _)) in policy.keys.top.iter().enumerate() {
            places.entry(key).or_default().push((index, rank));
        }
    }
    let mut reader = results.requests.reader()?;
    while let Some(request) = reader.next_record()? {
        for &(index, rank) in places.get(request.key).into_iter().flatten() {
            all[index].top_key_checks[rank] += u64::from(request.policy.is_none_or(|policy| policy == index));
        }
    }
    Ok(())
}

/// The keys that share a hash. Sharing only makes a replay include more keys than it must.
#[derive(Clone, Copy, Default)]
struct Slot {
    /// The smallest value of the field that denies none of their requests.
    need: u64,
    requests: u64,
}

struct Search<'a> {
    spec: &'a PolicyDef,
    index: usize,
    overridden: HashSet<&'a str>,
    slots: Vec<Slot>,
    hasher: RandomState,
    progress: &'a mut Progress,
}

impl Search<'_> {
    fn run(&mut self, all: &Sorted) -> Result<[Option<Candidate>; 3], RunError> {
        let (requests, best) = self.measure_needs(all)?;
        let mut found = [None; 3];
        // Every value below `low` denies too many. `subset` has the requests of the keys that need more than `low`.
        let (mut low, mut subset) = (0, None);
        for (per_mille, found) in TARGETS_PER_MILLE.into_iter().zip(&mut found) {
            let budget = requests * per_mille / 1_000;
            if best.denied > budget {
                break;
            }
            let mut high = best;
            while budget > 0 && low < high.value {
                // Limits range over many orders of magnitude, so find the order first.
                let value = match high.value / 4 > low {
                    true => (u128::from(low + 1) * u128::from(high.value)).isqrt() as u64,
                    false => low.midpoint(high.value),
                };
                let requests = subset.as_ref().unwrap_or(all);
                match self.denials(requests, value, budget)? {
                    Some(denied) => high = Candidate { value, denied },
                    None => {
                        low = value + 1;
                        subset = self.narrow(requests, low)?.or(subset);
                    }
                }
            }
            *found = Some(high);
        }
        Ok(found)
    }

    /// Returns the policy with `value` in its field, as it would be enforced on every caller.
    fn spec_with(&self, value: u64) -> PolicyDef {
        let mut spec = self.spec.clone();
        spec.algorithm = spec.algorithm.with_units(value);
        (spec.mode, spec.escrow, spec.lease) = (Mode::Enforce, None, None);
        spec.caller_limit = false;
        spec
    }

    /// Returns the slot of a request's key, or `None` if the request is not part of the search.
    fn slot(&self, request: &Record<'_>) -> Option<usize> {
        let counts = request.policy.is_none_or(|policy| policy == self.index) && !self.overridden.contains(request.key);
        counts.then(|| (self.hasher.hash_one(request.key) % self.slots.len() as u64) as usize)
    }

    fn may_exceed(&self, request: &Record<'_>, value: u64) -> bool {
        self.slot(request).is_some_and(|slot| self.slots[slot].need > value)
    }

    /// Fills the slots. Returns the number of requests, and the smallest value that denies as few as any valid one.
    fn measure_needs(&mut self, all: &Sorted) -> Result<(u64, Candidate), RunError> {
        let is_log = matches!(self.spec.algorithm, AlgorithmDef::SlidingLog { .. } | AlgorithmDef::Concurrency { .. });
        let mut largest = if is_log { caps::SLIDING_LOG_LIMIT } else { caps::UNITS };
        while largest > 0 && self.spec_with(largest).validate_up_to(caps::EXACT_UNITS).is_err() {
            largest /= 2;
        }
        let mut replay = Replay::new(vec![self.spec_with(largest)])?;
        let (mut reader, mut requests, mut best) = (all.reader()?, 0, Candidate { value: 0, denied: 0 });
        self.progress.start(&format!("sizing {}", self.spec.name), Some(all.records()));
        while let Some(request) = reader.next_record()? {
            self.progress.step(|done| done);
            let Some(slot) = self.slot(&request) else { continue };
            let decision = replay.check_request(0, &request)?;
            let need = match decision.as_ref().and_then(|decision| decision.limits.first()) {
                Some(answer) if !answer.allowed => u64::MAX,
                Some(answer) if request.value > 0 => largest.saturating_sub(answer.remaining),
                _ => 0,
            };
            let slot = &mut self.slots[slot];
            *slot = Slot { need: slot.need.max(need), requests: slot.requests + 1 };
            best =
                Candidate { value: best.value.max(need.min(largest)), denied: best.denied + u64::from(need > largest) };
            requests += 1;
        }
        Ok((requests, best))
    }

    /// Returns the number of requests that `value` denies, or `None` if it is above `budget`.
    fn denials(&mut self, requests: &Sorted, value: u64, budget: u64) -> Result<Option<u64>, RunError> {
        let mut replay = Replay::new(vec![self.spec_with(value)])?;
        let (mut reader, mut denied) = (requests.reader()?, 0);
        self.progress.start(&format!("sizing {}: trying {value}", self.spec.name), Some(requests.records()));
        while let Some(request) = reader.next_record()? {
            self.progress.step(|done| done);
            if self.may_exceed(&request, value) {
                let decision = replay.check_request(0, &request)?;
                denied += u64::from(decision.is_some_and(|decision| !decision.allowed));
                if denied > budget {
                    return Ok(None);
                }
            }
        }
        Ok(Some(denied))
    }

    /// Returns the requests of the keys that need more than `value`, if they are at most half of `requests`.
    fn narrow(&self, requests: &Sorted, value: u64) -> Result<Option<Sorted>, RunError> {
        let kept: u64 = self.slots.iter().filter(|slot| slot.need > value).map(|slot| slot.requests).sum();
        if 2 * kept > requests.records() {
            return Ok(None);
        }
        let (mut reader, mut subset) = (requests.reader()?, Sorter::default());
        while let Some(request) = reader.next_record()? {
            if self.may_exceed(&request, value) {
                subset.push(request)?;
            }
        }
        Ok(Some(subset.finish()?))
    }
}
