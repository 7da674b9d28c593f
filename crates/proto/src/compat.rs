//! The API of earlier releases, as a facade over the current one.

#![allow(deprecated, missing_docs)]

use quorate_core::{Command, CommandList, Fingerprint, Operation, PolicyId, ShardStep, Stamp, Step};

use crate::convert::{FramePacker, Malformed, UnpackError, unpack_commands};
use crate::v1;

#[deprecated(note = "use `unpack_commands`")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unpacked {
    pub commands: Vec<(u32, Command)>,
    pub operations: Vec<(u32, Operation)>,
}

impl Unpacked {
    fn of(list: CommandList) -> Unpacked {
        let step = Step::from(ShardStep::new(Stamp(0), list, false));
        Unpacked { commands: step.group.commands, operations: step.operations }
    }

    pub fn downgrade(&mut self) {
        let commands = self.commands.drain(..).map(|(place, command)| (place, command.into()));
        let operations = self.operations.drain(..).map(|(place, operation)| (place, operation.into()));
        let mut list = CommandList::new(None, commands.chain(operations).collect());
        list.commands.sort_by_key(|(place, _)| *place);
        list.commands.iter_mut().for_each(|(_, command)| command.downgrade());
        *self = Unpacked::of(list);
    }
}

#[doc(hidden)]
#[deprecated(note = "use `unpack_commands`")]
pub fn unpack_items<E>(
    frame: &v1::Frame,
    hash: impl FnMut(PolicyId, &[u8]) -> Result<Fingerprint, E>,
) -> Result<Unpacked, UnpackError<E>> {
    Ok(Unpacked::of(CommandList::new(None, unpack_commands(frame, hash)?)))
}

#[doc(hidden)]
#[deprecated(note = "use `unpack_commands`")]
pub fn unpack_frame<E>(
    frame: &v1::Frame,
    hash: impl FnMut(PolicyId, &[u8]) -> Result<Fingerprint, E>,
) -> Result<Vec<(u32, Command)>, UnpackError<E>> {
    let mut unpacked = unpack_items(frame, hash)?;
    unpacked.downgrade();
    if let Some((place, _)) = unpacked.operations.first() {
        let problem = format!("a `Command` cannot hold what is at position {place}; call `unpack_items` instead");
        return Err(Malformed::new("frame", problem).into());
    }
    Ok(unpacked.commands)
}

impl FramePacker {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `with_capacity`")]
    pub fn with_room(checks: usize, key_bytes: usize) -> FramePacker {
        FramePacker::with_capacity(checks, key_bytes)
    }
}
