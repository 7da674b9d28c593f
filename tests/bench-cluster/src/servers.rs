//! Runs servers as child processes with a shared temporary directory.

use std::fs::File;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::Instant;

/// Maximum time for a server to start listening.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum time for an instrumented server to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// A set of server processes. Dropping it kills them and removes their directory.
pub(crate) struct Servers {
    directory: TempDir,
    children: Vec<Child>,
}

impl Servers {
    /// Creates an empty set with a new temporary directory inside `under`.
    pub(crate) fn under(under: &Path) -> Result<Servers, String> {
        let directory = tempfile::Builder::new().prefix("quorate-bench-").tempdir_in(under);
        let directory = directory.map_err(|error| format!("{}: {error}", under.display()))?;
        Ok(Servers { directory, children: Vec::new() })
    }

    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Starts a server and waits until it listens on `port`.
    pub(crate) async fn start(&mut self, command: Command, port: u16) -> Result<(), String> {
        let child = self.spawn_and_wait(self.children.len(), command, port).await?;
        self.children.push(child);
        Ok(())
    }

    /// Kills a server with SIGKILL. `at` is its index in start order.
    pub(crate) fn kill(&mut self, at: usize) -> Result<(), String> {
        let child = &mut self.children[at];
        child.kill().and_then(|()| child.wait()).map(drop).map_err(|error| format!("process {}: {error}", child.id()))
    }

    /// Restarts the killed server at index `at`.
    pub(crate) async fn restart(&mut self, at: usize, command: Command, port: u16) -> Result<(), String> {
        self.children[at] = self.spawn_and_wait(at, command, port).await?;
        Ok(())
    }

    async fn spawn_and_wait(&self, at: usize, mut command: Command, port: u16) -> Result<Child, String> {
        let name = command.get_program().to_string_lossy().into_owned();
        let log = self.directory().join(format!("{at}.log"));
        let describe = |error: std::io::Error| format!("{name}: {error}");
        let output = File::create(&log).map_err(describe)?;
        let errors = output.try_clone().map_err(describe)?;
        // Keep `QUORATE_*` variables in the caller's environment from affecting the measurement.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("QUORATE_")) {
            command.env_remove(name);
        }
        let mut child = command.stdin(Stdio::null()).stdout(output).stderr(errors).spawn().map_err(describe)?;
        let until = Instant::now() + START_TIMEOUT;
        while TcpStream::connect(("127.0.0.1", port)).await.is_err() {
            if !matches!(child.try_wait(), Ok(None)) || Instant::now() > until {
                // Ignore errors: the process may already have exited.
                let _ = child.kill();
                let _ = child.wait();
                let output_text = std::fs::read_to_string(&log).unwrap_or_default();
                return Err(format!("{name} did not start listening on port {port}; its output: {output_text}"));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(child)
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.children.iter().map(Child::id).collect()
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        // An instrumented program writes its profile only if it exits in order.
        let is_profiling = std::env::var_os("LLVM_PROFILE_FILE").is_some();
        for child in self.children.iter_mut().rev() {
            if is_profiling {
                terminate(child);
            }
            // Ignore errors: the process may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Asks a running server to stop, and waits up to [`STOP_TIMEOUT`] for its exit.
#[allow(clippy::disallowed_methods, reason = "a destructor cannot await")]
fn terminate(child: &mut Child) {
    let is_running = |child: &mut Child| matches!(child.try_wait(), Ok(None));
    if !is_running(child) || signal(Signal::TERM, child.id()).is_err() {
        return;
    }
    let until = Instant::now() + STOP_TIMEOUT;
    while is_running(child) && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Sends a signal to a process.
pub(crate) fn signal(signal: Signal, pid: u32) -> Result<(), String> {
    let process = Pid::from_raw(pid.cast_signed()).ok_or("no process has the ID 0")?;
    kill_process(process, signal).map_err(|error| format!("cannot send {signal:?} to process {pid}: {error}"))
}

/// Returns the resident memory of a process in bytes.
pub(crate) fn resident(pid: u32) -> Result<u64, String> {
    status_bytes(pid, "VmRSS")
}

/// Returns the most resident memory that a process has had since its start or [`reset_peak_resident`], in bytes.
pub(crate) fn peak_resident(pid: u32) -> Result<u64, String> {
    status_bytes(pid, "VmHWM")
}

/// Resets the kernel's record of a process's peak memory to the current value. Returns false if that is not possible.
pub(crate) fn reset_peak_resident(pid: u32) -> bool {
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").is_ok()
}

fn status_bytes(pid: u32, field: &str) -> Result<u64, String> {
    let describe = |problem: &str| format!("process {pid}: {problem}");
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).map_err(|error| describe(&error.to_string()))?;
    let line = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let kib = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<u64>().ok());
    kib.map(|kib| kib << 10).ok_or_else(|| describe(&format!("no {field} in its /proc status")))
}

/// Returns `count` ports that are currently free.
pub(crate) fn free_ports(count: usize) -> Result<Vec<u16>, String> {
    let describe = |error: std::io::Error| format!("no free port: {error}");
    let listeners =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>().map_err(describe)?;
    listeners.iter().map(|listener| Ok(listener.local_addr().map_err(describe)?.port())).collect()
}

/// Returns true if `program` is installed and can be started.
pub(crate) fn is_installed(program: &str) -> bool {
    Command::new(program).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok()
}
