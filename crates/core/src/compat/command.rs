//! The released commands and log entries, and their conversions from and to the current ones.

use std::sync::{Arc, OnceLock};

use smallvec::SmallVec;

use crate::command::{Assign, Bounds, Charge, Check, CommandList, FrameId, Idempotent, Named, ShardCommand};
use crate::entry::{Form, ShardEntry, ShardStep, StepList};
use crate::ids::{PolicyId, Position, SessionId};
use crate::key::Fingerprint;
use crate::policy::amendment::{Amendment, PolicyChange};
use crate::policy::{Override, PolicySet};
use crate::units::{Cost, Micros, Stamp};
use crate::version::ShardVersion;

#[deprecated(note = "use `ShardCommand`")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Tick,
    Check(Check),
    Refund { receipt: Position, at: Stamp, charges: SmallVec<[Charge; 1]> },
    Reserve { check: Check, ttl: Micros },
    Settle { receipt: Position, at: Stamp, ttl: Micros, charges: SmallVec<[Charge; 1]>, actual: SmallVec<[Cost; 1]> },
    Reset { policy: PolicyId, key: Fingerprint },
    Install(PolicySet),
    OpenNextSession,
    CloseSession(SessionId),
    Bounds(Bounds),
    OpenSession,
    Amend(Amendment),
}

#[deprecated(note = "use `ShardCommand`")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    Check {
        check: Check,
        limits: Vec<Option<u64>>,
        ttl: Option<Micros>,
    },
    Lease {
        check: Check,
        ttl: Micros,
    },
    Adjust {
        policy: PolicyId,
        key: Fingerprint,
        units: i64,
    },
    Renew {
        receipt: Position,
        charges: Vec<Charge>,
    },
    Reset {
        policy: PolicyId,
        key: Fingerprint,
    },
    SetOverride {
        policy: PolicyId,
        key: Fingerprint,
        value: Arc<Override>,
        top_up: bool,
    },
    RemoveOverride {
        policy: PolicyId,
        key: Fingerprint,
    },
    Idempotent(Box<Idempotent>),
    Assign(Box<Assign>),
    Named(Box<Named>),
    /// A command that the variants above cannot hold, such as one with a caller-supplied window.
    Windowed(Box<ShardCommand>),
}

#[deprecated(note = "use `ShardCommand`")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item<'a> {
    Command(&'a Command),
    Operation(&'a Operation),
}

#[deprecated(note = "use `CommandList`")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandGroup {
    pub frame: Option<FrameId>,
    pub commands: Vec<(u32, Command)>,
}

#[doc(hidden)]
#[deprecated(note = "use `CommandList`")]
pub use self::CommandGroup as Group;

#[deprecated(note = "use `ShardEntry::batch`")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    pub stamp: Stamp,
    pub groups: Vec<CommandGroup>,
}

#[deprecated(note = "use `ShardStep`")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Step {
    pub stamp: Stamp,
    pub group: CommandGroup,
    pub early: bool,
    pub operations: Vec<(u32, Operation)>,
}

#[deprecated(note = "use `ShardEntry`")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogEntry {
    Batch(ShardVersion, Batch),
    Upgrade(ShardVersion),
    Policies { stamp: Stamp, change: PolicyChange },
    OpenEscrow { stamp: Stamp },
    Escrowed { sequence: u64, steps: Vec<Step> },
    CloseEscrow { sequence: u64 },
    Forfeit { stamp: Stamp },
    Steps { steps: Vec<Step> },
    OpenEscrowFor { stamp: Stamp, policies: Vec<PolicyId> },
    Split { stamp: Stamp, child: crate::ShardId, at: u64 },
    Lag(crate::TimeLag),
}

