//! The released names at the crate's root.
//!
//! A deprecated type is hidden where it is re-exported. On its definition, `doc(hidden)` would also remove its auto traits
//! from rustdoc's output, which cargo-semver-checks reports as a break.

#[doc(hidden)]
pub use super::command::{Batch, Command, CommandGroup, Group, Item, LogEntry, Operation, Step};
#[doc(hidden)]
pub use crate::policy::amendment::Amendment;
#[doc(hidden)]
pub use crate::policy::{Algorithm, Policy, PolicyCatalog, PolicyOptions, PolicySet, PolicySpec};

#[doc(hidden)]
#[deprecated(note = "renamed to `EarlyDecision`")]
pub use crate::shard::lookahead::EarlyDecision as Foresight;

#[doc(hidden)]
#[deprecated(note = "renamed to `CommandResult`")]
pub use crate::answer::CommandResult as PlaceAnswer;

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
