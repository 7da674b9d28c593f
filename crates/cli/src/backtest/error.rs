//! The errors of a backtest.

use std::io;
use std::path::PathBuf;

use quorate_core::text::escape;

use super::spool::SpoolError;
use crate::assignments::FileError;
use crate::policies::PolicyFileError;

/// An error that stopped a backtest.
///
/// ```
/// use quorate_cli::backtest::BacktestError;
/// let error = BacktestError::Trace { file: "trace.jsonl".into(), line: 3, message: "invalid JSON".into() };
/// assert_eq!(error.to_string(), "trace.jsonl:3: invalid JSON");
/// ```
#[derive(Debug, thiserror::Error)]
pub enum BacktestError {
    /// The trace file could not be read.
    #[error("{} cannot be read: {source}", escape::line(&file.to_string_lossy()))]
    Read {
        /// The path of the trace.
        file: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The policy file is unreadable or invalid.
    #[error(transparent)]
    Policies(#[from] PolicyFileError),
    /// A line of the trace is invalid, or the shard rejected its event.
    #[error("{}:{line}: {message}", escape::line(&file.to_string_lossy()))]
    Trace {
        /// The path of the trace.
        file: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// A description of the problem and of the valid values.
        message: String,
    },
    /// The results could not be written.
    #[error("cannot write the backtest results: {0}")]
    Write(#[source] io::Error),
}

/// Any error of the command: a [`BacktestError`], or one that only its further options can cause.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    #[error(transparent)]
    Backtest(#[from] BacktestError),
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

impl RunError {
    pub(super) fn write(error: io::Error) -> RunError {
        BacktestError::Write(error).into()
    }
}

impl From<RunError> for BacktestError {
    fn from(error: RunError) -> Self {
        match error {
            RunError::Backtest(error) => error,
            other => BacktestError::Write(io::Error::other(other)),
        }
    }
}
