//! Ties the lifetime of a development node to the `quorated dev` process that started it.

use crate::platform;
use rustix::process::Pid;

use crate::commands::report::Failure;

/// Hidden flag that `quorated dev` uses to pass its process ID to each child.
pub(crate) const PARENT: &str = "dev-parent";

/// Has this process killed when `parent` exits, for whatever reason, and gives it the name that its parent has.
pub(crate) fn die_with(parent: i32) -> Result<(), Failure> {
    // A process started from `platform::own_executable` may be named after that path.
    platform::set_process_name(c"quorated");
    platform::exit_with_parent()
        .map_err(|error| Failure::failed(format!("cannot watch parent process {parent}: {error}")))?;
    // If the parent exited before the watch began, its exit is never noticed.
    if rustix::process::getppid().map(Pid::as_raw_nonzero).is_none_or(|pid| pid.get() != parent) {
        return Err(Failure::failed(format!("not starting: parent process {parent} has already exited")));
    }
    Ok(())
}
