//! Reads the CPU time used by this process or by another local process.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::platform;

/// Returns the user and system CPU time of all threads of this process.
pub(crate) fn own() -> Duration {
    let used = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(used.tv_sec.unsigned_abs(), used.tv_nsec.unsigned_abs() as u32)
}

/// Returns the CPU time of the local process `pid`, or `None` if there is no such process.
pub(crate) fn of(pid: u32) -> Option<Duration> {
    platform::cpu_time(pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_cpu_time_is_readable_directly_and_by_pid() {
        assert!(own() > Duration::ZERO);
        assert!(of(std::process::id()).is_some());
        assert_eq!(of(u32::MAX), None);
    }
}
