//! Names from release 0.1.0, kept so that code written against that release still compiles.

use std::hash::Hash;

use crate::answer::Decision;
use crate::command::{Check, FrameId};
use crate::policy::Policy;
use crate::shard::Shard;
use crate::text::diagnostics::Diagnostics;
use crate::units::Stamp;

#[doc(hidden)]
#[deprecated(note = "renamed to `CommandResult`")]
pub use crate::answer::CommandResult as PlaceAnswer;

#[doc(hidden)]
#[deprecated(note = "renamed to `CommandGroup`")]
pub use crate::command::CommandGroup as Group;

#[doc(hidden)]
#[deprecated(note = "renamed to `HashRange`")]
pub use crate::ring::HashRange as Arc;

#[doc(hidden)]
#[deprecated(note = "renamed to `CapturedState`")]
pub use crate::shard::snapshot::CapturedState as Image;

#[doc(hidden)]
#[deprecated(note = "renamed to `Micros`")]
pub use crate::units::Micros as Span;

#[doc(hidden)]
#[deprecated(note = "renamed to `policy::fields`")]
pub use crate::policy::fields as policy_fields;

#[doc(hidden)]
#[deprecated(note = "renamed to `policy::file`")]
pub use crate::policy::file as policy_file;

#[doc(hidden)]
#[deprecated(note = "renamed to `text::diagnostics`")]
pub use crate::text::diagnostics as mistakes;

#[doc(hidden)]
#[deprecated(note = "renamed to `text::escape`")]
pub use crate::text::escape as visible;

impl Shard {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `deny_from_state`")]
    pub fn sure_denial(&self, stamp: Stamp, frame: Option<FrameId>, check: &Check, coming: u64) -> Option<Decision> {
        self.deny_from_state(stamp, frame, check, coming)
    }
}

impl Policy {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `change_warning`")]
    pub fn warning_over(&self, old: &Policy) -> Option<String> {
        self.change_warning(old)
    }
}

impl<M: Clone + Eq + Hash> Diagnostics<M> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `finish`")]
    pub fn told(self, rest: impl FnOnce(M, usize) -> M) -> Vec<M> {
        self.finish(rest)
    }
}
