//! Reads a file of lots for `credits import`: a table, JSON lines, or a JSON array.
//!
//! No row may be skipped: one invalid row makes the file invalid.

use std::collections::HashSet;
use std::io;
use std::path::Path;

use encoding_rs::Encoding;
use quorate_core::caps::KEY_BYTES;
use quorate_core::text::number::parse_whole;
use quorate_core::{CreditChange, Expiry, Stamp};

use super::read::without_zero_fraction;
use crate::assignments::times::parse_when;
use crate::assignments::{Messages, is_absent, is_rounded};
use crate::input::json::{self, Fidelity, Picker};
use crate::input::lines::{INVALID_BYTES, Line, Lines, parse_encoding};
use crate::input::names::{self, quoted};
use crate::input::source::Source;
use crate::input::table::{OPEN_QUOTE, RowKind, Table};
use crate::listing::unguarded;
use crate::{caps, policies};

const FLAGS: &str = "choose columns with --key, --id, --units and --expires";
/// The index of the first of the two columns that a file may lack. The other is `policy`.
const EXPIRES: usize = 3;
const COLUMNS: usize = 5;

/// The options that say how to read a file of lots.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Layout {
    /// Column that holds the key [default: key]
    #[arg(long, value_name = "COLUMN")]
    key: Option<String>,
    /// Column that holds the lot's ID [default: id]
    #[arg(long, value_name = "COLUMN")]
    id: Option<String>,
    /// Column that holds the units [default: units]
    #[arg(long, value_name = "COLUMN")]
    units: Option<String>,
    /// Column that holds the expiry: period-end, a time with its zone, Unix seconds, or nothing [default: expires]
    #[arg(long, value_name = "COLUMN")]
    expires: Option<String>,
    /// Encoding of a file without a byte-order mark, such as windows-1252 [default: utf-8]
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
}

impl Layout {
    fn names(&self) -> [&str; COLUMNS] {
        [(&self.key, "key"), (&self.id, "id"), (&self.units, "units"), (&self.expires, "expires"), (&None, "policy")]
            .map(|(given, default)| given.as_deref().unwrap_or(default))
    }

    fn check_fields(&self, objects: &[Line]) -> Result<(), String> {
        self.places(&Vec::from_iter(json::fields(objects).iter().map(|field| &*field.name))).map(drop)
    }

    /// Returns the place of each wanted column among `columns`.
    fn places(&self, columns: &[&str]) -> Result<[Option<usize>; COLUMNS], String> {
        let mut places = [None; COLUMNS];
        for (index, name) in self.names().into_iter().enumerate() {
            places[index] = names::place(columns, name)?;
            if places[index].is_none() && (index < EXPIRES || (index == EXPIRES && self.expires.is_some())) {
                let all = names::listed(columns.iter().copied());
                return Err(format!("there is no column {}; the columns are {all}; {FLAGS}", quoted(name)));
            }
        }
        // A listing has the units that a lot started with.
        let is_rest = |name: &&&str| ["left", "spent", "remaining", "balance"].iter().any(|it| names::is(name, it));
        if let Some(name) = columns.iter().find(is_rest).filter(|_| self.units.is_none()) {
            return Err(format!(
                "the column {} suggests that some units are spent; name the column to add with --units",
                quoted(name)
            ));
        }
        // Ignoring it would give lots that never end.
        let is_expiry = |name: &&&str| {
            let name = name.to_lowercase();
            ["expir", "until", "valid"].iter().any(|part| name.contains(part))
                || name.split(|c: char| !c.is_alphabetic()).any(|word| matches!(word, "end" | "ends"))
        };
        match columns.iter().find(is_expiry).filter(|_| places[EXPIRES].is_none()) {
            Some(name) => Err(format!("the expiry could be in {}; name it with --expires, or remove it", quoted(name))),
            None => Ok(places),
        }
    }
}

/// One lot, and the line that has it.
pub(super) type Lot = (u64, CreditChange);

struct Reader<'a> {
    file: String,
    policy: &'a str,
    now: Stamp,
    lots: Vec<Lot>,
    problems: Messages,
}

/// Returns the distinct lots for `policy` in the file at `path`, or else all that is wrong with it.
pub(super) fn read(path: &Path, policy: &str, layout: &Layout) -> Result<Vec<Lot>, String> {
    let now = Stamp(jiff::Timestamp::now().as_microsecond());
    let mut reader =
        Reader { file: policies::name(path), policy, now, lots: Vec::new(), problems: Messages::default() };
    reader.read(path, layout).map_err(|error| format!("{}: {error}", reader.file))?;
    reader.remove_repeats();
    match (reader.problems.total, reader.lots.len()) {
        (0, 0) => Err(format!("{} has no lots", reader.file)),
        (0, _) => Ok(reader.lots),
        _ => Err(reader.problems.lines().join("\n")),
    }
}

