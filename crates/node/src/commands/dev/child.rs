//! Supervises one node of the development cluster: its process, its log file and its restarts.

use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use crate::{memory, platform};
use clap::Args;
use tokio::process::Command;
use tokio::time::Instant;

use crate::commands::dev::certificates::Certificates;
use crate::commands::dev::directory::Directory;
use crate::commands::dev::restart::{Restarts, STABLE_UPTIME};
use crate::commands::parent::PARENT;
use crate::commands::report::REMOVED;

/// A log file larger than this is rotated when the node restarts.
const LOG_BYTES: u64 = 8 << 20;
/// Size of the log file's tail that is searched for the cause of a failure.
const TAIL_BYTES: usize = 8 << 10;
/// Minimum delay before restarting a failed node, since it will probably fail the same way again.
const MIN_FAILURE_DELAY: Duration = Duration::from_secs(1);

/// The arguments of `quorated dev` that say what the nodes log.
#[derive(Clone, Debug, Args)]
pub(super) struct LoggingArgs {
    /// The nodes' log level: error, warn, info, debug, trace, or filter directives
    #[arg(long, value_name = "TEXT", default_value = "info")]
    logging_level: String,
    /// Log the start of each key's run of denials, and append to the logs of earlier runs
    #[arg(long)]
    logging_denied_keys: bool,
}

/// A supervised node process.
pub(super) struct Child {
    number: u8,
    address: String,
    /// The other nodes' addresses, separated by commas.
    others: String,
    data_dir: PathBuf,
    logging: LoggingArgs,
    /// The flags that name the TLS files, if any.
    tls_flags: Vec<(&'static str, PathBuf)>,
    /// The node's `memory.state_bytes`: its share of the machine's memory.
    state_bytes: u64,
    /// Whether to pass `--join`, so that the node rejoins if its data directory is empty.
    joins: bool,
    restarts: Restarts,
    /// The reason for the node's last failure. Cleared once the node has run for a while again.
    failure: Option<String>,
    state: State,
}

enum State {
    Running { process: tokio::process::Child, since: Instant },
    Waiting { until: Instant },
    Gone,
}

impl Child {
    /// Starts a node, with a fresh log file unless that is a record of denials. If the cluster already exists, the node
    /// is started with `--join`.
    pub(super) fn start(
        directory: &Directory,
        number: u8,
        logging: &LoggingArgs,
        cluster_exists: bool,
        certificates: Option<&Certificates>,
    ) -> Child {
        let layout = directory.layout();
        let mut others = layout.addresses();
        let address = others.remove(usize::from(number) - 1);
        let mut child = Child {
            number,
            address,
            others: others.join(","),
            data_dir: directory.of_node(number),
            logging: logging.clone(),
            tls_flags: certificates.map(|certificates| certificates.flags(number)).unwrap_or_default(),
            state_bytes: memory::default_state_bytes(memory::available_bytes()) / u64::from(layout.nodes),
            joins: cluster_exists,
            restarts: Restarts::default(),
            failure: None,
            state: State::Waiting { until: Instant::now() },
        };
        // Errors are ignored here: the node stays in `Waiting`, so `watch` retries at once and reports them.
        if !logging.logging_denied_keys {
            let _ = rotate_log(&child.log(), 0);
        }
        let _ = child.spawn();
        child
    }

    /// Passes `--join` on all later restarts. Call this once the cluster is initialized.
    pub(super) fn may_join(&mut self) {
        self.joins = true;
    }

    /// Returns the node's number, starting at 1.
    pub(super) fn number(&self) -> u8 {
        self.number
    }

    /// Returns the process ID, unless the node is not running or has failed recently.
    pub(super) fn healthy_pid(&self) -> Option<u32> {
        self.pid().filter(|_| self.failure.is_none())
    }

    /// Returns the process ID while the process is running.
    fn pid(&self) -> Option<u32> {
        if let State::Running { process, .. } = &self.state { process.id() } else { None }
    }

    /// Returns the reason for the node's last failure, or `None` once it has run for a while again.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Returns whether the node is still supervised. False once it was removed from the cluster.
    pub(super) fn is_member(&self) -> bool {
        !matches!(self.state, State::Gone)
    }

    /// Returns advice for the user after the node has failed. `cli` is the command that invokes the CLI.
    pub(super) fn remedy(&self, cli: &str) -> String {
        let (number, data, others, log) = (self.number, self.data_dir.display(), &self.others, self.log());
        let recovery = if others.is_empty() {
            format!("stop this command, delete {data}, and run the command again to create a new cluster")
        } else {
            format!(
                "delete {data} and run `{cli} --endpoints {others} node remove {}`: it then rejoins as a new node",
                self.address
            )
        };
        format!(
            "n{number} will be restarted periodically; the cluster keeps working while each shard has a majority \
            of its replicas. If n{number}'s data is unusable, {recovery}. Its log: {}",
            log.display()
        )
    }

