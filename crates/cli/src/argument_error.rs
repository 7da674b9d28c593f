//! The error of a command-line value. clap prints it after the flag and the value.

use std::borrow::Cow;

use quorate_core::UnitsError;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ArgumentError {
    /// The text is not a number, duration or rate.
    #[error(transparent)]
    Syntax(#[from] UnitsError),
    /// The value breaks this rule of its flag.
    #[error("{0}")]
    Rule(Cow<'static, str>),
}
