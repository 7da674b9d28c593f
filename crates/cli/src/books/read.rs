//! Reads a kept export, in any format that `credits export` writes for programs.

use std::io;
use std::path::Path;

use csv::StringRecord;
use serde_json::Value;

use super::UNFINISHED;
use super::ledger::{Ledger, LedgerError};
use super::row::ExportRow;
use crate::input::json::Picker;
use crate::input::lines::{Line, Lines};
use crate::input::names::quoted;
use crate::input::source::Source;
use crate::input::table::{RowKind, Table};
use crate::listing::{Row as _, unguarded};

#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is no output of `quorate credits export` as csv, json or jsonl")]
    Format,
    #[error("it is no output of `quorate credits export`: {0}")]
    Column(String),
    #[error("its export was interrupted; leave it out, and export again")]
    Unfinished,
    #[error("line {0} is no whole row of an export: {1}")]
    Row(u64, String),
    #[error("line {0} has bytes that are invalid in its encoding; save the file as UTF-8")]
    InvalidBytes(u64),
    #[error(
        "line {0} was converted from CSV, and its key has kept the apostrophe that guards it there; pass the CSV file"
    )]
    Converted(u64),
    #[error("line {0}: {1}")]
    Ledger(u64, LedgerError),
}

/// Adds the rows of the file at `path` to `ledger`.
pub(super) fn read(path: &Path, ledger: &mut Ledger) -> Result<(), ReadError> {
    let mut lines = Lines::of_listing(Source::open(path)?, None, ExportRow::NAME, u64::MAX)?;
    let sample = lines.sample()?;
    // An export of no keys has no line as JSON.
    if sample.first().is_none_or(|line| line.text.trim_start().starts_with('{')) {
        read_json(&mut lines, ledger)?;
    } else {
        let table = Table::detect(sample, ExportRow::FIELDS).ok_or(ReadError::Format)?;
        read_csv(&table, &mut lines, ledger)?;
    }
    ledger.end_export();
    Ok(())
}

fn read_json(lines: &mut Lines, ledger: &mut Ledger) -> Result<(), ReadError> {
    let mut picker = Picker::new(ExportRow::SUMMED.iter().map(|name| (*name).to_owned()));
    let (mut line, mut values) = (Line::default(), vec![String::new(); ExportRow::SUMMED.len()]);
    let mut cells = Cells::new();
    while lines.next_into(&mut line)? {
        if line.text.trim() == UNFINISHED {
            return Err(ReadError::Unfinished);
        }
        if line.has_invalid_bytes {
            return Err(ReadError::InvalidBytes(line.number));
        }
        picker.pick(&line, &mut values).map_err(|error| ReadError::Row(line.number, error.to_string()))?;
        if is_converted_with_guard(&line.text, &values[1]) {
            return Err(ReadError::Converted(line.number));
        }
        let (names, amounts) = values.split_at(ExportRow::FIRST_AMOUNT);
        cells.add_to(ledger, line.number, names, amounts.iter().map(String::as_str))?;
    }
    Ok(())
}

/// Returns whether `line` is an `open` row that no export in JSON has, and its `key` has the form of a guarded one.
fn is_converted_with_guard(line: &str, key: &str) -> bool {
    let is_converted = |row: Value| row["kind"] == "open" && !(row["id"] == "" && row["start"].is_null());
    key.starts_with('\'') && unguarded(key) != key && serde_json::from_str(line).is_ok_and(is_converted)
}

fn read_csv(table: &Table, lines: &mut Lines, ledger: &mut Ledger) -> Result<(), ReadError> {
    let places = ExportRow::SUMMED.iter().map(|name| table.column(name).map_err(ReadError::Column));
    let places: Vec<usize> = places.collect::<Result<_, _>>()?;
    let (mut skipped, mut cells) = (None, Cells::new());
    let mut rows = table.rows(lines, |line| skipped = Some(line.number))?;
    if let Some(number) = skipped {
        return Err(ReadError::Row(number, "it comes before the header".into()));
    }
    while let Some(kind) = rows.advance(|_| true)? {
        if rows.record().has_invalid_bytes {
            return Err(ReadError::InvalidBytes(rows.record().number));
        }
        let number = rows.record().number;
        match kind {
            RowKind::RepeatedHeader => {
                ledger.end_export();
                continue;
            }
            RowKind::Cells if rows.exact_cell(0) == UNFINISHED => return Err(ReadError::Unfinished),
            RowKind::Cells if rows.width() == table.columns.len() => {}
            _ => return Err(ReadError::Row(number, "its cells do not match the header".into())),
        }
        let (names, amounts) = places.split_at(ExportRow::FIRST_AMOUNT);
        let names = names.iter().map(|place| unguarded(rows.exact_cell(*place)));
        cells.add_to(ledger, number, names, amounts.iter().map(|place| rows.cell(*place)))?;
    }
    Ok(())
}

/// The buffer through which the texts of a line become a row.
struct Cells {
    header: StringRecord,
    texts: StringRecord,
}

impl Cells {
    fn new() -> Cells {
        Cells { header: StringRecord::from(ExportRow::SUMMED), texts: StringRecord::new() }
    }

    fn add_to<'a>(
        &mut self,
        ledger: &mut Ledger,
        line: u64,
        names: impl IntoIterator<Item: AsRef<str>>,
        amounts: impl Iterator<Item = &'a str>,
    ) -> Result<(), ReadError> {
        self.texts.clear();
        self.texts.extend(names);
        self.texts.extend(amounts.map(without_zero_fraction));
        let row = self.texts.deserialize(Some(&self.header));
        let row = row.map_err(|error| ReadError::Row(line, bad_cell(&error, &self.texts)))?;
        ledger.add(row).map_err(|error| ReadError::Ledger(line, error))
    }
}

/// Turns the `100.0` of pandas into `100`.
pub(super) fn without_zero_fraction(number: &str) -> &str {
    number.strip_suffix(".0").unwrap_or(number)
}

fn bad_cell(error: &csv::Error, cells: &StringRecord) -> String {
    let csv::ErrorKind::Deserialize { err, .. } = error.kind() else { return quoted(&error.to_string()) };
    match err.field().and_then(|at| ExportRow::FIELDS.get(at as usize).zip(cells.get(at as usize))) {
        Some((name, text)) => format!("`{name}` cannot be {}", quoted(text)),
        None => quoted(&err.to_string()),
    }
}