    fn log(&self) -> PathBuf {
        self.data_dir.join("quorated.log")
    }

    fn spawn(&mut self) -> std::io::Result<()> {
        rotate_log(&self.log(), LOG_BYTES)?;
        let log = OpenOptions::new().create(true).append(true).open(self.log())?;
        let mut command = Command::new(platform::own_executable()?);
        command
            .arg0("quorated")
            .arg(format!("--{PARENT}={}", std::process::id()))
            .arg("--data-dir")
            .arg(&self.data_dir)
            .args(["--listen", &self.address])
            .args(["--logging-level", &self.logging.logging_level])
            .args(["--memory-state-bytes", &self.state_bytes.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::from(log.try_clone()?))
            .stderr(Stdio::from(log))
            .process_group(0)
            .kill_on_drop(true);
        if self.logging.logging_denied_keys {
            command.arg("--logging-denied-keys");
        }
        for (flag, file) in &self.tls_flags {
            command.arg(flag).arg(file);
        }
        if self.joins && !self.others.is_empty() {
            command.args(["--join", &self.others]);
        }
        let process = without_settings(&mut command).spawn()?;
        self.state = State::Running { process, since: Instant::now() };
        Ok(())
    }

    /// Waits for the node's next event (an exit, a due restart or a recovery) and handles it. Returns a message if
    /// there is something new to report. Cancel safe.
    pub(super) async fn watch(&mut self) -> Option<String> {
        let (status, uptime) = match &mut self.state {
            State::Running { process, since } => {
                let since = *since;
                tokio::select! {
                    status = process.wait() => (status, since.elapsed()),
                    () = tokio::time::sleep_until(since + STABLE_UPTIME), if self.failure.is_some() => {
                        self.failure = None;
                        return Some(format!("node n{} has recovered", self.number));
                    }
                }
            }
            State::Waiting { until } => {
                tokio::time::sleep_until(*until).await;
                return self.restart();
            }
            State::Gone => return std::future::pending().await,
        };
        if status.as_ref().is_ok_and(|status| status.code() == Some(i32::from(REMOVED))) {
            self.failure = None;
            self.state = State::Gone;
            return Some(format!(
                "node n{} was removed from the cluster and will not be restarted; to replace it with a new node, stop \
                 this command, delete {}, and run the command again",
                self.number,
                self.data_dir.display()
            ));
        }
        let wait = self.restarts.after(uptime);
        let has_failed = !status.as_ref().is_ok_and(|status| status.success() || status.code().is_none());
        let ended = format!("node n{} {}", self.number, outcome(status));
        let why = exit_reason(&self.log());
        if has_failed {
            let why = why.unwrap_or_else(|| format!("see {}", self.log().display()));
            return self.failed(format!("{ended}: {why}"), wait);
        }
        self.failure = None;
        self.state = State::Waiting { until: Instant::now() + wait };
        if wait.is_zero() {
            return Some(ended);
        }
        let why = why.filter(|_| self.restarts.failing()).map(|why| format!(" ({why})"));
        Some(format!(
            "{ended} soon after starting{}; restarting it in {wait:?}; its log: {}",
            why.unwrap_or_default(),
            self.log().display()
        ))
    }

    fn restart(&mut self) -> Option<String> {
        if let Err(error) = self.spawn() {
            let problem = format!("cannot start node n{} in {}: {error}", self.number, self.data_dir.display());
            let wait = self.restarts.after(Duration::ZERO);
            return self.failed(problem, wait);
        }
        let pid = self.pid().map(|pid| format!(" (pid {pid})")).unwrap_or_default();
        // Do not announce the restart of a failed node, which will probably fail again.
        self.failure.is_none().then(|| format!("node n{} restarted{pid}", self.number))
    }

    /// Records a failure and schedules a restart. Returns the problem unless it repeats the previous one.
    fn failed(&mut self, problem: String, wait: Duration) -> Option<String> {
        self.state = State::Waiting { until: Instant::now() + wait.max(MIN_FAILURE_DELAY) };
        let before = self.failure.replace(problem.clone());
        (before.as_ref() != Some(&problem)).then_some(problem)
    }

    /// Sends SIGTERM to request a graceful shutdown.
    pub(super) fn ask_to_stop(&self) {
        let pid = self.pid().and_then(|pid| rustix::process::Pid::from_raw(pid.cast_signed()));
        if let Some(pid) = pid {
            // The process may have just exited, so ignore errors.
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
    }

    /// Waits for the process to exit.
    pub(super) async fn wait_for_exit(&mut self) {
        if let State::Running { process, .. } = &mut self.state {
            let _ = process.wait().await;
        }
        self.state = State::Gone;
    }

    /// Kills the process if it is still running.
    pub(super) async fn kill(&mut self) {
        if let State::Running { process, .. } = &mut self.state {
            let _ = process.kill().await;
        }
        self.state = State::Gone;
    }
}

/// Removes all `QUORATE_*` variables from a child's environment. Development nodes are configured by flags only.
fn without_settings(command: &mut Command) -> &mut Command {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("QUORATE_")) {
        command.env_remove(name);
    }
    command
}

/// Creates the log file's directory, and renames the file to `*.log.1` if it is larger than `bytes`.
fn rotate_log(log: &Path, bytes: u64) -> std::io::Result<()> {
    if let Some(parent) = log.parent() {
        fs::create_dir_all(parent)?;
    }
    match fs::metadata(log) {
        Ok(meta) if meta.len() > bytes => fs::rename(log, log.with_extension("log.1")),
        _ => Ok(()),
    }
}

fn outcome(status: std::io::Result<ExitStatus>) -> String {
    use std::os::unix::process::ExitStatusExt as _;
    match status {
        Ok(status) => match (status.code(), status.signal()) {
            (Some(code), _) => format!("ended with code {code}"),
            (None, Some(9)) => "was killed".into(),
            (None, Some(signal)) => format!("was terminated by signal {signal}"),
            (None, None) => "ended".into(),
        },
        Err(error) => format!("could not be waited for ({error})"),
    }
}

/// Returns the log line that best explains why the node exited: the last fatal message, error or panic, or else the
/// last line.
fn exit_reason(log: &Path) -> Option<String> {
    use std::io::{Read as _, Seek as _, SeekFrom};
    let mut file = File::open(log).ok()?;
    let length = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES as u64))).ok()?;
    let mut tail = Vec::new();
    file.take(TAIL_BYTES as u64).read_to_end(&mut tail).ok()?;
    exit_reason_in(&String::from_utf8_lossy(&tail))
}

