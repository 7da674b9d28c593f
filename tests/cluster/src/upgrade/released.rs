//! The programs of the last release: builds them from git history, and runs the released client and tool.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{fs, io};

use rustix::process::{Pid, Signal};

use crate::harness::binaries::{cargo, without_quorate_env};
use crate::harness::tool::{ProgramOutput, end};

/// The commit of release 0.7.0, and the version of its new clusters.
const COMMIT: &str = "5c7b01c5db63fd2feb99629698d1de4911befcf9";
pub(super) const RELEASED_VERSION: u32 = 8;
/// The programs of the release that the test runs, and the packages that they are made of.
const PROGRAMS: [&str; 2] = ["quorated", "quorate"];
const PACKAGES: [&str; 9] = ["backup", "cli", "client", "core", "gateway", "http", "node", "proto", "tls"];
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// A directory with the `quorated` and `quorate` of the release.
#[derive(Clone, Debug)]
pub struct Released {
    directory: PathBuf,
}

impl Released {
    /// Uses the programs in `directory`.
    ///
    /// # Errors
    ///
    /// Fails if one is missing, or if `quorated` supports another cluster version than the release.
    pub fn prebuilt(directory: &Path) -> io::Result<Released> {
        let advice = format!("name a directory with the `quorated` and `quorate` of commit {COMMIT}");
        if let Some(missing) = PROGRAMS.map(|name| directory.join(name)).iter().find(|program| !program.is_file()) {
            return Err(io::Error::other(format!("{} does not exist; {advice}", missing.display())));
        }
        let released = Released { directory: std::path::absolute(directory)? };
        let shown = released.run("quorated", ["--version"]).stdout;
        if !shown.trim().ends_with(&format!("cluster versions up to {RELEASED_VERSION}")) {
            return Err(io::Error::other(format!("{} has `{}`; {advice}", directory.display(), shown.trim())));
        }
        Ok(released)
    }

    /// Builds the programs below cargo's directory `target`, unless an earlier run has.
    ///
    /// # Errors
    ///
    /// Fails if the git history lacks the release, or if the build fails.
    pub fn build(target: &Path) -> io::Result<Released> {
        let root = target.join("released").join(COMMIT);
        let (source, programs) = (root.join("source"), root.join("release"));
        if let Ok(cached) = Released::prebuilt(&programs) {
            return Ok(cached);
        }
        fs::create_dir_all(&source)?;
        let archive = root.join("source.tar");
        run(Command::new("git").args(["archive", COMMIT, "--output"]).arg(&archive))
            .map_err(|error| io::Error::other(format!("{error}; in a shallow clone, run `git fetch --unshallow`")))?;
        run(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&source))?;

        // Cargo reuses the dependencies of the current build if it has the same build directory, flags and features.
        // It takes the flags from the working directory, and the features from the selected packages.
        let mut cargo = cargo();
        cargo.args(["build", "--release", "--locked", "--manifest-path"]).arg(source.join("Cargo.toml"));
        cargo.env("CARGO_BUILD_BUILD_DIR", target).arg("--target-dir").arg(&root);
        cargo.args(["--package=quorate-node", "--package=quorate-cli", "--package=quorate-tests"]);
        cargo.args(PROGRAMS.map(|name| format!("--bin={name}")));
        // The packages of both builds can have the same names, versions and paths. A profile of their own keeps
        // cargo from taking the artifacts of one for the other.
        let profile = |name| format!("--config=profile.release.package.quorate-{name}.codegen-units=9");
        cargo.args(PACKAGES.map(profile));
        run(&mut cargo)?;
        Released::prebuilt(&programs)
    }

    /// Returns the path of the program `name`.
    pub fn program(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Runs the program `name` to completion.
    pub fn run<A: AsRef<OsStr>>(&self, name: &str, arguments: impl IntoIterator<Item = A>) -> ProgramOutput {
        end(self.command(name).args(arguments))
    }

    /// Starts a released client that checks the key `{key_prefix}1` under `policy`, `rate` times per second.
    ///
    /// # Panics
    ///
    /// Panics if the process cannot be started.
    pub(super) fn start_client(
        &self,
        nodes: &str,
        policy: &str,
        key_prefix: &str,
        rate: u32,
        deadline: Duration,
    ) -> ReleasedClient {
        let mut bench = self.command("quorate");
        bench.args(["--endpoints", nodes, "--output=json", &format!("--timeout={}ms", deadline.as_millis())]);
        bench.args(["bench", "--policy", policy, "--keys=1", "--key-prefix", key_prefix, "--duration=1h"]);
        bench.arg(format!("--rate={rate}")).stdin(Stdio::null()).stdout(Stdio::piped());
        let process = bench.spawn().expect("the released tool can be started");
        ReleasedClient { policy: policy.to_owned(), key: format!("{key_prefix}1"), process }
    }

    fn command(&self, name: &str) -> Command {
        without_quorate_env(Command::new(self.program(name)))
    }
}

/// Runs `command` in the workspace's root, and fails unless it succeeds.
fn run(command: &mut Command) -> io::Result<()> {
    match command.current_dir(WORKSPACE).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(io::Error::other(format!("{command:?} failed with {status}"))),
        Err(error) => Err(io::Error::other(format!("cannot run {command:?}: {error}"))),
    }
}

/// A process that holds one released client for its whole life: the released `quorate bench`. It checks a single key,
/// so that its total of grants can be compared with that key's state. Dropping it kills the process.
#[derive(Debug)]
pub(super) struct ReleasedClient {
    /// The policy under which the client checks.
    pub(super) policy: String,
    /// The key that the client checks.
    pub(super) key: String,
    process: Child,
}

impl ReleasedClient {
    /// Lets the client finish its checks in flight, and returns its JSON report.
    ///
    /// # Panics
    ///
    /// Panics if the client has ended before, or prints no report.
    pub(super) fn finish(&mut self) -> serde_json::Value {
        let ended = self.process.try_wait().expect("the process can be polled");
        assert_eq!(ended, None, "the released client of {} ended early", self.key);
        rustix::process::kill_process(Pid::from_child(&self.process), Signal::INT).expect("the process takes signals");
        let output = self.process.stdout.take().expect("its output is piped");
        serde_json::from_reader(output).expect("the released client prints a report")
    }
}

impl Drop for ReleasedClient {
    fn drop(&mut self) {
        // Both calls fail only if the process is already gone.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
