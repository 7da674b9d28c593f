//! Prints a listing of any length as it arrives, in bounded memory.

use std::borrow::Cow;

use quorate_core::text::escape;
use serde::Serialize;

use crate::caps;
use crate::exit::Failure;
use crate::input::time::is_month;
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
    /// The fields that a table and CSV leave out.
    omitted: Vec<&'static str>,
    /// The rows of the next table. A longer listing is printed as several, each sorted by itself.
    waiting: Vec<R>,
}

impl<R: Row> Listing<R> {
    pub(crate) fn new(format: Format) -> Self {
        Listing { format, count: 0, omitted: Vec::new(), waiting: Vec::new() }
    }

    /// Leaves these `fields` out of a table and CSV. After the first row, the columns stay as they are.
    pub(crate) fn omit(&mut self, fields: Vec<&'static str>) {
        if self.is_empty() {
            self.omitted = fields;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the `values` of those columns with `names` that are not omitted.
    fn shown<T>(&self, names: &[&str], values: impl IntoIterator<Item = T>) -> Vec<T> {
        let is_omitted =
            |name: &str| self.omitted.iter().any(|it| it.replace('_', " ").eq_ignore_ascii_case(name) || *it == name);
        names.iter().zip(values).filter(|(name, _)| !is_omitted(name)).map(|(_, value)| value).collect()
    }

    pub(crate) fn add(&mut self, rows: impl Iterator<Item = R>) -> Result<(), Failure> {
        let mut text = String::new();
        for row in rows {
            if self.count == 0 {
                text += &self.header();
            }
            match self.format {
                Format::Table => self.waiting.push(row),
                Format::Csv => text += &csv_line(self.shown(R::FIELDS, row.fields()).iter().map(String::as_str)),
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
    pub(crate) fn finish(self) -> Result<u64, Failure> {
        self.finish_with(&[])
    }

    /// Like [`finish`](Self::finish). In JSON, the named `counts` follow the rows.
    pub(crate) fn finish_with(mut self, counts: &[(&str, u64)]) -> Result<u64, Failure> {
        let counts: String = counts.iter().map(|(name, count)| format!(",\"{name}\":{count}")).collect();
        let header = if self.count == 0 { self.header() } else { String::new() };
        let end = if self.format == Format::Json { format!("]{counts}}}\n") } else { self.take_table() };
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
            Format::Csv => csv_line(self.shown(R::FIELDS, R::FIELDS).into_iter().copied()),
            Format::Json => format!("{{\"{}\":[", R::NAME),
            Format::Table | Format::Jsonl => String::new(),
        }
    }

    fn take_table(&mut self) -> String {
        if self.waiting.is_empty() {
            return String::new();
        }
        self.waiting.sort_by(R::order);
        let header = self.shown(R::COLUMNS, R::COLUMNS.iter().copied());
        let rows = std::mem::take(&mut self.waiting).into_iter().map(|row| self.shown(R::COLUMNS, row.cells()));
        escape::lines(&table(&header, R::NUMBERS, rows)).into_owned()
    }
}

fn json(row: &impl Serialize) -> Result<String, Failure> {
    serde_json::to_string(row).map_err(|error| Failure::failed(format!("cannot serialize the output as JSON: {error}")))
}

/// Formats one record. Control characters are escaped, because the output may go to a terminal.
pub(crate) fn csv_line<'a>(fields: impl Iterator<Item = &'a str>) -> String {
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
    start.starts_with(['=', '+', '-', '@', '\'']) || (is_numeric && !is_kept) || is_typed_value(text.trim())
}

/// Returns whether a spreadsheet would read `text` as a boolean, an error, an amount of money, or a date with words.
fn is_typed_value(text: &str) -> bool {
    const CONSTANTS: [&str; 9] = ["true", "false", "#n/a", "#name?", "#null!", "#num!", "#ref!", "#value!", "#div/0!"];
    let is_one_of = |word: &str, all: &[&str]| all.iter().any(|other| word.eq_ignore_ascii_case(other));
    let starts_with_digit = text.starts_with(|c: char| c.is_ascii_digit());
    let is_unit = |word: &str| {
        is_month(word)
            || word.chars().all(|c| "$€£¥₹₩₽()".contains(c))
            || starts_with_digit && text.len() > 2 && is_one_of(word, &["am", "pm", "t"])
    };
    let words = || text.split(|c: char| c.is_ascii_digit() || ".,:/- ".contains(c)).filter(|word| !word.is_empty());
    is_one_of(text, &CONSTANTS)
        || text.contains(|c: char| c.is_ascii_digit()) && words().next().is_some() && words().all(is_unit)
}

/// Returns `text` for a cell of CSV, after an apostrophe if a spreadsheet would not keep it as it is, or if it has
/// control characters. Only after an apostrophe does a backslash start an escape.
pub(crate) fn guarded(text: &str) -> String {
    if needs_guard(text) || escape::line(text) != text {
        format!("'{}", escape::line(&text.replace('\\', "\\\\")))
    } else {
        text.to_owned()
    }
}

/// Reverses [`guarded`].
pub(crate) fn unguarded(cell: &str) -> String {
    let Some(rest) = cell.strip_prefix('\'') else { return cell.to_owned() };
    match unescaped(rest) {
        Some(text) if guarded(&text) == cell => text,
        _ if needs_guard(rest) => rest.to_owned(),
        _ => cell.to_owned(),
    }
}

fn unescaped(mut text: &str) -> Option<String> {
    let mut out = String::new();
    while let Some((before, escape)) = text.split_once('\\') {
        let code = |end| Some((char::from_u32(u32::from_str_radix(escape.get(1..end)?, 16).ok()?)?, end));
        let (character, length) = match escape.chars().next()? {
            '\\' => ('\\', 1),
            'n' => ('\n', 1),
            'r' => ('\r', 1),
            't' => ('\t', 1),
            'u' => code(5)?,
            'U' => code(9)?,
            _ => return None,
        };
        out.push_str(before);
        out.push(character);
        text = &escape[length..];
    }
    Some(out + text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::views::plans::UsageView;

    #[test]
    fn columns_are_chosen_before_the_first_row() {
        let mut listing = Listing::<UsageView>::new(Format::Csv);
        assert_eq!(listing.header(), "key,plan,start,end,used,limit,from_credits,owed,incomplete\n");
        listing.omit(vec!["from_credits", "owed"]);
        listing.count = 1;
        listing.omit(Vec::new());
        assert_eq!(listing.header(), "key,plan,start,end,used,limit,incomplete\n");
    }

    #[test]
    fn text_that_a_spreadsheet_would_change_is_guarded_reversibly() {
        let typed = ["dec-10", "SEPT2", "1 March 2026", "true", "$100", "5 €", "(7)", "9am", "#N/A"];
        for text in typed.into_iter().chain([
            "=1+1",
            " =1",
            "+49",
            "-x",
            "@a",
            "'a",
            "007",
            "1e5",
            "1-2",
            "1234567890123456",
            "1.50",
        ]) {
            assert_eq!((guarded(text), unguarded(&guarded(text))), (format!("'{text}"), text.to_owned()));
        }
        for text in ["", "acme", "0", "4711", "10.0.0.1", "a=b", "7-eleven", "may", "t1", "CORP\\tom"] {
            assert_eq!((guarded(text), unguarded(text)), (text.to_owned(), text.to_owned()));
        }
        assert_eq!(csv_line(["a,b", "c;=d", "e\"", "f\n", ""].into_iter()), "\"a,b\",\"c;=d\",\"e\"\"\",f\\n,\n");
    }
}
