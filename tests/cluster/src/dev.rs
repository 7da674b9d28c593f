//! A `quorated dev`, as somebody starts it who has just cloned this.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};

use rustix::process::{Pid, Signal};

use crate::binaries::{alone, binary};
use crate::tool::{Ended, run};
use crate::until;

/// The process; killed when this is dropped.
pub struct Dev {
    process: Option<Child>,
    directory: PathBuf,
    port: u16,
}

impl Dev {
    /// Starts one with its data in that directory, at that port and the two after it.
    ///
    /// # Panics
    ///
    /// When the directory cannot be written to.
    pub fn start(directory: &Path, port: u16) -> Dev {
        Self::start_from(&binary("quorated"), directory, port)
    }

    /// The same, by the program that lies there.
    ///
    /// # Panics
    ///
    /// When it cannot be started, or the directory not be written to.
    pub fn start_from(program: &Path, directory: &Path, port: u16) -> Dev {
        fs::create_dir_all(directory).expect("a directory can be made");
        let log =
            File::options().create(true).append(true).open(directory.join("dev.out")).expect("a log can be opened");
        let errors = log.try_clone().expect("a file handle can be cloned");
        let process = alone(Command::new(program))
            .args(["dev", "--port", &port.to_string(), "--data-dir"])
            .arg(directory.join("data"))
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(errors)
            .spawn()
            .expect("quorated can be started");
        Dev { process: Some(process), directory: directory.to_owned(), port }
    }

    /// Everything that it has printed.
    pub fn printed(&self) -> String {
        fs::read_to_string(self.directory.join("dev.out")).unwrap_or_default()
    }

    /// Where its nodes are, as `QUORATE_ENDPOINTS` takes it.
    pub fn endpoints(&self) -> String {
        (0..3).map(|node| format!("127.0.0.1:{}", self.port + node)).collect::<Vec<_>>().join(",")
    }

    /// Runs the tool on it.
    pub fn quorate(&self, arguments: &[&str]) -> Ended {
        let endpoints = self.endpoints();
        run("quorate", ["--endpoints", &endpoints, "--timeout", "10s"].iter().chain(arguments))
    }

    /// Returns once it answers.
    pub async fn answers(&self) {
        until("the starter policies are there", || async {
            (self.quorate(&["peek", "per-user", "nobody"]).code == 0).then_some(())
        })
        .await;
    }

    /// Its process.
    ///
    /// # Panics
    ///
    /// When it has ended.
    pub fn pid(&self) -> Pid {
        Pid::from_child(self.process.as_ref().expect("it runs"))
    }

    /// Sends it a signal.
    ///
    /// # Panics
    ///
    /// When it has ended.
    pub fn signal(&self, signal: Signal) {
        rustix::process::kill_process(self.pid(), signal).expect("it takes signals");
    }

    /// Waits for its end; the exit code, if it was no signal.
    ///
    /// # Panics
    ///
    /// When that cannot be learned.
    pub fn wait(&mut self) -> Option<i32> {
        self.process.take().and_then(|mut process| process.wait().expect("it ends").code())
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

/// Three ports in a row that nobody listens on, and that no other test of this process was given.
///
/// # Panics
///
/// When there are none.
pub fn three_ports() -> u16 {
    static STEP: AtomicU16 = AtomicU16::new(0);
    let free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let base = (std::process::id() % 1_000) as u16 * 12;
    let mut candidates = (0..2_000).map(|_| 20_000 + (base + 3 * STEP.fetch_add(1, Ordering::Relaxed)) % 12_000);
    candidates.find(|port| (0..3).all(|node| free(port + node))).expect("three free ports in a row")
}
