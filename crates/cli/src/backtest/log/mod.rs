//! Reads the requests of access logs and exports, and sorts them by time.
//!
//! ```text
//! file ─► input: lines ─► access | json | table: fields ─► requests: time, key, cost ─► sort
//! ```
//!
//! Each file's format is detected from its first lines. Reading a line allocates nothing.

mod access;
mod epoch;
mod input;
mod json;
mod names;
mod requests;
mod skipped;
mod table;
mod time;

use std::path::PathBuf;

use quorate_core::text::escape;

use self::access::AccessFormat;
pub(crate) use self::epoch::TimeUnit;
use self::input::{Line, Lines};
use self::requests::Requests;
pub(crate) use self::requests::{DateOrder, Selection};
use self::skipped::Reason;
pub(super) use self::skipped::Skipped;
use self::table::Table;
use super::error::RunError;
use super::progress::Progress;
use super::sort::{Sorted, Sorter};
use super::source::Source;
use crate::policies;

/// The content of all logs.
pub(super) struct Logs {
    pub(super) requests: Sorted,
    pub(super) skipped: Skipped,
    /// The distinct formats of the files, each with the fields that gave the time. Escaped for display.
    pub(super) formats: Vec<String>,
}

enum Format {
    Access(AccessFormat),
    Json(Vec<names::Sampled>),
    Table(Table),
}

/// Reads `files`. Fails if a file is unreadable or ambiguous, or if there are lines but none holds a request.
pub(super) fn read(files: &[PathBuf], selection: &Selection, progress: &mut Progress) -> Result<Logs, RunError> {
    let (mut sorter, mut skipped, mut formats) = (Sorter::default(), Skipped::default(), Vec::new());
    for file in files {
        let name = policies::name(file);
        let unreadable = |error| RunError::Log { place: name.clone(), message: format!("cannot be read: {error}") };
        let source = Source::open(file).map_err(unreadable)?;
        progress.start(&format!("reading {name}"), source.size);
        let bytes_read = source.position.clone();
        let position = || bytes_read.get();
        let mut lines = Lines::new(source).map_err(unreadable)?;
        let sample = lines.sample().map_err(unreadable)?;
        if sample.is_empty() {
            continue;
        }
        let mut requests = Requests::new(&name, selection.clone(), (&mut sorter, &mut skipped), (progress, &position));
        let key = selection.key.first().map_or("", String::as_str);
        let format = match detect(sample, key).map_err(|message| requests.error(message))? {
            Format::Access(format) => read_access_log(format, &mut lines, &mut requests).map(|()| format.name()),
            Format::Json(fields) => json::read(&mut lines, &fields, &mut requests).map(|()| json::NAME),
            Format::Table(table) => table.read(&mut lines, &mut requests).map(|()| table.name()),
        }?;
        requests.finish()?;
        let time = names::listed(requests.selection.time.iter().map(String::as_str));
        let format = format!("{format}, time from {}", escape::line(&time));
        if !formats.contains(&format) {
            formats.push(format);
        }
    }
    let requests = sorter.finish()?;
    if requests.records() == 0 && skipped.total() > 0 {
        let reasons: Vec<String> = skipped.by_reason().iter().map(ToString::to_string).collect();
        let place = if let [only] = files { policies::name(only) } else { "the logs".into() };
        let key = names::listed(selection.key.iter().map(String::as_str));
        let cost = selection.cost.as_ref().map(|cost| format!(" and the cost {}", names::quoted(cost)));
        let fields = format!("the key {key}{}", cost.unwrap_or_default());
        let message = format!("no line holds a request with {fields}; {}", reasons.join("; "));
        return Err(RunError::Log { place, message });
    }
    Ok(Logs { requests, skipped, formats })
}

/// Returns the format that the most lines of `sample` are in.
fn detect(sample: &[Line], key: &str) -> Result<Format, String> {
    let count = |matches: &dyn Fn(&str) -> bool| sample.iter().filter(|line| matches(&line.text)).count();
    let objects = count(&json::is_object);
    let access = AccessFormat::ALL.map(|format| (format, count(&|line| format.parse(line).is_some())));
    let (format, lines) = match access.into_iter().max_by_key(|(_, lines)| *lines) {
        Some((format, lines)) if lines > objects => (Format::Access(format), lines),
        _ => (Format::Json(json::fields(sample)), objects),
    };
    let first = sample.first().map_or("", |line| line.text.trim());
    if first == "[" || first.starts_with("[{") {
        return Err("it is a JSON array, but a log has one object per line; convert it with `jq -c '.[]'`".into());
    }
    if first == "{" {
        return Err("its JSON spans several lines, but a log has one object per line; convert it with `jq -c .`".into());
    }
    if 2 * lines > sample.len() {
        return Ok(format);
    }
    let is_binary = sample.iter().any(|line| line.text.contains('\0'));
    match Table::detect(sample, key) {
        Some(table) if table.has_key || lines == 0 && !is_binary && !first.starts_with('{') => Ok(Format::Table(table)),
        _ if lines > 0 => Ok(format),
        _ => Err(format!(
            "its format is unknown; expected a common, combined, Envoy or AWS load balancer log, JSON lines, or CSV or \
             TSV with a header row; it starts with {}",
            names::quoted(first)
        )),
    }
}

fn read_access_log(format: AccessFormat, lines: &mut Lines, requests: &mut Requests<'_>) -> Result<(), RunError> {
    if requests.selection.time.is_empty() {
        requests.selection.time.push(format.time_name().into());
    }
    let fields: Result<Vec<_>, _> = requests.names().iter().map(|name| format.field(name)).collect();
    let fields = fields.map_err(|message| requests.error(message))?;
    let mut line = Line::default();
    while lines.next_into(&mut line).map_err(|error| requests.error(error))? {
        let Some(entry) = format.parse(&line.text) else {
            let reason = if line.too_long { Reason::TooLong } else { Reason::Malformed(format.name()) };
            requests.skip(line.number, reason, &line.text);
            continue;
        };
        for (value, field) in requests.values.iter_mut().zip(&fields) {
            value.clear();
            value.push_str(entry.get(*field));
        }
        requests.add(line.number)?;
    }
    Ok(())
}
