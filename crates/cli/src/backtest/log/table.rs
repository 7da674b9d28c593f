//! CSV and TSV as spreadsheets save them: with any usual delimiter, a title above the header, and empty rows.
//!
//! The header is the row that has the key's column. If several rows have, it is the one with the most cells.

use std::io::{self, Read};

use csv::{ReaderBuilder, StringRecord, Terminator};

use super::input::{Line, Lines};
use super::names::{self, Sampled};
use super::requests::Requests;
use super::skipped::Reason;
use crate::backtest::caps::{LOG_LINE_BYTES, SAMPLE_FIELDS};
use crate::backtest::error::RunError;

const DELIMITERS: [u8; 4] = [b'\t', b';', b',', b'|'];
/// The fewest digits of a timestamp. The name of a column has fewer.
const TIME_DIGITS: usize = 6;

/// The layout of a table.
#[derive(Debug)]
pub(super) struct Table {
    delimiter: u8,
    header_line: u64,
    /// The columns, with their values in the sample.
    columns: Vec<Sampled>,
    /// True if the header has the key's column. Otherwise it is only a guess, for an error message.
    pub(super) has_key: bool,
}

/// Returns the text of a cell, without the padding and the quotes after it that some programs write.
fn cell(text: &str) -> &str {
    let trimmed = text.trim();
    let unquoted = trimmed.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    unquoted.filter(|_| text.starts_with(' ')).unwrap_or(trimmed)
}

/// Returns whether `first` and the `rows` below it form a table, and not lines of text that happen to contain a
/// delimiter. `first` must consist of names, or of plain values that include a time.
fn is_table(first: &StringRecord, rows: &[StringRecord]) -> bool {
    let cells = || first.iter().map(cell);
    let is_name = |text: &str| !text.contains('=') && text.bytes().filter(u8::is_ascii_digit).count() < TIME_DIGITS;
    let is_header = !rows.is_empty() && cells().all(is_name);
    let is_data = cells().any(names::is_time) && cells().all(|text| names::is_time(text) || !text.contains(' '));
    let regular = rows.iter().filter(|row| row.len() == first.len()).count();
    (is_header || is_data) && 2 * regular >= rows.len()
}

fn reader<R: Read>(delimiter: u8, input: R) -> csv::Reader<R> {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(delimiter).terminator(Terminator::Any(b'\n')).has_headers(false).flexible(true).from_reader(input)
}

impl Table {
    /// Finds the delimiter and the header in `sample`. Returns `None` if it is no table.
    pub(super) fn detect(sample: &[Line], key: &str) -> Option<Table> {
        // A line that is too long has no text, and an empty line would not count as a row.
        let sample: Vec<&Line> = sample.iter().filter(|line| !line.too_long).collect();
        let table = |delimiter: u8| {
            let text: String = sample.iter().flat_map(|line| [line.text.as_str(), "\n"]).collect();
            let rows: Vec<StringRecord> = reader(delimiter, text.as_bytes()).records().flatten().collect();
            let rank = |row: &StringRecord| {
                let names = || row.iter().map(cell).filter(|name| !name.is_empty());
                (names().any(|name| names::is(name, key)) && !names().any(names::is_time), names().count())
            };
            // Among equals, `max_by_key` takes the last.
            let ranked = rows.iter().map(rank).enumerate().rev().filter(|(_, (_, width))| *width >= 2);
            let (index, (has_key, width)) = ranked.max_by_key(|(_, rank)| *rank)?;
            if !has_key && !is_table(&rows[index], &rows[index + 1..]) {
                return None;
            }
            let column = |(place, name)| Sampled {
                name: cell(name).into(),
                values: rows[index + 1..].iter().map(|row| cell(row.get(place).unwrap_or_default()).into()).collect(),
            };
            let columns = rows[index].iter().enumerate().take(SAMPLE_FIELDS).map(column).collect();
            let header_line = sample.get(rows[index].position()?.line() as usize - 1)?.number;
            Some((Table { delimiter, header_line, columns, has_key }, width))
        };
        let tables = DELIMITERS.into_iter().rev().filter_map(table);
        tables.max_by_key(|(table, width)| (table.has_key, *width)).map(|(table, _)| table)
    }

