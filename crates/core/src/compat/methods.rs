//! The released methods that take or return commands, and those that were renamed.

use std::hash::Hash;

use super::command::{Batch, Command, CommandGroup, Item, LogEntry, Operation, Step, split};
use crate::answer::{Applied, CommandResult, Decision};
use crate::codec::DecodeError;
use crate::codec::entry::EntryError;
use crate::command::{Check, FrameId, IdempotencyKey, Idempotent, ShardCommand};
use crate::entry::{ShardEntry, ShardStep};
use crate::ids::{Index, PolicyId, Term};
use crate::key::Fingerprint;
use crate::shard::Shard;
use crate::shard::lookahead::{EarlyDecision, Lookahead, WaitReason};
use crate::text::diagnostics::Diagnostics;
use crate::units::Stamp;
use crate::version::ShardVersion;

impl Batch {
    pub fn commands(&self) -> usize {
        self.groups.iter().map(|group| group.commands.len()).sum()
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_as(ShardVersion::FIRST, out);
    }

    pub fn encode_as(&self, version: ShardVersion, out: &mut Vec<u8>) {
        self.to_entry(version).encode(out);
    }

    pub fn decode(bytes: &[u8]) -> Result<Batch, DecodeError> {
        match LogEntry::decode(bytes) {
            Ok(LogEntry::Batch(ShardVersion::FIRST, batch)) => Ok(batch),
            Err(EntryError::Malformed(error)) if matches!(bytes, [] | [1, ..]) => Err(error),
            _ => Err(DecodeError::Version(bytes.first().copied().unwrap_or_default().into())),
        }
    }

    fn to_entry(&self, version: ShardVersion) -> ShardEntry {
        ShardEntry::batch(version, self.stamp, self.groups.iter().cloned().map(Into::into))
    }
}

impl Step {
    pub fn new(stamp: Stamp, group: CommandGroup, early: bool) -> Step {
        Step { stamp, group, early, operations: Vec::new() }
    }

    pub fn with_operations(self, operations: Vec<(u32, Operation)>) -> Step {
        Step { operations, ..self }
    }

    pub fn items(&self) -> impl Iterator<Item = (u32, Item<'_>)> {
        let (mut commands, mut operations) = (self.group.commands.iter().peekable(), self.operations.iter().peekable());
        std::iter::from_fn(move || {
            match operations.next_if(|(place, _)| commands.peek().is_none_or(|(next, _)| place < next)) {
                Some((place, operation)) => Some((*place, Item::Operation(operation))),
                None => commands.next().map(|(place, command)| (*place, Item::Command(command))),
            }
        })
    }
}

impl LogEntry {
    pub fn version(&self) -> ShardVersion {
        ShardEntry::from(self).version()
    }

    pub fn steps(&self) -> &[Step] {
        match self {
            LogEntry::Escrowed { steps, .. } | LogEntry::Steps { steps } => steps,
            _ => &[],
        }
    }

    pub fn batch(&self) -> Option<&Batch> {
        match self {
            LogEntry::Batch(_, batch) => Some(batch),
            _ => None,
        }
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        ShardEntry::from(self).encode(out);
    }

    pub fn decode(bytes: &[u8]) -> Result<LogEntry, EntryError> {
        ShardEntry::decode(bytes).map(LogEntry::from)
    }
}

impl Item<'_> {
    pub fn unwrapped(self) -> Self {
        match self {
            Item::Operation(Operation::Idempotent(operation)) => operation.item().unwrap_or(self),
            _ => self,
        }
    }
}

impl Operation {
    pub fn keys(&self) -> impl Iterator<Item = (PolicyId, Fingerprint)> + '_ {
        ShardCommand::from(self.clone()).keys().collect::<Vec<_>>().into_iter()
    }

    pub fn may_restore_allowance(&self) -> bool {
        ShardCommand::from(self.clone()).may_restore_allowance()
    }

    pub fn max_encoded_bytes(&self) -> usize {
        ShardCommand::from(self.clone()).max_encoded_bytes()
    }
}

