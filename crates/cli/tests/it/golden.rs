//! End-to-end tests of the commands that need no cluster.
//!
//! Each `.txt` file in `tests/golden` records some commands with their exit codes, standard output and standard error.
//! Regenerate them with `QUORATE_BLESS=1 cargo test -p quorate-cli --test it golden`.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use quorate_core::text::escape;

fn golden_folder() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

/// Runs `quorate` in `tests/golden`, and returns the command line, the exit code and the output as text.
fn transcript(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(args)
        .current_dir(golden_folder())
        .env_clear()
        .env("COLUMNS", "100")
        .stdin(Stdio::null())
        .output()
        .expect("quorate should start");
    let words: Vec<String> =
        args.iter().map(|arg| if arg.contains(' ') { format!("'{arg}'") } else { escape::line(arg).into() }).collect();
    format!(
        "$ quorate {}\nexit {}\n---- stdout\n{}---- stderr\n{}",
        words.join(" "),
        output.status.code().expect("quorate should not be killed by a signal"),
        without_reset_times(&String::from_utf8_lossy(&output.stdout)),
        String::from_utf8_lossy(&output.stderr),
    )
}

/// Removes the times of next resets, which depend on the clock.
fn without_reset_times(text: &str) -> String {
    let masked = |line: &str| Some(format!("{} next reset at …\n", line.split_once(" next reset at ")?.0));
    text.split_inclusive('\n').map(|line| masked(line).unwrap_or_else(|| line.to_owned())).collect()
}

/// Runs `quorate` with each of `commands`, and compares the results with the golden file `{name}.txt`.
fn check(name: &str, commands: &[&[&str]]) {
    let shown = commands.iter().map(|args| transcript(args)).collect::<Vec<_>>().join("\n");
    let file = golden_folder().join(format!("{name}.txt"));
    if std::env::var_os("QUORATE_BLESS").is_some() {
        std::fs::write(&file, &shown).expect("the golden file should be writable");
    }
    let golden = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(
        golden == shown,
        "{} differs; if the new output is correct, rerun with QUORATE_BLESS=1:\n{shown}",
        file.display()
    );
}

#[test]
fn help_texts_match() {
    check(
        "help",
        &[
            &["--help"],
            &["check", "--help"],
            &["peek", "--help"],
            &["reset", "--help"],
            &["policy", "--help"],
            &["cluster", "--help"],
            &["node", "--help"],
            &["shard", "--help"],
            &["snapshot", "--help"],
            &["backtest", "--help"],
            &["bench", "--help"],
            &["completions", "--help"],
            &["policy", "apply", "--help"],
            &["policy", "get", "--help"],
            &["policy", "diff", "--help"],
            &["policy", "rollback", "--help"],
            &["cluster", "init", "--help"],
            &["cluster", "upgrade", "--help"],
            &["node", "remove", "--help"],
            &["adjust", "--help"],
            &["permit", "--help"],
            &["override", "set", "--help"],
            &["keys", "top", "--help"],
            &["explain", "--help"],
            &["cert", "--help"],
            &["cert", "client", "--help"],
            &["token", "create", "--help"],
            &["audit", "--help"],
            &["context", "--help"],
            &["top", "--help"],
            &["debug", "bundle", "--help"],
            &["snapshot", "save", "--help"],
            &["reserve", "--help"],
            &["settle", "--help"],
            &["refund", "--help"],
            &["credits", "add", "--help"],
            &["plan", "sync", "--help"],
            &["erase", "--help"],
            &["false-positive", "--help"],
        ],
    );
}

