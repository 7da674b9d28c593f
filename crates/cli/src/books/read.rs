//! Reads a kept export, in any format that `credits export` writes for programs.

use std::io;
use std::path::Path;

use csv::StringRecord;

use super::UNFINISHED;
use super::ledger::{Ledger, LedgerError};
use super::row::ExportRow;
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
    let mut line = Line::default();
    while lines.next_into(&mut line)? {
        if line.text.trim() == UNFINISHED {
            return Err(ReadError::Unfinished);
        }
        if line.has_invalid_bytes {
            return Err(ReadError::InvalidBytes(line.number));
        }
        let row = serde_json::from_str(&line.text);
        let row = row.map_err(|error| ReadError::Row(line.number, quoted(&error.to_string())))?;
        ledger.add(row).map_err(|error| ReadError::Ledger(line.number, error))?;
    }
    Ok(())
}

fn read_csv(table: &Table, lines: &mut Lines, ledger: &mut Ledger) -> Result<(), ReadError> {
    let places = ExportRow::SUMMED.iter().map(|name| table.column(name).map_err(ReadError::Column));
    let places: Vec<usize> = places.collect::<Result<_, _>>()?;
    let header = StringRecord::from(ExportRow::SUMMED);
    let (mut skipped, mut cells) = (None, StringRecord::new());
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
        cells.clear();
        cells.extend(names.iter().map(|place| unguarded(rows.exact_cell(*place))));
        cells.extend(amounts.iter().map(|place| without_zero_fraction(rows.cell(*place))));
        let row = cells.deserialize(Some(&header)).map_err(|error| ReadError::Row(number, bad_cell(&error, &cells)))?;
        ledger.add(row).map_err(|error| ReadError::Ledger(number, error))?;
    }
    Ok(())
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
