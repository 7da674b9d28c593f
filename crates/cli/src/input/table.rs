//! CSV and TSV as spreadsheets save them: with any usual delimiter, a title above the header, and empty rows.
//!
//! The header is the row that has the most of the wanted columns. Among equals, it is the one with the most cells.

use std::io::{self, Read};

use csv::{ReaderBuilder, StringRecord, Terminator};

use super::caps::{LOG_LINE_BYTES, SAMPLE_FIELDS};
use super::lines::{Line, Lines};
use super::names::{self, Sampled};

const DELIMITERS: [u8; 4] = [b'\t', b';', b',', b'|'];
/// The fewest digits of a timestamp. The name of a column has fewer.
const TIME_DIGITS: usize = 6;

/// The layout of a table.
#[derive(Debug)]
pub(crate) struct Table {
    delimiter: u8,
    header_line: u64,
    /// The columns, with their values in the sample.
    pub(crate) columns: Vec<Sampled>,
    /// True if the header has a wanted column. Otherwise it is only a guess, for an error message.
    pub(crate) has_key: bool,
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
    pub(crate) fn detect(sample: &[Line], wanted: &[&str]) -> Option<Table> {
        // A line that is too long has no text, and an empty line would not count as a row.
        let sample: Vec<&Line> = sample.iter().filter(|line| !line.too_long).collect();
        let table = |delimiter: u8| {
            let text: String = sample.iter().flat_map(|line| [line.text.as_str(), "\n"]).collect();
            let rows: Vec<StringRecord> = reader(delimiter, text.as_bytes()).records().flatten().collect();
            let rank = |(index, row): (usize, &StringRecord)| {
                let names = || row.iter().map(cell).filter(|name| !name.is_empty());
                let found = wanted.iter().filter(|wanted| names().any(|name| names::is(name, wanted))).count();
                let found = if found == 1 && names().any(names::is_time) { 0 } else { found };
                // A title may have one of the names, but a first row with several is the header.
                (index, (found, found > 1 && index == 0, names().count()))
            };
            // Among equals, `max_by_key` takes the last.
            let ranked = rows.iter().enumerate().map(rank).rev().filter(|(_, (_, _, width))| *width >= 2);
            let (index, rank @ (found, ..)) = ranked.max_by_key(|(_, rank)| *rank)?;
            let has_key = found > 0;
            if !has_key && !is_table(&rows[index], &rows[index + 1..]) {
                return None;
            }
            let column = |(place, name)| Sampled {
                name: cell(name).into(),
                values: rows[index + 1..].iter().map(|row| cell(row.get(place).unwrap_or_default()).into()).collect(),
            };
            let columns = rows[index].iter().enumerate().take(SAMPLE_FIELDS).map(column).collect();
            let header_line = sample.get(rows[index].position()?.line() as usize - 1)?.number;
            Some((Table { delimiter, header_line, columns, has_key }, rank))
        };
        let tables = DELIMITERS.into_iter().rev().filter_map(table);
        tables.max_by_key(|(_, rank)| *rank).map(|(table, _)| table)
    }

    pub(crate) fn name(&self) -> &'static str {
        if self.delimiter == b'\t' { "TSV" } else { "CSV" }
    }

    /// Returns the place of the column `name`.
    pub(crate) fn column(&self, name: &str) -> Result<usize, String> {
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

    /// Returns whether a comma in a number may be a decimal comma.
    pub(crate) fn has_decimal_comma(&self) -> bool {
        self.delimiter == b';'
    }

    /// Returns the cell at `place` in a line that was not read as a row, ignoring what quotes would join.
    pub(crate) fn cell_in<'a>(&self, line: &'a str, place: usize) -> &'a str {
        line.split(char::from(self.delimiter)).nth(place).unwrap_or_default().trim().trim_matches('"')
    }

    /// Reads up to the header, passing the lines above it to `above`, and returns the rows below it.
    pub(crate) fn rows<'a>(&self, lines: &'a mut Lines, mut above: impl FnMut(&Line)) -> io::Result<Rows<'a>> {
        let (mut line, delimiter) = (Line::default(), char::from(self.delimiter));
        while lines.next_into(&mut line)? && line.number < self.header_line {
            if !line.text.trim_matches([delimiter, ' ']).is_empty() && !line.text.starts_with("sep=") {
                above(&line);
            }
        }
        line.text.push('\n');
        let feed = Feed { lines, line, sent: 0, record: Line::default(), is_open: false };
        let (mut reader, mut header) = (reader(self.delimiter, feed), StringRecord::new());
        reader.read_record(&mut header)?;
        Ok(Rows { reader, header, row: StringRecord::new() })
    }
}