impl IdempotencyKey {
    #[doc(hidden)]
    #[deprecated(note = "use `ShardCommand::claim`")]
    pub fn claim(self) -> Operation {
        split(ShardCommand::claim(self)).expect_err("a claim is an operation")
    }

    #[doc(hidden)]
    #[deprecated(note = "use `ShardCommand::once`")]
    pub fn wrap(self, item: Item<'_>) -> Option<Operation> {
        split(ShardCommand::from(item).once(self)?).err()
    }
}

impl Idempotent {
    #[doc(hidden)]
    #[deprecated(note = "use `command`")]
    pub fn item(&self) -> Option<Item<'_>> {
        let command = self.command()?;
        Some(
            self.released
                .0
                .get_or_init(|| Box::new(split(command.clone())))
                .as_ref()
                .as_ref()
                .map_or_else(Item::Operation, Item::Command),
        )
    }
}

impl Shard {
    #[doc(hidden)]
    #[deprecated(note = "use `apply_log_entry`")]
    pub fn apply_entry(
        &mut self,
        term: Term,
        index: Index,
        entry: &LogEntry,
        want_answers: bool,
    ) -> Result<Applied, EntryError> {
        self.apply_log_entry(term, index, &entry.into(), want_answers)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `apply_log_entry`")]
    pub fn apply(&mut self, term: Term, index: Index, batch: &Batch, want_answers: bool) -> Applied {
        let entry = batch.to_entry(ShardVersion::FIRST);
        self.apply_log_entry(term, index, &entry, want_answers).expect("every shard accepts the first version")
    }

    #[doc(hidden)]
    #[deprecated(note = "use `apply_command`")]
    pub fn apply_one(&mut self, term: Term, index: Index, stamp: Stamp, command: &Command) -> CommandResult {
        self.apply_command(term, index, stamp, &command.clone().into())
    }

    #[doc(hidden)]
    #[deprecated(note = "use `apply_command`")]
    pub fn apply_operation(&mut self, term: Term, index: Index, stamp: Stamp, operation: &Operation) -> CommandResult {
        self.apply_command(term, index, stamp, &operation.clone().into())
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `deny_from_state`")]
    pub fn sure_denial(&self, stamp: Stamp, frame: Option<FrameId>, check: &Check, coming: u64) -> Option<Decision> {
        self.deny_from_state(stamp, frame, check, coming)
    }
}

impl Lookahead {
    #[doc(hidden)]
    #[deprecated(note = "use `decide`")]
    pub fn step(
        &mut self,
        shard: &Shard,
        sequence: u64,
        stamp: Stamp,
        group: &mut CommandGroup,
        may_answer: bool,
    ) -> EarlyDecision {
        let mut list = group.clone().into();
        let decision = self.decide(shard, sequence, stamp, &mut list, may_answer);
        *group = Step::from(ShardStep::new(stamp, list, false)).group;
        decision
    }

    #[doc(hidden)]
    #[deprecated(note = "use `decide`")]
    pub fn step_with_operations(&mut self, shard: &Shard, sequence: u64, step: &Step) -> WaitReason {
        match self.decide(shard, sequence, step.stamp, &mut ShardStep::from(step).group, false) {
            EarlyDecision::Wait(WaitReason::Capacity) => WaitReason::Capacity,
            _ => WaitReason::NoEscrow,
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `could_answer`")]
    pub fn wants_escrow(shard: &Shard, group: &CommandGroup) -> bool {
        Lookahead::could_answer(shard, &group.clone().into())
    }
}

impl<M: Clone + Eq + Hash> Diagnostics<M> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `finish`")]
    pub fn told(self, rest: impl FnOnce(M, usize) -> M) -> Vec<M> {
        self.finish(rest)
    }
}
