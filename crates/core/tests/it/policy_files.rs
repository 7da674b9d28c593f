//! Parsing of policy files. Each invalid `tests/policy_files/*.toml` has its expected errors in the `*.txt` beside it.
//!
//! To regenerate the expected errors, run `QUORATE_BLESS=1 cargo test -p quorate-core --test it policy_files::` and
//! review the diff before committing.

use std::fs;
use std::path::Path;

use proptest::prelude::*;
use quorate_core::policy::file;
use quorate_core::{AlgorithmDef, Cost, Micros, Mode, OnFull, OnUnavailable, PolicyDef, Rate, caps};

#[test]
fn errors_match_the_golden_files() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/policy_files");
    let mut seen = 0;
    for entry in fs::read_dir(&folder).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "toml") {
            continue;
        }
        seen += 1;
        let name = path.file_name().unwrap().to_str().unwrap();
        let problems = file::parse_file(&fs::read_to_string(&path).unwrap(), name).unwrap_err();
        let errors: String = problems.iter().map(|problem| format!("{problem}\n")).collect();
        let golden = path.with_extension("txt");
        if std::env::var_os("QUORATE_BLESS").is_some() {
            fs::write(&golden, &errors).unwrap();
        }
        assert_eq!(
            errors,
            fs::read_to_string(&golden).unwrap(),
            "errors for {name} differ; QUORATE_BLESS=1 regenerates the expected text"
        );
    }
    assert_eq!(seen, 3);
}

fn parse(text: &str, file_name: &str) -> Result<Vec<PolicyDef>, Vec<file::Problem>> {
    file::parse_file(text, file_name).map(|file| file.defs)
}

fn errors(text: &str) -> Vec<String> {
    parse(text, "p.toml").unwrap_err().iter().map(ToString::to_string).collect()
}

/// Returns a policy whose sixth line is `option`.
pub(crate) fn with_option(algorithm: &str, option: &str) -> String {
    let parameters = match algorithm {
        "token_bucket" => "capacity = 100\nrefill = \"1/s\"",
        "leaky_bucket" => "queue = 100\nrate = \"1/s\"",
        _ => "limit = 100\nwindow = \"1s\"",
    };
    format!("[[policy]]\nname = \"p\"\nalgorithm = \"{algorithm}\"\n{parameters}\n{option}")
}

#[test]
fn options_are_read_in_every_spelling_and_written_in_one() {
    for name in ["escrow", "lease"] {
        for (spellings, canonical) in [
            (&["20", "\"20\"", "20.0", "2e1"][..], Some("20")),
            (&["\"1k\"", "1_000"], Some("1000")),
            (&["\"1%\"", "\" 1 Percent \""], Some("\"1%\"")),
            (&["\"2.5 %\"", "\"2.50%\""], Some("\"2.5%\"")),
            (&["\"10.0001%\""], Some("\"10.0001%\"")),
            (&["\"100%\""], Some("\"100%\"")),
            (&["0", "\"0\"", "\"0%\""], None),
        ] {
            let canonical = canonical.map(|value| format!("{name} = {value}\n")).unwrap_or_default();
            for typed in spellings {
                let policies = parse(&with_option("token_bucket", &format!("{name} = {typed}")), "p").unwrap();
                assert_eq!(file::write(&policies), with_option("token_bucket", &canonical), "{typed}");
                assert_eq!(policies[0].options().next().is_none(), canonical.is_empty());
            }
        }
    }
}

