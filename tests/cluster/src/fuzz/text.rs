//! Fuzzes the text parsers: policy files, node settings and backtest traces. Every input goes to all three.
//!
//! Parsed policies must round-trip. Diagnostics must be bounded in number and length, and point to existing lines.

use quorate_cli::internals::{TraceEvent, trace_event};
use quorate_core::policy::file as policy_file;
use quorate_core::text::diagnostics;
use quorate_core::{AlgorithmDef, Cost, Micros, Mode, OnFull, OnUnavailable, PolicyDef, Rate, caps};
use quorate_node::internals::settings::{self, Sources};

use super::{MAX_DIAGNOSTIC_BYTES, Target};

pub(super) const TARGET: Target = Target { name: "text", run, seeds, load: None };

const FILE: &str = "a.toml";

fn run(bytes: &[u8]) {
    let Ok(text) = diagnostics::text(bytes) else { return };
    policies(text);
    let file = Some((FILE.to_owned(), text.to_owned()));
    if let Err(problems) = settings::load(&Sources { file, ..Sources::default() }) {
        assert!((1..=caps::REPORTED_ERRORS + 1).contains(&problems.0.len()));
        assert!(problems.0.iter().all(|problem| problem.to_string().len() < MAX_DIAGNOSTIC_BYTES), "{problems}");
    }
    text.lines().for_each(event);
}

fn policies(text: &str) {
    match policy_file::parse_file(text, FILE) {
        Ok(policy_file::PolicyFile { defs: policies, .. }) => {
            assert!(policies.len() <= caps::POLICIES);
            assert!(policies.iter().all(|policy| policy.validate().is_ok()), "parsed policies must be valid");
            let written = policy_file::write(&policies);
            assert_eq!(
                policy_file::parse_file(&written, FILE).map(|file| file.defs).as_ref(),
                Ok(&policies),
                "{written}"
            );
        }
        Err(problems) => {
            assert!((1..=caps::REPORTED_ERRORS + 1).contains(&problems.len()));
            let lines = text.lines().count() + 1;
            for problem in &problems {
                assert!((1..=lines).contains(&problem.line), "{problem} of {lines} lines");
                assert!(problem.message.len() < MAX_DIAGNOSTIC_BYTES, "{problem}");
            }
        }
    }
}

fn event(line: &str) {
    match trace_event(line) {
        Ok(TraceEvent { at, keys, policy }) => {
            assert!((0..=caps::LONGEST_US).contains(&at.0));
            if let Some(keys) = keys {
                assert!((1..=caps::LIMITS_PER_CHECK).contains(&keys.len()));
                assert!(keys.iter().all(|key| key.len() <= caps::KEY_BYTES));
            }
            if let Some(policy) = policy {
                assert_eq!(policy.validate_up_to(caps::EXACT_UNITS), Ok(()));
            }
        }
        Err(problem) => assert!(problem.len() < MAX_DIAGNOSTIC_BYTES, "{problem}"),
    }
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let window = Micros(60_000_000);
    let rate = Rate { units: 100, period: Micros(10_000_000) };
    let algorithms = [
        AlgorithmDef::FixedWindow { limit: 5, window },
        AlgorithmDef::SlidingLog { limit: 100, window },
        AlgorithmDef::SlidingCounter { limit: 7, window },
        AlgorithmDef::TokenBucket { capacity: 200, refill: rate },
        AlgorithmDef::LeakyBucket { queue: 9, rate },
    ];
    let all = algorithms.map(|algorithm| PolicyDef::new(algorithm.name(), algorithm));
    let mut set = all[3].clone();
    (set.mode, set.max_cost, set.on_full) = (Mode::Shadow, Cost::new(3), OnFull::Evict);
    set.on_unavailable = OnUnavailable::Local { share_ppm: Some(125_000) };
    set.description = "every \"field\"\u{1b}".into();
    let wrong =
        "[[policy]]\nname = \"a b\"\nalgorithm = \"fixed_windw\"\nlimit = -1\n[policies]\nx = [1.5, 2020-01-01]\n";
    let node = "data_dir = \"n1\"\nlisten = \"127.0.0.1:7600\"\n[log]\nsync = \"interval\"\nsegment_byts = 1\n";
    let trace = concat!(
        r#"{"at_us": 5, "policy": "a", "key": "k", "cost": 2, "max_delay_us": 9}"#,
        "\n",
        r#"{"at_us": 6, "limits": [{"policy": "a", "key": "k"}], "peek": true}"#,
        "\n",
        r#"{"at_us": 7, "refund": 0}"#,
        "\n",
        r#"{"at_us": 8, "apply": {"name": "a", "algorithm": "leaky_bucket", "queue": 9, "rate": "1/s", "share": 0.5}}"#,
    );
    let options = "[[policy]]\nname = \"a\"\nalgorithm = \"fixed_window\"\nlimit = 500\nwindow = \"1s\"\n\
                   escrow = \"2%\"\nlease = 20\n";
    let forfeit = concat!(
        r#"{"at_us": 5, "apply": {"name": "a", "algorithm": "sliding_log", "limit": 9, "window": "1s", "escrow": 2}}"#,
        "\n",
        r#"{"at_us": 6, "forfeit": true}"#,
    );
    let closing = options.replace("escrow = \"2%\"\nlease = 20", "record_usage = true\nfinal_after = \"1h\"");
    vec![
        ("options", options.as_bytes().to_vec()),
        ("closing", closing.into_bytes()),
        ("forfeit", forfeit.as_bytes().to_vec()),
        ("node", node.as_bytes().to_vec()),
        ("trace", trace.as_bytes().to_vec()),
        ("all", policy_file::write(&all).into_bytes()),
        ("set", policy_file::write(&[set]).into_bytes()),
        ("wrong", wrong.as_bytes().to_vec()),
    ]
}
