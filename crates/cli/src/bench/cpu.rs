//! Reads the CPU time used by this process or by another local process.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the user and system CPU time of all threads of this process.
pub fn own() -> Duration {
    let used = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(used.tv_sec.unsigned_abs(), used.tv_nsec.unsigned_abs() as u32)
}

/// Returns the CPU time of the local process `pid`, or `None` if there is no such process.
pub fn of(pid: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let ticks = ticks(&stat)?;
    Some(Duration::from_nanos(ticks.saturating_mul(1_000_000_000) / rustix::param::clock_ticks_per_second().max(1)))
}

/// Returns the sum of user and system ticks in a `/proc/PID/stat` line. Fields are counted from the last `)`, because
/// the process name before them may itself contain parentheses.
fn ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_line_parses_with_parentheses_in_the_name() {
        assert_eq!(ticks("7 (a) (b c)) S 1 7 7 0 -1 4194304 100 0 0 0 150 25 0 0 20 0 1 0 99 1 1"), Some(175));
        assert_eq!(ticks("7 (a"), None);
    }

    #[test]
    fn own_cpu_time_is_readable_directly_and_by_pid() {
        assert!(own() > Duration::ZERO);
        assert!(of(std::process::id()).is_some());
        assert_eq!(of(u32::MAX), None);
    }
}
