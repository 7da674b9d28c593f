//! Answers that the leader can give early, without waiting for the log.

mod demand;
pub(super) mod denials;
pub(super) mod escrow;
pub(super) mod grants;

use quorate_core::{Check, Command, CommandGroup, PolicyCatalog};

/// Returns whether a check names a policy with escrow.
fn uses_escrow(catalog: &PolicyCatalog, check: &Check) -> bool {
    check.limits.iter().any(|limit| catalog.options(limit.policy).escrow.is_some())
}

/// Returns the number of checks in `group` that name a policy with escrow.
fn escrow_checks(catalog: &PolicyCatalog, group: &CommandGroup) -> usize {
    let counts = |command: &Command| matches!(command, Command::Check(check) if uses_escrow(catalog, check));
    group.commands.iter().filter(|(_, command)| counts(command)).count()
}
