//! Fuzzes the reader of kept exports in `credits reconcile`.
//!
//! The input is the file. A second copy of it must change no sum, and an error must be bounded. The input also serves as a
//! key and a lot's ID, which must name the same things in CSV and in JSON.

use quorate_cli::internals::{export, sums};
use quorate_core::caps;
use quorate_proto::v1;
use serde_json::{Value, json};

use super::{MAX_DIAGNOSTIC_BYTES, Target, file_with};

pub(super) const TARGET: Target = Target { name: "export", run, seeds, load: None };

const DAY_US: i64 = 86_400_000_000;

fn read(files: &[&[u8]]) -> Result<Vec<Value>, String> {
    let files = Vec::from_iter(files.iter().map(|bytes| file_with(bytes)));
    sums(&Vec::from_iter(files.iter().map(|file| file.path()))).map_err(|error| error.to_string())
}

/// Returns the exports of a key that has spent 5 of a lot's 9 units.
fn exports(key: &str, id: &str, day: i64) -> [String; 2] {
    let lot = v1::CreditLot { id: id.into(), units: 9, left: 4, added_at_us: Some(0), ..Default::default() };
    let total = v1::WindowUsage { end_us: DAY_US, used: 7, from_credits: Some(5), ended: true, ..Default::default() };
    let credits = Some(v1::KeyCredits { key: key.into(), balance: 4, lots: vec![lot] });
    let books = v1::KeyBooks { credits, at_us: day * DAY_US, totals: vec![total], ..Default::default() };
    export("p", books).expect("the books can be written")
}

fn run(bytes: &[u8]) {
    match read(&[bytes]) {
        Ok(sums) => assert_eq!(read(&[bytes, bytes]), Ok(sums)),
        Err(error) => assert!(error.len() < MAX_DIAGNOSTIC_BYTES, "{error}"),
    }
    let text = String::from_utf8_lossy(bytes);
    let [key, id] = [caps::KEY_BYTES, caps::LOT_ID_BYTES].map(|max| &text[..text.floor_char_boundary(max)]);
    let [csv, jsonl] = exports(key, id, 2);
    let sums = read(&[csv.as_bytes(), jsonl.as_bytes()]).unwrap_or_else(|error| panic!("{error}\n{csv}{jsonl}"));
    let sums = Vec::from_iter(sums.iter().map(|it| json!([it["key"], it["units"], it["difference"], it["unseen"]])));
    assert_eq!(sums, [json!([key, 9, 0, 0])], "{csv}{jsonl}");
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let [csv, jsonl] = exports("=a,\"b\"\n", "007", 2);
    let [later_csv, later_jsonl] = exports("=a,\"b\"\n", "007", 50);
    let [plain, _] = exports("müller", "pack", 2);
    let seeds = [
        ("json", format!("{{\"rows\":[{}]}}\n", jsonl.trim_end().replace('\n', ","))),
        ("csv", csv + &later_csv),
        ("jsonl", jsonl + &later_jsonl),
        ("spreadsheet", format!("\u{feff}{plain}").replace(',', ";").replace('\n', "\r\n").replace("false", "FALSE")),
    ];
    let seed = |(name, file): (&'static str, String)| {
        assert_eq!(read(&[file.as_bytes()]).map(|sums| sums.len()), Ok(1), "{name}");
        (name, file.into_bytes())
    };
    seeds.into_iter().map(seed).collect()
}
