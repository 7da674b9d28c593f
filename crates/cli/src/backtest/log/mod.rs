//! Reads the requests of access logs and exports, and sorts them by time.
//!
//! ```text
//! file ─► lines ─► wrapper ─► access | export | pattern | w3c: fields ─► filter ─► requests ─► sort
//! ```
//!
//! `format` recognizes each file's wrappers and format from its first lines.

mod access;
mod address;
mod export;
mod filter;
mod first_column;
mod format;
mod pattern;
mod requests;
mod skipped;
mod w3c;
mod words;

use std::path::PathBuf;

use quorate_core::text::escape;

use self::access::AccessFormat;
use self::address::Addresses;
pub(crate) use self::filter::Condition;
pub(super) use self::filter::{Filter, Selected};
use self::first_column::Counts;
use self::format::Format;
use self::requests::Requests;
pub(crate) use self::requests::Selection;
use self::skipped::Reason;
pub(super) use self::skipped::Skipped;
use super::error::RunError;
use super::progress::Progress;
use super::sort::{Sorted, Sorter};
use crate::input::lines::{Line, Lines};
use crate::input::source::Source;
use crate::input::{json, names};
use crate::policies;

/// The content of all logs.
pub(super) struct Logs {
    pub(super) requests: Sorted,
    pub(super) skipped: Skipped,
    pub(super) filter: Filter,
    /// The distinct formats of the files, each with the fields that gave the time. Escaped for display.
    pub(super) formats: Vec<String>,
    /// How the keys differ from the logged values, if they do.
    pub(super) key_treatment: Option<&'static str>,
    pub(super) warnings: Vec<String>,
}

/// Reads `files`. Fails if a file is unreadable or ambiguous, or if there are lines but none holds a selected request.
pub(super) fn read(files: &[PathBuf], selection: &Selection, progress: &mut Progress) -> Result<Logs, RunError> {
    let (mut sorter, mut skipped, mut formats) = (Sorter::default(), Skipped::default(), Vec::new());
    let mut addresses = Addresses::new(selection.proxies.clone());
    let mut filter = Filter::new(&selection.conditions);
    let mut warnings = Vec::new();
    for file in files {
        let name = policies::name(file);
        let unreadable = |error| RunError::Log { place: name.clone(), message: format!("cannot be read: {error}") };
        let source = Source::open(file).map_err(unreadable)?;
        progress.start(&format!("reading {name}"), source.size);
        let bytes_read = source.position.clone();
        let position = || bytes_read.get();
        let lines = Lines::new(source, selection.encoding).map_err(unreadable)?;
        let (mut lines, wrappers) = format::remove_wrappers(lines, selection).map_err(unreadable)?;
        let sample = lines.sample().map_err(unreadable)?;
        if sample.is_empty() {
            continue;
        }
        let shared = (&mut sorter, &mut skipped, &mut addresses, &mut filter);
        let mut requests = Requests::new(&name, selection.clone(), shared, (progress, &position));
        let format = match format::detect(sample, selection, &wrappers).map_err(|message| requests.error(message))? {
            Format::Access(format) => {
                warnings.extend(read_access_log(format, &mut lines, &mut requests)?);
                Ok(format.name())
            }
            Format::Json(fields) => export::read_json(&mut lines, &fields, &mut requests).map(|()| json::NAME),
            Format::Pattern(regex, fields) => {
                pattern::read(&regex, &mut lines, &fields, &mut requests).map(|()| pattern::NAME)
            }
            Format::Table(table) => export::read_table(&table, &mut lines, &mut requests).map(|()| table.name()),
            Format::W3c(fields) => w3c::read(&mut lines, &fields, &mut requests).map(|()| w3c::NAME),
        }?;
        requests.finish()?;
        warnings.extend(requests.unknown_plan.take());
        let format = format!("{format}{wrappers}, {}", escape::line(&requests.sources()));
        if !formats.contains(&format) {
            formats.push(format);
        }
    }
    let requests = sorter.finish()?;
    let place = if let [only] = files { policies::name(only) } else { "the logs".into() };
    if let Some(message) = filter.error() {
        return Err(RunError::Log { place, message });
    }
    if requests.records() == 0 && skipped.total() > 0 {
        let reasons: Vec<String> = skipped.by_reason().iter().map(ToString::to_string).collect();
        let key = names::listed(selection.key.iter().map(String::as_str));
        let cost = selection.cost.as_ref().map(|cost| format!(" and the cost {}", names::quoted(cost)));
        let fields = format!("the key {key}{}", cost.unwrap_or_default());
        let line = if filter.counts.left_out > 0 { "selected line" } else { "line" };
        let message = format!("no {line} holds a request with {fields}; {}", reasons.join("; "));
        return Err(RunError::Log { place, message });
    }
    warnings.extend(addresses.warnings(requests.records()));
    warnings.extend(filter.warnings());
    if skipped.total() > requests.records() + filter.counts.left_out {
        warnings.push("most lines were skipped; if the format is not the right one, use --pattern".into());
    }
    Ok(Logs { requests, skipped, filter, formats, key_treatment: addresses.treatment(), warnings })
}

/// Returns a warning if the first column may have been misread.
fn read_access_log(
    format: AccessFormat,
    lines: &mut Lines,
    requests: &mut Requests<'_>,
) -> Result<Option<String>, RunError> {
    if requests.selection.time.is_empty() {
        requests.selection.time.push(format.time_name().into());
    }
    requests.route = format.route(&requests.selection.key);
    let fields: Result<Vec<_>, _> = requests.names().iter().map(|name| format.field(name)).collect();
    let fields = fields.map_err(|message| requests.error(message))?;
    let (mut sampled, mut all) = (Counts::default(), Counts::default());
    for line in lines.sample().map_err(|error| requests.error(error))? {
        if let Some(entry) = format.parse(&line.text, false) {
            sampled.add(entry.first_column(), line.number);
        }
    }
    let has_host = sampled.has_host();
    let mut line = Line::default();
    while lines.next_into(&mut line).map_err(|error| requests.error(error))? {
        let Some(entry) = format.parse(&line.text, has_host) else {
            let reason = if line.too_long { Reason::TooLong } else { Reason::Malformed(format.name()) };
            requests.skip(line.number, reason, &line.text);
            continue;
        };
        all.add(entry.first_column(), line.number);
        for (value, field) in requests.values.iter_mut().zip(&fields) {
            value.clear();
            value.push_str(entry.get(*field));
        }
        requests.add(&line)?;
    }
    Ok(all.warning(requests.file, has_host))
}
