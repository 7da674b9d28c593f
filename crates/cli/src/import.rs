//! Reads a file of assignments: CSV as spreadsheets save it, or JSON lines.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::path::Path;
use std::sync::Arc;

use csv::{ReaderBuilder, StringRecord, Terminator};
use quorate_core::Assignment;
use quorate_core::caps::KEY_BYTES;
use serde_json::Value;

use crate::backtest::{Line, Lines, Source};
use crate::listing::unguarded;
use crate::{caps, human};

const DELIMITERS: [u8; 4] = [b',', b';', b'\t', b'|'];
/// The most lines above the header, such as a title.
const LINES_ABOVE_HEADER: usize = 20;

/// Returns the text of a file in any usual encoding, with line feeds. The path `-` means standard input.
pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    let (mut lines, mut line) = (Lines::new(Source::open(path)?)?, Line::default());
    let (mut text, mut number) = (String::new(), 1);
    while lines.next_into(&mut line)? {
        if line.too_long {
            return Err(io::Error::other(format!("line {} is too long", line.number)));
        }
        let breaks = line.number.saturating_sub(std::mem::replace(&mut number, line.number)) as usize;
        if text.len().saturating_add(breaks) + line.text.len() > caps::IMPORT_BYTES {
            return Err(io::Error::other(format!(
                "it is larger than {}; split it",
                human::bytes(caps::IMPORT_BYTES as u64)
            )));
        }
        text.extend(std::iter::repeat_n('\n', breaks));
        text += &line.text;
    }
    Ok(text)
}

/// Returns the valid assignments in `text`, and calls `report` with the line and the problem of every other row.
pub(crate) fn parse<'a>(
    text: &str,
    plans: impl Iterator<Item = &'a str>,
    mut report: impl FnMut(u64, &str),
) -> Vec<Assignment> {
    let mut rows = Rows { plans: plans.map(Arc::from).collect(), all: Vec::new(), first: HashMap::new() };
    let mut add = |line, row: Result<[&str; 3], String>| {
        if let Err(problem) = row.and_then(|row| rows.add(line, row)) {
            report(line, &problem);
        }
    };
    if text.trim_start().starts_with(['{', '[']) && find_header(text).is_none() {
        for (line, text) in (1..).zip(text.lines()).filter(|(_, text)| !text.trim().is_empty()) {
            let row = json_row(text);
            add(line, row.as_ref().map(|row| row.each_ref().map(String::as_str)).map_err(String::clone));
        }
    } else if !text.trim().is_empty() {
        csv_rows(text, add);
    }
    rows.all
}

struct Rows {
    plans: Vec<Arc<str>>,
    all: Vec<Assignment>,
    /// The index in `all` and the line of each key.
    first: HashMap<Box<str>, (usize, u64)>,
}

impl Rows {
    fn add(&mut self, line: u64, [key, plan, anchor]: [&str; 3]) -> Result<(), String> {
        let shown = |text: &str| format!("{:?}", String::from_iter(text.chars().take(64)));
        if !(1..=KEY_BYTES).contains(&key.len()) {
            return Err(format!("the key has {} bytes; it must have 1 to {KEY_BYTES}", key.len()));
        }
        if key.contains("E+") && key.replace(',', ".").parse::<f64>().is_ok() {
            return Err(format!(
                "the key {} is a rounded number; format the column as text, and enter it again",
                shown(key)
            ));
        }
        let Some(plan) = self.plans.iter().find(|known| ***known == *plan) else {
            let known = Vec::from_iter(self.plans.iter().take(caps::LISTED_ITEMS).map(|plan| &**plan)).join(", ");
            let known = if known.is_empty() { "there are none yet".into() } else { format!("the plans are {known}") };
            return Err(format!("no plan is named {}; {known}", shown(plan)));
        };
        let parsed = Some(anchor).filter(|anchor| !anchor.is_empty()).map(str::parse).transpose();
        let anchor = parsed.map_err(|problem| format!("invalid anchor {}: {problem}", shown(anchor)))?;
        let assignment = Assignment::new(key, Arc::clone(plan)).with_anchor(anchor);
        match self.first.entry(key.into()) {
            Entry::Occupied(first) if self.all[first.get().0] == assignment => {}
            Entry::Occupied(first) => {
                return Err(format!(
                    "the key {} has another plan or anchor on line {}; keep one",
                    shown(key),
                    first.get().1
                ));
            }
            Entry::Vacant(place) => {
                place.insert((self.all.len(), line));
                self.all.push(assignment);
            }
        }
        Ok(())
    }
}

fn json_row(text: &str) -> Result<[String; 3], String> {
    let Ok(Value::Object(mut fields)) = serde_json::from_str(text) else {
        return Err(
            "expected one JSON object with key and plan on each line; convert an array with `jq -c '.[]'`".into()
        );
    };
    let [key, plan, anchor] = ["key", "plan", "anchor"].map(|name| match fields.remove(name) {
        Some(Value::String(text)) => Ok(text),
        Some(Value::Number(number)) if !number.is_f64() => Ok(number.to_string()),
        None | Some(Value::Null) if name == "anchor" => Ok(String::new()),
        _ => Err(format!("the field {name} is missing, or is not a string")),
    });
    Ok([key?, plan?, anchor?])
}

fn reader(delimiter: u8, text: &str) -> csv::Reader<&[u8]> {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(delimiter).terminator(Terminator::Any(b'\n')).has_headers(false).flexible(true);
    builder.from_reader(text.as_bytes())
}

