//! One entry of the [table of assigned keys](super::assignments), and the order of its changes.
//!
//! A billing system delivers its events in any order, and more than once. The rules in [`Member::changed`] aim at the
//! result that the events would have had in the order of their `as_of`.

use super::scoped_removals::ScopedRemovals;
use crate::answer::Refusal;
use crate::digest::{Hash, Part};
use crate::ids::Position;
use crate::key::Fingerprint;
use crate::policy::{
    AlgorithmDef, Assignment, ChangeTime, Override, PlanChange, PolicyDef, ScheduledChange, Subscription,
};
use crate::units::Stamp;
use crate::{caps, reasons};

/// The accounted sizes of an assignment, of its timeline, and of a scheduled change, without the key's text.
const ASSIGNMENT_BYTES: u64 = 144;
const TIMELINE_BYTES: u64 = 96;
const SCHEDULED_BYTES: u64 = 16;

pub(in crate::shard) const STALE: Refusal = Refusal::Invalid(reasons::STALE_CHANGE);

/// A key that has an assignment or a scheduled change, or that remembers the time of a removal or a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    /// May be the [stand-in](Assignment::none).
    pub(crate) assignment: Assignment,
    /// Charges before this log position are void under every policy that had plans then. It stands in for an annotation
    /// of each state when a key without any gets another window or rate, so that importing idle keys takes no further memory.
    /// It also outlasts those annotations if a bucket gets a slower rate.
    pub(crate) void_before: Position,
    /// `None` if it would be the default.
    pub(crate) timeline: Option<Box<Timeline>>,
}

/// The part of a member that needs shard version 5. A time that is not known is 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Timeline {
    /// Immediate changes from before this time are ignored.
    pub(crate) as_of: Stamp,
    /// Scheduled changes from before this time are ignored.
    pub(crate) scheduled_as_of: Stamp,
    pub(crate) scheduled: Option<Transition>,
    /// The time at which a key with neither an assignment nor a scheduled change forgets the rest.
    pub(crate) forget_at: Stamp,
    /// The removals by principals with patterns, which the times above leave out. They need shard version 6.
    pub(in crate::shard) scoped: Box<[ScopedRemovals]>,
    /// The key's [revision](super::plan_sync), or 0 if nobody has read it. It needs shard version 6.
    pub(in crate::shard) revision: u64,
}

impl Timeline {
    pub(in crate::shard) fn needs_version_6(&self) -> bool {
        !self.scoped.is_empty() || self.revision != 0 || self.scheduled.as_ref().is_some_and(|next| next.is_synced)
    }
}

/// A change with the instant at which it takes effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Transition {
    pub(crate) at: Stamp,
    /// May be the [stand-in](Assignment::none).
    pub(crate) target: Assignment,
    pub(crate) end_period: bool,
    pub(crate) top_up: bool,
    /// Whether `at` is the end of the period at `scheduled_as_of`, which an older event may still move.
    pub(crate) follows_period: bool,
    /// Whether it comes from a sync. Its `end_period` is then only for display, and is set only below version 9.
    pub(crate) is_synced: bool,
}

impl Transition {
    pub(in crate::shard) fn new(change: &PlanChange, at: Stamp, top_up: bool) -> Transition {
        let follows_period = change.at == ChangeTime::PeriodEnd && change.as_of.is_some();
        Transition {
            at,
            target: change.target.clone(),
            end_period: change.end_period,
            top_up,
            follows_period,
            is_synced: false,
        }
    }

    pub(in crate::shard) fn synced(target: Assignment, at: Stamp, top_up: bool) -> Transition {
        Transition { at, target, end_period: false, top_up, follows_period: false, is_synced: true }
    }

    /// Returns whether it ends the running window under `policy` of a key that has the assignment `before` and is `overridden`.
    /// From version 9 on, only `end_period` counts here, and [the anchor](crate::limit::EffectiveLimit::change_period) decides the rest.
    pub(crate) fn ends_period(
        &self,
        policy: &PolicyDef,
        before: Option<&Assignment>,
        overridden: Option<&Override>,
    ) -> bool {
        let after = self.target.real();
        let mut plans = before.into_iter().chain(after).filter_map(|it| policy.plan(&it.plan));
        if before == after || policy.algorithm.calendar().is_none() || plans.clone().next().is_none() {
            return false;
        }
        if !self.is_synced {
            return self.end_period;
        }
        let Some(after) = after else { return true };
        // An override that has an end does not move the billing period.
        let window = |algorithm: AlgorithmDef| match overridden.filter(|value| value.until.is_none()) {
            Some(value) => algorithm.overridden(value).window_at(self.at),
            None => algorithm.window_at(self.at),
        };
        let old = before.map_or_else(|| policy.algorithm.clone(), |before| policy.algorithm_for(before));
        window(old) != window(policy.algorithm_for(after))
            && plans.any(|numbers| {
                let from = |anchor| window(policy.algorithm.overridden(numbers).anchored(anchor));
                from(before.and_then(|before| before.anchor)) != from(after.anchor)
            })
    }

