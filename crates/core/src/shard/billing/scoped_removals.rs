//! Limits a key's remembered removals to the plans that their principals' patterns cover.
//!
//! A removal names no plan, and may overtake the assignment that it ends. So a key keeps the removals of each set of
//! patterns apart from its [`Timeline`]. A change is [ordered](Member::changed) against the timeline merged with the
//! removals that cover its plan, and is then recorded under its own patterns, or in the timeline if it has none.
//!
//! Invariant: at most one entry is active, and until it is due, its scheduled removal is also the timeline's.

use wildmatch::WildMatch;

use super::member::{Member, STALE, Timeline, Transition, as_of_after_schedule};
use crate::answer::Refusal;
use crate::caps;
use crate::command::Assign;
use crate::digest::Hash;
use crate::policy::{Assignment, PolicyDefs};
use crate::units::Stamp;

/// The accounted sizes of an entry, and of a pattern without its text.
const ENTRY_BYTES: u64 = 112;
const PATTERN_BYTES: u64 = 24;

/// One key's removals by the principals with the same patterns. The times mean what they do in a [`Timeline`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::shard) struct ScopedRemovals {
    pub(in crate::shard) patterns: Box<[Box<str>]>,
    pub(in crate::shard) as_of: Stamp,
    pub(in crate::shard) scheduled_as_of: Stamp,
    pub(in crate::shard) scheduled: Option<Transition>,
    /// Whether `scheduled` is the key's scheduled change. Otherwise it waits for a plan that the patterns cover.
    pub(in crate::shard) is_active: bool,
}

impl ScopedRemovals {
    pub(in crate::shard) fn advance(&mut self, t: Stamp) {
        if self.scheduled.take_if(|next| next.at <= t).is_some() {
            self.as_of = as_of_after_schedule(self.as_of, self.scheduled_as_of);
            self.is_active = false;
        }
    }

    fn latest(&self) -> Stamp {
        self.as_of.max(self.scheduled_as_of)
    }

    pub(in crate::shard) fn bytes(&self) -> u64 {
        let patterns: u64 = self.patterns.iter().map(|pattern| PATTERN_BYTES + pattern.len() as u64).sum();
        ENTRY_BYTES + patterns + self.scheduled.as_ref().map_or(0, Transition::bytes)
    }

    pub(in crate::shard) fn add_to(&self, mut hash: Hash) -> Hash {
        hash = hash.word(self.as_of.0 as u64).word(self.scheduled_as_of.0 as u64).word(self.is_active.into());
        if let Some(next) = &self.scheduled {
            hash = next.add_to(hash);
        }
        self.patterns.iter().fold(hash, |hash, pattern| hash.bytes(pattern.as_bytes()))
    }
}

/// Returns whether each policy of `plan` matches one of `patterns`.
fn covers(patterns: &[Box<str>], plan: &str, policies: &PolicyDefs) -> bool {
    let patterns = Vec::from_iter(patterns.iter().map(|pattern| WildMatch::new(pattern)));
    policies.plan(plan).all(|(policy, _)| patterns.iter().any(|pattern| pattern.matches(&policy.name)))
}

/// Merges the entries at the indexes `relevant` into `timeline`. Returns the index of the one whose scheduled removal the
/// timeline then has.
fn merge(timeline: &mut Timeline, entries: &[ScopedRemovals], relevant: &[usize], has_plan: bool) -> Option<usize> {
    let mut source = None;
    for &at in relevant {
        let entry = &entries[at];
        let is_newer = entry.scheduled_as_of > timeline.scheduled_as_of;
        let is_unopposed = entry.scheduled_as_of == timeline.scheduled_as_of && timeline.scheduled.is_none();
        let wins = match entry.scheduled {
            Some(_) => entry.is_active || is_newer || is_unopposed,
            // If the key has a plan, an unscheduling has had its effect.
            None => is_newer && !has_plan,
        };
        if wins {
            timeline.scheduled.clone_from(&entry.scheduled);
            source = Some(at);
        }
        timeline.as_of = timeline.as_of.max(entry.as_of);
        timeline.scheduled_as_of = timeline.scheduled_as_of.max(entry.scheduled_as_of);
    }
    source
}

/// Returns the index of the entry for `patterns`, which it adds if there is none.
fn entry_for(entries: &mut Vec<ScopedRemovals>, patterns: &[Box<str>]) -> usize {
    entries.iter().position(|entry| *entry.patterns == *patterns).unwrap_or_else(|| {
        entries.push(ScopedRemovals { patterns: patterns.into(), ..ScopedRemovals::default() });
        entries.len() - 1
    })
}

/// Drops the entries that remember nothing, and the oldest one beyond the cap.
fn trimmed(mut entries: Vec<ScopedRemovals>) -> Box<[ScopedRemovals]> {
    entries.retain(|entry| entry.latest() > Stamp(0) || entry.is_active);
    if entries.len() > caps::REMOVAL_SCOPES {
        entries.sort_by_key(|entry| (entry.is_active, entry.latest()));
        entries.remove(0);
    }
    entries.into()
}

