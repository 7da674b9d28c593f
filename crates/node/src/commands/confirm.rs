//! The confirmation prompt of `restore` and `salvage`.

use std::io::{self, BufRead as _, IsTerminal as _};

use crate::commands::report::print_notice;

/// The reason why the operator's confirmation was not obtained.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfirmError {
    #[error(
        "confirmation is required, but standard input is not a terminal; nothing was done (--yes skips the \
        prompt)"
    )]
    NotATerminal,
    #[error("the text typed is not the cluster's name; nothing was done (--yes skips the prompt)")]
    WrongName,
    #[error(transparent)]
    Read(#[from] io::Error),
}

/// Asks the operator to confirm by typing the cluster's name.
pub(crate) fn confirm(name: &str) -> Result<(), ConfirmError> {
    if !io::stdin().is_terminal() {
        return Err(ConfirmError::NotATerminal);
    }
    print_notice("type the cluster's name to continue:");
    let mut typed = String::new();
    io::stdin().lock().read_line(&mut typed)?;
    if typed.trim() == name { Ok(()) } else { Err(ConfirmError::WrongName) }
}