impl From<Command> for ShardCommand {
    fn from(command: Command) -> Self {
        match command {
            Command::Tick => Self::Tick,
            Command::Check(check) => Self::Check(check),
            Command::Refund { receipt, at, charges } => Self::Refund { receipt, at, charges },
            Command::Reserve { check, ttl } => Self::Reserve { check, ttl },
            Command::Settle { receipt, at, ttl, charges, actual } => Self::Settle { receipt, at, ttl, charges, actual },
            Command::Reset { policy, key } => Self::Reset { policy, key },
            Command::OpenNextSession => Self::OpenNextSession,
            Command::CloseSession(session) => Self::CloseSession(session),
            Command::Bounds(bounds) => Self::Bounds(bounds),
            Command::OpenSession => Self::OpenSession,
            Command::Install(set) => Self::ChangePolicies(PolicyChange::Install(set.into())),
            Command::Amend(amendment) => Self::ChangePolicies(PolicyChange::Amend { amendment, options: Vec::new() }),
        }
    }
}

impl From<Operation> for ShardCommand {
    fn from(operation: Operation) -> Self {
        match operation {
            Operation::Check { check, limits, ttl } => {
                Self::CheckWithLimits { check, limits, windows: Vec::new(), ttl }
            }
            Operation::Reset { policy, key } => Self::ResetAndCount { policy, key },
            Operation::Lease { check, ttl } => Self::Lease { check, ttl },
            Operation::Adjust { policy, key, units } => Self::Adjust { policy, key, units, window: None },
            Operation::Renew { receipt, charges } => Self::Renew { receipt, charges },
            Operation::SetOverride { policy, key, value, top_up } => Self::SetOverride { policy, key, value, top_up },
            Operation::RemoveOverride { policy, key } => Self::RemoveOverride { policy, key },
            Operation::Idempotent(command) => Self::Idempotent(command),
            Operation::Assign(command) => Self::Assign(command),
            Operation::Named(command) => Self::Named(command),
            Operation::Windowed(command) => *command,
        }
    }
}

impl From<Item<'_>> for ShardCommand {
    fn from(item: Item<'_>) -> Self {
        match item {
            Item::Command(command) => command.clone().into(),
            Item::Operation(operation) => operation.clone().into(),
        }
    }
}

/// Returns the command, or as an error the operation, that the released API has for `command`.
pub(super) fn split(command: ShardCommand) -> Result<Command, Operation> {
    use ShardCommand as S;
    Ok(match command {
        S::Tick => Command::Tick,
        S::Check(check) => Command::Check(check),
        S::Refund { receipt, at, charges } => Command::Refund { receipt, at, charges },
        S::Reserve { check, ttl } => Command::Reserve { check, ttl },
        S::Settle { receipt, at, ttl, charges, actual } => Command::Settle { receipt, at, ttl, charges, actual },
        S::Reset { policy, key } => Command::Reset { policy, key },
        S::OpenNextSession => Command::OpenNextSession,
        S::CloseSession(session) => Command::CloseSession(session),
        S::Bounds(bounds) => Command::Bounds(bounds),
        S::OpenSession => Command::OpenSession,
        S::ChangePolicies(PolicyChange::Install(set)) => Command::Install(PolicySet::clone(&set)),
        S::ChangePolicies(PolicyChange::Amend { amendment, .. }) => Command::Amend(amendment),
        S::CheckWithLimits { .. } | S::Adjust { .. } if command.min_version() > ShardVersion::ESCROW => {
            return Err(Operation::Windowed(Box::new(command)));
        }
        S::CheckWithLimits { check, limits, ttl, .. } => return Err(Operation::Check { check, limits, ttl }),
        S::ResetAndCount { policy, key } => return Err(Operation::Reset { policy, key }),
        S::Lease { check, ttl } => return Err(Operation::Lease { check, ttl }),
        S::Adjust { policy, key, units, .. } => return Err(Operation::Adjust { policy, key, units }),
        S::Renew { receipt, charges } => return Err(Operation::Renew { receipt, charges }),
        S::SetOverride { policy, key, value, top_up } => {
            return Err(Operation::SetOverride { policy, key, value, top_up });
        }
        S::RemoveOverride { policy, key } => return Err(Operation::RemoveOverride { policy, key }),
        S::Idempotent(command) => return Err(Operation::Idempotent(command)),
        S::Assign(command) => return Err(Operation::Assign(command)),
        S::Named(command) => return Err(Operation::Named(command)),
        S::Resize(_)
        | S::Clear { .. }
        | S::CheckWithOptions { .. }
        | S::Block { .. }
        | S::Unblock { .. }
        | S::Erase(_)
        | S::Rollback(_)
        | S::Credit(_) => {
            return Err(Operation::Windowed(Box::new(command)));
        }
    })
}

