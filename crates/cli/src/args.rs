//! The parsed command line. Each subcommand's arguments are defined in its module under [`crate::commands`].

pub use crate::commands::cli::{Cli, Command};

// Names from release 0.1.0.
#[doc(hidden)]
#[deprecated(note = "moved to `global::Global`")]
pub use crate::global::Global;
