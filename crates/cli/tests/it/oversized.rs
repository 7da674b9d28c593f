//! Deeply nested and huge input gives an error or a skipped line, and never aborts the program.

use std::fs;
use std::process::Command;

const POLICIES: &str = "[[policy]]\nname = 'p'\nalgorithm = 'sliding_log'\nlimit = 5\nwindow = '1m'\n\
                        [[plan]]\nname = 'pro'\nlimits.p = { limit = 9 }\n";
const LOG: &str = "backtest --policies p.toml --log input --key key -o jsonl";

/// Runs `command` beside a file `input`. Returns its exit code and its output.
fn run(command: &str, input: &str) -> (i32, String, String) {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in [("p.toml", POLICIES), ("good", &line("1")), ("input", input)] {
        fs::write(folder.path().join(name), text).unwrap();
    }
    let mut program = Command::new(env!("CARGO_BIN_EXE_quorate"));
    program.args(command.split(' ')).current_dir(folder.path()).env_clear();
    if command.starts_with("context") {
        program.env("QUORATE_CLI_CONFIG", "input");
    }
    let output = program.output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    let code = output.status.code().unwrap_or_else(|| panic!("`{command}` was aborted: {err}"));
    assert!(err.len() < 10_000, "`{command}` wrote {} bytes of errors", err.len());
    (code, out, err)
}

fn line(value: &str) -> String {
    let fields = r#""time": "2027-01-01T00:00:00Z", "key": "k", "plan": "pro""#;
    format!("{{{fields}, \"x_forwarded_for\": [{value}], \"other\": {value}}}\n")
}

/// Returns JSON in strings in JSON. With its feature `raw_value`, serde_json 1.0.154 parsed each of those strings with a
/// fresh limit on the depth (RUSTSEC-2026-0650).
fn nested_raw_values() -> String {
    let mut nested = "1".to_owned();
    while nested.len() < 900_000 {
        let inner = format!("{}{nested}{}", "[".repeat(120), "]".repeat(120));
        let inner = inner.replace('\\', "\\u005c").replace('"', "\\u0022");
        nested = format!(r#"{{"$serde_json::private::RawValue":"{inner}"}}"#);
    }
    nested
}

/// Returns lines that each hold a hostile value.
fn hostile_lines() -> Vec<String> {
    let fields = Vec::from_iter((0..20_000).map(|number| format!("\"f{number}\":1"))).join(",");
    vec![
        // Twice this value would exceed the limit on a line's length.
        line("1").replace("[1]", &format!("[{}]", nested_raw_values())),
        line(&format!("{}{}", "[".repeat(100_000), "]".repeat(100_000))),
        line(&format!("{}1{}", r#"{"a":"#.repeat(50_000), "}".repeat(50_000))),
        line(&"[".repeat(400_000)),
        line(&format!("\"{}\"", "x".repeat(2 << 20))),
        line(&format!("{{\"{}\":{{{fields}}}}}", "n".repeat(200_000))),
    ]
}

#[test]
fn hostile_line_of_a_log_is_read_or_skipped() {
    for hostile in hostile_lines() {
        let (code, out, err) = run(LOG, &(line("1").repeat(30) + &hostile));
        assert_eq!(code, 0, "{err}");
        let requests = out.lines().count();
        assert!(requests == 31 || (requests == 30 && err.contains("skipped")), "{requests} requests: {err}");
    }
}

#[test]
fn hostile_json_is_an_error_in_a_trace_and_in_an_export() {
    for hostile in hostile_lines() {
        for command in ["backtest --policies p.toml --trace input", "credits reconcile input"] {
            let (code, _, err) = run(command, &hostile);
            assert!(code == 1 && err.contains("input"), "{command}: {code}, {err}");
        }
    }
}

#[test]
fn hostile_row_of_assignments_is_read_or_refused() {
    for hostile in hostile_lines() {
        for input in [format!("[{hostile}]"), hostile] {
            let (code, _, err) = run("backtest --policies p.toml --log good --key key --assignments input", &input);
            assert!(code == 0 || (code == 1 && err.contains("input")), "{code}, {err}");
        }
    }
}

#[test]
fn hostile_toml_is_an_error_in_a_policy_file_and_in_the_contexts() {
    // The parser limits the depth of keys and that of values separately, so this is nested thousands of times.
    let key = format!("{}a", "a.".repeat(78));
    let product = format!("[{key}]\n{key} = {}1{}", format!("{{{key} = ").repeat(78), "}".repeat(78));
    let deep = |open: &str, close: &str| format!("a = {}1{}", open.repeat(10_000), close.repeat(10_000));
    let path = "a.".repeat(20_000);
    let huge = format!("a = '{}'", "x".repeat(17 << 20));
    for input in [product, deep("[", "]"), deep("{a=", "}"), format!("{path}a = 1"), format!("[{path}a]"), huge] {
        for command in ["policy validate input", "context ls"] {
            let (code, _, err) = run(command, &input);
            assert!(matches!(code, 1 | 2) && err.contains("input"), "{command}: {code}, {err}");
        }
    }
}