impl Reader<'_> {
    fn read(&mut self, path: &Path, layout: &Layout) -> io::Result<()> {
        let mut lines = Lines::of_listing(Source::open(path)?, layout.encoding, "lots", caps::IMPORT_BYTES)?;
        let sample = lines.sample()?;
        let Some(first) = sample.first() else { return Ok(()) };
        // A key may start with its `{tag}`, but a header does not.
        if first.text.trim_start().starts_with('{') {
            layout.check_fields(sample).map_err(io::Error::other)?;
            return self.read_json(&mut lines, layout);
        }
        let no_header = "there is no header; the first row must name the columns, such as key,id,units";
        let table = Table::detect(sample, &layout.names()).ok_or_else(|| io::Error::other(no_header))?;
        self.read_table(&mut lines, &table, layout)
    }

    fn read_table(&mut self, lines: &mut Lines, table: &Table, layout: &Layout) -> io::Result<()> {
        let columns = Vec::from_iter(table.columns.iter().map(|column| &*column.name));
        let places = layout.places(&columns).map_err(io::Error::other)?;
        let is_row = |line: &str| places[2].is_some_and(|units| parse_whole(table.cell_in(line, units)).is_ok());
        let mut rows = table.rows(lines, |line| {
            if is_row(&line.text) {
                self.problems.add(&self.file, line.number, "the row comes before the header");
            }
        })?;
        while let Some(kind) = rows.advance(is_row)? {
            let values = match kind {
                RowKind::RepeatedHeader => continue,
                RowKind::Cells => Ok(places.map(|place| unguarded(place.map_or("", |place| rows.exact_cell(place))))),
                RowKind::TooLong => Err(TOO_LONG.to_owned()),
                RowKind::ExtraCells => Err("the row has more cells than the header".to_owned()),
                RowKind::OpenQuote => Err(OPEN_QUOTE.to_owned()),
            };
            let rounded = places[..3].iter().flatten().map(|place| rows.cell(*place)).find(|text| is_rounded(text));
            let float = places[..2].iter().flatten().map(|place| rows.cell(*place)).find(|text| is_float(text));
            let missing = places[..2].iter().flatten().map(|place| rows.cell(*place)).find(|text| is_missing(text));
            let rounded = rounded
                .map(|text| format!("{} has lost digits in a spreadsheet; format it as text", quoted(text)))
                .or(float.map(|text| {
                    format!(
                        "{} looks like an integer that became a float; save it as text, or write '{text}",
                        quoted(text)
                    )
                }))
                .or(missing.map(|text| format!("{} stands for a missing value; fill it in", quoted(text))));
            self.add(rows.record(), rounded.map_or(values, Err));
        }
        Ok(())
    }

    fn read_json(&mut self, lines: &mut Lines, layout: &Layout) -> io::Result<()> {
        let (mut picker, mut line) = (Picker::new(layout.names().map(String::from)), Line::default());
        let mut picked: [String; COLUMNS] = Default::default();
        while lines.next_into(&mut line)? {
            let result = picker.pick(&line, &mut picked);
            let values = match (result, picker.wanted[..2].iter().find(|it| it.fidelity != Fidelity::Exact)) {
                _ if line.too_long => Err(TOO_LONG.to_owned()),
                (Err(error), _) => Err(error.to_string()),
                (_, Some(wanted)) => Err(format!("{} must be a string or an integer", quoted(&wanted.name))),
                // The line may have its expiry under another name.
                _ if picked[EXPIRES].is_empty() && layout.expires.is_none() => {
                    layout.check_fields(std::slice::from_ref(&line)).map(|()| picked.clone())
                }
                _ => Ok(picked.clone()),
            };
            self.add(&line, values);
        }
        Ok(())
    }

    fn add(&mut self, line: &Line, values: Result<[String; COLUMNS], String>) {
        let values = if line.has_invalid_bytes { Err(INVALID_BYTES.to_owned()) } else { values };
        match values.and_then(|values| self.lot(values)) {
            Ok(lot) => self.lots.push((line.number, lot)),
            Err(problem) => self.problems.add(&self.file, line.number, problem),
        }
    }

    fn lot(&self, [key, id, units, expires, policy]: [String; COLUMNS]) -> Result<CreditChange, String> {
        if !is_absent(&policy) && policy.trim() != self.policy {
            return Err(format!("the lot is for policy {}; import each policy's rows by themselves", quoted(&policy)));
        }
        if !(1..=KEY_BYTES).contains(&key.len()) {
            return Err(format!("the key has {} bytes; a key has 1 to {KEY_BYTES}", key.len()));
        }
        if is_absent(&id) {
            return Err("the lot has no ID".to_owned());
        }
        let units =
            parse_whole(without_zero_fraction(units.trim())).map_err(|error| format!("invalid units: {error}"))?;
        let expiry = match expires.trim() {
            text if is_absent(text) => Expiry::default(),
            text => parse_when(text, Expiry::PeriodEnd, "never").map_err(|it| {
                format!("invalid expiry {}: {it}; leave it empty for a lot that never expires", quoted(text))
            })?,
        };
        if matches!(expiry, Expiry::At { instant, .. } if instant <= self.now) {
            return Err("the lot has already expired; remove the row, or its expiry if it has none".to_owned());
        }
        let lot = CreditChange::add(key, id, units).expires(expiry);
        lot.problem().map_or(Ok(lot), |problem| Err(problem.to_string()))
    }

    /// Removes the rows that repeat a key's ID. Rejects those that give it another meaning, since only the first would count.
    fn remove_repeats(&mut self) {
        let mut sorted = Vec::from_iter(&self.lots);
        sorted.sort_unstable_by_key(|(line, lot)| (&lot.key, &lot.id, *line));
        let mut repeats = HashSet::new();
        for same in sorted.chunk_by(|(_, one), (_, other)| (&one.key, &one.id) == (&other.key, &other.id)) {
            let (first_line, first) = same[0];
            for (line, lot) in &same[1..] {
                repeats.insert(*line);
                if lot != first {
                    let id = quoted(&lot.id);
                    let problem = format!("line {first_line} has the ID {id} with other units or another expiry");
                    self.problems.add(&self.file, *line, problem);
                }
            }
        }
        self.lots.retain(|(line, _)| !repeats.contains(line));
    }
}

