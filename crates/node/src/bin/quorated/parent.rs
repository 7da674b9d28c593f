//! Ties the lifetime of a development node to the `quorated dev` process that started it.

use rustix::process::{Pid, Signal};

use crate::report::Failure;

/// Hidden flag that `quorated dev` uses to pass its process ID to each child.
pub(crate) const PARENT: &str = "dev-parent";

/// Asks the kernel to kill this process when `parent` exits, for whatever reason.
pub(crate) fn die_with(parent: i32) -> Result<(), Failure> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).map_err(|error| {
        Failure::failed(format!("cannot set the parent-death signal for parent process {parent}: {error}"))
    })?;
    // If the parent exited before the signal was set, the kernel will never send it.
    if rustix::process::getppid().map(Pid::as_raw_nonzero).is_none_or(|pid| pid.get() != parent) {
        return Err(Failure::failed(format!("parent process {parent} has already exited")));
    }
    Ok(())
}