#[test]
fn usage_errors_match() {
    check(
        "usage",
        &[
            &[],
            &["chekc", "a", "b"],
            &["check", "per-user", "alice", "--cost", "many"],
            &["check", "per-user", "alice", "--cost", "0.5"],
            &["check", "per-user", "alice", "--limit", "login", "alice", "0.5"],
            &["check", "per-user", "alice", "--also", "login"],
            &["check", "per-user", "alice", "--timeout", "0s"],
            &["check", "per-user", "alice", "--max-delay", "fast"],
            &["cluster", "status", "--endpoints", "localhost"],
            &["-o", "jsonl", "version"],
            &["cluster", "init", "--nodes", "a:1,b:1", "--replicas", "3"],
            &["cluster", "init", "--nodes", "a:1,b:1,a:1"],
            &["node", "info", "three"],
            &["cluster", "transfer-leader", "--shard", "0", "--to", "n1"],
            &["shard", "move", "7", "--from", "n1", "--to", "n4", "--no-wait", "--wait", "1m"],
            &["check", "p", "k", "--cost", "\u{1b}[31m1\u{7}\u{202e}"],
            &["bench", "--policy", "p", "--callers", "0"],
            &["top", "--interval", "1ms"],
            &["snapshot", "save", "backups", "--keep", "0"],
            &["cert", "node", "a"],
            &["cert", "node", "a", "--host", "a.internal:7600"],
            &["cert", "client", "a", "--role", "node"],
            &["policy", "ls", "--tls-cert", "admin.crt"],
            &["policy", "ls", "--tls-ca", "one.toml"],
            &["policy", "ls", "--token", "a", "--token-file", "b"],
            &["policy", "ls", "--context", "nowhere"],
            &["credits", "add", "monthly", "acme", "-5", "--id", "a"],
        ],
    );
}

#[test]
fn man_writes_a_page_for_each_command() {
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let pages = directory.path().join("man1");
    assert_eq!(run_for_stderr(&["man", &pages.display().to_string()]), (Some(0), String::new()));
    for (page, text) in [("quorate.1", "quorate\\-top(1)"), ("quorate-policy-apply.1", "\\-\\-prune")] {
        assert!(std::fs::read_to_string(pages.join(page)).is_ok_and(|roff| roff.contains(text)), "{page}");
    }
    assert_eq!(run_for_stderr(&["man", &pages.join("quorate.1").display().to_string()]).0, Some(1));
}

