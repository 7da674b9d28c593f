//! Logs in any layout, whose fields are the named groups of a regular expression.

use regex::{Captures, Regex};

use super::requests::Requests;
use super::skipped::Reason;
use crate::backtest::error::RunError;
use crate::input::lines::{Line, Lines};
use crate::input::names::{self, Sampled, WRAPPER_TIME};

pub(super) const NAME: &str = "regular expression";

/// Returns the pattern's fields, with their values in `sample`.
pub(super) fn fields(pattern: &Regex, sample: &[Line]) -> Vec<Sampled> {
    let mut groups: Vec<&str> = pattern.capture_names().flatten().collect();
    if sample.iter().any(|line| !line.wrapper_time.is_empty()) && !groups.contains(&WRAPPER_TIME) {
        groups.push(WRAPPER_TIME);
    }
    let mut fields: Vec<Sampled> =
        groups.into_iter().map(|name| Sampled { name: name.into(), values: Vec::new() }).collect();
    for line in sample {
        let Some(captures) = pattern.captures(&line.text) else { continue };
        for Sampled { name, values } in &mut fields {
            values.push(group(line, &captures, name).to_owned());
        }
    }
    fields
}

/// Returns the value of the field `name`, which is empty if its group took no part in the match.
fn group<'a>(line: &'a Line, captures: &Captures<'a>, name: &str) -> &'a str {
    match captures.name(name) {
        Some(found) => found.as_str(),
        None if name == WRAPPER_TIME => &line.wrapper_time,
        None => "",
    }
}

/// Reads all lines. `fields` are those of the sample.
pub(super) fn read(
    pattern: &Regex,
    lines: &mut Lines,
    fields: &[Sampled],
    requests: &mut Requests<'_>,
) -> Result<(), RunError> {
    let all: Vec<&str> = fields.iter().map(|field| field.name.as_str()).collect();
    if all.is_empty() {
        return Err(requests.error("the pattern has no named groups; write each field as (?<name>…)"));
    }
    let mut groups = Vec::new();
    for name in requests.select(fields)? {
        let Some(place) = names::place(&all, &name).map_err(|message| requests.error(message))? else {
            let (name, known) = (names::quoted(&name), names::listed(all.iter().copied()));
            return Err(requests.error(format!("the pattern has no group {name}; its groups are {known}")));
        };
        groups.push(all[place]);
    }
    let mut line = Line::default();
    while lines.next_into(&mut line).map_err(|error| requests.error(error))? {
        let Some(captures) = pattern.captures(&line.text).filter(|_| !line.too_long) else {
            let reason = if line.too_long { Reason::TooLong } else { Reason::Malformed(NAME) };
            requests.skip(line.number, reason, &line.text);
            continue;
        };
        for (value, name) in requests.values.iter_mut().zip(&groups) {
            value.clear();
            value.push_str(group(&line, &captures, name));
        }
        requests.add(&line)?;
    }
    Ok(())
}
