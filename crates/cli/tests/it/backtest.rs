//! Tests of the input forms, errors, warnings and summary of `quorate backtest`.

use std::fs;
use std::path::Path;
use std::process::Command;

const POLICIES: &str = r#"
[[policy]]
name = "user"
algorithm = "fixed_window"
limit = 2
window = "1s"
max_cost = 10

[[policy]]
name = "tenant"
algorithm = "fixed_window"
limit = 3
window = "1s"
"#;

/// Runs a backtest on temporary files. Returns its output and its error message, if any.
fn backtest(policies: &str, trace: &[u8], output: &str) -> (String, Option<String>) {
    let (out, done) = run(policies, trace, output);
    (out, done.err())
}

/// Like [`backtest`], but also returns the warnings.
fn run(policies: &str, trace: &[u8], output: &str) -> (String, Result<Vec<String>, String>) {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("p.toml"), policies).unwrap();
    fs::write(folder.path().join("t.jsonl"), trace).unwrap();
    run_in(folder.path(), "p.toml", "t.jsonl", output)
}

/// Runs a backtest on files in `folder`. Returns its output, and its warnings or its error message.
pub(crate) fn run_in(
    folder: &Path,
    policies: &str,
    trace: &str,
    output: &str,
) -> (String, Result<Vec<String>, String>) {
    run_with(folder, &["--policies", policies, "--trace", trace, "--output", output])
}

/// Like [`run_in`], with any arguments.
pub(crate) fn run_with(folder: &Path, arguments: &[&str]) -> (String, Result<Vec<String>, String>) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let done = command.arg("backtest").args(arguments).current_dir(folder).env_clear().output().unwrap();
    let [out, err] = [done.stdout, done.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    let lines = |prefix| Vec::from_iter(err.lines().map(|line| line.strip_prefix(prefix).expect(&err).to_owned()));
    (out, if done.status.success() { Ok(lines("quorate: warning: ")) } else { Err(lines("quorate: ").join("\n")) })
}

/// Returns a trace with one check of the policy `user` at each of `times`.
fn checks_at(times: &[i64]) -> Vec<u8> {
    times
        .iter()
        .flat_map(|at| format!("{{\"at_us\": {at}, \"policy\": \"user\", \"key\": \"k\"}}\n").into_bytes())
        .collect()
}

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

#[test]
fn invalid_line_is_reported_with_file_and_line_after_earlier_results() {
    let good = r#"{"at_us": 0, "policy": "user", "key": "k"}"#;
    let twice = r#"{"at_us": 0, "limits": [{"policy": "tenant", "key": "k", "cost": 1000000000000}, {"policy": "tenant", "key": "k"}]}"#;
    for (bad, expected) in [
        ("{", "t.jsonl:2: invalid JSON: EOF while parsing an object (column 1)"),
        (
            r#"{"at_us": 0, "policy": "usr", "key": "k"}"#,
            "t.jsonl:2: unknown policy \"usr\"; known policies: user, tenant",
        ),
        (
            r#"{"at_us": 0, "refund": 1}"#,
            "t.jsonl:2: refund must refer to an earlier line, but line 1 refers to line 1 (counting from 0)",
        ),
        (
            r#"{"at_us": 0, "apply": {"name": "user", "algorithm": "fixed_window", "limit": 1}}"#,
            "t.jsonl:2: apply: the policy has no window",
        ),
        (twice, "t.jsonl:2: the check repeats a limit, and its costs add up to more than 1000000000000"),
    ] {
        let (out, error) = backtest(POLICIES, format!("{good}\n{bad}\n{good}\n").as_bytes(), "jsonl");
        let error = error.unwrap();
        assert!(error.starts_with(expected), "{bad}: {error}");
        assert_eq!(out.lines().count(), 1, "{bad}");
    }
    let (_, error) = backtest(POLICIES, b"{\"at_us\": 0, \"policy\": \"\xff\"}\n", "jsonl");
    assert!(
        error.unwrap().starts_with("t.jsonl:1: the line has bytes that are invalid in its encoding; save the file")
    );
    let (_, error) = backtest("# a\n# b\n", b"{\"at_us\": 0}\n", "jsonl");
    assert!(error.unwrap().starts_with("t.jsonl:1: the check has no policy"));
    let (_, error) = backtest(POLICIES, &vec![b' '; 2 << 20], "jsonl");
    assert_eq!(error.unwrap(), "t.jsonl:1: the line is longer than 1048576 bytes");
}

