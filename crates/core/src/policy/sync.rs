//! A subscription as state: all that a key's plan should be, and the revision that orders such states.

use std::fmt;
use std::str::FromStr;

use super::{Anchor, ChangeTime};
use crate::units::Stamp;

/// The whole state of a key's subscription. It replaces the assignment and the scheduled change together, so a repeat
/// changes nothing.
///
/// ```
/// use quorate_core::{NextPlan, PlanSync, Stamp};
/// let canceled = PlanSync::new(Some("pro")).with_next(NextPlan::new(None, Stamp(1_800_000_000_000_000)));
/// assert_eq!((canceled.plan.as_deref(), canceled.anchor), (Some("pro"), None));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlanSync {
    /// The plan in force, if there is one.
    pub plan: Option<String>,
    /// The subscription's original billing anchor. Without it, the key keeps its anchor.
    pub anchor: Option<Anchor>,
    /// The next change, if there is one.
    pub next: Option<NextPlan>,
    /// The revision that the key must still have. Without it, the sync always applies.
    pub revision: Option<Revision>,
}

impl PlanSync {
    /// Creates the state of a key that has `plan` or none, and no next change.
    pub fn new(plan: Option<&str>) -> PlanSync {
        PlanSync { plan: plan.map(str::to_owned), anchor: None, next: None, revision: None }
    }

    /// Sets [`anchor`](Self::anchor).
    #[must_use]
    pub fn with_anchor(self, anchor: impl Into<Option<Anchor>>) -> PlanSync {
        PlanSync { anchor: anchor.into(), ..self }
    }

    /// Sets [`next`](Self::next).
    #[must_use]
    pub fn with_next(self, next: impl Into<Option<NextPlan>>) -> PlanSync {
        PlanSync { next: next.into(), ..self }
    }

    /// Sets [`revision`](Self::revision).
    #[must_use]
    pub fn with_revision(self, revision: impl Into<Option<Revision>>) -> PlanSync {
        PlanSync { revision: revision.into(), ..self }
    }
}

/// The next change in a [`PlanSync`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NextPlan {
    /// The plan from then on, if there is one.
    pub plan: Option<String>,
    /// The anchor from then on, if it changes.
    pub anchor: Option<Anchor>,
    /// The time of the change. If it has passed, this is the present state. Prefer an instant, because the end of the
    /// period moves if the sync is repeated later.
    pub at: ChangeTime,
}

impl NextPlan {
    /// Creates a change to `plan` or to none.
    pub fn new(plan: Option<&str>, at: impl Into<ChangeTime>) -> NextPlan {
        NextPlan { plan: plan.map(str::to_owned), anchor: None, at: at.into() }
    }

    /// Sets [`anchor`](Self::anchor).
    #[must_use]
    pub fn with_anchor(self, anchor: impl Into<Option<Anchor>>) -> NextPlan {
        NextPlan { anchor: anchor.into(), ..self }
    }
}

/// A reading of a key's revision. It is valid for an hour, or until the key's next sync, assignment or removal.
///
/// Its text is opaque. It includes the time of the reading, so two readings of one revision differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revision {
    pub(crate) number: u64,
    pub(crate) read_at: Stamp,
}

/// The error for a text that is no [`Revision`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a revision as the cluster has returned it: 32 hexadecimal digits")]
#[non_exhaustive]
pub struct InvalidRevision;

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.number, self.read_at.0)
    }
}

impl FromStr for Revision {
    type Err = InvalidRevision;

    fn from_str(text: &str) -> Result<Revision, InvalidRevision> {
        match u128::from_str_radix(text.trim(), 16) {
            Ok(bits) if text.trim().len() == 32 => {
                Ok(Revision { number: (bits >> 64) as u64, read_at: Stamp(bits as i64) })
            }
            _ => Err(InvalidRevision),
        }
    }
}