fn exit_reason_in(tail: &str) -> Option<String> {
    let line =
        |wanted: fn(&str) -> bool| tail.lines().rev().map(str::trim).find(|line| !line.is_empty() && wanted(line));
    let found = line(|line| line.starts_with("quorated: ")).or_else(|| line(|line| line.contains("ERROR")));
    let found = found.or_else(|| line(|line| line.contains("panicked"))).or_else(|| line(|_| true))?;
    Some(found.strip_prefix("quorated: ").unwrap_or(found).chars().take(400).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::dev::check_failures;

    /// Returns a node whose process runs the shell script.
    fn node(number: u8, script: &str) -> Child {
        let process = Command::new("sh").args(["-c", script]).kill_on_drop(true).spawn().unwrap();
        Child {
            number,
            address: String::new(),
            others: String::new(),
            data_dir: PathBuf::from(format!("/nowhere/n{number}")),
            logging: LoggingArgs { logging_level: String::new(), logging_denied_keys: false },
            tls_flags: Vec::new(),
            state_bytes: 0,
            joins: true,
            restarts: Restarts::default(),
            failure: None,
            state: State::Running { process, since: Instant::now() },
        }
    }

    #[tokio::test]
    async fn removed_node_is_not_restarted_and_not_counted_as_a_member() {
        let mut nodes = [node(1, "exit 0"), node(2, "exit 0"), node(3, "exit 1"), node(4, "exit 3")];
        let message = nodes[3].watch().await.unwrap();
        assert!(message.starts_with("node n4 was removed from the cluster and will not be restarted"), "{message}");
        assert!(check_failures(&nodes, true).is_none());
        let message = nodes[2].watch().await.unwrap();
        assert!(message.starts_with("node n3 ended with code 1"), "{message}");
        assert!(check_failures(&nodes, true).is_none(), "two of the three remaining nodes are running");
        assert_eq!(
            check_failures(&nodes, false).map(|error| error.to_string()),
            Some(message),
            "a new cluster needs all nodes"
        );
    }

    #[test]
    fn exit_reason_prefers_the_last_fatal_message() {
        let tail = "INFO started\nquorated: data directory n1 is in use by process 5\nINFO stopped\n";
        assert_eq!(exit_reason_in(tail).unwrap(), "data directory n1 is in use by process 5");
        assert_eq!(exit_reason_in("INFO a\nERROR disk: gone\nINFO b\n").unwrap(), "ERROR disk: gone");
        assert_eq!(exit_reason_in("INFO a\n\n").unwrap(), "INFO a");
        assert_eq!(exit_reason_in(""), None);
    }

    #[test]
    fn log_rotation_keeps_the_previous_file() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("n1/quorated.log");
        rotate_log(&log, 0).unwrap();
        fs::write(&log, "first").unwrap();
        rotate_log(&log, 10).unwrap();
        assert!(log.exists());
        rotate_log(&log, 0).unwrap();
        assert!(!log.exists());
        assert_eq!(fs::read_to_string(dir.path().join("n1/quorated.log.1")).unwrap(), "first");
    }
}
