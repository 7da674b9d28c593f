//! Fuzzes the reader of assignments: tables and JSON as spreadsheets, database shells and programs save them.
//!
//! The first byte chooses the flags, and the rest is the file. Keys must be valid and distinct, an error must be bounded
//! and escaped, and the assignments must stay the same if they are saved in another format.

use std::collections::BTreeSet;

use quorate_cli::internals::assignments;
use quorate_core::{Assignment, caps};
use serde_json::json;

use super::{MAX_DIAGNOSTIC_BYTES, Target, file_with};

pub(super) const TARGET: Target = Target { name: "table", run, seeds, load: None };

const PLANS: [&str; 2] = ["free", "pro"];
const FLAGS: [&str; 8] = [
    "",
    "--key=id --plan=tier --anchor=since",
    "--where=status=active,trialing",
    "--scheduled --date-order=dmy",
    "--time-unit=spreadsheet",
    "--trim-keys --encoding=windows-1252",
    "--no-anchor --no-scheduled",
    "--date-order=mdy",
];
/// An error lists 50 rows, the number of the others, and the total.
const MAX_ERROR_LINES: usize = 52;
/// A line may list 40 names of 80 characters, whose escapes take up to 10 bytes each.
const MAX_ERROR_LINE_BYTES: usize = MAX_DIAGNOSTIC_BYTES + 40 * 80 * 10;

fn flags(choice: u8) -> &'static str {
    FLAGS[usize::from(choice) % FLAGS.len()]
}

fn read(flags: &str, file: &[u8]) -> Result<Vec<Assignment>, String> {
    assignments(file_with(file).path(), flags, &PLANS.map(String::from)).map_err(|error| error.to_string())
}

fn run(bytes: &[u8]) {
    let Some((choice, file)) = bytes.split_first() else { return };
    match read(flags(*choice), file) {
        Ok(rows) => {
            assert_valid(&rows);
            assert_json_round_trip(&rows);
            assert_table_round_trip(rows, file.len());
        }
        Err(error) => {
            assert!((1..=MAX_ERROR_LINES).contains(&error.lines().count()), "{error}");
            assert!(error.lines().all(|line| line.len() < MAX_ERROR_LINE_BYTES), "{error}");
            assert!(!error.contains(['\0', '\r', '\x1b']), "{error:?}");
        }
    }
}

fn assert_valid(rows: &[Assignment]) {
    assert!(!rows.is_empty(), "a file without assignments is an error");
    let mut keys = BTreeSet::new();
    for row in rows {
        assert!((1..=caps::KEY_BYTES).contains(&row.key.len()), "{row:?}");
        assert!(PLANS.contains(&&*row.plan), "{row:?}");
        assert!(keys.insert(&row.key), "the key of {row:?} appears twice");
    }
}

fn anchor_text(row: &Assignment) -> String {
    row.anchor.map(|anchor| anchor.to_string()).unwrap_or_default()
}

fn assert_json_round_trip(rows: &[Assignment]) {
    let object =
        |row: &Assignment| json!({ "key": &*row.key, "plan": &*row.plan, "anchor": anchor_text(row) }).to_string();
    let objects: Vec<String> = rows.iter().map(object).collect();
    for text in [objects.join("\n"), format!("[{}]", objects.join(","))] {
        assert_eq!(read("", text.as_bytes()), Ok(rows.to_vec()), "{text}");
    }
}

/// Saves `rows` as a table and reads it again. `dialect` chooses the delimiter, the line ending and the encoding.
fn assert_table_round_trip(mut rows: Vec<Assignment>, dialect: usize) {
    // Quotes alone do not preserve these keys: an export guards them with an apostrophe.
    rows.retain(|row| !(row.key.starts_with('\'') || row.key.contains("E+") || row.key.contains(char::is_control)));
    // In UTF-16, the replacement character counts as an invalid byte.
    rows.retain(|row| !row.key.contains(char::REPLACEMENT_CHARACTER));
    if rows.is_empty() {
        return;
    }
    let delimiter = [",", ";", "\t", "|"][dialect % 4];
    let mut lines = vec![["\u{feff}key", "plan", "anchor"].join(delimiter)];
    for row in &rows {
        let key = format!("\"{}\"", row.key.replace('"', "\"\""));
        lines.push([key, row.plan.to_string(), anchor_text(row)].join(delimiter));
    }
    let text = lines.join(["\n", "\r\n", "\r"][dialect % 3]);
    let file = if dialect.is_multiple_of(5) { utf16(&text) } else { text.as_bytes().to_vec() };
    assert_eq!(read("", &file), Ok(rows), "{text:?}");
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let tabs = utf16("\u{feff}key\tplan\tanchor\r\nmüller\tpro\t2026-03-15\r\n'007\tfree\t\r\n");
    let seeds: [(&'static str, u8, &[u8]); 13] = [
        ("csv", 0, b"\xef\xbb\xbfkey,plan,anchor\r\na,pro,2026-03-15\r\n007,free\r\n,,\r\n007,free,"),
        (
            "titled",
            5,
            b"sep=;\rCustomers;;\r\rName;Plan;Key ; Anchor\r\"a;b\";pro;m\xfcller;2026-03-15 00:00\r;free;7;\r",
        ),
        ("utf-16", 0, &tabs),
        ("psql", 0, b" key | plan | Anchor (UTC)\n---+---+---\n a | pro | 15.3.2026\n 007 | free |\n(2 rows)"),
        ("quoted", 5, b"key,plan,anchor,address\n\" a\",pro,20260315,\"\"\"M\"\"\n\nRoad 1, 2, a, b\"\n007,free\n"),
        ("guessed", 7, b"key,plan,billing_cycle_anchor,note\na,pro,3/15/26,x\n007,free,NULL,\n"),
        ("renamed", 1, b"id,tier,since\na,pro,1772445600\nb,free,2026-03-15T10:00:00+01:00\n"),
        ("filtered", 2, b"key,plan,status\na,pro,active\nb,pro,canceled\nc,free,trialing\n"),
        ("canceled", 3, b"key,plan,scheduled_at\na,pro,2030-01-01T00:00:00Z\nb,free,\n"),
        ("serial", 4, b"key,plan,anchor\na,pro,46096.5\nb,free,\n"),
        (
            "scheduled",
            0,
            b"key,plan,scheduled_at,scheduled_plan,scheduled_anchor,scheduled_end_period\n\
              a,pro,2030-01-01T00:00:00Z,free,2026-03-15,true\nb,free,,,,\n",
        ),
        ("lines", 0, b"{\"key\":\"a\",\"plan\":\"pro\",\"anchor\":\"2026-03-15\"}\n{\"key\":7,\"plan\":\"free\"}\n"),
        ("members", 0, br#"{"members":[{"key":"a","plan":"pro","anchor":null},{"key":"b","plan":"free"}]}"#),
    ];
    let seed = |(name, choice, file): (&'static str, u8, &[u8])| {
        assert_eq!(read(flags(choice), file).map(|rows| rows.len()), Ok(2), "{name}");
        (name, [&[choice], file].concat())
    };
    seeds.into_iter().map(seed).collect()
}
