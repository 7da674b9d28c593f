//! `quorate completions`: prints a shell completion script.

use clap::Args;
use clap_complete::Shell;

use crate::commands::cli::Cli;
use crate::exit::{Code, Outcome};
use crate::output::print;

/// Arguments of `completions`.
#[derive(Debug, Args)]
#[command(after_help = "For bash: quorate completions bash > ~/.local/share/bash-completion/completions/quorate")]
pub(crate) struct CompletionsArgs {
    /// Shell to generate the script for
    #[arg(ignore_case = true)]
    shell: Shell,
}

/// Prints the completion script.
///
/// # Errors
/// Fails if standard output cannot be written.
pub(crate) fn run(args: CompletionsArgs) -> Outcome {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::definition(), "quorate", &mut script);
    print(&String::from_utf8_lossy(&script))?;
    Ok(Code::Ok)
}