    pub(in crate::shard) fn bytes(&self) -> u64 {
        SCHEDULED_BYTES + self.target.key.len() as u64
    }

    pub(in crate::shard) fn add_to(&self, hash: Hash) -> Hash {
        let &Transition { at, ref target, end_period, top_up, follows_period, is_synced } = self;
        let words =
            [at.0 as u64, end_period.into(), top_up.into(), u64::from(follows_period) | u64::from(is_synced) << 1];
        words.into_iter().chain(anchor_words(target)).fold(hash.bytes(target.plan.as_bytes()), Hash::word)
    }
}

fn anchor_words(assignment: &Assignment) -> [u64; 2] {
    assignment.anchor.map_or([0, 2], |it| [it.seconds() as u64, it.is_instant().into()])
}

/// Returns a key's `as_of` once its scheduled change has taken effect. An event that could not have replaced the change
/// must not undo it now.
pub(in crate::shard) fn as_of_after_schedule(as_of: Stamp, scheduled_as_of: Stamp) -> Stamp {
    if scheduled_as_of > Stamp(0) { as_of.max(Stamp(scheduled_as_of.0 + 1)) } else { as_of }
}

impl Member {
    /// Returns the member that stands for a key that is not in the table.
    pub(in crate::shard) fn absent(key: &str) -> Member {
        Member { assignment: Assignment::none(key), void_before: Position::default(), timeline: None }
    }

    pub(in crate::shard) fn is_absent(&self) -> bool {
        self.current().is_none() && self.timeline.is_none()
    }

    pub(crate) fn current(&self) -> Option<&Assignment> {
        self.assignment.real()
    }

    pub(in crate::shard) fn scheduled(&self) -> Option<&Transition> {
        self.timeline.as_ref()?.scheduled.as_ref()
    }

    /// Returns the time from which [`at`](Self::at) returns another member.
    pub(in crate::shard) fn due(&self) -> Option<Stamp> {
        let timeline = self.timeline.as_ref()?;
        self.scheduled().map(|next| next.at).or(self.current().is_none().then_some(timeline.forget_at))
    }

    /// Returns the member as time alone has changed it by `t`.
    pub(in crate::shard) fn at(mut self, t: Stamp) -> Member {
        if self.scheduled().is_some_and(|next| next.at <= t)
            && let Some(mut timeline) = self.timeline.take()
            && let Some(next) = timeline.scheduled.take()
        {
            timeline.as_of = as_of_after_schedule(timeline.as_of, timeline.scheduled_as_of);
            self.assignment = next.target;
            self.set_timeline(*timeline, next.at);
        }
        if self.due().is_some_and(|due| due <= t) {
            self.timeline = None;
        }
        self
    }

    pub(in crate::shard) fn set_timeline(&mut self, mut timeline: Timeline, t: Stamp) {
        timeline.forget_at = Stamp(0);
        let is_empty = timeline == Timeline::default();
        if self.current().is_none() && timeline.scheduled.is_none() {
            let last =
                timeline.scoped.iter().filter_map(|it| it.scheduled.as_ref()).map(|next| next.at).fold(t, Ord::max);
            let has_only_revision = timeline == Timeline { revision: timeline.revision, ..Timeline::default() };
            timeline.forget_at =
                last.saturating_add(if has_only_revision { caps::REVISION_TTL } else { caps::REMOVAL_TTL });
        }
        self.timeline = (!is_empty).then(|| Box::new(timeline));
    }

