//! Prints a listing of any length as it arrives, in bounded memory.

use std::borrow::Cow;

use quorate_core::text::escape;
use serde::Serialize;

use crate::caps;
use crate::exit::Failure;
use crate::output::{Format, print, table};

/// One row of a listing.
pub(crate) trait Row: Serialize {
    /// The name of the array in the JSON output.
    const NAME: &str;
    /// The columns of the CSV output, which are named like the fields of the JSON output.
    const FIELDS: &[&str];
    /// The columns of the table.
    const COLUMNS: &[&str];
    /// The right-aligned columns of the table.
    const NUMBERS: &[&str];

    fn fields(&self) -> Vec<String>;
    fn cells(&self) -> Vec<String>;
    /// Returns the order of two rows in a table.
    fn order(&self, other: &Self) -> std::cmp::Ordering;
}

/// A listing that is being printed.
pub(crate) struct Listing<R> {
    format: Format,
    count: u64,
    /// The rows of the next table. A longer listing is printed as several, each sorted by itself.
    waiting: Vec<R>,
}

impl<R: Row> Listing<R> {
    pub(crate) fn new(format: Format) -> Self {
        Listing { format, count: 0, waiting: Vec::new() }
    }

    pub(crate) fn add(&mut self, rows: impl Iterator<Item = R>) -> Result<(), Failure> {
        let mut text = String::new();
        for row in rows {
            if self.count == 0 {
                text += &self.header();
            }
            match self.format {
                Format::Table => self.waiting.push(row),
                Format::Csv => text += &csv_line(row.fields().iter().map(String::as_str)),
                Format::Json if self.count > 0 => text += &format!(",{}", json(&row)?),
                Format::Json => text += &json(&row)?,
                Format::Jsonl => text += &format!("{}\n", json(&row)?),
            }
            self.count += 1;
        }
        if self.waiting.len() >= caps::TABLE_ROWS {
            text += &self.take_table();
        }
        print(&text)
    }

    /// Ends the output, and returns the number of rows.
    pub(crate) fn finish(mut self) -> Result<u64, Failure> {
        let header = if self.count == 0 { self.header() } else { String::new() };
        let end = if self.format == Format::Json { "]}\n".to_owned() } else { self.take_table() };
        print(&(header + &end)).map(|()| self.count)
    }

    /// Returns `failure`, with a warning if part of the listing has been printed.
    pub(crate) fn interrupted(&self, failure: impl Into<Failure>) -> Failure {
        let mut failure = failure.into();
        if self.count > 0 {
            failure.message += "\nthe output is incomplete; discard it, and run the command again";
        }
        failure
    }

    fn header(&self) -> String {
        match self.format {
            Format::Csv => csv_line(R::FIELDS.iter().copied()),
            Format::Json => format!("{{\"{}\":[", R::NAME),
            Format::Table | Format::Jsonl => String::new(),
        }
    }

    fn take_table(&mut self) -> String {
        if self.waiting.is_empty() {
            return String::new();
        }
        self.waiting.sort_by(R::order);
        escape::lines(&table(R::COLUMNS, R::NUMBERS, self.waiting.drain(..).map(|row| row.cells()))).into_owned()
    }
}

fn json(row: &impl Serialize) -> Result<String, Failure> {
    serde_json::to_string(row).map_err(|error| Failure::failed(format!("cannot serialize the output as JSON: {error}")))
}

/// Formats one record. Control characters are escaped, because the output may go to a terminal.
fn csv_line<'a>(fields: impl Iterator<Item = &'a str>) -> String {
    let quoted = |field| match escape::line(field) {
        field if field.contains([',', ';', '"']) || field.trim() != field => {
            format!("\"{}\"", field.replace('"', "\"\"")).into()
        }
        field => field,
    };
    fields.map(quoted).collect::<Vec<Cow<'_, str>>>().join(",") + "\n"
}

/// Returns whether a spreadsheet would run `text` as a formula, or change it by reading it as a number or a date.
fn needs_guard(text: &str) -> bool {
    const EXACT_DIGITS: usize = 15;
    let start = text.trim_start();
    let is_integer = text.bytes().all(|byte| byte.is_ascii_digit());
    let is_kept = is_integer && text.len() <= EXACT_DIGITS && (text.len() <= 1 || !text.starts_with('0'));
    let is_numeric = start.starts_with(|c: char| c.is_ascii_digit() || c == '.')
        && start.chars().all(|c| c.is_ascii_digit() || ".,:/-+%eE ".contains(c))
        && start.matches('.').count() < 3;
    start.starts_with(['=', '+', '-', '@', '\'']) || (is_numeric && !is_kept)
}

/// Returns `text` for a cell of CSV, after an apostrophe if a spreadsheet would not keep it as it is.
pub(crate) fn guarded(text: &str) -> String {
    if needs_guard(text) { format!("'{text}") } else { text.to_owned() }
}

/// Reverses [`guarded`].
pub(crate) fn unguarded(cell: &str) -> &str {
    cell.strip_prefix('\'').filter(|text| needs_guard(text)).unwrap_or(cell)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_a_spreadsheet_would_change_is_guarded_reversibly() {
        for text in ["=1+1", " =1", "+49", "-x", "@a", "'a", "007", "1e5", "1-2", "1234567890123456", "1.50"] {
            assert_eq!((guarded(text), unguarded(&guarded(text))), (format!("'{text}"), text));
        }
        for text in ["", "acme", "0", "4711", "10.0.0.1", "a=b", "7-eleven"] {
            assert_eq!((guarded(text), unguarded(text)), (text.to_owned(), text));
        }
        assert_eq!(csv_line(["a,b", "c;=d", "e\"", "f\n", ""].into_iter()), "\"a,b\",\"c;=d\",\"e\"\"\",f\\n,\n");
    }
}
