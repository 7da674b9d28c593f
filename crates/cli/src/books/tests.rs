//! Files through the reader and the ledger. `tests/cluster` has the exports of real nodes.

use std::io::Write as _;

use quorate_proto::v1;

use super::ledger::Ledger;
use super::read::read;
use super::row::ExportRow;
use crate::exit::Code;
use crate::listing::{Row as _, csv_line};
use crate::output::Format;

const DAY_US: i64 = 86_400_000_000;

fn lot(id: &str, units: u64, left: u64, added_on: i64) -> v1::CreditLot {
    v1::CreditLot { id: id.into(), units, left, added_at_us: Some(added_on * DAY_US), ..Default::default() }
}

fn total(end_on: i64, from_credits: u64, ended: bool) -> v1::WindowUsage {
    let end_us = end_on * DAY_US;
    v1::WindowUsage { end_us, used: from_credits, from_credits: Some(from_credits), ended, ..Default::default() }
}

fn export(key: &str, day: i64, lots: Vec<v1::CreditLot>, totals: Vec<v1::WindowUsage>, debt: u64) -> Vec<ExportRow> {
    let credits = Some(v1::KeyCredits { key: key.into(), balance: 0, lots });
    ExportRow::all("p", v1::KeyBooks { credits, at_us: day * DAY_US, debt, totals, resets: Vec::new() })
}

fn csv(rows: &[ExportRow]) -> String {
    let lines = rows.iter().map(|row| csv_line(row.fields().iter().map(String::as_str)));
    csv_line(ExportRow::FIELDS.iter().copied()) + &lines.collect::<String>()
}

/// Returns each key's sums as CSV, or the error.
fn reconcile(files: &[String]) -> String {
    // Every few rows are a run.
    let mut ledger = Ledger::new(150);
    for text in files {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        if let Err(error) = read(file.path(), &mut ledger) {
            return error.to_string();
        }
    }
    Vec::from_iter(ledger.close().unwrap().sums().unwrap().map(|sums| sums.unwrap().fields().join(","))).join("\n")
}

#[test]
fn late_void_and_reused_id_keep_the_purchase_in_any_order_of_files() {
    let void = v1::CreditLot { id: "pack".into(), voided_at_us: Some(45 * DAY_US), ..Default::default() };
    let mut files = [
        csv(&export("a", 1, vec![lot("pack", 700, 100, 0)], vec![total(31, 600, false)], 0)),
        csv(&export("a", 33, vec![lot("pack", 700, 0, 0)], vec![total(31, 1_000, true)], 300)),
        csv(&export("a", 60, vec![void], Vec::new(), 300)),
        csv(&export("a", 90, vec![lot("pack", 500, 150, 89)], vec![total(90, 20, false), total(120, 30, false)], 0)),
    ];
    for _ in 0..files.len() {
        files.rotate_left(1);
        assert_eq!(reconcile(&files), "p,a,1200,1050,0,150,1050,1050,0,0,0,1970-04-01T00:00:00.000000Z");
    }
    files[1] = csv(&[]);
    assert_eq!(reconcile(&files), "p,a,1200,950,0,250,50,50,0,900,100,1970-04-01T00:00:00.000000Z");
}

#[test]
fn every_format_names_the_same_things() {
    for text in ["=1+1", "007", "a,\"b\"", " a ", "a\nb\\n", "'a", "é;\t", "true", "{", "key", "a\0", "1.0"] {
        let rows = export(text, 1, vec![lot(text, 9, 4, 0)], vec![total(31, 5, false)], 0);
        let lines = Vec::from_iter(rows.iter().map(|row| serde_json::to_string(row).unwrap()));
        let json = format!("{{\"rows\":[{}]}}\n", lines.join(","));
        let files = [csv(&rows).repeat(2), lines.join("\n"), json, "{\"rows\":[]}\n".into(), String::new()];
        let expected = format!("p,{},9,5,0,4,5,5,0,0,0,1970-01-02T00:00:00.000000Z", crate::listing::guarded(text));
        assert_eq!(reconcile(&files), expected, "{text:?}");
    }
}

