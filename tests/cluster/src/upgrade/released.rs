//! The programs of the releases: builds them from git history, and runs the released client and tool.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{fs, io};

use rustix::process::{Pid, Signal};

use crate::harness::binaries::{cargo, without_quorate_env};
use crate::harness::tool::{ProgramOutput, end};

/// The programs of a release that the test runs.
const PROGRAMS: [&str; 2] = ["quorated", "quorate"];
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// A release from which a cluster can be upgraded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Release {
    /// Commit 6b87269, with cluster version 2
    #[value(name = "0.1.0")]
    V0_1_0,
    /// Commit 63bd9d34, with cluster version 3
    #[value(name = "0.2.0")]
    V0_2_0,
    /// Commit ff4b472d, with cluster version 4
    #[value(name = "0.3.0")]
    V0_3_0,
    /// Commit ccf175b6, with cluster version 5
    #[value(name = "0.4.0")]
    V0_4_0,
    /// Commit 7e3f96ff, with cluster version 6
    #[value(name = "0.5.0")]
    V0_5_0,
    /// Commit 222bb4d1, with cluster version 7
    #[value(name = "0.6.0")]
    V0_6_0,
    /// Commit 5c7b01c5, with cluster version 8
    #[value(name = "0.7.0")]
    V0_7_0,
}

impl Release {
    /// Returns the cluster version of the release's new clusters.
    pub fn cluster_version(self) -> u32 {
        match self {
            Release::V0_1_0 => 2,
            Release::V0_2_0 => 3,
            Release::V0_3_0 => 4,
            Release::V0_4_0 => 5,
            Release::V0_5_0 => 6,
            Release::V0_6_0 => 7,
            Release::V0_7_0 => 8,
        }
    }

    fn commit(self) -> &'static str {
        match self {
            Release::V0_1_0 => "6b87269159665728983c15b73efd8df884052c87",
            Release::V0_2_0 => "63bd9d3430a113a42903d447fe6d0e09e3a3c257",
            Release::V0_3_0 => "ff4b472ddf7c0c7597dbd09cad01ce8ef92f3b47",
            Release::V0_4_0 => "ccf175b6dbbddc3d1f5d5af01bb996bc00cbe54a",
            Release::V0_5_0 => "7e3f96ffab3f26f44eaf5a7e39fc66e360f13c76",
            Release::V0_6_0 => "222bb4d147f512fee4d01f0db7df7e6a0cf49e4c",
            Release::V0_7_0 => "5c7b01c5db63fd2feb99629698d1de4911befcf9",
        }
    }

    /// Returns the packages that the release's programs are made of.
    fn packages(self) -> &'static [&'static str] {
        match self {
            Release::V0_1_0 => &["backup", "cli", "client", "core", "node", "proto"],
            Release::V0_2_0 | Release::V0_3_0 => {
                &["backup", "cli", "client", "core", "gateway", "node", "proto", "tls"]
            }
            Release::V0_4_0 | Release::V0_5_0 | Release::V0_6_0 | Release::V0_7_0 => {
                &["backup", "cli", "client", "core", "gateway", "http", "node", "proto", "tls"]
            }
        }
    }
}

/// A directory with the `quorated` and `quorate` of a release.
#[derive(Clone, Debug)]
pub struct Released {
    release: Release,
    directory: PathBuf,
}

impl Released {
    /// Uses the programs in `directory`.
    ///
    /// # Errors
    ///
    /// Fails if one is missing, or if `quorated` supports another cluster version than `release`.
    pub fn prebuilt(release: Release, directory: &Path) -> io::Result<Released> {
        let advice = format!("name a directory with the `quorated` and `quorate` of commit {}", release.commit());
        if let Some(missing) = PROGRAMS.map(|name| directory.join(name)).iter().find(|program| !program.is_file()) {
            return Err(io::Error::other(format!("{} does not exist; {advice}", missing.display())));
        }
        let released = Released { release, directory: std::path::absolute(directory)? };
        // The first two releases report the version 0.1.0, and only the later one prints its cluster version.
        let shown = released.run("quorated", ["--version"]).stdout;
        let supported = shown.split_once("cluster versions up to ").map_or("2", |(_, version)| version.trim());
        if supported != release.cluster_version().to_string() {
            let problem = format!("the `quorated` in {} supports cluster version {supported}", directory.display());
            return Err(io::Error::other(format!("{problem}; {advice}, or choose another release with --from")));
        }
        Ok(released)
    }

