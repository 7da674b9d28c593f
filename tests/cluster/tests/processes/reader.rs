//! Follows a page of the manual, taking the files, the commands and their output from the page. Needs `sh`, `curl` and
//! `python3`.
//!
//! | block | what the test does |
//! |---|---|
//! | `sh` | starts the cluster or the service, on free ports |
//! | `toml`, `python` | writes the file that the first line names |
//! | `console` | runs each `$ ` command, and compares its output with the lines below it, in which `…` is any text |
//! | `text` | nothing: these blocks show output that differs from run to run |
//! | `rust` | nothing: these blocks are doctests of `quorate-examples` |
//!
//! The test allows for a busy machine. With `QUORATE_IDLE=1`, it keeps the default deadlines and repeats no failed check.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_tests::harness::binaries::binary;
use quorate_tests::harness::command;
use quorate_tests::harness::dev::Dev;
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::tool::{ProgramOutput, end};
use quorate_tests::wait::{until, until_ok};
use tempfile::TempDir;
use tokio::net::TcpStream;

/// The addresses that the page gives the service and the HTTP API.
const SERVICE: &str = "127.0.0.1:3000";
const HTTP_API: &str = "127.0.0.1:8080";
/// The deadline of an example's checks and of the CLI, generous enough for a heavily loaded test machine.
pub(crate) const DEADLINE_MS: &str = "60000";
/// Maximum number of tries of a section that depends on timing.
const ATTEMPTS: usize = 5;

/// The reader's working directory, and the programs in their other terminals.
pub(crate) struct Reader {
    dev: Option<Dev>,
    service: Option<tokio::process::Child>,
    pub(crate) service_address: String,
    directory: TempDir,
}

impl Reader {
    pub(crate) fn new() -> Reader {
        let directory = tempfile::tempdir().expect("a temporary directory");
        Reader { dev: None, service: None, service_address: format!("127.0.0.1:{}", three_ports()), directory }
    }

    pub(crate) fn dev(&self) -> &Dev {
        self.dev.as_ref().expect("the page starts the cluster first")
    }

    /// Follows the code blocks of `section`. Fails at the first output that differs from the page.
    pub(crate) async fn follow(&mut self, section: &str) -> Result<(), String> {
        for block in section.split("```").skip(1).step_by(2) {
            match block.split_once('\n').expect("a block has lines") {
                ("sh", lines) => {
                    for line in lines.lines() {
                        self.start(line).await;
                    }
                }
                ("toml" | "python", text) => {
                    let name = text.lines().next().and_then(|line| line.strip_prefix("# "));
                    self.write(name.expect("the first line names the file"), text);
                }
                ("console", transcript) => {
                    for step in format!("\n{transcript}").split("\n$ ").skip(1) {
                        let (line, shown) = split_command(step);
                        self.compare(line, shown).await?;
                    }
                }
                ("text" | "rust", _) => {}
                (language, _) => panic!("the test cannot follow a `{language}` block"),
            }
        }
        Ok(())
    }

    /// Follows `section` until its output is as shown, and runs the script `undo` after each difference that `may_retry`.
    pub(crate) async fn follow_with_retries(&mut self, section: &str, may_retry: impl Fn(&str) -> bool, undo: &str) {
        let mut differences = Vec::new();
        while let Err(difference) = self.follow(section).await {
            let retries = may_retry(&difference);
            differences.push(difference);
            assert!(retries && differences.len() < ATTEMPTS, "{}", differences.join("\n"));
            let undone = self.run(undo);
            assert_eq!(undone.code, 0, "{undone:?}");
        }
    }

    /// Starts the program that `line` leaves running in a terminal, and waits until it serves.
    pub(crate) async fn start(&mut self, line: &str) {
        if matches!(line, "quorated dev" | "target/debug/quorated dev") {
            let dev = self.dev.insert(Dev::start(self.directory.path(), three_ports()));
            until("dev prints its banner", || async { dev.printed().contains("Ctrl-C").then_some(()) }).await;
        } else if let Some(script) = line.strip_prefix("python3 ") {
            let mut service = Command::new("python3");
            service.arg(script).current_dir(self.directory.path()).stderr(Stdio::null());
            self.serve(service).await;
        } else if let Some(program) = line.strip_prefix(&format!("LISTEN={SERVICE} target/debug/")) {
            let mut service = command(program);
            service.env("QUORATE_ENDPOINTS", self.dev().endpoints()).env("LISTEN", &self.service_address);
            if !is_machine_idle() {
                service.env("DEADLINE_MS", DEADLINE_MS);
            }
            self.serve(service).await;
        } else {
            // The harness builds and finds the programs itself.
            assert!(line.starts_with("cargo build ") || line.starts_with("export PATH="), "cannot follow `{line}`");
        }
    }