/// The problem of a [`RowKind::OpenQuote`].
pub(crate) const OPEN_QUOTE: &str = "a quoted cell does not end; close or remove its quote";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowKind {
    Cells,
    TooLong,
    RepeatedHeader,
    ExtraCells,
    /// A stray quote has joined lines into one cell, up to the next quote.
    OpenQuote,
}

/// A position among the rows of a table.
pub(crate) struct Rows<'a> {
    reader: csv::Reader<Feed<'a>>,
    header: StringRecord,
    row: StringRecord,
}

impl Rows<'_> {
    /// Moves to the next row that is not empty. `is_row` tells whether a line inside a cell was meant as a row.
    pub(crate) fn advance(&mut self, is_row: impl Fn(&str) -> bool) -> io::Result<Option<RowKind>> {
        loop {
            self.reader.get_mut().record.text.clear();
            let has_row = self.reader.read_record(&mut self.row)?;
            let is_open = std::mem::take(&mut self.reader.get_mut().is_open);
            let Feed { line, record, .. } = self.reader.get_ref();
            let joins_rows =
                |text: &str| text.contains('\n') && (!self.is_quoted(text) || text.lines().skip(1).any(&is_row));
            return Ok(Some(if is_open || line.number != record.number && self.row.iter().any(joins_rows) {
                RowKind::OpenQuote
            } else if !has_row {
                return Ok(None);
            } else if line.too_long {
                RowKind::TooLong
            } else if self.row.iter().all(|text| cell(text).is_empty()) {
                continue;
            } else if self.row == self.header {
                RowKind::RepeatedHeader
            } else if self.row.iter().skip(self.header.len()).any(|text| !cell(text).is_empty()) {
                RowKind::ExtraCells
            } else {
                RowKind::Cells
            }));
        }
    }

    /// Returns the row as it was written, with the number of its first line.
    pub(crate) fn record(&self) -> &Line {
        &self.reader.get_ref().record
    }

    /// Returns the number of cells in the row.
    pub(crate) fn width(&self) -> usize {
        self.row.len()
    }

    /// Returns the cell at `place`, without the white space around it.
    pub(crate) fn cell(&self, place: usize) -> &str {
        cell(self.row.get(place).unwrap_or_default())
    }

    /// Like [`cell`](Self::cell), but keeps white space that is inside quotes.
    pub(crate) fn exact_cell(&self, place: usize) -> &str {
        let text = self.row.get(place).unwrap_or_default();
        if cell(text) != text && self.is_quoted(text) { text } else { cell(text) }
    }

    /// Returns whether the cell `text` was written in well-formed quotes, which the parser does not tell.
    fn is_quoted(&self, text: &str) -> bool {
        let has = |text: &str| self.record().text.contains(&format!("\"{}\"", text.replace('"', "\"\"")));
        // Padding after the closing quote becomes part of the cell.
        has(text) || text.contains('\n') && has(text.trim_end_matches(' '))
    }
}

/// Hands lines to the CSV parser one at a time, so that the lines of each record are known and its size is bounded.
struct Feed<'a> {
    lines: &'a mut Lines,
    /// The current line, with a line feed.
    line: Line,
    /// The number of bytes of `line` that the parser has.
    sent: usize,
    /// The lines of the current record so far. The caller clears the text before each record.
    record: Line,
    /// True if the input ended, or the size limit was reached, inside a record.
    is_open: bool,
}

impl Read for Feed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.sent >= self.line.text.len() {
            self.sent = 0;
            if self.record.text.len() > LOG_LINE_BYTES || !self.lines.next_into(&mut self.line)? {
                self.is_open = !self.record.text.is_empty();
                self.line.text.clear();
                return Ok(0);
            }
            // The parser would pass over an empty line.
            self.line.text.push_str(if self.line.too_long { " \n" } else { "\n" });
            if self.record.text.is_empty() {
                self.record.number = self.line.number;
                self.record.has_invalid_bytes = false;
            }
            self.record.has_invalid_bytes |= self.line.has_invalid_bytes;
            self.record.text.push_str(&self.line.text);
        }
        let length = (&self.line.text.as_bytes()[self.sent..]).read(buffer)?;
        self.sent += length;
        Ok(length)
    }
}
