//! Exit codes, and messages to the operator on standard error.

use std::fmt;

use quorate_core::text::escape;

/// The exit code of a node that was removed from its cluster.
pub(crate) const REMOVED: u8 = 3;

/// The warning that a build with the `dev` profile gives when it starts to serve.
pub(crate) const UNOPTIMIZED: &str = "this build is unoptimized, and many times slower; \
    for production and benchmarks, build with `cargo build --profile dist --locked`";

/// An error that ends the process with a nonzero exit code.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    pub(crate) message: String,
}

impl Failure {
    /// The command was valid but failed (exit code 1).
    pub(crate) fn failed(message: impl fmt::Display) -> Failure {
        Failure { code: 1, message: message.to_string() }
    }

    /// The node was removed from its cluster (exit code 3).
    pub(crate) fn removed(message: impl fmt::Display) -> Failure {
        Failure { code: REMOVED, message: message.to_string() }
    }

    /// The arguments or settings are invalid (exit code 2).
    pub(crate) fn usage(message: impl fmt::Display) -> Failure {
        Failure { code: 2, message: message.to_string() }
    }
}

/// Prints a line for the operator on standard error, with terminal control characters escaped. Write errors are
/// ignored.
pub(crate) fn print_notice(line: impl fmt::Display) {
    quorate_http::stderr::print_line(&format!("quorated: {}", escape::line(&line.to_string())));
}
