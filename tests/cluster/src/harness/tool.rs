//! Runs a program to completion and captures its output.

use std::ffi::OsStr;
use std::process::Command;

use crate::harness::command;

/// The result of a finished program.
#[derive(Debug)]
pub struct ProgramOutput {
    /// Exit code, or -1 if a signal killed the program.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl ProgramOutput {
    /// Parses standard output as JSON.
    ///
    /// # Panics
    ///
    /// Panics if the output is not valid JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("invalid JSON ({error}) in {self:?}"))
    }
}

/// Runs `program` to completion, without inherited `QUORATE_*` environment variables.
pub fn run<A: AsRef<OsStr>>(program: &str, arguments: impl IntoIterator<Item = A>) -> ProgramOutput {
    end(command(program).args(arguments))
}

/// Runs `command` to completion.
///
/// # Panics
///
/// Panics if the command cannot be started.
pub fn end(command: &mut Command) -> ProgramOutput {
    // Unless the caller has set one, `output` gives the program an empty standard input.
    let output = command.output().expect("a program that was built can be run");
    ProgramOutput {
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}
