//! Entry points for the fuzz targets. They are not part of the public API.

use quorate_core::{Fingerprint, ShardCommand};
use quorate_proto::convert::unpack_commands;
use quorate_proto::v1;

use super::node_command::{Record, unpack_correction};

/// Returns the commands that the leader of a shard logs for a forwarded `command`, or `None` if it is malformed.
pub fn forwarded_commands(command: &v1::NodeCommand, home: Option<u64>) -> Option<Vec<(u32, ShardCommand)>> {
    let commands = match &command.command {
        Some(v1::node_command::Command::Frame(frame)) => {
            unpack_commands(frame, |_, _| Ok::<_, ()>(Fingerprint::default())).ok()?
        }
        other => unpack_correction(other.as_ref()).ok()?,
    };
    Record::of(command, home).ok()?.wrap(commands).ok()
}