#[test]
fn invalid_option_is_reported_with_its_line_and_a_remedy() {
    for (algorithm, option, expected) in [
        ("fixed_window", "escrow = \"0.5%\"", "escrow is \"0.5%\"; a percentage must be 1% to 100%"),
        ("fixed_window", "lease = \"101%\"", "a percentage must be 1% to 100%"),
        ("fixed_window", "escrow = \"-2%\"", "a percentage must be 1% to 100%"),
        ("fixed_window", "escrow = 0.02", "escrow is 0.02; write a part of the limit as a percentage: \"2%\""),
        ("fixed_window", "escrow = \"2,5%\"", "the decimal mark is a point; write \"2.5%\""),
        ("fixed_window", "escrow = \"2.00001%\"", "it has more than four decimals; write \"2%\""),
        ("fixed_window", "escrow = 2%", "write escrow = \"2%\""),
        ("fixed_window", "escrow = 2.5", "it has a fraction"),
        ("fixed_window", "escrow = -1", "expected a number of units such as 20, a percentage"),
        ("fixed_window", "escrow = true", "escrow is a boolean; expected a number of units"),
        ("fixed_window", "lease = \"1s\"", "expected a number of units"),
        ("fixed_window", "lease = 2e12", "lease is 2000000000000; it must be 0 to 1000000000000"),
        ("fixed_window", "escrw = 2", "did you mean escrow?"),
        ("leaky_bucket", "escrow = 2", "escrow does not work with a leaky_bucket; remove it, or use a token_bucket"),
        ("leaky_bucket", "lease = 2", "lease does not work with a leaky_bucket"),
        ("sliding_log", "lease = 2", "lease does not work with a sliding_log"),
    ] {
        let problems = parse(&with_option(algorithm, option), "p").unwrap_err();
        assert!(matches!(&problems[..], [one] if one.line == 6 && one.message.contains(expected)), "{problems:?}");
    }
    for (algorithm, options) in [
        ("sliding_log", "escrow = 500"),
        ("sliding_counter", "escrow = 1\nlease = 1"),
        ("leaky_bucket", "escrow = 0\nlease = 0"),
    ] {
        assert!(parse(&with_option(algorithm, options), "p").is_ok(), "{algorithm}");
    }
}

#[test]
fn too_many_policies_give_one_error_and_are_not_parsed() {
    let many = |count: usize| "[[policy]]\nlimit = -1\n".repeat(count);
    assert_eq!(errors(&many(caps::POLICIES + 1)), ["p.toml:1: the file has 4097 policies; the maximum is 4096"]);
    assert_eq!(errors(&many(caps::POLICIES)).len(), caps::REPORTED_ERRORS + 1);
}

#[test]
fn errors_are_deduplicated_and_capped() {
    let deep = errors(&"[".repeat(200_000));
    assert!((1..=2).contains(&deep.len()) && deep[0].starts_with("p.toml:1: invalid TOML: "), "{deep:?}");
    let wrong: Vec<String> = errors(&"[[policy]]\n".repeat(100));
    assert_eq!(wrong.len(), caps::REPORTED_ERRORS + 1);
    assert_eq!(wrong[2], "p.toml:2: the policy has no name");
    assert_eq!(wrong.last().unwrap(), "p.toml:26: and 150 more errors");
}

#[test]
fn parameters_are_checked_even_if_the_algorithm_is_unknown() {
    let text = "[[policy]]\nname = \"p\"\nalgorithm = \"gcra\"\nqueue = -1\nrate = \"fast\"\nwindow = 3\n";
    let allowed = "fixed_window, sliding_log, sliding_counter, token_bucket, leaky_bucket, concurrency";
    assert_eq!(
        errors(text),
        [
            format!("p.toml:3: policy \"p\": unknown algorithm \"gcra\"; expected one of {allowed}"),
            "p.toml:4: policy \"p\": queue is -1; expected a non-negative integer".to_owned(),
            "p.toml:5: policy \"p\": rate is \"fast\"; write a number per period, such as 100/s or 5/10m; the units of a period are us, ms, s, m, h, d and w".to_owned(),
            "p.toml:6: policy \"p\": window is 3; a unit is missing; write it in quotes with us, ms, s, m, h, d or w, such as \"60s\"".to_owned(),
        ]
    );
}

/// Returns a file with one policy named `p`, given its other fields separated by semicolons.
fn policy_with(fields: &str) -> String {
    format!("[[policy]]\nname = \"p\"\n{}\n", fields.replace("; ", "\n").replace('\'', "\""))
}

