//! Replays each trace in `tests/vectors/traces.tar.gz` and compares every result with the same line of its
//! `expect.jsonl`.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::backtest::run_with;

/// Unpacks the vectors into `root`, and returns their folders.
fn unpack(root: &Path) -> Vec<PathBuf> {
    let archive = fs::File::open(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/vectors/traces.tar.gz")).unwrap();
    tar::Archive::new(flate2::read::GzDecoder::new(archive)).unpack(root).unwrap();
    let mut folders: Vec<_> =
        fs::read_dir(root).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()).collect();
    folders.sort();
    folders
}

/// Fields that must be absent from a result if the expected result omits them. Other extra fields are ignored.
const STRICT_FIELDS: [&str; 4] = ["retry_after_us", "delay_us", "shadow_denied", "limits"];

/// Describes the first difference between `got` and `want`, or returns `None` if they match.
fn first_difference(got: &Value, want: &Value) -> Option<String> {
    match (got, want) {
        (Value::Object(got), Value::Object(want)) => {
            if let Some(extra) =
                STRICT_FIELDS.iter().find(|field| got.contains_key(**field) && !want.contains_key(**field))
            {
                return Some(format!("unexpected field {extra}"));
            }
            want.iter().find_map(|(name, want)| match got.get(name) {
                Some(got) => first_difference(got, want).map(|why| format!("{name}: {why}")),
                None => Some(format!("missing field {name}")),
            })
        }
        (Value::Array(got), Value::Array(want)) if got.len() == want.len() => got
            .iter()
            .zip(want)
            .enumerate()
            .find_map(|(i, (got, want))| first_difference(got, want).map(|why| format!("[{i}] {why}"))),
        _ => (got != want).then(|| format!("got {got}, expected {want}")),
    }
}

#[test]
fn every_trace_produces_the_expected_results() {
    let (root, mut lines) = (tempfile::tempdir().unwrap(), 0);
    for folder in unpack(root.path()) {
        let name = folder.file_name().unwrap().to_str().unwrap();
        let mut arguments = vec!["--policies", "policies.toml", "--trace", "trace.jsonl", "--output", "jsonl"];
        arguments.extend(name.starts_with("version-8-").then_some("--before-upgrade"));
        let (out, done) = run_with(&folder, &arguments);
        let got: Vec<Value> = out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let events = fs::read_to_string(folder.join("trace.jsonl")).unwrap();
        let expect = fs::read_to_string(folder.join("expect.jsonl")).unwrap();
        for (i, ((got, want), event)) in got.iter().zip(expect.lines()).zip(events.lines()).enumerate() {
            let why = first_difference(got, &serde_json::from_str(want).unwrap());
            assert!(why.is_none(), "{name} line {i}: {}\n  event {event}\n  got   {got}\n  want  {want}", why.unwrap());
            lines += 1;
        }
        assert!(done.is_ok(), "{name}: {}", done.unwrap_err());
        assert_eq!(got.len(), expect.lines().count(), "{name}: every event must produce a result");
    }
    assert!(lines >= 10775, "only {lines} lines were found");
}