#[test]
fn blank_lines_and_missing_final_newline_are_accepted() {
    let trace = b"{\"at_us\": 0, \"policy\": \"user\", \"key\": \"k\"}\n\n{\"at_us\": 0, \"refund\": 0}";
    let (out, error) = backtest(POLICIES, trace, "jsonl");
    assert_eq!((out.lines().count(), error), (2, None));
}

#[test]
fn trace_without_events_produces_a_warning() {
    for trace in ["", "\u{feff}\r\n"] {
        let warnings = run(POLICIES, trace.as_bytes(), "json").1.unwrap();
        assert_eq!(warnings, ["the trace has no events, so every total is 0"]);
    }
}

#[test]
fn charge_is_refunded_only_once() {
    let check = |key: &str| format!(r#"{{"at_us": 0, "policy": "user", "key": "{key}", "cost": 2}}"#);
    let refund = |line: usize| format!(r#"{{"at_us": 0, "refund": {line}}}"#);
    // One granted and one denied check, then refunds of both. Afterward the key allows one more charge, not two.
    let trace = [check("k"), check("k"), refund(0), refund(0), refund(1), check("k"), check("k"), refund(0)];
    let (out, error) = backtest(POLICIES, trace.join("\n").as_bytes(), "jsonl");
    assert_eq!(error, None);
    let results: Vec<serde_json::Value> = out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let refunds: Vec<_> = [2, 3, 4, 7].map(|line: usize| results[line]["refunded"].as_bool().unwrap()).to_vec();
    assert_eq!(refunds, [true, false, true, false], "{out}");
    let allowed: Vec<_> = [0, 1, 5, 6].map(|line: usize| results[line]["allowed"].as_bool().unwrap()).to_vec();
    assert_eq!(allowed, [true, false, true, false], "{out}");
}

#[test]
fn duplicate_field_is_reported_with_its_line() {
    let trace = b"{\"at_us\": 0, \"policy\": \"user\", \"key\": \"a\"}\n{\"at_us\": 0, \"policy\": \"user\", \"key\": \"a\", \"key\": \"b\"}\n";
    let (out, error) = backtest(POLICIES, trace, "jsonl");
    assert_eq!((out.lines().count(), error.unwrap().as_str()), (1, "t.jsonl:2: duplicate field \"key\" (column 48)"));
}

#[test]
fn non_utf8_policy_file_is_reported_with_its_line() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("p.toml"), b"[[policy]]\nname = \"\xe9\"\n").unwrap();
    let error = run_in(folder.path(), "p.toml", "t", "jsonl").1.unwrap_err();
    assert!(
        error.ends_with("p.toml:2: byte 9 of the line is 0xe9, which is not UTF-8; save the file as UTF-8"),
        "{error}"
    );
}

