//! Facts about processes that Linux has in `/proc`, with fallbacks for other Unix systems. No other module may rely on
//! Linux.

use std::fs;
use std::process::Command;
use std::time::Duration;

use tokio::signal::unix::SignalKind;

/// Returns the user and system CPU time of the local process `pid`, or `None` if there is no such process.
pub(crate) fn cpu_time(pid: u32) -> Option<Duration> {
    if cfg!(target_os = "linux") { cpu_time_from_proc(pid) } else { cpu_time_from_ps(pid) }
}

fn cpu_time_from_proc(pid: u32) -> Option<Duration> {
    let ticks = ticks(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)?;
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

fn cpu_time_from_ps(pid: u32) -> Option<Duration> {
    let output = Command::new("ps").args(["-o", "time=", "-p", &pid.to_string()]).env("LC_ALL", "C").output().ok()?;
    parse_ps_time(str::from_utf8(&output.stdout).ok()?.trim())
}

/// Parses a time as `ps` prints it: `[[days-]hours:]minutes:seconds`, where the seconds may have a fraction.
fn parse_ps_time(time: &str) -> Option<Duration> {
    let fields = time.rsplit([':', '-']).zip([1.0, 60.0, 3_600.0, 86_400.0]);
    let seconds: Option<f64> = fields.map(|(field, unit)| Some(field.parse::<f64>().ok()? * unit)).sum();
    Duration::try_from_secs_f64(seconds?).ok()
}

/// Returns true if this process may be ignoring the signal, as under `nohup`. Such a signal must not get a handler.
pub(crate) fn may_ignore(signal: SignalKind) -> bool {
    may_ignore_with(&fs::read_to_string("/proc/self/status").unwrap_or_default(), signal)
}

/// Decides by the mask in `status`. Without one, only SIGHUP counts as ignored, which keeps `nohup` working.
fn may_ignore_with(status: &str, signal: SignalKind) -> bool {
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.map_or(signal == SignalKind::hangup(), |mask| (mask >> (signal.as_raw_value() - 1)) & 1 == 1)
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
    fn times_of_ps_parse_in_the_posix_and_the_macos_form() {
        for (time, millis) in
            [("00:01:02", 62_000), ("2-03:00:01", 183_601_000), ("0:01.25", 1_250), ("90:00.50", 5_400_500)]
        {
            assert_eq!(parse_ps_time(time), Some(Duration::from_millis(millis)), "{time}");
        }
        assert_eq!(parse_ps_time(""), None);
        assert_eq!(cpu_time_from_ps(u32::MAX), None);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn ignored_signals_are_detected() {
        // The Rust runtime ignores SIGPIPE at startup.
        assert!(may_ignore(SignalKind::pipe()));
        assert!(!may_ignore(SignalKind::terminate()));
    }

    #[test]
    fn hangup_counts_as_ignored_unless_the_system_says_otherwise() {
        let signals = [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::terminate()];
        let ignored = |status| signals.map(|signal| may_ignore_with(status, signal));
        assert_eq!(ignored("Name:\tquorate\nSigIgn:\t0000000000001002\n"), [false, true, false]);
        assert_eq!(ignored(""), [true, false, false]);
    }
}