const TOO_LONG: &str = "the line is longer than 1 MiB";

/// Returns whether a spreadsheet, a database or pandas writes `text` in place of a value.
fn is_missing(text: &str) -> bool {
    ["#N/A", "#REF!", "#VALUE!", "#NAME?", "NULL", "\\N", "NaN", "<NA>"].iter().any(|it| it.eq_ignore_ascii_case(text))
}

/// Returns whether `text` is an integer with the fraction that pandas adds if a column has an empty cell.
fn is_float(text: &str) -> bool {
    let whole = without_zero_fraction(text);
    whole != text && whole.parse::<u64>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lots(text: &str) -> Result<Vec<CreditChange>, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        read(file.path(), "p", &Layout::default()).map(|lots| lots.into_iter().map(|(_, lot)| lot).collect())
    }

    #[test]
    fn every_format_gives_the_same_lots() {
        let ending = CreditChange::add("007", "b", 5_000).expires(Stamp(4_000_000_000_000_000));
        let first = r#"{"key": "{t}a", "id": 7, "units": 1, "expires": null}"#;
        let second = r#"{"key": "007", "id": "b", "units": 5000.0, "expires": 4000000000}"#;
        for text in [
            "key,id,units,expires\n{t}a,7,1,\n'007,b,5k,2096-10-02T07:06:40Z\n".to_owned(),
            "\u{feff}Gifts\r\nNote;Units;ID;Key;Expires\r\nx;1;7;{t}a;NULL\r\n;5000.0;b;007;2096-10-02 08:06:40+01\r\n"
                .into(),
            "policy,key,id,units,expires\np,{t}a,7,1,\np,007,b,5k,4000000000\np,{t}a,7,1,\n".to_owned(),
            format!("{first}\n{second}\n"),
            format!("[\n{first},\n{second}]"),
            format!("{{\"lots\": [{first}, {second}]}}"),
        ] {
            assert_eq!(lots(&text), Ok(vec![CreditChange::add("{t}a", "7", 1), ending.clone()]), "{text}");
        }
    }

    #[test]
    fn file_that_could_give_wrong_lots_is_refused() {
        let late_expiry =
            "{\"key\":1,\"id\":2,\"units\":3}\n".repeat(3_000) + r#"{"key":1,"id":2,"units":3,"expires_at":4}"#;
        for (text, cause) in [
            ("key,id,units\n", "has no lots"),
            ("key,units\na,1\n", "there is no column \"id\""),
            ("key,id,units,expiry_date\na,b,1,\n", "the expiry could be in \"expiry_date\""),
            ("key,id,units\na,b,1\na,b,2\n", ":3: line 2 has the ID \"b\" with other units"),
            ("key,id,units\na,b,1.5\n", ":2: invalid units"),
            ("Policy,key,id,units\np,a,b,1\nq,a,c,1\n", ":3: the lot is for policy \"q\""),
            ("key,id,units,expires\na,b,1,soon\n", "expected a time such as 2026-03-15T10:22:00Z, Unix seconds"),
            ("key,id,units,end\na,b,1,\n", "the expiry could be in \"end\""),
            ("key,id,units\n#N/A,b,1\n", "stands for a missing value"),
            (&*late_expiry, ":3001: the expiry could be in \"expires_at\""),
            ("key,id,units\na,,1\n", ":2: the lot has no ID"),
            ("key,id,units\na,1.2E+15,1\n", "has lost digits"),
            ("key,id,units\na,b,1.23457E+11\n", "has lost digits"),
            ("key,id,units\n1001.0,b,1\n", "became a float"),
            ("key,id,units,left\na,b,100,40\n", "name the column to add with --units"),
            ("key,id,units,expires\na,b,1,1970-01-01T00:00:00Z\n", "has already expired"),
            ("key,id,units\na,b,1,000\n", "more cells than the header"),
            ("key,id,units,expires\na,b,1,2099-03-31\n", "it has no time zone"),
        ] {
            let error = lots(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