    pub(crate) async fn serve(&mut self, service: Command) {
        let mut service = tokio::process::Command::from(service);
        self.service = Some(service.stdout(Stdio::null()).kill_on_drop(true).spawn().expect("the service starts"));
        until("the service listens", || async { TcpStream::connect(&self.service_address).await.ok() }).await;
    }

    /// Runs `line`, and compares its output with `shown`.
    async fn compare(&self, line: &str, shown: &str) -> Result<(), String> {
        let pid = if line.contains("PID") { self.leader_pid().await } else { String::new() };
        let script = line.replace("PID", &pid);
        let differs = |printed: &str| format!("`{line}` printed:\n{printed}\nbut the page shows:\n{shown}");
        // The service may repeat a cached denial for a moment after a policy change, and the HTTP API times out on a
        // busy machine. The page shows a status only where a repeat of the request does no harm.
        let printed = until_ok("the answer is current", || async {
            let printed = self.shell(&script);
            let is_unexpected = |status| status_of(&printed) == Some(status) && status_of(shown) != Some(status);
            if is_unexpected("429") || (is_unexpected("503") && !is_machine_idle()) {
                Err(differs(&printed))
            } else {
                Ok(printed)
            }
        })
        .await;
        if matches(shown.trim(), printed.trim()) { Ok(()) } else { Err(differs(&printed)) }
    }

    /// Returns `text` with the test's addresses in place of the page's.
    fn with_test_ports(&self, text: &str) -> String {
        let banner = self.dev().printed();
        let http_api = banner.split_once("/v1/check").and_then(|(before, _)| before.rsplit_once("http://"));
        let as_python = |address: &str| format!("\"{}", address.replace(':', "\", "));
        let text = text.replace(SERVICE, &self.service_address);
        let text = text.replace(&as_python(SERVICE), &as_python(&self.service_address));
        text.replace(HTTP_API, http_api.expect("the banner shows the HTTP API").1)
    }

    /// Writes a file in the working directory, with the test's ports.
    pub(crate) fn write(&self, name: &str, text: &str) {
        fs::write(self.directory.path().join(name), self.with_test_ports(text)).expect("a file can be written");
    }

    /// Runs `script` against the test's ports, and returns what a terminal would show.
    pub(crate) fn shell(&self, script: &str) -> String {
        self.run(script).stdout.replace('\r', "")
    }

    /// Runs `script` against the test's ports. Its errors are part of `stdout`.
    pub(crate) fn run(&self, script: &str) -> ProgramOutput {
        let script = self.with_test_ports(script);
        let programs = binary("quorate").with_file_name("");
        let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default());
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec 2>&1; {script}")]).current_dir(self.directory.path()).env_clear();
        shell.env("PATH", path).env("HOME", self.directory.path()).env("QUORATE_ENDPOINTS", self.dev().endpoints());
        if !is_machine_idle() {
            shell.env("QUORATE_TIMEOUT", format!("{DEADLINE_MS}ms"));
        }
        end(&mut shell)
    }

    /// Returns the process ID of the node that leads the shard of `alice`, once the cluster is healthy.
    async fn leader_pid(&self) -> String {
        let dev = self.dev();
        until("the shard has a leader", || async {
            let ask = |arguments: &[&str]| Some(dev.quorate(arguments)).filter(|output| output.code == 0);
            let status = ask(&["cluster", "status", "-o", "json"])?.json();
            let shard = ask(&["peek", "login", "alice", "-o", "json"])?.json()["receipt"]["shard"].take();
            let leader = &status["shards"].as_array()?.iter().find(|group| group["id"] == shard)?["leader"];
            let node = format!("n{} ", leader.as_u64()?);
            let printed = dev.printed();
            let (_, pid) =
                printed.lines().rev().filter(|line| line.contains(&node)).find_map(|line| line.split_once("pid "))?;
            Some(pid.chars().take_while(char::is_ascii_digit).collect())
        })
        .await
    }
}

/// Splits a step of a transcript into its command and its output. A command goes on while a single quote is open.
fn split_command(step: &str) -> (&str, &str) {
    let mut ends = step.match_indices('\n').map(|(at, _)| at);
    let end = ends.find(|at| step[..*at].matches('\'').count().is_multiple_of(2));
    step.split_at(end.unwrap_or(step.len()))
}

/// Returns the status of the HTTP response that `output` starts with.
fn status_of(output: &str) -> Option<&str> {
    output.trim_start().strip_prefix("HTTP/")?.split(' ').nth(1)
}

pub(crate) fn is_machine_idle() -> bool {
    std::env::var_os("QUORATE_IDLE").is_some()
}

pub(crate) fn read(path: &str) -> String {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    fs::read_to_string(root.join(path)).expect("the file can be read")
}

/// Returns true if `text` equals `pattern`, in which `…` stands for any text.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('…') else { return pattern == text };
    let Some(text) = text.strip_prefix(start) else { return false };
    (0..=text.len()).any(|skipped| text.get(skipped..).is_some_and(|text| matches(rest, text)))
}
