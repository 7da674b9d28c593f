//! The metrics of the process: its dropped log lines, and the standard `process_*` metrics of Prometheus, which dashboards
//! for envoyproxy/ratelimit use.

use std::fmt::Write as _;
use std::fs;
use std::time::{Duration, SystemTime};

use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

/// Appends the metrics that this system reports, for a process that has `started` at that time.
pub(crate) fn write_metrics(out: &mut String, started: SystemTime) {
    let cpu = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).ok().map(|time| time.as_secs_f64());
    let started = started.duration_since(SystemTime::UNIX_EPOCH).ok().map(|time| time.as_secs_f64());
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |field: &str| {
        let kib = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"))?;
        Some(kib.trim().parse::<f64>().ok()? * 1024.0)
    };
    let open = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
    let most = getrlimit(Resource::Nofile).current.map(|files| files as f64);
    for (name, kind, help, value) in [
        ("cpu_seconds_total", "counter", "User and system CPU time", cpu),
        ("start_time_seconds", "gauge", "The start of the process, as Unix time", started),
        ("resident_memory_bytes", "gauge", "Resident memory", bytes("VmRSS:")),
        ("virtual_memory_bytes", "gauge", "Virtual memory", bytes("VmSize:")),
        ("open_fds", "gauge", "Open file descriptors", open),
        ("max_fds", "gauge", "The limit on open file descriptors", most),
    ] {
        if let Some(value) = value {
            let _ = writeln!(out, "# HELP process_{name} {help}\n# TYPE process_{name} {kind}\nprocess_{name} {value}");
        }
    }
    let (name, help) = ("quorate_stderr_dropped_lines_total", "Log lines that standard error did not take");
    let dropped = quorate_http::stderr::dropped_lines();
    let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} counter\n{name} {dropped}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_reports_its_start_and_its_use() {
        let mut text = String::new();
        write_metrics(&mut text, SystemTime::UNIX_EPOCH + Duration::from_millis(1_500));
        let value = |name| text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
        assert_eq!(value("process_start_time_seconds"), Some(1.5));
        assert!(value("process_cpu_seconds_total") > Some(0.0), "{text}");
        assert!(!cfg!(target_os = "linux") || value("process_resident_memory_bytes") > Some(1e6), "{text}");
    }
}
