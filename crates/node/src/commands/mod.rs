//! The command line of `quorated`: it runs a node or a local development cluster, and provides offline tools for a stopped node's files.
//!
//! This file selects the subcommand and maps its result to an exit code: 0 success, 1 failure, 2 invalid usage or
//! settings, 3 removed from the cluster. Each error is one line on standard error; invalid settings give one line per
//! problem.

mod args;
mod confirm;
mod daemon;
mod dev;
mod dump;
mod healthcheck;
mod manuals;
mod owner;
mod parent;
mod probe;
mod report;
mod restore;
mod salvage;

use std::io::Write as _;
use std::process::ExitCode;

use crate::control::SledControlStore;
use crate::platform;
use quorate_core::text::escape;
use rustix::fs::Mode;

use crate::commands::report::{Failure, print_notice};

/// Runs `quorated` with the arguments of this process.
pub fn main() -> ExitCode {
    // mimalloc asks for huge pages, which would multiply the memory of an idle node. If its own setting is given, that
    // decides.
    if std::env::var_os("MIMALLOC_ALLOW_THP").is_none() {
        platform::disable_huge_pages();
    }
    SledControlStore::preallocate();
    // Keep files private. A user who can read the node's secrets can craft colliding keys, and a user who can open the
    // lock file can hold it and keep the node from starting.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let matches = match args::command().try_get_matches() {
        Ok(matches) => matches,
        Err(error) => return usage(&error),
    };
    let done = match matches.subcommand() {
        Some(("dev", matches)) => dev::run(matches),
        Some(("restore", matches)) => restore::run(matches),
        Some(("salvage", matches)) => salvage::run(matches),
        Some(("healthcheck", matches)) => healthcheck::run(matches),
        Some(("completions", matches)) => manuals::completions(matches),
        Some(("man", matches)) => manuals::man(matches),
        Some(("log", matches)) => match matches.subcommand() {
            Some(("dump", matches)) => dump::run(matches),
            _ => Err(Failure::usage("log: missing subcommand; see `quorated log --help`")),
        },
        _ => daemon::run(&matches),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            for line in failure.message.lines() {
                print_notice(line);
            }
            ExitCode::from(failure.code)
        }
    }
}

/// Prints the requested help or a command-line error, ignoring a closed output, and returns the exit code.
fn usage(error: &clap::Error) -> ExitCode {
    if error.use_stderr() {
        // Print without colors: the error quotes user input, and escape sequences in that input must not be mistaken
        // for clap's own.
        let _ = write!(std::io::stderr().lock(), "{}", escape::lines(&error.render().to_string()));
    } else {
        let _ = error.print();
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
}
