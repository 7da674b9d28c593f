//! The `quorate` command-line tool.
//!
//! This crate is not meant to be used as a library: it exports only [`main`]. Programs use `quorate-client`, or run
//! `quorate --output json`.
//!
//! `commands` has one module per subcommand. A command's output is plain data in `views`, rendered by pure
//! functions. The tool uses only a cluster's public API and contains no rate-limiting logic: `backtest` runs
//! `quorate_core`.

mod argument_error;
mod assignments;
mod backtest;
mod bench;
mod books;
mod bundle;
mod caps;
mod commands;
mod connect;
mod consent;
mod credentials;
mod destination;
mod diagnose;
mod duration;
mod endpoints;
mod exit;
mod global;
mod human;
mod input;
#[cfg(feature = "internals")]
pub mod internals;
mod key_spelling;
mod listing;
mod names;
mod output;
mod platform;
mod policies;
mod progress;
mod recovery;
mod retention;
mod signals;
mod sort;
mod top;
mod views;
mod wait;

use std::process::ExitCode;

use crate::commands::cli::Cli;
use crate::exit::Code;

/// Runs the tool with the arguments of this process.
pub fn main() -> ExitCode {
    let cli = match Cli::read() {
        Ok(cli) => cli,
        Err(error) => return print_clap_error(&error),
    };
    let code = match commands::run(cli) {
        Ok(code) => code,
        Err(failure) => {
            for line in failure.message.lines() {
                output::note(&format!("quorate: {line}"));
            }
            failure.code
        }
    };
    ExitCode::from(code as u8)
}

/// Prints clap's help or usage error and returns its exit code. Write errors, such as a closed pipe, are ignored.
fn print_clap_error(error: &clap::Error) -> ExitCode {
    if error.use_stderr() {
        // Print without colors: the error quotes user input, whose escape sequences must be escaped, not mistaken for
        // clap's styling.
        error.render().to_string().lines().for_each(output::note);
    } else {
        let _ = error.print();
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(Code::Usage as u8))
}