impl Timeline {
    /// Drops the scheduled change, and the scheduled removals that would apply to any of `plans`.
    pub(in crate::shard) fn unschedule(&mut self, plans: &[&str], policies: &PolicyDefs, t: Stamp) {
        self.scheduled = None;
        let mut entries = std::mem::take(&mut self.scoped).into_vec();
        for entry in &mut entries {
            entry.advance(t);
            if entry.is_active || plans.iter().any(|plan| covers(&entry.patterns, plan, policies)) {
                entry.scheduled = None;
                entry.is_active = false;
            }
        }
        self.scoped = trimmed(entries);
    }
}

impl Member {
    /// Returns whether `patterns` cover the present and the scheduled plan. An empty list covers every plan.
    pub(in crate::shard) fn is_in_scope(&self, patterns: &[Box<str>], policies: &PolicyDefs) -> bool {
        patterns.is_empty() || self.subscription().plans().all(|plan| covers(patterns, plan, policies))
    }

    /// Returns what an erasure with `patterns` leaves at `t`: the removals of other teams, unless it has no patterns.
    pub(in crate::shard) fn erased(&self, patterns: &[Box<str>], t: Stamp) -> Member {
        let mut rest = Member::absent(&self.assignment.key);
        if let Some(timeline) = &self.timeline
            && !patterns.is_empty()
        {
            let foreign = timeline.scoped.iter().filter(|entry| *entry.patterns != *patterns && !entry.is_active);
            rest.set_timeline(Timeline { scoped: foreign.cloned().collect(), ..Timeline::default() }, t);
        }
        rest
    }

    /// Like [`changed`](Self::changed), but each removal counts only for the plans that its patterns cover.
    pub(in crate::shard) fn changed_in_scope(
        mut self,
        command: &Assign,
        policies: &PolicyDefs,
        t: Stamp,
        period_end: impl Fn(&Assignment, &Assignment, Stamp) -> Option<Stamp>,
    ) -> Result<Member, Refusal> {
        let Assign { change, top_up, patterns, .. } = command;
        let is_scoped = !patterns.is_empty();
        if !is_scoped && self.timeline.as_ref().is_none_or(|timeline| timeline.scoped.is_empty()) {
            return Ok(self.changed(change, *top_up, t, period_end)?.0);
        }
        // The key may have got another plan since the leader checked this.
        if !self.is_in_scope(patterns, policies) {
            return Err(STALE);
        }
        let before = self.subscription();
        let old_plan = before.plans().next();
        let plan = change.assignment().map(|new| &*new.plan).or(old_plan);

        let mut shared = *self.timeline.take().unwrap_or_default();
        let mut entries = std::mem::take(&mut shared.scoped).into_vec();
        entries.iter_mut().for_each(|entry| entry.advance(t));
        if entries.iter().any(|entry| entry.is_active) {
            shared.scheduled = None;
        }
        let own = is_scoped.then(|| entry_for(&mut entries, patterns));
        let relevant = Vec::from_iter((0..entries.len()).filter(|&at| match plan {
            Some(name) => (entries[at].is_active && plan == old_plan) || covers(&entries[at].patterns, name, policies),
            None => own == Some(at),
        }));
        let mut merged = shared.clone();
        let source = merge(&mut merged, &entries, &relevant, old_plan.is_some());
        self.timeline = Some(Box::new(merged));

        let (mut after, is_immediate) = self.changed(change, *top_up, t, period_end)?;
        let merged = *after.timeline.take().unwrap_or_default();

        let own_times = match own.map(|at| &mut entries[at]) {
            Some(entry) => [&mut entry.as_of, &mut entry.scheduled_as_of],
            None => [&mut shared.as_of, &mut shared.scheduled_as_of],
        };
        for (own_time, time) in own_times.into_iter().zip([merged.as_of, merged.scheduled_as_of]) {
            if change.as_of.is_some_and(|as_of| as_of.max(Stamp(1)) == time) {
                *own_time = time;
            }
        }

        let owner = if is_immediate { source } else { own };
        let replaces_all = !is_scoped && !is_immediate && change.as_of.is_none();
        for (at, entry) in entries.iter_mut().enumerate() {
            entry.is_active = false;
            if owner == Some(at) {
                entry.scheduled.clone_from(&merged.scheduled);
                entry.is_active = entry.scheduled.is_some() && after.current().is_some();
            } else if replaces_all || relevant.contains(&at) {
                entry.scheduled = None;
            }
        }
        if plan.is_some() || !is_scoped {
            let is_in_force = owner.is_none_or(|at| entries[at].is_active);
            shared.scheduled = if is_in_force { merged.scheduled } else { None };
        }
        shared.scoped = trimmed(entries);
        after.set_timeline(shared, t);
        Ok(after)
    }
}
