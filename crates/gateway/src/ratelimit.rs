//! The habits of envoyproxy/ratelimit that the gateway has only when it is started under that program's name.

use std::env;
use std::path::Path;

/// Returns whether this process was started as `ratelimit`, as by a manifest for envoyproxy/ratelimit.
pub(crate) fn is_program_name() -> bool {
    env::args_os().next().is_some_and(|program| Path::new(&program).file_name().is_some_and(|it| it == "ratelimit"))
}

/// Returns whether `argument` is a flag that `command` does not have. envoyproxy/ratelimit ignores all its arguments.
pub(crate) fn is_foreign_flag(command: &clap::Command, argument: &str) -> bool {
    let Some((name, _)) = argument.strip_prefix("--").and_then(|flag| flag.split_once('=')) else { return false };
    let mut commands = std::iter::once(command).chain(command.get_subcommands());
    !commands.any(|command| command.get_arguments().any(|known| known.get_long() == Some(name)))
}
