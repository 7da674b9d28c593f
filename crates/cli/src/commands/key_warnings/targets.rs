//! The keys that each command names.

use crate::commands::cli::Command;
use crate::commands::credits::CreditsCommand;
use crate::commands::overrides::OverrideCommand;
use crate::commands::plan::PlanCommand;
use crate::commands::usage::UsageCommand;

/// The purpose for which a command names a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The command is a caller itself, so any key can be right.
    Charge,
    /// An unused key is normal, or the command's own output says that it is unused.
    Refer,
    /// The command changes the usage that callers have left.
    Adjust,
    /// The command ends a block or an override.
    Lift,
    /// The command blocks or bans the key.
    Deny,
    /// The command gives the key other numbers.
    Override,
}

pub(super) struct Target {
    pub(super) policy: Option<String>,
    pub(super) key: String,
    pub(super) purpose: Purpose,
}

/// Returns the first key that `command` names, with its policy.
pub(super) fn first(command: &mut Command) -> Option<(Option<&String>, &mut String, Purpose)> {
    Some(match command {
        Command::Check(args) => (Some(&args.policy), &mut args.key, Purpose::Charge),
        Command::Reserve(args) => (Some(&args.policy), &mut args.key, Purpose::Charge),
        Command::Permit(args) => (Some(&args.policy), &mut args.key, Purpose::Charge),
        Command::Peek(args) => (Some(&args.policy), &mut args.key, Purpose::Charge),
        Command::Reset(args) => (Some(&args.policy), &mut args.key, Purpose::Refer),
        Command::Explain(args) => (args.policy.as_ref(), &mut args.key, Purpose::Refer),
        Command::FalsePositive(args) => (Some(&args.policy), &mut args.key, Purpose::Refer),
        Command::Erase(args) => (None, &mut args.key, Purpose::Refer),
        Command::Adjust(args) => (Some(&args.policy), &mut args.key, Purpose::Adjust),
        Command::Block(args) => (Some(&args.policy), &mut args.key, Purpose::Deny),
        Command::Unblock(args) => (Some(&args.policy), &mut args.key, Purpose::Lift),
        Command::Override(OverrideCommand::Rm { policy, key }) => (Some(policy), key, Purpose::Lift),
        Command::Override(OverrideCommand::Set(args)) => {
            let purpose = if args.denies_all() { Purpose::Deny } else { Purpose::Override };
            (Some(&args.policy), &mut args.key, purpose)
        }
        Command::Usage(UsageCommand::Get { policy, key, .. })
        | Command::Credits(
            CreditsCommand::Add { policy, key, .. }
            | CreditsCommand::Void { policy, key, .. }
            | CreditsCommand::Get { policy, key },
        ) => (Some(policy), key, Purpose::Refer),
        Command::Plan(PlanCommand::Sync(args)) => (None, &mut args.key, Purpose::Refer),
        Command::Plan(
            PlanCommand::Assign { key, .. }
            | PlanCommand::Unassign { key, .. }
            | PlanCommand::Unschedule { key, .. }
            | PlanCommand::Revision { key },
        ) => (None, key, Purpose::Refer),
        _ => return None,
    })
}

pub(super) fn of(command: &mut Command) -> Vec<Target> {
    let target =
        |policy: Option<&String>, key: &String, purpose| Target { policy: policy.cloned(), key: key.clone(), purpose };
    let Some((policy, key, purpose)) = first(command) else { return Vec::new() };
    let mut targets = vec![target(policy, key, purpose)];
    match command {
        Command::Check(args) | Command::Peek(args) => {
            targets.extend(args.also.iter().map(|limit| target(Some(&limit.policy), &limit.key, purpose)));
        }
        Command::Reserve(args) => {
            let further = args.limit.as_chunks::<3>().0.iter().chain(args.fixed.as_chunks::<3>().0);
            targets.extend(further.map(|[policy, key, _]| target(Some(policy), key, purpose)));
        }
        _ => {}
    }
    targets
}
