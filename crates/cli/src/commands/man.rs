//! `quorate man`: writes the manual pages.

use std::fs;
use std::path::PathBuf;

use clap::Args;

use crate::commands::cli::Cli;
use crate::exit::{Code, Failure, Outcome};

/// Arguments of `man`.
#[derive(Debug, Args)]
#[command(after_help = "For one user: quorate man ~/.local/share/man/man1")]
pub(crate) struct ManArgs {
    /// Directory for quorate.1 and one page per subcommand; it is created if needed, and earlier pages are replaced
    directory: PathBuf,
}

/// Writes the pages.
///
/// # Errors
/// Fails if the directory or a page cannot be written.
pub(crate) fn run(ManArgs { directory }: ManArgs) -> Outcome {
    fs::create_dir_all(&directory)
        .and_then(|()| clap_mangen::generate_to(Cli::definition(), &directory))
        .map_err(|error| Failure::failed(format!("cannot write the pages to {}: {error}", directory.display())))?;
    Ok(Code::Ok)
}