    pub(super) fn name(&self) -> &'static str {
        if self.delimiter == b'\t' { "TSV" } else { "CSV" }
    }

    /// Returns the place of the column `name`.
    fn column(&self, name: &str) -> Result<usize, String> {
        let all: Vec<&str> = self.columns.iter().map(|column| column.name.as_str()).collect();
        let quoted = names::quoted(name);
        match names::place(&all, name)? {
            Some(place) => Ok(place),
            None if all.iter().copied().any(names::is_time) => {
                Err(format!("there is no column {quoted}, and no header row; add a first row that names the columns"))
            }
            None => Err(format!("there is no column {quoted}; the columns are {}", names::listed(all))),
        }
    }

    fn places(&self, requests: &mut Requests<'_>) -> Result<Vec<usize>, RunError> {
        for name in &requests.selection.key {
            self.column(name).map_err(|message| requests.error(message))?;
        }
        let wanted = requests.select(&self.columns)?;
        wanted.iter().map(|name| self.column(name).map_err(|message| requests.error(message))).collect()
    }

    pub(super) fn read(&self, lines: &mut Lines, requests: &mut Requests<'_>) -> Result<(), RunError> {
        let places = self.places(requests)?;
        let time_place = places[requests.selection.key.len()];
        requests.has_decimal_comma = self.delimiter == b';';
        let (mut line, delimiter) = (Line::default(), char::from(self.delimiter));
        while lines.next_into(&mut line).map_err(|error| requests.error(error))? && line.number < self.header_line {
            if !line.text.trim_matches([delimiter, ' ']).is_empty() && !line.text.starts_with("sep=") {
                requests.skip(line.number, Reason::AboveHeader, &line.text);
            }
        }
        line.text.push('\n');
        let feed = Feed { lines, line, sent: 0, first_line: 0, record_bytes: 0, is_open: false };
        let (mut reader, mut header, mut row) =
            (reader(self.delimiter, feed), StringRecord::new(), StringRecord::new());
        reader.read_record(&mut header).map_err(|error| requests.error(error))?;
        loop {
            reader.get_mut().record_bytes = 0;
            let has_row = reader.read_record(&mut row).map_err(|error| requests.error(error))?;
            let Feed { first_line: number, is_open, ref line, .. } = *reader.get_ref();
            // A stray quote joins lines into one cell, up to the next quote.
            let is_row = |line: &str| line.split(delimiter).nth(time_place).is_some_and(|at| names::is_time(cell(at)));
            if is_open || line.number != number && row.iter().any(|text| text.lines().skip(1).any(is_row)) {
                return Err(requests.error_at(number, "a quoted cell does not end; close or remove its quote".into()));
            }
            if !has_row {
                return Ok(());
            }
            if line.too_long {
                requests.skip(number, Reason::TooLong, "");
            } else if row.iter().all(|text| cell(text).is_empty()) {
                continue;
            } else if row == header {
                requests.skip(number, Reason::RepeatedHeader, "");
            } else if row.iter().skip(header.len()).any(|text| !cell(text).is_empty()) {
                requests.skip(number, Reason::ExtraCells, line.text.trim_end());
            } else {
                for (value, place) in requests.values.iter_mut().zip(&places) {
                    value.clear();
                    value.push_str(cell(row.get(*place).unwrap_or_default()));
                }
                requests.add(number)?;
            }
        }
    }
}

/// Hands lines to the CSV parser one at a time, so that the lines of each record are known and its size is bounded.
struct Feed<'a> {
    lines: &'a mut Lines,
    /// The current line, with a line feed.
    line: Line,
    /// The number of bytes of `line` that the parser has.
    sent: usize,
    first_line: u64,
    /// The size of the current record so far. The caller resets it before each record.
    record_bytes: usize,
    /// True if the input ended, or the size limit was reached, inside a record.
    is_open: bool,
}

impl Read for Feed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.sent >= self.line.text.len() {
            self.sent = 0;
            if self.record_bytes > LOG_LINE_BYTES || !self.lines.next_into(&mut self.line)? {
                self.is_open = self.record_bytes > 0;
                self.line.text.clear();
                return Ok(0);
            }
            // The parser would pass over an empty line.
            self.line.text.push_str(if self.line.too_long { " \n" } else { "\n" });
            if self.record_bytes == 0 {
                self.first_line = self.line.number;
            }
            self.record_bytes += self.line.text.len();
        }
        let length = (&self.line.text.as_bytes()[self.sent..]).read(buffer)?;
        self.sent += length;
        Ok(length)
    }
}
