//! Fuzzes the reader of the nodes' logs in `credits recover`, with its collectors' prefixes and wrappers.
//!
//! The input is the log. Each change must be valid, a second copy of the log must add nothing, and the notes must be bounded.
//! The input also serves as a caller's text: as a key it must be read back exactly, and inside another line it is no change.

use quorate_cli::internals::{Found, changes};
use quorate_core::{CreditChange, caps};
use quorate_proto::v1::RestoreGap;
use serde_json::json;

use super::{MAX_DIAGNOSTIC_BYTES, Target, file_with};

pub(super) const TARGET: Target = Target { name: "credit_log", run, seeds, load: None };

const REQUESTS: &str = "quorate_node::services::keys::credit_log";
const EVENTS: &str = "quorate_node::services::keys::credit_log::events";
const TIME: &str = "2027-03-25T10:00:00.000251Z";
const TIME_US: i64 = 1_805_968_800_000_251;
const DAY_US: i64 = 86_400_000_000;

fn read(log: &[u8], copies: usize) -> Result<(Vec<Found>, Vec<String>), String> {
    let file = file_with(log);
    let gap = RestoreGap { backup_us: TIME_US - DAY_US, restore_us: TIME_US + DAY_US };
    changes(&vec![file.path().to_owned(); copies], gap)
}

/// Returns a node's line in each of its formats.
fn lines(target: &str, message: &str) -> [String; 2] {
    let object = json!({"timestamp": TIME, "level": "INFO", "message": message, "target": target});
    [format!("{TIME}  INFO {target}: {message}"), object.to_string()]
}

fn run(bytes: &[u8]) {
    match read(bytes, 1) {
        Ok((found, notes)) => {
            assert!(found.iter().all(|it| it.change.problem().is_none()), "{found:?}");
            assert!(notes.iter().all(|note| note.len() < MAX_DIAGNOSTIC_BYTES), "{notes:?}");
            assert_eq!(read(bytes, 2).map(|(found, _)| found), Ok(found));
        }
        Err(error) => assert!(error.len() < MAX_DIAGNOSTIC_BYTES, "{error}"),
    }
    let text = String::from_utf8_lossy(bytes);
    assert_key_is_read_back(&text[..text.floor_char_boundary(caps::KEY_BYTES)]);
    assert_quote_is_no_change(&text);
}

fn assert_key_is_read_back(key: &str) {
    let mut message = "acknowledged /v1/credits/add ".to_owned();
    for unit in json!({"policy": "w", "key": key, "id": "a", "units": 5}).to_string().encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ b' '..=b'~') => message.push(byte.into()),
            _ => message += &format!("\\u{unit:04x}"),
        }
    }
    for line in lines(REQUESTS, &message) {
        let (found, notes) = read(line.as_bytes(), 1).expect("a node's line is a log");
        let found = Vec::from_iter(found.into_iter().map(|it| (it.change, it.is_missing)));
        assert_eq!((found, notes), (vec![(CreditChange::add(key, "a", 5), true)], Vec::new()), "{line}");
    }
}

fn assert_quote_is_no_change(text: &str) {
    // A node escapes these.
    let text = text.replace(char::is_control, "");
    let log = lines("quorate_node::hot_keys", &format!("denied key={text}")).join("\n");
    let (found, _) = read(log.as_bytes(), 1).expect("a node's lines are a log");
    assert_eq!(found, [], "{log}");
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let add = r#"acknowledged /v1/credits/add {"expires":"2027-04-01T00:00:00Z","id":"a","key":"\u0930","policy":"w","units":5}"#;
    let [text, object] = lines(REQUESTS, add);
    let event = |action: &str, members: &str| {
        let [text, _] =
            lines(EVENTS, &format!(r#"{action} {{"at_us":{TIME_US},"key_hash":"0a","policy":"w"{members}}}"#));
        text
    };
    let (start, end) = text.split_at(50);
    let docker = |log: &str| json!({"log": log, "stream": "stderr", "time": TIME});
    let seeds = [
        ("text", text.clone()),
        ("json", format!("node-1  | {object}")),
        ("syslog", format!("Mar 25 10:00:00 a quorated[812]: #033[2m{}", text.replace("  INFO", "#033[0m  INFO"))),
        ("journal", json!({"__CURSOR": "s=1", "MESSAGE": text.as_bytes()}).to_string()),
        ("docker", format!("{}\n{}", docker(start), docker(&format!("{end}\n")))),
        ("cri", format!("{TIME} stderr P {start}\n{TIME} stderr F {end}")),
        ("twins", format!("{}\n{text}", event("add", r#","id":"a","key":"\u0930","repeat":true,"units":5"#))),
        ("erased", format!("{}\n{}", event("void", r#","id":"a","key":"k","units":2"#), event("erase", ""))),
    ];
    let seed = |(name, log): (&'static str, String)| {
        assert_eq!(read(log.as_bytes(), 1).map(|(found, notes)| (found.len(), notes)), Ok((1, Vec::new())), "{name}");
        (name, log.into_bytes())
    };
    seeds.into_iter().map(seed).collect()
}
