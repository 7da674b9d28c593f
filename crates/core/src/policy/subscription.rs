//! Changes of a key's plan, now or later. `docs/semantics.md` has their rules.

use super::Assignment;
use crate::units::Stamp;

/// The time at which a [`PlanChange`] takes effect. A [`Stamp`] converts into one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeTime {
    /// At once.
    #[default]
    Now,
    /// At an instant, or at once if that has passed.
    #[non_exhaustive]
    At {
        /// The instant.
        instant: Stamp,
    },
    /// At the latest end of the key's running windows, under the calendar policies of its plan, or else of the new one.
    PeriodEnd,
    /// Never, so that the change only removes the one that is scheduled.
    Never,
}

impl From<Stamp> for ChangeTime {
    fn from(instant: Stamp) -> Self {
        ChangeTime::At { instant }
    }
}

/// An assignment or its removal, with its options.
///
/// ```
/// use quorate_core::{Assignment, ChangeTime, PlanChange};
/// let conversion = PlanChange::assign(Assignment::new("acme", "pro")).with_end_period(true);
/// let cancellation = PlanChange::unassign("acme").with_at(ChangeTime::PeriodEnd);
/// assert_eq!((conversion.key(), cancellation.assignment()), ("acme", None));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlanChange {
    /// The plan is empty for a removal.
    pub(crate) target: Assignment,
    /// Keeps an assignment to an empty name, which is an error, from being taken for a removal.
    is_removal: bool,
    /// The time at which the change takes effect.
    pub at: ChangeTime,
    /// Whether the key's running calendar windows end when the change takes effect, unless it changes nothing.
    pub end_period: bool,
    /// The time of the event in the billing system. A change that is older than the key's last one is ignored.
    pub as_of: Option<Stamp>,
}

impl PlanChange {
    /// Creates the change that sets or replaces an assignment.
    pub fn assign(assignment: Assignment) -> PlanChange {
        PlanChange { target: assignment, is_removal: false, at: ChangeTime::Now, end_period: false, as_of: None }
    }

    /// Creates the change that ends the assignment of `key`.
    pub fn unassign(key: impl Into<Box<str>>) -> PlanChange {
        PlanChange { is_removal: true, ..PlanChange::assign(Assignment::none(key)) }
    }

    /// Creates the change that removes the scheduled change of `key`.
    pub fn unschedule(key: impl Into<Box<str>>) -> PlanChange {
        PlanChange::unassign(key).with_at(ChangeTime::Never)
    }

    /// Sets [`at`](Self::at).
    #[must_use]
    pub fn with_at(self, at: impl Into<ChangeTime>) -> PlanChange {
        PlanChange { at: at.into(), ..self }
    }

    /// Sets [`end_period`](Self::end_period).
    #[must_use]
    pub fn with_end_period(self, end_period: bool) -> PlanChange {
        PlanChange { end_period, ..self }
    }

    /// Sets [`as_of`](Self::as_of).
    #[must_use]
    pub fn with_as_of(self, as_of: impl Into<Option<Stamp>>) -> PlanChange {
        PlanChange { as_of: as_of.into(), ..self }
    }

    /// Returns the key's text.
    pub fn key(&self) -> &str {
        &self.target.key
    }

    /// Returns the new assignment, or `None` for a removal.
    pub fn assignment(&self) -> Option<&Assignment> {
        (!self.is_removal).then_some(&self.target)
    }

    /// Returns whether any option is set.
    pub fn has_options(&self) -> bool {
        self.at != ChangeTime::Now || self.end_period || self.as_of.is_some()
    }
}

/// A change of a key's plan that has yet to take effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduledChange {
    /// The instant at which it takes effect.
    pub at: Stamp,
    /// The key's assignment from then on, or `None` for a removal.
    pub assignment: Option<Assignment>,
    /// Whether the key's running calendar windows end then.
    pub end_period: bool,
}

impl ScheduledChange {
    /// Creates a change that ends no window.
    pub fn new(at: Stamp, assignment: Option<Assignment>) -> ScheduledChange {
        ScheduledChange { at, assignment, end_period: false }
    }
}

/// A key's assignment, and the change that is scheduled for it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Subscription {
    /// The key's text.
    pub key: Box<str>,
    /// The assignment that is in force.
    pub assignment: Option<Assignment>,
    /// The next change.
    pub scheduled: Option<ScheduledChange>,
}

impl Subscription {
    /// Creates a subscription without a scheduled change.
    pub fn new(key: impl Into<Box<str>>, assignment: Option<Assignment>) -> Subscription {
        Subscription { key: key.into(), assignment, scheduled: None }
    }

    /// Returns the names of the plan in force and of the scheduled one, as far as there are any.
    pub fn plans(&self) -> impl Iterator<Item = &str> {
        let next = self.scheduled.as_ref().and_then(|change| change.assignment.as_ref());
        self.assignment.iter().chain(next).map(|assignment| &*assignment.plan)
    }
}

impl Assignment {
    /// Returns the stand-in for a key without an assignment. No plan has an empty name.
    pub(crate) fn none(key: impl Into<Box<str>>) -> Assignment {
        Assignment::new(key, "")
    }

    /// Returns the assignment, unless it is the [stand-in](Self::none).
    pub(crate) fn real(&self) -> Option<&Assignment> {
        (!self.plan.is_empty()).then_some(self)
    }
}
