//! Answers that the leader can give early, without waiting for the log.

mod demand;
pub(super) mod denials;
pub(super) mod escrow;
pub(super) mod grants;

use quorate_core::{Check, CommandList, PolicyDefs, ShardCommand};

/// Returns whether a check names a policy with escrow.
pub(super) fn uses_escrow(policies: &PolicyDefs, check: &Check) -> bool {
    check.limits.iter().any(|limit| policies.get(limit.policy).is_some_and(|policy| policy.escrow.is_some()))
}

/// Returns the number of checks in `group` that name a policy with escrow.
fn escrow_checks(policies: &PolicyDefs, group: &CommandList) -> usize {
    let counts =
        |command: &ShardCommand| command.early_check().is_some_and(|command| uses_escrow(policies, command.check()));
    group.commands.iter().filter(|(_, command)| counts(command)).count()
}