/// The released form of the command that an [`Idempotent`] wraps, which is built when it is first borrowed.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReleasedItem(pub(super) OnceLock<Box<Result<Command, Operation>>>);

impl PartialEq for ReleasedItem {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ReleasedItem {}

impl From<CommandGroup> for CommandList {
    fn from(group: CommandGroup) -> Self {
        CommandList::new(group.frame, group.commands.into_iter().map(|(place, it)| (place, it.into())).collect())
    }
}

impl From<&Step> for ShardStep {
    fn from(step: &Step) -> Self {
        let commands = step.items().map(|(place, item)| (place, item.into())).collect();
        ShardStep::new(step.stamp, CommandList::new(step.group.frame, commands), step.early)
    }
}

impl From<ShardStep> for Step {
    fn from(ShardStep { stamp, group, early }: ShardStep) -> Self {
        let mut step = Step::new(stamp, CommandGroup { frame: group.frame, commands: Vec::new() }, early);
        for (place, command) in group.commands {
            match split(command) {
                Ok(command) => step.group.commands.push((place, command)),
                Err(operation) => step.operations.push((place, operation)),
            }
        }
        step
    }
}

impl From<&LogEntry> for ShardEntry {
    fn from(entry: &LogEntry) -> Self {
        let steps = entry.steps().iter().map(ShardStep::from).collect();
        match entry.clone() {
            LogEntry::Batch(version, batch) => {
                Self::batch(version, batch.stamp, batch.groups.into_iter().map(Into::into))
            }
            LogEntry::Escrowed { sequence, .. } => Self::escrowed(sequence, steps),
            LogEntry::Steps { .. } => Self::Steps(StepList { steps, form: Form::Unnumbered }),
            LogEntry::Upgrade(version) => Self::Upgrade(version),
            LogEntry::Policies { stamp, change } => Self::Policies { stamp, change },
            LogEntry::OpenEscrow { stamp } => Self::OpenEscrow { stamp },
            LogEntry::CloseEscrow { sequence } => Self::CloseEscrow { sequence },
            LogEntry::Forfeit { stamp } => Self::Forfeit { stamp },
            LogEntry::OpenEscrowFor { stamp, policies } => Self::OpenEscrowFor { stamp, policies },
            LogEntry::Lag(lag) => Self::Lag(lag),
            LogEntry::Split { stamp, child, at } => Self::Split { stamp, child, at },
        }
    }
}

impl From<ShardEntry> for LogEntry {
    fn from(entry: ShardEntry) -> Self {
        match entry {
            ShardEntry::Steps(StepList { steps, form }) => {
                let steps = steps.into_iter().map(Step::from);
                match form {
                    Form::Batch(version, stamp) => {
                        Self::Batch(version, Batch { stamp, groups: steps.map(|step| step.group).collect() })
                    }
                    Form::Unnumbered => Self::Steps { steps: steps.collect() },
                    Form::Escrowed(sequence) => Self::Escrowed { sequence, steps: steps.collect() },
                }
            }
            ShardEntry::Upgrade(version) => Self::Upgrade(version),
            ShardEntry::Policies { stamp, change } => Self::Policies { stamp, change },
            ShardEntry::OpenEscrow { stamp } => Self::OpenEscrow { stamp },
            ShardEntry::CloseEscrow { sequence } => Self::CloseEscrow { sequence },
            ShardEntry::Forfeit { stamp } => Self::Forfeit { stamp },
            ShardEntry::OpenEscrowFor { stamp, policies } => Self::OpenEscrowFor { stamp, policies },
            ShardEntry::Lag(lag) => Self::Lag(lag),
            ShardEntry::Split { stamp, child, at } => Self::Split { stamp, child, at },
        }
    }
}