    /// Returns the member after `change` at `t`, and whether that is an immediate one. The member's scheduled change
    /// may be due at once. `period_end` returns the end of the period at some time, for a key with one assignment that
    /// is to get another.
    pub(in crate::shard) fn changed(
        mut self,
        change: &PlanChange,
        top_up: bool,
        t: Stamp,
        period_end: impl Fn(&Assignment, &Assignment, Stamp) -> Option<Stamp>,
    ) -> Result<(Member, bool), Refusal> {
        let as_of = change.as_of.map(|as_of| as_of.max(Stamp(1)));
        let happened = as_of.unwrap_or(t);
        if happened > t.saturating_add(caps::AS_OF_LEAD) {
            return Err(Refusal::Invalid(reasons::AS_OF_AHEAD));
        }
        let at = match change.at {
            ChangeTime::Now => Some(Stamp(0)),
            ChangeTime::At { instant } => Some(instant.min(Stamp(caps::LONGEST_US))),
            // A cancellation may overtake the sign-up, which then gives it its period.
            ChangeTime::PeriodEnd if self.current().or(change.assignment()).is_none() => {
                as_of.map(|as_of| as_of.saturating_add(caps::REMOVAL_TTL))
            }
            ChangeTime::PeriodEnd => Some(
                period_end(&self.assignment, &change.target, happened).ok_or(Refusal::Invalid(reasons::NO_PERIOD))?,
            ),
            ChangeTime::Never => None,
        };

        let mut timeline = self.timeline.take().map(|timeline| *timeline).unwrap_or_default();
        let is_older = |last: Stamp| as_of.is_some_and(|as_of| as_of < last);
        let is_newer = as_of.is_none_or(|as_of| as_of > timeline.scheduled_as_of);
        let is_immediate = at.is_some_and(|at| at <= happened.min(t));
        if is_immediate {
            if is_older(timeline.as_of) {
                return Err(STALE);
            }
            timeline.as_of = as_of.unwrap_or(timeline.as_of);
            if crate::planted!(UnchangedPlanDropsSchedule) && is_newer {
                timeline.scheduled = None;
            }
            if std::mem::replace(&mut self.assignment, change.target.clone()) != change.target {
                if is_newer {
                    timeline.scheduled = None;
                    timeline.scheduled_as_of = as_of.unwrap_or(timeline.scheduled_as_of);
                } else if let Some(next) = timeline.scheduled.as_mut().filter(|next| next.follows_period) {
                    let end = period_end(&self.assignment, &next.target, timeline.scheduled_as_of);
                    next.at = end.map_or(next.at, |end| end.max(t));
                }
            }
        } else {
            let scheduled = at.map(|at| Transition::new(change, at.max(t), top_up));
            let replaces = timeline.scheduled.is_some() && timeline.scheduled != scheduled;
            let is_overtaken = at.is_some_and(|at| at <= t && at < timeline.as_of);
            if is_older(timeline.scheduled_as_of) || (replaces && !is_newer) || is_overtaken {
                return Err(STALE);
            }
            timeline.scheduled = scheduled;
            timeline.scheduled_as_of = as_of.unwrap_or(timeline.scheduled_as_of);
        }
        self.set_timeline(timeline, t);
        Ok((self, is_immediate))
    }

    /// Gives a scheduled change that had the anchor of the member `before` the new anchor of this one. An older event may bring
    /// the anchor after that change was scheduled.
    pub(in crate::shard) fn pass_anchor_on(&mut self, before: &Member) {
        let anchor = self.assignment.anchor;
        if let Some(next) = self.timeline.as_mut().and_then(|timeline| timeline.scheduled.as_mut())
            && before.scheduled().is_some_and(|it| it.target == next.target)
            && next.target.real().is_some_and(|it| it.anchor == before.assignment.anchor)
        {
            next.target.anchor = anchor.or(next.target.anchor);
        }
    }

    /// Returns the public view, which leaves out the removal of an assignment that the key does not have.
    pub(in crate::shard) fn subscription(&self) -> Subscription {
        let next = self.scheduled().filter(|next| next.target.real().or(self.current()).is_some());
        let scheduled = next.map(|next| ScheduledChange {
            at: next.at,
            assignment: next.target.real().cloned(),
            end_period: next.end_period,
        });
        Subscription { key: self.assignment.key.clone(), assignment: self.current().cloned(), scheduled }
    }

    pub(in crate::shard) fn bytes(&self) -> u64 {
        let text = self.assignment.key.len() as u64;
        let timeline = self
            .timeline
            .as_ref()
            .map_or(0, |it| TIMELINE_BYTES + it.scoped.iter().map(ScopedRemovals::bytes).sum::<u64>());
        ASSIGNMENT_BYTES + text + timeline + self.scheduled().map_or(0, Transition::bytes)
    }

    pub(in crate::shard) fn hash(&self, id: Fingerprint) -> u128 {
        let words = [id.table, id.ring, self.void_before.index.0, self.void_before.place.into()];
        let hash =
            Hash::of(Part::Assignment).bytes(self.assignment.key.as_bytes()).bytes(self.assignment.plan.as_bytes());
        let mut hash = words.into_iter().chain(anchor_words(&self.assignment)).fold(hash, Hash::word);
        if let Some(Timeline { as_of, scheduled_as_of, forget_at, scoped, revision, scheduled: _ }) =
            self.timeline.as_deref()
        {
            hash = hash.word(as_of.0 as u64).word(scheduled_as_of.0 as u64).word(forget_at.0 as u64);
            hash = scoped.iter().fold(hash, |hash, removals| removals.add_to(hash));
            if *revision != 0 {
                hash = hash.word(*revision);
            }
        }
        if let Some(next) = self.scheduled() {
            hash = next.add_to(hash);
        }
        hash.end()
    }
}