/// Runs `quorate` with `QUORATE_ENDPOINTS` set to a closed port. Returns the exit code and standard error.
fn run_for_stderr(args: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(args)
        .env_clear()
        .env("QUORATE_ENDPOINTS", "127.0.0.1:2")
        .stdin(Stdio::null())
        .output()
        .expect("quorate should start");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn locally_detectable_errors_exit_with_the_usage_code() {
    let many = (0..65).map(|node| format!("a{node}:1")).collect::<Vec<_>>().join(",");
    let (long, too_costly) = ("k".repeat(1025), "1000000000001");
    let cases: &[&[&str]] = &[
        &["check", "p", ""],
        &["check", "", "k"],
        &["check", "p", &long],
        &["check", "p", "k", "--cost", too_costly],
        &["check", "p", "k", "--also", "p=k:1000000000000"],
        &["peek", "p", ""],
        &["peek", "p", "k", "--request-id", "r"],
        &["check", "p", "k", "--request-id", ""],
        &["check", "p", "k", "--request-id", "r", "--request-ttl", "9s"],
        &["adjust", "p", "k", "1", "--retry"],
        &["reserve", "p", ""],
        &["reserve", "p", "k", "--ttl", "61m"],
        &["reserve", "p", "k", "--fixed", "q", "k", "0.5"],
        &["settle", "handle", "-1"],
        &["settle", "handle", "p=1", "2"],
        &["refund", ""],
        &["reset", "p", ""],
        &["erase", ""],
        &["plan", "sync", &long, "pro"],
        &["plan", "revision", ""],
        &["bench", "--policy", "p", "--cost", too_costly],
        &["bench", "--policy", "p", "--key-prefix", &long],
        &["bench", "--policy", "p", "--cpu-of", "4294967295"],
        &["cluster", "init", "--nodes", "a:1", "--name", "a b"],
        &["cluster", "init", "--nodes", "a:1,b:1", "--replicas", "2"],
        &["cluster", "init", "--nodes", &many],
        &["cluster", "status", "--endpoints", &many],
    ];
    for args in cases {
        let (code, text) = run_for_stderr(args);
        assert_eq!(code, Some(2), "{args:?}: {text}");
    }
}

/// `cluster init` contacts `--endpoints` if given and otherwise `--nodes`, but never `QUORATE_ENDPOINTS`.
#[test]
fn cluster_init_ignores_endpoints_from_the_environment() {
    let init = ["cluster", "init", "--nodes", "127.0.0.1:1"];
    let (_, text) = run_for_stderr(&init);
    assert!(text.contains("(127.0.0.1:1: "), "{text}");
    let others = ["--endpoints", "127.0.0.1:3"];
    for args in [[&others[..], &init[..]].concat(), [&init[..], &others[..]].concat()] {
        let (_, text) = run_for_stderr(&args);
        assert!(text.contains("(127.0.0.1:3: "), "{text}");
    }
}

#[test]
fn snapshot_save_names_the_missing_directory() {
    let text =
        "quorate: nowhere/backup: there is no directory nowhere; create it first, or choose another path\n".to_owned();
    assert_eq!(run_for_stderr(&["snapshot", "save", "nowhere/backup"]), (Some(1), text));
}

#[test]
fn version_output_matches() {
    check("version", &[&["version"], &["version", "-o", "json"]]);
}

#[test]
fn policy_validation_output_matches() {
    check(
        "validate",
        &[
            &["policy", "validate", "-f", "../../../../deploy/starter-policies.toml"],
            &["policy", "validate", "-f", "one.toml", "-o", "json"],
            &["policy", "validate", "-f", "business.toml"],
            &["policy", "validate", "-f", "bad.toml"],
            &["policy", "validate", "-f", "-"],
            &["policy", "validate", "-f", "terminal.toml"],
            &["policy", "validate", "-f", "latin1.toml"],
            &["policy", "validate", "-f", "nowhere.toml"],
            &["policy", "apply", "--prune", "-f", "-"],
            &["policy", "apply", "-f", "bad.toml"],
        ],
    );
}

#[test]
fn backtest_output_matches() {
    let backtest = |format| ["backtest", "--policies", "one.toml", "--trace", "trace.jsonl", "--output", format];
    let invalid = ["backtest", "--policies", "one.toml", "--trace", "one.toml"];
    let suspect = ["backtest", "--policies", "one.toml", "--trace", "milliseconds.jsonl", "--output", "json"];
    let log = ["backtest", "--policies", "one.toml", "--log", "access.log", "--key", "ip"];
    check("backtest", &[&backtest("table"), &backtest("json"), &backtest("jsonl"), &invalid, &suspect, &log]);
}

#[test]
fn unreachable_cluster_errors_match() {
    // Ports 1 and 2 are privileged and unused, so connections to them are refused.
    check(
        "unreachable",
        &[
            &["cluster", "status", "--endpoints", "127.0.0.1:1"],
            &["check", "per-user", "alice", "--endpoints", "127.0.0.1:1"],
            &["peek", "per-user", "alice", "--also", "login=user:42", "--endpoints", "127.0.0.1:1"],
            &["policy", "ls", "--endpoints", "127.0.0.1:1,2"],
            &["cluster", "init", "--nodes", "127.0.0.1:1"],
        ],
    );
}

/// Without `--yes` and without a terminal, these commands fail before they contact a node.
#[test]
fn confirmation_requires_a_terminal_or_yes() {
    check(
        "confirmation",
        &[
            &["node", "remove", "n3", "--endpoints", "127.0.0.1:1"],
            &["node", "replace", "n3", "--with", "d:7600", "--endpoints", "127.0.0.1:1"],
            &["node", "drain", "n3", "--force", "--endpoints", "127.0.0.1:1"],
            &["node", "remove", "n3", "--yes", "--endpoints", "127.0.0.1:1"],
        ],
    );
}

/// The reader of the output may exit early, as in `quorate … | head`.
#[test]
fn closed_pipe_is_not_an_error() {
    let mut child = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(["completions", "bash"])
        .env_clear()
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("quorate should start");
    drop(child.stdout.take());
    let output = child.wait_with_output().expect("quorate should exit");
    assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stderr).as_ref()), (Some(0), ""));
}

#[test]
fn every_shell_has_completions() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = Command::new(env!("CARGO_BIN_EXE_quorate"))
            .args(["completions", shell])
            .env_clear()
            .output()
            .expect("quorate should start");
        assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains("backtest"), "{shell}");
    }
}
