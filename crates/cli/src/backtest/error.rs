//! The errors of a backtest.

use std::io;
use std::path::PathBuf;

use quorate_core::text::escape;

use crate::assignments::FileError;
use crate::policies::PolicyFileError;
use crate::sort::spool::SpoolError;

/// An error that stopped a backtest.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    /// The trace could not be read.
    #[error("{} cannot be read: {source}", escape::line(file))]
    Read { file: String, source: io::Error },
    #[error(transparent)]
    Policies(#[from] PolicyFileError),
    /// A line of the trace or of the policy file is invalid, or the shard rejected it. `message` is already escaped.
    #[error("{}:{line}: {message}", escape::line(file))]
    Line { file: String, line: usize, message: String },
    #[error("cannot write the backtest results: {0}")]
    Write(#[source] io::Error),
    #[error(transparent)]
    Spool(#[from] SpoolError),
    #[error(transparent)]
    Assignments(#[from] FileError),
    /// A log is unreadable or ambiguous. `place` names the file, and the line if one is to blame.
    #[error("{}: {}", escape::line(place), escape::line(message))]
    Log { place: String, message: String },
    /// The shard refused a command that no line of the input is to blame for.
    #[error("{0}")]
    Replay(String),
    /// `--policy` names a policy that the file lacks.
    #[error("{0}")]
    UnknownPolicy(String),
    #[error("cannot write the report {}: {source}", escape::line(&file.to_string_lossy()))]
    Report { file: PathBuf, source: io::Error },
}
