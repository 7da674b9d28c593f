//! `quorated completions` and `quorated man`: shell completions and manual pages, generated from the command line's
//! definition.

use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;

use clap::{ArgMatches, Args, FromArgMatches as _};
use clap_complete::Shell;
use rustix::fs::Mode;

use crate::commands::args;
use crate::commands::report::Failure;

#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// The shell to print the script for
    shell: Shell,
}

#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// The directory for the pages; created if it does not exist
    directory: PathBuf,
}

/// Prints the completion script for a shell.
pub(crate) fn completions(matches: &ArgMatches) -> Result<(), Failure> {
    let CompletionsArgs { shell } = CompletionsArgs::from_arg_matches(matches).map_err(Failure::usage)?;
    // The generator panics on a write error, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut args::command(), "quorated", &mut script);
    match std::io::stdout().lock().write_all(&script) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(Failure::failed(format!("cannot write the script: {error}")))
        }
        _ => Ok(()),
    }
}

/// Writes a manual page for the program and for each of its commands.
pub(crate) fn man(matches: &ArgMatches) -> Result<(), Failure> {
    let ManArgs { directory } = ManArgs::from_arg_matches(matches).map_err(Failure::usage)?;
    // Unlike a node's files, the pages are for all users.
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    std::fs::create_dir_all(&directory)
        .and_then(|()| clap_mangen::generate_to(args::command(), &directory))
        .map_err(|error| Failure::failed(format!("cannot write the pages to {}: {error}", directory.display())))
}