#[test]
fn ordinary_spellings_are_written_back_in_canonical_form() {
    for (typed, canonical) in [
        (
            "algorithm = 'Token-Bucket'; capacity = 3.0; refill = '0.5/s'; max_cost = '2'",
            "algorithm = 'token_bucket'; capacity = 3; refill = '1/2s'; max_cost = 2",
        ),
        (
            "algorithm = 'FIXED WINDOW'; limit = 1e3; window = '1h30m'; mode = 'Shadow'; on_unavailable = 'fail-open'",
            "algorithm = 'fixed_window'; limit = 1000; window = '90m'; mode = 'shadow'; on_unavailable = 'fail_open'",
        ),
        (
            "algorithm = 'sliding window log'; limit = '10,000'; window = '1w'; on_full = 'EVICT'",
            "algorithm = 'sliding_log'; limit = 10000; window = '7d'; on_full = 'evict'",
        ),
        (
            "algorithm = 'fixed_window'; limit = '1,000 requests'; window = 00:01:00",
            "algorithm = 'fixed_window'; limit = 1000; window = '1m'",
        ),
        (
            "algorithm = 'LeakyBucket'; queue = 0x10; rate = '6000r/m'; on_unavailable = 'local'; share = '25%'",
            "algorithm = 'leaky_bucket'; queue = 16; rate = '6000/m'; on_unavailable = 'local'; share = 0.25",
        ),
    ] {
        let policies = parse(&policy_with(typed), "p.toml").unwrap();
        assert_eq!(file::write(&policies), policy_with(canonical));
    }
}

#[test]
fn one_mistake_gives_one_error_with_its_remedy() {
    let window = "algorithm = 'fixed_window'; limit = 5; window = '1m'";
    let bucket = "algorithm = 'token_bucket'; capacity = 2000000; refill = '1/s'";
    let local = &format!("{window}; on_unavailable = 'local'; share = 0.5");
    for (fields, right, wrong, expected) in [
        (window, "limit", "limt", "unknown field \"limt\"; did you mean limit?"),
        (window, "window =", "WINDOW =", "unknown field \"WINDOW\"; did you mean window?"),
        (window, "algorithm", "algoritm", "unknown field \"algoritm\"; did you mean algorithm?"),
        (bucket, "refill", "rate", "rate belongs to leaky_bucket; a token_bucket takes capacity and refill"),
        (local, "on_unavailable", "on_unavailible", "did you mean on_unavailable?"),
        (local, "local", "lokal", "did you mean local?"),
        (window, "fixed_window", "sliding-window", "write sliding_log, which is exact, or sliding_counter"),
        (local, "on_unavailable = 'local'; share = 0.5", "mode = 'enabled'", "did you mean enforce?"),
        (local, "0.5", "'1/3'", "more than six decimals; write 0.333333"),
        (local, "0.5", "0.3333333333", "more than six decimals; write 0.333333"),
        (local, "0.5", "'0,5'", "the decimal mark is a point; write 0.5"),
        (local, "0.5", "'12,5%'", "the decimal mark is a point; write 0.125"),
        (bucket, "'1/s'", "0.5", "add a period and quotes, as in \"0.5/s\""),
        (bucket, "'1/s'", "-1", "add a period and quotes, as in \"100/s\""),
        (window, "5", "'5 dozen'", "expected a non-negative integer"),
        (window, "5", "2.50", "limit is 2.50; it has a fraction"),
        (window, "5", "1.0000000000000000001", "limit is 1.0000000000000000001; it has a fraction"),
        (window, "5", "10.000", "limit is 10.000; its point could mark a fraction or thousands; write 10 or 10000"),
        (window, "5", "'5/m'", "write only the number here; the period belongs in window"),
        (window, "5", "1e30", "limit is 1e30; it is too large"),
        (window, "5", "1,000", "; write limit = \"1,000\""),
        (window, "'1m'", "1 min", "; write window = \"1 min\""),
        (window, "1m", "1M", "window is \"1M\"; M could mean minutes or months"),
        (window, "1m", "1 month", "a month has no fixed length; write it in days, such as 30d"),
        (window, "1m", "forever", "the longest window, 366d"),
        (
            bucket,
            "1/s",
            "0/d",
            "a rate is at least 1 unit per period; every quota renews, and the slowest is a fixed_window with the longest window, 366d",
        ),
        (bucket, "1/s", "1/365d", "lower it or raise the rate, or use a fixed_window, whose longest window is 366d"),
    ] {
        let errors = errors(&policy_with(&fields.replace(right, wrong)));
        assert!(errors.len() == 1 && errors[0].contains(expected), "{wrong}: {errors:?}");
    }
}

