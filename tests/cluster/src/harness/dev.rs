//! Runs `quorated dev` the way the README tells a new user to.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal};

use crate::harness::binaries::{binary, without_quorate_env};
use crate::harness::permits;
use crate::harness::tool::{ProgramOutput, run};
use crate::wait::until;

/// A `quorated dev` process, killed on drop.
pub struct Dev {
    process: Option<Child>,
    directory: PathBuf,
    port: u16,
}

impl Dev {
    /// Starts `quorated dev` with its data under `directory`, listening on `port` and the next two ports. Its HTTP
    /// API is on a free port.
    ///
    /// # Panics
    ///
    /// Panics if the directory is not writable.
    pub fn start(directory: &Path, port: u16) -> Dev {
        Self::start_from(&binary("quorated"), directory, port)
    }

    /// Like [`start`](Self::start), using the executable at `program`.
    ///
    /// # Panics
    ///
    /// Panics if the program cannot be started or the directory is not writable.
    pub fn start_from(program: &Path, directory: &Path, port: u16) -> Dev {
        Self::spawn(program, directory, port, &["--http", "0"])
    }

    /// Like [`start`](Self::start), with `--tls`.
    pub fn start_with_tls(directory: &Path, port: u16) -> Dev {
        Self::spawn(&binary("quorated"), directory, port, &["--tls", "--http", "0"])
    }

    /// Like [`start`](Self::start), with `--logging-denied-keys`.
    pub fn start_with_denied_keys(directory: &Path, port: u16) -> Dev {
        Self::spawn(&binary("quorated"), directory, port, &["--logging-denied-keys", "--http", "0"])
    }

    /// Like [`start`](Self::start), without `--http`.
    pub fn start_with_default_http(directory: &Path, port: u16) -> Dev {
        Self::spawn(&binary("quorated"), directory, port, &[])
    }

    fn spawn(program: &Path, directory: &Path, port: u16, flags: &[&str]) -> Dev {
        permits::acquire();
        fs::create_dir_all(directory).expect("a directory can be made");
        let log =
            File::options().create(true).append(true).open(directory.join("dev.out")).expect("a log can be opened");
        let errors = log.try_clone().expect("a file handle can be cloned");
        let process = without_quorate_env(Command::new(program))
            .args(["dev", "--port", &port.to_string(), "--data-dir"])
            .arg(directory.join("data"))
            .args(flags)
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(errors)
            .spawn()
            .expect("quorated can be started");
        Dev { process: Some(process), directory: directory.to_owned(), port }
    }

    /// Returns everything that the process has written to stdout and stderr.
    pub fn printed(&self) -> String {
        fs::read_to_string(self.directory.join("dev.out")).unwrap_or_default()
    }

    /// Returns the nodes' addresses in the format of `QUORATE_ENDPOINTS`.
    pub fn endpoints(&self) -> String {
        (0..3).map(|node| format!("127.0.0.1:{}", self.port + node)).collect::<Vec<_>>().join(",")
    }

    /// Runs the `quorate` CLI against this cluster.
    pub fn quorate(&self, arguments: &[&str]) -> ProgramOutput {
        let endpoints = self.endpoints();
        run("quorate", ["--endpoints", &endpoints, "--timeout", "10s"].iter().chain(arguments))
    }

    /// Waits until the cluster decides checks.
    pub async fn answers(&self) {
        until("the starter policies are applied", || async {
            (self.quorate(&["peek", "per-user", "nobody"]).code == 0).then_some(())
        })
        .await;
    }

    /// Returns the process ID.
    ///
    /// # Panics
    ///
    /// Panics if the process has already been waited for.
    pub fn pid(&self) -> Pid {
        Pid::from_child(self.process.as_ref().expect("`quorated dev` is running"))
    }

    /// Sends a signal to the process.
    ///
    /// # Panics
    ///
    /// Panics if the process has already been waited for.
    pub fn signal(&self, signal: Signal) {
        rustix::process::kill_process(self.pid(), signal).expect("the signal can be sent");
    }

    /// Waits for the process to exit. Returns its exit code, or `None` if a signal killed it.
    ///
    /// # Panics
    ///
    /// Panics if waiting fails.
    pub fn wait(&mut self) -> Option<i32> {
        self.process.take().and_then(|mut process| process.wait().expect("the process can be waited for").code())
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().ok();
            process.wait().ok();
        }
    }
}
