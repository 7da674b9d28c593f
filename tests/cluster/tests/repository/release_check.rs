//! `.ci/release-check` keeps a result while the tested files are the same, and resumes the simulator's steps.
//!
//! The script runs in a small repository, with a `just` that records its arguments.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Output};

use tempfile::TempDir;

use crate::files;

/// Fails if its arguments are in the file `bin/failing`.
const JUST: &str = "#!/bin/sh\necho \"$*\" >>bin/calls\n! grep -qxF \"$*\" bin/failing\n";

struct Checkout(TempDir);

impl Checkout {
    fn new() -> Checkout {
        let checkout = Checkout(TempDir::new().expect("a directory can be created"));
        let script = fs::read_to_string(files::root().join(".ci/release-check")).expect("the script can be read");
        checkout.write(".ci/release-check", &script);
        checkout.write("bin/just", JUST);
        checkout.write("bin/failing", "");
        checkout.write(".gitignore", "bin\ntarget\n");
        let recipes = ["docs/recipes/paid-quotas", "docs/recipes/prepaid-credits", "examples/paid-quotas/README"];
        for page in ["README", "docs/tutorial", "docs/controls"].into_iter().chain(recipes) {
            checkout.write(&format!("{page}.md"), "Run this.\n\n```sh\nquorate status\n```\n");
        }
        checkout.write("crates/node/lib.rs", "");
        checkout.git(&["init", "--quiet"]);
        checkout.commit();
        checkout
    }

    fn write(&self, path: &str, text: &str) {
        let file = self.0.path().join(path);
        fs::create_dir_all(file.parent().expect("a file has a directory")).expect("the directory can be created");
        fs::write(&file, text).expect("the file can be written");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).expect("the mode can be set");
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        let path = format!("{}/bin:{}", self.0.path().display(), std::env::var("PATH").unwrap_or_default());
        command.current_dir(self.0.path()).env_clear().env("PATH", path);
        command
    }

    fn git(&self, args: &[&str]) {
        let output = self.command("git").args(args).output().expect("git runs");
        assert!(output.status.success(), "{output:?}");
    }

    fn commit(&self) {
        self.git(&["add", "--all"]);
        self.git(&["-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--message=test"]);
    }

    fn run(&self, seed: &str, args: &[&str]) -> Output {
        self.command("bash").arg(".ci/release-check").args(args).env("QUORATE_SEED", seed).output().expect("bash runs")
    }

    /// Returns the arguments of the calls of `just` since the last time.
    fn take_calls(&self) -> Vec<String> {
        let calls = fs::read_to_string(self.0.path().join("bin/calls")).expect("`just` has run");
        self.write("bin/calls", "");
        calls.lines().map(str::to_owned).collect()
    }

    /// Returns the results of `steps` in the table.
    fn results<const N: usize>(&self, steps: [&str; N]) -> [String; N] {
        let table = String::from_utf8(self.run("", &["--table"]).stdout).expect("the table is text");
        steps.map(|step| {
            let mut rows = table.lines().map(|row| row.split('|').map(str::trim).collect::<Vec<_>>());
            rows.find(|row| row[1] == step).expect("the table has the step")[2].to_owned()
        })
    }
}

#[test]
fn result_is_valid_until_a_file_that_its_step_tests_changes() {
    let (checkout, steps) = (Checkout::new(), ["slow", "chaos", "tutorial"]);
    assert!(checkout.run("", &steps).status.success());

    checkout.write("docs/tutorial.md", "Type this.\n\n```sh\nquorate status\n```\n");
    checkout.write("crates/node/README.md", "A node.");
    checkout.commit();
    assert_eq!(checkout.results(steps), ["passed"; 3]);

    checkout.write("docs/tutorial.md", "```sh\nquorate health\n```\n");
    assert_eq!(checkout.results(steps), ["passed", "passed", "outdated"]);
    checkout.write("crates/cli/untracked.rs", "");
    assert_eq!(checkout.results(steps), ["passed", "outdated", "outdated"]);
    checkout.write("crates/node/lib.rs", "mod new;");
    assert_eq!(checkout.results(steps), ["outdated"; 3]);
}

#[test]
fn simulation_resumes_with_its_failed_batch_and_repeats_its_seeds_after_a_fix() {
    let checkout = Checkout::new();
    let batches = [(1000, " --partial"), (1100, " --partial"), (1200, "")].map(|(first, partial)| {
        format!("sim --from {first} --seeds 100 --theme sick --totals target/release-check/sick.totals{partial}")
    });
    checkout.write("bin/failing", &batches[2]);
    assert_eq!(checkout.run("1000", &["sick"]).status.code(), Some(1));
    assert_eq!(checkout.take_calls(), batches);

    assert_eq!(checkout.run("", &["sick"]).status.code(), Some(1));
    assert_eq!(checkout.take_calls(), batches[2..]);
    assert_eq!(checkout.results(["sick"]), ["FAILED"]);

    checkout.write("bin/failing", "");
    checkout.write("crates/node/lib.rs", "mod fix;");
    checkout.write("target/release-check/sick.totals", "those of the old code");
    assert!(checkout.run("", &["sick"]).status.success());
    assert!(!checkout.0.path().join("target/release-check/sick.totals").exists());
    assert_eq!(checkout.take_calls(), batches);

    assert!(checkout.run("", &["sick"]).status.success());
    assert_ne!(checkout.take_calls()[0], batches[0], "a step that has passed gets new seeds");
}
