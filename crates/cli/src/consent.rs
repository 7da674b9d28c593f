//! The confirmation prompt for destructive or risky commands.

use std::io::{self, BufRead, IsTerminal as _};

use clap::Args;

use crate::exit::Failure;
use crate::output::note;

/// The option that skips the confirmation prompt.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Consent {
    /// Skip the confirmation prompt, which asks for the cluster's name
    #[arg(long)]
    yes: bool,
}

impl Consent {
    /// Checks that confirmation is possible: either `--yes` was given or standard input is a terminal.
    ///
    /// # Errors
    /// Returns a usage error otherwise.
    pub(crate) fn ensure_possible(self) -> Result<(), Failure> {
        if self.yes || io::stdin().is_terminal() {
            return Ok(());
        }
        Err(Failure::usage(
            "this command needs confirmation, but standard input is not a terminal; use --yes to skip the prompt",
        ))
    }

    /// Prints the planned `action` and, unless `--yes` was given, asks the operator to type the cluster's name.
    ///
    /// # Errors
    /// Fails if the operator types anything else.
    pub(crate) fn ask(self, cluster: &str, action: &str) -> Result<(), Failure> {
        note(&format!("quorate: cluster {cluster}: {action}"));
        if self.yes {
            return Ok(());
        }
        note("quorate: type the cluster's name to confirm:");
        read_confirmation(cluster, &mut io::stdin().lock())
    }
}

/// Asks `question`, and returns whether the answer is yes.
pub(crate) fn agrees(question: &str) -> bool {
    note(&format!("quorate: {question} [y/N]"));
    let mut line = String::new();
    io::stdin().read_line(&mut line).is_ok() && matches!(&*line.trim().to_lowercase(), "y" | "yes")
}

fn read_confirmation(cluster: &str, input: &mut impl BufRead) -> Result<(), Failure> {
    let mut line = String::new();
    input.read_line(&mut line).map_err(|error| Failure::failed(format!("cannot read the confirmation: {error}")))?;
    if line.trim() == cluster && !cluster.is_empty() {
        return Ok(());
    }
    Err(Failure::failed("the name does not match the cluster's; nothing was done (use --yes to skip the prompt)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_cluster_name_confirms() {
        assert_eq!(read_confirmation("quorate", &mut &b"quorate\n"[..]), Ok(()));
        for other in ["", "\n", "yes\n", "Quorate\n", "quorate-2\n"] {
            let failure = read_confirmation("quorate", &mut other.as_bytes()).unwrap_err();
            assert!(failure.message.contains("nothing was done"), "{other:?}");
        }
    }
}
