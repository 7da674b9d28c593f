//! The fuzzer's entry to the writer and the reader of exports.

use std::error::Error;
use std::path::Path;

use quorate_proto::v1;
use serde_json::Value;

use super::ledger::Ledger;
use super::read::read;
use super::row::ExportRow;
use crate::caps;
use crate::listing::{Row as _, csv_line};

/// Returns the export of one key's `books`, as CSV and as JSON lines.
pub fn export(policy: &str, books: v1::KeyBooks) -> Result<[String; 2], Box<dyn Error>> {
    let (mut csv, mut jsonl) = (csv_line(ExportRow::FIELDS.iter().copied()), String::new());
    for row in ExportRow::all(policy, books) {
        csv += &csv_line(row.fields().iter().map(String::as_str));
        jsonl += &(serde_json::to_string(&row)? + "\n");
    }
    Ok([csv, jsonl])
}

/// Returns the sums of each key in the exports at `paths`, as `credits reconcile` prints them in JSON.
pub fn sums(paths: &[&Path]) -> Result<Vec<Value>, Box<dyn Error>> {
    let mut ledger = Ledger::new(caps::LEDGER_RUN_BYTES);
    for path in paths {
        read(path, &mut ledger)?;
    }
    ledger.gaps().for_each(drop);
    // A `Value` cannot take an `i128` beyond 64 bits, but parses its text.
    ledger.close()?.sums()?.map(|sums| Ok(serde_json::from_str(&serde_json::to_string(&sums?)?)?)).collect()
}
