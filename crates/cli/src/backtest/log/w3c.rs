//! W3C extended logs, as IIS and CloudFront write them.
//!
//! Lines that start with `#` are directives, which a server repeats after each restart. A `#Fields:` directive names
//! the fields of the lines up to the next one, which may name others.

use super::requests::Requests;
use super::skipped::Reason;
use super::words::words;
use crate::backtest::error::RunError;
use crate::input::caps::SAMPLE_FIELDS;
use crate::input::lines::{Line, Lines};
use crate::input::names::{self, Sampled};

pub(super) const NAME: &str = "W3C extended log";

/// Returns the names in `line`, if it is a `#Fields:` directive.
fn directive(line: &str) -> Option<Vec<&str>> {
    let (_, rest) = line.split_once(':').filter(|(name, _)| name.eq_ignore_ascii_case("#Fields"))?;
    let columns: Vec<&str> = rest.split_whitespace().take(SAMPLE_FIELDS).collect();
    (columns.len() > 1).then_some(columns)
}

fn cells(line: &str) -> Vec<&str> {
    match line.contains('\t') {
        true => line.split('\t').map(|cell| cell.trim_matches([' ', '"'])).collect(),
        false => words(line).collect(),
    }
}

/// Returns the fields that the directives in `sample` name, or `None` if it is no W3C log.
pub(super) fn fields(sample: &[Line]) -> Option<Vec<Sampled>> {
    let mut fields = Vec::new();
    let mut columns: Vec<&str> = Vec::new();
    for line in sample {
        if let Some(named) = directive(&line.text) {
            for name in &named {
                names::record(&mut fields, name, String::new());
            }
            columns = named;
        } else if !columns.is_empty() && !line.text.starts_with('#') {
            for (name, cell) in columns.iter().zip(cells(&line.text)) {
                names::record(&mut fields, name, cell.to_owned());
            }
        }
    }
    (!fields.is_empty()).then_some(fields)
}

/// Reads all lines. `fields` are those of the sample.
pub(super) fn read(lines: &mut Lines, fields: &[Sampled], requests: &mut Requests<'_>) -> Result<(), RunError> {
    let has = |name: &str| fields.iter().any(|field| field.name == name);
    if requests.selection.time.is_empty() && has("date") && has("time") {
        requests.selection.time = vec!["date".into(), "time".into()];
    }
    let wanted = requests.select(fields)?;
    // For each wanted field: its place under the current directive, and whether any directive has named it.
    let mut places: Vec<Option<usize>> = vec![None; wanted.len()];
    let mut seen = vec![false; wanted.len()];
    let (mut line, mut width) = (Line::default(), 0);
    while lines.next_into(&mut line).map_err(|error| requests.error(error))? {
        if let Some(columns) = directive(&line.text) {
            for (index, name) in wanted.iter().enumerate() {
                let place = names::place(&columns, name).map_err(|message| requests.error_at(line.number, message))?;
                places[index] = place;
                seen[index] |= place.is_some();
            }
            width = columns.len();
            continue;
        }
        if line.text.starts_with('#') {
            continue;
        }
        let row = cells(&line.text);
        if line.too_long {
            requests.skip(line.number, Reason::TooLong, "");
        } else if width == 0 {
            requests.skip(line.number, Reason::AboveHeader, &line.text);
        } else if row.len() != width && !line.text.contains('\t') {
            // A value with a space, or an empty one, shifts all later values.
            requests.skip(line.number, Reason::Malformed(NAME), &line.text);
        } else {
            for (value, place) in requests.values.iter_mut().zip(&places) {
                value.clear();
                value.push_str(place.and_then(|place| row.get(place).copied()).unwrap_or_default());
            }
            requests.add(&line)?;
        }
    }
    match seen.iter().position(|seen| !seen) {
        Some(index) => Err(requests.error(format!(
            "this {NAME} has no field {}; its fields are {}",
            names::quoted(&wanted[index]),
            names::listed(fields.iter().map(|field| field.name.as_str()))
        ))),
        None => Ok(()),
    }
}
