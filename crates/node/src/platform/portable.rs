//! The implementation of the platform functions for systems other than Linux. It uses only POSIX calls and programs.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, Signal, getpid, getppid, getrlimit, kill_process, setrlimit};
use rustix::time::ClockId;

/// The monotonic clock. On macOS it keeps counting while the machine sleeps, unlike the clock of `std::time::Instant`.
pub(crate) const BOOT_CLOCK: ClockId = ClockId::Monotonic;
/// The memory size that is assumed if the system reports none.
const ASSUMED_MEMORY_BYTES: u64 = 1 << 30;
/// The highest limit on open files that every version of macOS accepts (`OPEN_MAX`). Its hard limit is "unlimited".
const OPEN_FILES_MAX: u64 = 10_240;
/// Interval at which a process checks whether its parent has exited.
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the size of the machine's memory. It asks the system's programs, because `sysctl(3)` needs unsafe code.
pub(crate) fn memory_bytes() -> u64 {
    let getconf = |name| number_from("getconf", &[name]);
    number_from("/usr/sbin/sysctl", &["-n", "hw.memsize"])
        .or_else(|| getconf("_PHYS_PAGES")?.checked_mul(getconf("PAGESIZE")?))
        .unwrap_or(ASSUMED_MEMORY_BYTES)
}

/// Returns `None`: POSIX has no call for the resident memory of a process.
pub(crate) fn resident_bytes() -> Option<u64> {
    None
}

/// Runs a program, and returns the positive number that it prints.
fn number_from(program: &str, args: &[&str]) -> Option<u64> {
    let output = Command::new(program).args(args).output().ok()?;
    str::from_utf8(&output.stdout).ok()?.trim().parse().ok().filter(|number| *number > 0)
}

/// Does nothing: only Linux has transparent huge pages.
pub fn disable_huge_pages() {}

/// Raises this process's limit on open files as far as is portable, and returns the resulting limit.
pub(crate) fn raise_open_file_limit() -> usize {
    if let Some(raised) = raised(getrlimit(Resource::Nofile)) {
        // If the limit cannot be raised, the current one has to suffice.
        let _ = setrlimit(Resource::Nofile, raised);
    }
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize)
}

/// Returns the limit on open files to ask for, or `None` if `limit` is already as high.
fn raised(limit: Rlimit) -> Option<Rlimit> {
    let wanted = limit.maximum.unwrap_or(u64::MAX).min(OPEN_FILES_MAX);
    (limit.current? < wanted).then_some(Rlimit { current: Some(wanted), ..limit })
}

/// Does nothing, for lack of a portable call. After a failed sync, reads may thus return data that is not on the disk
/// until the machine restarts.
pub(crate) fn drop_cached_pages(_: &File) -> io::Result<()> {
    Ok(())
}

/// Does nothing, because POSIX's `nice` would lower the priority of the whole process.
pub(crate) fn lower_thread_priority() -> io::Result<()> {
    Ok(())
}

/// Returns the path of this program's file.
///
/// # Errors
/// Fails if the system does not know the path.
pub fn own_executable() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// Does nothing: a process started from [`own_executable`] already has the program's name.
pub fn set_process_name(_: &CStr) {}

/// Has this process killed soon after its current parent exits.
///
/// # Errors
/// Fails if a thread cannot be started.
pub fn exit_with_parent() -> io::Result<()> {
    let parent = getppid();
    let watch = move || {
        // An orphan is adopted by another process.
        wait_until(|| getppid() != parent);
        let _ = kill_process(getpid(), Signal::KILL);
    };
    std::thread::Builder::new().name("parent-watch".into()).spawn(watch).map(drop)
}

#[expect(clippy::disallowed_methods, reason = "runs on a thread of its own")]
fn wait_until(is_done: impl Fn() -> bool) {
    while !is_done() {
        std::thread::sleep(PARENT_POLL_INTERVAL);
    }
}

/// Refuses to switch the user, because `setuid(2)` needs unsafe code.
///
/// # Errors
/// Always fails.
pub fn switch_user(_user: u32, _group: u32) -> io::Result<()> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "quorated can switch users only on Linux"))
}

/// Returns `None`, because only Linux has cgroups.
#[cfg(not(target_os = "linux"))]
pub(crate) fn cpu_quota() -> Option<f64> {
    None
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _};
    use std::process::Stdio;

    use super::*;

    #[test]
    fn open_file_limit_is_raised_to_a_finite_value_and_never_lowered() {
        let raise = |current, maximum| raised(Rlimit { current, maximum }).map(|limit| (limit.current, limit.maximum));
        assert_eq!(raise(Some(256), None), Some((Some(10_240), None)));
        assert_eq!(raise(Some(256), Some(4_096)), Some((Some(4_096), Some(4_096))));
        assert_eq!(raise(Some(65_536), None), None);
        assert_eq!(raise(None, None), None);
        assert!(raise_open_file_limit() >= 256);
    }

    #[test]
    fn program_without_a_number_gives_none() {
        assert_eq!(number_from("echo", &["17179869184"]), Some(16 << 30));
        for (program, args) in [("echo", &["undefined"]), ("echo", &["0"]), ("/no/such/program", &[""])] {
            assert_eq!(number_from(program, args), None, "{program} {args:?}");
        }
    }

    #[test]
    fn missing_facilities_leave_the_process_as_it_is() {
        let state = || (rustix::process::getpriority_process(None).unwrap(), rustix::process::geteuid());
        let before = state();
        disable_huge_pages();
        set_process_name(c"unused");
        lower_thread_priority().unwrap();
        assert_eq!(switch_user(1, 1).unwrap_err().kind(), io::ErrorKind::Unsupported);
        assert_eq!(state(), before);
    }

    /// Runs itself again as the child of a shell, and lets that shell exit.
    #[test]
    fn process_is_killed_when_its_parent_exits() {
        const CHILD: &str = "QUORATE_TEST_ORPHAN";
        #[expect(clippy::print_stdout, reason = "reports to the test that started this process")]
        if std::env::var_os(CHILD).is_some() {
            exit_with_parent().unwrap();
            println!("\nwatching");
            std::thread::park_timeout(Duration::from_secs(60));
            return println!("survived");
        }
        let mut shell = Command::new("sh");
        shell.args(["-c", "\"$0\" --nocapture process_is_killed_when_its_parent_exits & read -r _"]);
        shell.arg(own_executable().unwrap()).env(CHILD, "1").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = shell.spawn().unwrap();
        let mut output = BufReader::new(shell.stdout.take().unwrap());
        assert!(output.by_ref().lines().any(|line| line.unwrap() == "watching"));
        // Waiting closes the shell's input, so the shell exits. The output ends when the orphan does.
        shell.wait().unwrap();
        let mut rest = String::new();
        output.read_to_string(&mut rest).unwrap();
        assert_eq!(rest, "");
    }
}