#[test]
fn damaged_file_is_refused_with_its_line() {
    let good = csv(&export("a", 1, vec![lot("pack", 9, 4, 0)], vec![total(31, 5, false)], 0));
    for (text, expected) in [
        (good.replace(",9,", ",-9,"), "line 2 is no whole row of an export: `units` cannot be \"-9\""),
        (good.replace(",9,", ",8,"), "line 2: the lot's `units` are not"),
        (good.replace(".000000Z", ""), "line 2: `at` is no time"),
        (good.replace("1970-01-01T00:00:00Z", "1/1/70"), "line 2: `start` is no time"),
        (format!("{good}{}\n", super::UNFINISHED), "its export was interrupted"),
        (good.replace("open", "other"), "line 3 is no whole row"),
        (good[..good.len() - 9].to_owned(), "line 3 is no whole row of an export: its cells do not match"),
        (format!("p,a,open\n{good}"), "line 1 is no whole row of an export: it comes before the header"),
        ("key,id,added_at,units,spent,lost,left\na,b,,1,1,0,0\n".into(), "it is no output of"),
        ("{\"key\":\"a\"}".into(), "line 1 is no whole row"),
    ] {
        let error = reconcile(&[text]);
        assert!(error.starts_with(expected), "{error}");
    }
    let error = reconcile(&[good.replace("debt", "other")]);
    assert!(error.contains("there is no column \"debt\""), "{error}");
    assert!(reconcile(&[good.replace("pack", &"x".repeat(5_000))]).contains("longer than any"));
}

#[test]
fn units_and_debts_that_the_latest_export_lacks_are_unseen() {
    let unseen = |files: &[String]| {
        let sums = reconcile(files);
        Vec::from_iter(sums.lines().map(|line| line.rsplit(',').nth(1).unwrap().to_owned()))
    };
    let pack = |key, day, added_on| csv(&export(key, day, vec![lot("pack", 9, 9, added_on)], Vec::new(), 0));
    let debtor = csv(&export("c", 1, Vec::new(), vec![total(31, 4, false)], 4));
    let spent = csv(&export("d", 1, vec![lot("pack", 9, 0, 0)], vec![total(31, 9, false)], 0));
    let whole = pack("a", 1, 0) + &pack("b", 1, 0) + &debtor + &spent;
    assert_eq!(unseen(&[pack("a", 2, 0), whole]), ["0", "9", "4", "0"], "the second export was cut short");
    assert_eq!(unseen(&[pack("a", 1, 0), pack("a", 3, 2)]), ["9"], "the first export is from the gap of a restore");
}

#[test]
fn file_that_another_program_has_saved_names_the_same_things() {
    let good = csv(&export("a", 1, vec![lot("pack", 9, 4, 0)], vec![total(31, 5, false)], 0));
    let saved = good.replace("false", "FALSE").replace("1970-01-01T00:00:00Z", "1970-01-01 01:00:00+01");
    let saved = saved.replace(",9,", ",9.0,").replace(",,FALSE", ",100.0,FALSE");
    assert_eq!(reconcile(&[good.clone(), saved]), reconcile(&[good]));
}

#[test]
fn long_gap_between_exports_is_found() {
    let mut ledger = Ledger::new(usize::MAX);
    for day in [80, 1, 40] {
        ledger.add(export("a", day, Vec::new(), Vec::new(), 0).remove(0)).unwrap();
    }
    assert_eq!(Vec::from_iter(ledger.gaps()), [("p", jiff::civil::date(1970, 2, 10))]);
}