    /// Builds the programs below cargo's directory `target`, unless an earlier run has.
    ///
    /// # Errors
    ///
    /// Fails if the git history lacks the release, or if the build fails.
    pub fn build(release: Release, target: &Path) -> io::Result<Released> {
        let root = target.join("released").join(release.commit());
        let (source, programs) = (root.join("source"), root.join("release"));
        if let Ok(cached) = Released::prebuilt(release, &programs) {
            return Ok(cached);
        }
        fs::create_dir_all(&source)?;
        let archive = root.join("source.tar");
        run(Command::new("git").args(["archive", release.commit(), "--output"]).arg(&archive))
            .map_err(|error| io::Error::other(format!("{error}; in a shallow clone, run `git fetch --unshallow`")))?;
        run(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&source))?;

        // Cargo reuses the dependencies of the current build if it has the same build directory, flags and features.
        // It takes the flags from the working directory, and the features from the selected packages.
        let mut cargo = cargo();
        cargo.args(["build", "--release", "--locked", "--manifest-path"]).arg(source.join("Cargo.toml"));
        cargo.env("CARGO_BUILD_BUILD_DIR", target).arg("--target-dir").arg(&root);
        cargo.args(["--package=quorate-node", "--package=quorate-cli", "--package=quorate-tests"]);
        cargo.args(PROGRAMS.map(|name| format!("--bin={name}")));
        // The packages of two releases can have the same names, versions and paths. A profile of their own keeps
        // cargo from taking the artifacts of one for the other.
        let units = 15 - release as u32;
        let profile = |name| format!("--config=profile.release.package.quorate-{name}.codegen-units={units}");
        cargo.args(release.packages().iter().map(profile));
        run(&mut cargo)?;
        Released::prebuilt(release, &programs)
    }

    /// Returns the release of the programs.
    pub fn release(&self) -> Release {
        self.release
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
    pub fn start_client(
        &self,
        nodes: &str,
        policy: &str,
        key_prefix: &str,
        rate: u32,
        deadline: Duration,
    ) -> OldClient {
        let mut bench = self.command("quorate");
        bench.args(["--endpoints", nodes, "--output=json", &format!("--timeout={}ms", deadline.as_millis())]);
        bench.args(["bench", "--policy", policy, "--keys=1", "--key-prefix", key_prefix, "--duration=1h"]);
        bench.arg(format!("--rate={rate}")).stdin(Stdio::null()).stdout(Stdio::piped());
        let process = bench.spawn().expect("the released tool can be started");
        OldClient { policy: policy.to_owned(), key: format!("{key_prefix}1"), process }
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
pub struct OldClient {
    /// The policy under which the client checks.
    pub policy: String,
    /// The key that the client checks.
    pub key: String,
    process: Child,
}

impl OldClient {
    /// Lets the client finish its checks in flight, and returns its JSON report.
    ///
    /// # Panics
    ///
    /// Panics if the client has ended before, or prints no report.
    pub fn finish(&mut self) -> serde_json::Value {
        let ended = self.process.try_wait().expect("the process can be polled");
        assert_eq!(ended, None, "the released client of {} ended early", self.key);
        rustix::process::kill_process(Pid::from_child(&self.process), Signal::INT).expect("the process takes signals");
        let output = self.process.stdout.take().expect("its output is piped");
        serde_json::from_reader(output).expect("the released client prints a report")
    }
}

impl Drop for OldClient {
    fn drop(&mut self) {
        // Both calls fail only if the process is already gone.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