#[test]
fn control_characters_in_keys_are_escaped() {
    let trace = [r#"{"at_us": 0, "policy": "user", "key": "\u001b[2J", "cost": 9}"#; 1];
    let (table, error) = backtest(POLICIES, trace[0].as_bytes(), "table");
    assert!(error.is_none() && table.contains("\"\\u001b[2J\" 1") && !table.contains('\u{1b}'), "{table}");
}

#[test]
fn changing_the_algorithm_produces_a_warning() {
    let apply = |rest: &str| format!(r#"{{"at_us": 0, "apply": {{"name": "user", {rest}}}}}"#);
    let same = apply(r#""algorithm": "fixed_window", "limit": 1, "window": "1s""#);
    let other = apply(r#""algorithm": "sliding_log", "limit": 1, "window": "1s""#);
    let (out, error) = backtest(POLICIES, format!("{same}\n{other}\n").as_bytes(), "jsonl");
    assert_eq!(error, None);
    let lines: Vec<&str> = out.lines().collect();
    assert_eq!(lines[0], r#"{"applied":true}"#);
    assert!(lines[1].contains("fixed_window to sliding_log: all of its keys are reset"), "{out}");
}

#[test]
fn all_policy_errors_are_reported_together() {
    let (_, error) = backtest("[[policy]]\nname = \"p\"\nalgorithm = \"fixed\"\n[[policy]]\n", b"", "table");
    let error = error.unwrap();
    assert_eq!(error.lines().count(), 3, "{error}");
    assert!(error.lines().all(|line| line.starts_with("p.toml:")), "{error}");
}

#[test]
fn missing_file_is_named_in_the_error() {
    let golden = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden"));
    let error = run_in(golden, "/nowhere/p.toml", "/nowhere/t.jsonl", "json").1.unwrap_err();
    assert!(error.to_string().starts_with("/nowhere/p.toml cannot be read: "), "{error}");
    let error = run_in(golden, "one.toml", "/no\nwhere\u{1b}", "json").1.unwrap_err();
    assert!(error.to_string().starts_with("/no\\nwhere\\u001b cannot be read: "), "{error}");
}

#[test]
fn summary_counts_denials_by_policy_and_key() {
    let check = |key: &str| {
        format!(
            r#"{{"at_us": 0, "limits": [{{"policy": "user", "key": "{key}"}}, {{"policy": "tenant", "key": "t"}}]}}"#
        )
    };
    let trace: Vec<String> = ["a", "a", "a", "a", "b", "b"].iter().map(|key| check(key)).collect();
    let (out, error) = backtest(POLICIES, trace.join("\n").as_bytes(), "json");
    assert_eq!(error, None);
    let summary: serde_json::Value = serde_json::from_str(&out).unwrap();
    let user = serde_json::json!({
        "policy": "user", "mode": "enforce", "asked": 6, "granted": 3, "denied": 2, "denied_elsewhere": 1,
        "keys_denied": 1, "most_denied": [{"key": "a", "denied": 2}],
    });
    let tenant = serde_json::json!({
        "policy": "tenant", "mode": "enforce", "asked": 6, "granted": 3, "denied": 1, "denied_elsewhere": 2,
        "keys_denied": 1, "most_denied": [{"key": "t", "denied": 1}],
    });
    assert_eq!(summary, serde_json::json!({ "policies": [user, tenant] }));
    let (table, _) = backtest(POLICIES, trace.join("\n").as_bytes(), "table");
    assert!(table.contains("denied elsewhere") && table.contains("\"a\" 2"), "{table}");
}

#[test]
fn encodings_and_line_endings_give_the_same_results() {
    // U+010A and U+0A01 have the byte of a line feed in UTF-16. The refund's line number counts the blank line.
    let check = "{\"at_us\": 0, \"policy\": \"user\", \"key\": \"\u{10a}\u{a01}\u{1f511}\"}";
    let plain = format!("\n{check}\n{{\"at_us\": 0, \"refund\": 1}}\n{check}");
    let granted = "{\"policy\":\"user\",\"key\":\"\u{10a}\u{a01}\u{1f511}\",\"allowed\":true,\"limit\":2,\"remaining\":1,\
                   \"used\":1,\"reset_after_us\":1000000}";
    let expected = format!("{granted}\n{{\"refunded\":true}}\n{granted}\n");
    let windows = format!("\u{feff}{}\r\n \t\r\n", plain.replace('\n', "\r\n"));
    let concatenated = plain.replace("\n{", "\n\u{feff}{");
    for text in [plain, windows, concatenated] {
        let marked = format!("\u{feff}{}", text.trim_start_matches('\u{feff}'));
        for trace in [text.into_bytes(), utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes)] {
            assert_eq!(run(POLICIES, &trace, "jsonl"), (expected.clone(), Ok(Vec::new())), "{trace:?}");
        }
    }
}

#[test]
fn file_that_is_not_text_is_rejected_with_the_cause() {
    let long = utf16(&format!("\u{feff}{}", " ".repeat(1 << 20)), u16::to_le_bytes);
    let invalid = |line| {
        format!(
            "t.jsonl:{line}: the line has bytes that are invalid in its encoding; save the file as UTF-8, or name its \
             encoding, as with --encoding windows-1252"
        )
    };
    for (trace, expected) in [
        (
            &b"PK\x03\x04"[..],
            "t.jsonl cannot be read: it is a zip archive or a spreadsheet's workbook; unpack it, or save it as CSV",
        ),
        (b"{\0}\0", "t.jsonl cannot be read: it looks like UTF-16 without a byte-order mark; save it as UTF-8"),
        (b"\n\n{\"key\": \"\xe9\"}", &invalid(3)),
        (b"\xff\xfe\n\0{", &invalid(2)),
        (b"\xff\xfe\0\xd8\n\0", &invalid(1)),
        (&long, "t.jsonl:1: the line is longer than 1048576 bytes"),
    ] {
        assert_eq!(backtest(POLICIES, trace, "table").1.as_deref(), Some(expected));
    }
}

#[test]
fn exported_numbers_and_nulls_are_read_like_plain_ones() {
    let expected =
        r#"{"policy":"user","key":"7","allowed":true,"limit":2,"remaining":0,"used":2,"reset_after_us":749999}"#;
    for fields in [
        r#""at_us": 1772452800250001, "key": "7", "cost": 2"#,
        r#""at_us": 1772452800250001.0, "key": 7, "cost": 2.0"#,
        r#""at_us": 1.772452800250001e15, "key": "7", "cost": 2e0"#,
        r#""at_us": 1772452800250000.8, "key": "7", "cost": 2"#,
        r#""at_us": "1772452800250001", "key": "7", "cost": "2", "peek": null, "refund": null"#,
    ] {
        let (out, error) = backtest(POLICIES, format!(r#"{{"policy": "user", {fields}}}"#).as_bytes(), "jsonl");
        assert_eq!((out.trim_end(), error), (expected, None), "{fields}");
    }
}

#[test]
fn check_above_max_cost_is_counted_as_refused_and_charges_nothing() {
    let trace = [
        r#"{"at_us": 0, "policy": "user", "key": "k"}"#,
        r#"{"at_us": 0, "policy": "user", "key": "k", "cost": 11}"#,
        r#"{"at_us": 0, "limits": [{"policy": "tenant", "key": "t"}, {"policy": "user", "key": "k", "cost": 11}]}"#,
        r#"{"at_us": 0, "policy": "user", "key": "k", "cost": 11, "peek": true}"#,
        r#"{"at_us": 0, "policy": "user", "key": "k"}"#,
    ];
    let output = |format| backtest(POLICIES, trace.join("\n").as_bytes(), format).0;
    let results = output("jsonl");
    let lines: Vec<&str> = results.lines().collect();
    assert_eq!(lines[1], r#"{"policy":"user","key":"k","allowed":false,"refused":"cost_above_max"}"#);
    assert_eq!((lines[2], lines.len()), (r#"{"allowed":false,"refused":"cost_above_max"}"#, 5));
    let summary = output("json");
    let user = r#""asked":4,"granted":2,"denied":0,"refused":2,"denied_elsewhere":0,"#;
    let tenant = r#""asked":1,"granted":0,"denied":0,"denied_elsewhere":1,"#;
    assert!(summary.contains(user) && summary.contains(tenant), "{summary}");
    let table = output("table").split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(table.contains("denied refused denied elsewhere") && table.contains("user enforce 4 2 0 2 0 0"), "{table}");
}

#[test]
fn times_in_another_unit_show_in_the_summary_and_produce_a_warning() {
    const SECONDS: i64 = 1_772_452_800;
    let replayed = |per_second: i64| {
        let (table, done) = run(POLICIES, &checks_at(&[SECONDS, SECONDS + 60].map(|s| s * per_second)), "table");
        (table.lines().last().unwrap().to_owned(), done.unwrap())
    };
    let right = "2 events in 1m, from 2026-03-02 12:00:00 UTC to 2026-03-02 12:01:00 UTC";
    assert_eq!(replayed(1_000_000), (right.to_owned(), Vec::new()));
    assert!(replayed(1_000).0.starts_with("2 events in 60ms, from 1970-01-21 12:20:52.800000 UTC to "));
    for (per_second, expected) in [
        (1, "are seconds, the results are wrong: multiply them by 1,000,000"),
        (1_000, "are milliseconds, the results are wrong: multiply them by 1,000"),
        (1_000_000_000, "are nanoseconds, the results are wrong: divide them by 1,000"),
    ] {
        let warnings = replayed(per_second).1;
        assert!(warnings.len() == 1 && warnings[0].ends_with(expected), "{warnings:?}");
    }
    let from_zero = checks_at(&[0, SECONDS, SECONDS * 1_000]);
    assert_eq!(run(POLICIES, &from_zero, "table").1, Ok(Vec::new()));
}

#[test]
fn lines_out_of_order_keep_their_order_and_produce_a_warning() {
    let replayed = |seconds: [i64; 4]| run(POLICIES, &checks_at(&seconds.map(|s| s * 1_000_000)), "json");
    let (summary, warnings) = replayed([12, 50, 23, 35]);
    assert!(summary.contains(r#""granted":3,"denied":1,"#), "{summary}");
    let warnings = warnings.unwrap();
    let expected = "2 of 4 lines go back in time, by up to 27s (first: line 3);";
    assert!(warnings.len() == 1 && warnings[0].starts_with(expected), "{warnings:?}");
    assert!(replayed([50, 35, 23, 12]).1.unwrap()[0].starts_with("3 of 4 lines go back in time, by up to 38s"));
    assert_eq!(replayed([12, 23, 23, 50]).1, Ok(Vec::new()));
}

#[test]
fn raised_capacity_leaves_used_buckets_at_their_level_and_produces_a_warning() {
    let policies = "[[policy]]\nname = \"p\"\nalgorithm = \"token_bucket\"\ncapacity = 100\nrefill = \"100/d\"\n";
    let trace = [
        r#"{"at_us": 0, "policy": "p", "key": "used"}"#,
        r#"{"at_us": 1, "apply": {"name": "p", "algorithm": "token_bucket", "capacity": 1000, "refill": "100/d"}}"#,
        r#"{"at_us": 2, "policy": "p", "key": "used", "cost": 0}"#,
        r#"{"at_us": 2, "policy": "p", "key": "unused", "cost": 0}"#,
    ];
    let (out, warnings) = run(policies, trace.join("\n").as_bytes(), "jsonl");
    let lines: Vec<&str> = out.lines().collect();
    assert_eq!(lines[1], r#"{"applied":true}"#);
    assert!(lines[2].contains(r#""remaining":99,"#) && lines[3].contains(r#""remaining":1000,"#), "{out}");
    assert!(warnings.unwrap()[0].starts_with("line 2: the capacity of policy p rises from 100 to 1,000, but"));
}

#[test]
fn summary_counts_forfeits() {
    let trace = b"{\"at_us\": 0, \"forfeit\": true}\n{\"at_us\": 0, \"forfeit\": true}\n";
    assert!(backtest(POLICIES, trace, "table").0.ends_with(" UTC, with 2 forfeits\n"));
    assert!(backtest(POLICIES, trace, "json").0.ends_with("],\"forfeits\":2}\n"));
}

#[test]
fn overrides_of_the_policy_file_apply_until_they_end() {
    let overrides = "[[override]]\npolicy = 'user'\nkey = 'k'\nunlimited = true\nuntil = 1970-01-01T00:00:01Z\n";
    let trace = checks_at(&[0, 0, 0, 1_000_000, 1_000_000, 1_000_000]);
    let (summary, _) = backtest(&format!("{POLICIES}{overrides}"), &trace, "json");
    assert!(summary.contains(r#""asked":6,"granted":5,"denied":1,"#), "{summary}");
    let (_, error) = backtest(&format!("{POLICIES}{}", overrides.replace("user", "usr")), &trace, "json");
    assert_eq!(error.unwrap(), "p.toml:14: unknown policy \"usr\"; known policies: user, tenant");
}

#[test]
fn event_that_its_policy_does_not_support_is_reported_with_its_line() {
    for (event, expected) in [
        (r#""policy": "user", "key": "k", "limit": 5"#, "caller_limit"),
        (r#""override": {"policy": "user", "key": "k", "capacity": 5}"#, "has no capacity to override"),
        (r#""adjust": {"policy": "usr", "key": "k", "units": -5}"#, "unknown policy \"usr\""),
        (r#""renew": 0"#, "renew must refer to an earlier line"),
    ] {
        let error = backtest(POLICIES, format!("{{\"at_us\": 0, {event}}}").as_bytes(), "jsonl").1.unwrap();
        assert!(error.starts_with("t.jsonl:1: ") && error.contains(expected), "{event}: {error}");
    }
}