#[test]
fn exports_that_were_joined_add_up_like_separate_files() {
    let pack = |key, minute: i64| {
        let credits = Some(v1::KeyCredits { key: String::from(key), balance: 0, lots: vec![lot("pack", 9, 9, 0)] });
        ExportRow::all("p", v1::KeyBooks { credits, at_us: minute * 60_000_000, ..Default::default() })
    };
    let jsonl =
        |rows: &[ExportRow]| String::from_iter(rows.iter().map(|row| serde_json::to_string(row).unwrap() + "\n"));
    let whole = [pack("a", 1), pack("b", 2)].concat();
    for files in [[csv(&whole), csv(&pack("a", 3))], [jsonl(&whole), jsonl(&pack("a", 60))]] {
        let apart = reconcile(&files);
        assert!(apart.lines().nth(1).unwrap().starts_with("p,b,9,0,0,9,0,0,0,0,9,"), "{apart}");
        assert_eq!(reconcile(&[files.concat()]), apart);
    }
}

#[test]
fn rounded_times_and_the_json_of_pandas_name_the_same_things() {
    let added = v1::CreditLot { added_at_us: Some(20_000 * DAY_US + 999_600), ..lot("7", 9, 4, 0) };
    let rows = export("12", 20_001, vec![added], vec![total(20_031, 5, false)], 0);
    let (good, start) = (csv(&rows), "2024-10-04T00:00:00.9996Z");
    assert!(good.contains(start), "{good}");
    let expected = "p,12,9,5,0,4,5,5,0,0,0,2024-10-05T00:00:00.000000Z";
    let records = r#"[{"policy":"p","key":12,"kind":"lot","id":7.0,"start":1728000000999,"at":1728086400000,"units":9,
        "spent":5,"lost":0,"left":4.0,"used":0,"from_credits":0,"debt":0,"end":null}]"#;
    let json = format!("{{\"rows\":{}}}\n", serde_json::to_string(&rows).unwrap());
    for saved in [
        good.replace(start, "2024-10-04T00:00:00.999Z"),
        good.replace(start, "2024-10-04 00:00:01+00"),
        records.repeat(2),
        json.repeat(3),
    ] {
        assert_eq!(reconcile(&[good.clone(), saved.clone()]), expected, "{saved}");
    }
    assert!(reconcile(&[format!("{json}{{\"rows\":")]).contains("does not end"));
    assert!(reconcile(&[good.replace(",12,", ",,")]).starts_with("line 2: the lot has no key"));
    assert!(reconcile(&[good.replace(",7,", ",,")]).starts_with("line 2: the lot has no key or no ID"));
}

#[test]
fn gap_fails_the_command_until_it_is_accepted() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, [1, 41].map(|day| csv(&export("a", day, Vec::new(), Vec::new(), 0))).concat()).unwrap();
    let run = |day| super::reconcile(Format::Jsonl, &[file.path().into()], false, &[jiff::civil::date(1970, 1, day)]);
    assert_eq!([run(3), run(2)], [Ok(Code::Unbalanced), Ok(Code::Ok)]);
}

#[test]
fn copy_that_has_changed_the_names_doubles_nothing() {
    let rows = export("007", 1, vec![lot("1001", 9, 4, 0)], vec![total(31, 5, false)], 0);
    let good = csv(&rows);
    assert_eq!(reconcile(&[good.clone(), good.replace(",1001,", ",1001.0,")]), reconcile(&[good]));
    let guarded = serde_json::to_string(&rows).unwrap().replace("\"007", "\"'007");
    assert!(reconcile(std::slice::from_ref(&guarded)).starts_with("p,''007,9,"));
    assert!(reconcile(&[guarded.replace(r#""id":"""#, r#""id":null"#)]).starts_with("line 2 was converted from CSV"));
}

#[test]
fn export_that_ends_before_a_keys_open_row_does_not_add_up() {
    let rows = export("a", 1, vec![lot("pack", 9, 9, 0)], Vec::new(), 0);
    let codes = [&rows[..1], &rows].map(|rows| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, csv(rows)).unwrap();
        super::reconcile(Format::Jsonl, &[file.path().into()], false, &[])
    });
    assert_eq!(codes, [Ok(Code::Unbalanced), Ok(Code::Ok)]);
}