#[test]
fn policy_with_too_many_fields_gives_one_error() {
    let fields: String = (0..10_000).map(|i| format!("f{i} = 1\n")).collect();
    assert_eq!(errors(&format!("[[policy]]\n{fields}")), ["p.toml:1: the policy has 10000 fields; the maximum is 64"]);
}

#[test]
fn control_characters_are_escaped_and_round_trip() {
    let mut policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) });
    policy.description = "\u{1b}]0;t\u{7} \"a\\b\" \u{9b}\u{202e}\u{e0041}\r\n\t'''é".into();
    let text = file::write(std::slice::from_ref(&policy));
    assert!(text.chars().all(|c| c == '\n' || c == 'é' || (' '..='~').contains(&c)), "{text}");
    assert_eq!(parse(&text, "p.toml"), Ok(vec![policy]), "{text}");
}

fn durations() -> impl Strategy<Value = Micros> {
    prop_oneof![
        (caps::SPAN_MIN_US..=caps::SPAN_MAX_US).prop_map(Micros),
        prop_oneof![Just("1ms"), Just("250ms"), Just("10s"), Just("5m"), Just("1h"), Just("1d"), Just("366d")]
            .prop_map(|text| Micros::parse(text).unwrap()),
    ]
}

fn algorithms() -> impl Strategy<Value = AlgorithmDef> {
    let rates = || (1..=caps::UNITS, durations()).prop_map(|(units, period)| Rate { units, period });
    prop_oneof![
        (0..=caps::UNITS, durations()).prop_map(|(limit, window)| AlgorithmDef::FixedWindow { limit, window }),
        (0..=caps::SLIDING_LOG_LIMIT, durations())
            .prop_map(|(limit, window)| AlgorithmDef::SlidingLog { limit, window }),
        (0..=caps::UNITS, durations()).prop_map(|(limit, window)| AlgorithmDef::SlidingCounter { limit, window }),
        (0..=caps::UNITS, rates()).prop_map(|(capacity, refill)| AlgorithmDef::TokenBucket { capacity, refill }),
        (0..=caps::UNITS, rates()).prop_map(|(queue, rate)| AlgorithmDef::LeakyBucket { queue, rate }),
    ]
}

pub(crate) fn policies() -> impl Strategy<Value = PolicyDef> {
    let modes = prop_oneof![Just(Mode::Enforce), Just(Mode::Shadow), Just(Mode::Disabled)];
    let unavailable = prop_oneof![
        Just(OnUnavailable::FailClosed),
        Just(OnUnavailable::FailOpen),
        prop::option::of(1..=1_000_000_u32).prop_map(|share_ppm| OnUnavailable::Local { share_ppm }),
    ];
    let rest =
        (prop::option::of(1..=caps::UNITS), prop_oneof![Just(OnFull::Refuse), Just(OnFull::Evict)], "\\PC{0,40}");
    ("[a-zA-Z0-9._/-]{1,30}", algorithms(), modes, unavailable, rest).prop_map(
        |(name, algorithm, mode, unavailable, rest)| {
            let mut policy = PolicyDef::new(name, algorithm);
            policy.mode = mode;
            policy.on_unavailable = unavailable;
            policy.max_cost = rest.0.and_then(Cost::new);
            policy.on_full = rest.1;
            policy.description = rest.2;
            policy
        },
    )
}

proptest! {
    #[test]
    fn policies_round_trip_through_toml(policies in prop::collection::vec(policies(), 0..5)) {
        let mut policies: Vec<PolicyDef> = policies.into_iter().filter(|policy| policy.validate().is_ok()).collect();
        policies.sort_by(|a, b| a.name.cmp(&b.name));
        policies.dedup_by(|a, b| a.name == b.name);
        let text = file::write(&policies);
        prop_assert_eq!(parse(&text, "p.toml"), Ok(policies), "{}", text);
    }

    #[test]
    fn arbitrary_text_never_panics_the_parser(text in "([\\[\\]=\"#.,\\-0-9a-z \n]|policy|name|limit|é){0,120}") {
        let _ = parse(&text, "p.toml");
    }
}