/// The layout of a table.
struct Header {
    /// The zero-based line.
    line: usize,
    delimiter: u8,
    names: StringRecord,
    key: usize,
    plan: usize,
    anchor: Option<usize>,
}

fn find_header(text: &str) -> Option<Header> {
    text.lines().take(LINES_ABOVE_HEADER + 1).enumerate().find_map(|(line, text)| {
        DELIMITERS.into_iter().find_map(|delimiter| {
            let names = reader(delimiter, text).records().next()?.ok()?;
            let place =
                |name: &str| names.iter().position(|cell| cell.trim().trim_matches('"').eq_ignore_ascii_case(name));
            let (key, plan, anchor) = (place("key")?, place("plan")?, place("anchor"));
            Some(Header { line, delimiter, names, key, plan, anchor })
        })
    })
}

/// Calls `add` with the line, and the key, plan and anchor, of each row that is not empty.
fn csv_rows(text: &str, mut add: impl FnMut(u64, Result<[&str; 3], String>)) {
    let Some(header) = find_header(text) else {
        return add(
            1,
            Err("there is no header; the first row must call its columns key, plan and optionally anchor".into()),
        );
    };
    let body = text.splitn(header.line + 2, '\n').nth(header.line + 1).unwrap_or_default();
    let (mut reader, mut row) = (reader(header.delimiter, body), StringRecord::new());
    // Reading valid text from memory cannot fail.
    while reader.read_record(&mut row).unwrap_or(false) {
        if row.iter().all(|cell| cell.trim().is_empty()) || row == header.names {
            continue;
        }
        // A record's position is before the empty lines that precede it.
        let (line, start) = row.position().map_or((1, 0), |at| (at.line(), at.byte() as usize));
        let line =
            header.line as u64 + 1 + line + body.bytes().skip(start).take_while(|byte| *byte == b'\n').count() as u64;
        let cell = |place: usize| {
            let text = row.get(place).unwrap_or_default();
            let unquoted = text.trim().strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
            unguarded(unquoted.filter(|_| text.starts_with(' ')).unwrap_or(text.trim()))
        };
        let cells = [cell(header.key), cell(header.plan), header.anchor.map_or("", cell)];
        let swallows_rows = |text: &str| text.lines().skip(1).any(|line| line.contains(char::from(header.delimiter)));
        let is_open = reader.position().byte() as usize >= body.len() && body[start..].matches('"').count() % 2 == 1;
        add(
            line,
            if cells.iter().any(|text| text.contains('\n')) || (is_open && row.iter().any(swallows_rows)) {
                Err("a quoted cell does not end on its line; close or remove its quote".into())
            } else if row.iter().skip(header.names.len()).any(|text| !text.trim().is_empty()) {
                Err("the row has more cells than the header; put a cell in quotes if it has the delimiter".into())
            } else {
                Ok(cells)
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> (Vec<String>, Vec<String>) {
        let (file, mut problems) = (tempfile::NamedTempFile::new().unwrap(), Vec::new());
        std::fs::write(file.path(), bytes).unwrap();
        let report =
            |line, problem: &str| problems.push(format!("{line}: {}", problem.split([';', ':']).next().unwrap()));
        let all = parse(&read_text(file.path()).unwrap(), ["free", "pro"].into_iter(), report);
        let anchor = |it: &Assignment| it.anchor.map(|anchor| anchor.to_string()).unwrap_or_default();
        (all.iter().map(|it| format!("{}/{}/{}", it.key, it.plan, anchor(it))).collect(), problems)
    }

    #[test]
    fn files_are_read_as_spreadsheets_and_programs_save_them() {
        let tabs = "\u{feff}key\tplan\tanchor\r\nmüller\tpro\t2026-03-15\r\n'007\tfree\t\r\n";
        let files: [&[u8]; 5] = [
            "\u{feff}key,plan,anchor\r\nmüller,pro,2026-03-15\r\n007,free\r\n,,\r\n007,free,".as_bytes(),
            b"sep=;\rCustomers;;\r\rName;Plan;Key ; Anchor\r\"a;b\";pro;m\xfcller;2026-03-15 00:00\r;free;007;\r",
            &tabs.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>(),
            "key, plan, anchor\n müller, \"pro\", 2026-03-15\n007, free\n".as_bytes(),
            "{\"key\":\"müller\",\"plan\":\"pro\",\"anchor\":\"2026-03-15\"}\n\n{\"key\":\"007\",\"plan\":\"free\",\"anchor\":null}"
                .as_bytes(),
        ];
        for file in files {
            assert_eq!(read(file), (vec!["müller/pro/2026-03-15T00:00:00".into(), "007/free/".into()], vec![]));
        }
    }

    #[test]
    fn every_bad_row_is_reported_with_its_line() {
        let file =
            "key,plan,anchor\na,pro\n\n\n,pro\nb,gold\nc,pro,3/4/26\na,free\n1.2E+15,pro\nd,e,pro,x\n\"f,pro\ng,pro\n";
        let expected = [
            "5: the key has 0 bytes",
            "6: no plan is named \"gold\"",
            "7: invalid anchor \"3/4/26\"",
            "8: the key \"a\" has another plan or anchor on line 2",
            "9: the key \"1.2E+15\" is a rounded number",
            "10: the row has more cells than the header",
            "11: a quoted cell does not end on its line",
        ];
        assert_eq!(read(file.as_bytes()).1, expected);
        assert_eq!(read(b"a,pro\n").1, ["1: there is no header"]);
        assert_eq!(read(b"{\"key\":1.5,\"plan\":\"pro\"}").1, ["1: the field key is missing, or is not a string"]);
    }
}
