//! Reads the requests in a table or in JSON lines.

use super::requests::Requests;
use super::skipped::Reason;
use crate::backtest::error::RunError;
use crate::input::json::{self, Fidelity, JsonError, Picker};
use crate::input::lines::{INVALID_BYTES, Line, Lines};
use crate::input::names::{self, Sampled};
use crate::input::table::{OPEN_QUOTE, RowKind, Table};

fn places(table: &Table, requests: &mut Requests<'_>) -> Result<Vec<usize>, RunError> {
    for name in &requests.selection.key {
        table.column(name).map_err(|message| requests.error(message))?;
    }
    let wanted = requests.select(&table.columns)?;
    wanted.iter().map(|name| table.column(name).map_err(|message| requests.error(message))).collect()
}

pub(super) fn read_table(table: &Table, lines: &mut Lines, requests: &mut Requests<'_>) -> Result<(), RunError> {
    let places = places(table, requests)?;
    let time_place = places[requests.selection.key.len()];
    requests.has_decimal_comma = table.has_decimal_comma();
    let rows = table.rows(lines, |line| requests.skip(line.number, Reason::AboveHeader, &line.text));
    let mut rows = rows.map_err(|error| requests.error(error))?;
    let is_row = |line: &str| names::is_time(table.cell_in(line, time_place));
    while let Some(kind) = rows.advance(is_row).map_err(|error| requests.error(error))? {
        let line = rows.record();
        match kind {
            RowKind::OpenQuote => return Err(requests.error_at(line.number, OPEN_QUOTE.into())),
            RowKind::TooLong => requests.skip(line.number, Reason::TooLong, ""),
            RowKind::RepeatedHeader => requests.skip(line.number, Reason::RepeatedHeader, ""),
            RowKind::ExtraCells => requests.skip(line.number, Reason::ExtraCells, line.text.trim_end()),
            RowKind::Cells => {
                for (value, place) in requests.values.iter_mut().zip(&places) {
                    rows.cell(*place).clone_into(value);
                }
                // Invalid bytes in a table come from its encoding, and skipping those rows would leave out whole keys.
                if line.has_invalid_bytes_in(&requests.values) {
                    return Err(requests.error_at(line.number, INVALID_BYTES.into()));
                }
                requests.add(line)?;
            }
        }
    }
    Ok(())
}

/// Reads all lines. `fields` are those of the sample.
pub(super) fn read_json(lines: &mut Lines, fields: &[Sampled], requests: &mut Requests<'_>) -> Result<(), RunError> {
    let mut picker = Picker::new(requests.select(fields)?);
    let (mut line, keys) = (Line::default(), requests.selection.key.len());
    while lines.next_into(&mut line).map_err(|error| requests.error(error))? {
        match picker.pick(&line, &mut requests.values) {
            Err(JsonError::Malformed) => {
                let reason = if line.too_long { Reason::TooLong } else { Reason::Malformed(json::NAME) };
                requests.skip(line.number, reason, &line.text);
            }
            Err(error) => return Err(requests.error_at(line.number, error.to_string())),
            Ok(()) if picker.wanted[..keys].iter().any(|key| key.fidelity == Fidelity::Rounded) => {
                let message = "the key is a number with too many digits to read exactly; write it as a string";
                return Err(requests.error_at(line.number, message.into()));
            }
            Ok(()) => requests.add(&line)?,
        }
    }
    match picker.wanted.iter().find(|wanted| !wanted.was_seen) {
        Some(wanted) => Err(requests.error(format!(
            "no line has a field {}; the fields are {}",
            names::quoted(&wanted.name),
            names::listed(fields.iter().map(|field| &*field.name))
        ))),
        None => Ok(()),
    }
}
