//! Locates the programs under test, building them once per test process.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// Returns the path of the program or example `name`. Uses the one beside the current executable, or in the directory
/// `QUORATE_BINARIES`, if it exists. Otherwise it builds the workspace's programs in the current profile.
///
/// # Panics
///
/// Panics if the build fails.
pub fn binary(name: &str) -> PathBuf {
    let mut paths = Vec::from_iter(std::env::current_exe().map(|this| this.with_file_name(name)));
    if let Some(directory) = std::env::var_os("QUORATE_BINARIES").map(PathBuf::from) {
        paths.extend([directory.join(name), directory.join("examples").join(name)]);
    }
    if let Some(path) = paths.into_iter().find(|path| path.is_file()) {
        return path;
    }
    static BUILT: OnceLock<BTreeMap<String, PathBuf>> = OnceLock::new();
    let built = BUILT.get_or_init(build);
    built.get(name).unwrap_or_else(|| panic!("cargo built no program `{name}`")).clone()
}

/// Returns a command for the program `name` that inherits no `QUORATE_*` environment variable.
pub fn command(name: &str) -> Command {
    let mut command = without_quorate_env(Command::new(binary(name)));
    if name == "quorate" {
        // Keep the developer's own contexts out of the test.
        command.env("XDG_CONFIG_HOME", concat!(env!("CARGO_MANIFEST_DIR"), "/no-config"));
    }
    // Tests reuse ports, so no program may know the policies of an earlier cluster.
    static PROGRAMS: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
    let cache = format!("{}-{}", std::process::id(), PROGRAMS.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
    command.env("XDG_CACHE_HOME", std::env::temp_dir().join("quorate-test-caches").join(cache));
    command
}

/// Removes all inherited `QUORATE_*` environment variables from `command`.
pub(crate) fn without_quorate_env(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("QUORATE_")) {
        command.env_remove(name);
    }
    command
}

/// Returns a command for the cargo that started this process, or else for the one on the path. Without rustup's proxy
/// or its environment, a dependency's `rust-toolchain` file would select the compiler for that dependency.
pub(crate) fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // Cargo sets these for the test. ring's build script watches them, so it and its dependents would be rebuilt.
    let describes_package = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| describes_package(&name.to_string_lossy())) {
        cargo.env_remove(name);
    }
    cargo
}

fn build() -> BTreeMap<String, PathBuf> {
    let mut cargo = cargo();
    cargo.args(["build", "--message-format=json-render-diagnostics", "--workspace", "--exclude=quorate-peers"]);
    cargo.args(["--bins", "--examples"]);
    cargo.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    if cfg!(debug_assertions) {
        // Including the test targets selects the same dependency features as `cargo test`, so nothing is rebuilt.
        cargo.arg("--tests");
    } else {
        cargo.args(["--release", "--exclude=quorate-sim", "--exclude=quorate-bench"]);
    }
    let output = cargo.stderr(Stdio::inherit()).output().expect("cargo, which runs this test, can be run");
    assert!(output.status.success(), "the programs under test do not build");
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().filter_map(program).collect()
}

/// Returns the name and path of the executable in one line of cargo's JSON output, if the line describes one.
fn program(line: &str) -> Option<(String, PathBuf)> {
    let message: serde_json::Value = serde_json::from_str(line).ok()?;
    if message.get("profile")?.get("test")?.as_bool()? {
        // Skip the unit-test executable of a program, which has the same target name.
        return None;
    }
    let path = message.get("executable")?.as_str()?;
    let name = message.get("target")?.get("name")?.as_str()?;
    Some((name.to_owned(), PathBuf::from(path)))
}
