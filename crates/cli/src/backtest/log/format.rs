//! Recognizes a log's wrappers and its format from its first lines. A log that fits no format is an error.

use std::io;

use regex::Regex;

use super::access::AccessFormat;
use super::requests::Selection;
use super::{pattern, w3c};
use crate::backtest::caps::WRAPPERS;
use crate::input::json;
use crate::input::lines::{Line, Lines};
use crate::input::names::{self, Sampled};
use crate::input::table::Table;
use crate::input::wrapper::Wrapper;

/// A format, with the fields of the sample if the format does not fix them.
pub(super) enum Format {
    Access(AccessFormat),
    Json(Vec<Sampled>),
    Pattern(Regex, Vec<Sampled>),
    Table(Table),
    W3c(Vec<Sampled>),
}

/// Returns `lines` without their wrappers, and the words that describe those.
pub(super) fn remove_wrappers(mut lines: Lines, selection: &Selection) -> io::Result<(Lines, String)> {
    let mut description = String::new();
    for _ in 0..WRAPPERS {
        let sample = lines.sample()?;
        let found = Wrapper::candidates(sample).into_iter().find(|wrapper| is_wrapped(sample, *wrapper, selection));
        let Some(wrapper) = found else { break };
        lines = wrapper.remove(lines);
        description.insert_str(0, wrapper.description());
    }
    Ok((lines, description))
}

/// Returns whether `sample` has `wrapper`, and the selected fields are not part of it.
fn is_wrapped(sample: &[Line], wrapper: Wrapper, selection: &Selection) -> bool {
    let pieces = sample.iter().filter_map(|line| wrapper.open(&line.text));
    let inner: Vec<Line> = pieces.map(|piece| Line { text: piece.text, ..Line::default() }).collect();
    if inner.is_empty() || w3c::fields(sample).is_some() {
        return false;
    }
    let is_usual = 2 * inner.len() > sample.len();
    if let Some(pattern) = &selection.pattern {
        let matches = |lines: &[Line]| count(lines, |line| pattern.is_match(line));
        return is_usual && wrapper != Wrapper::Prefix && matches(&inner) >= matches(sample);
    }
    let key = selection.first_key();
    let has_key = |lines: &[Line]| json::fields(lines).iter().any(|field| names::is(&field.name, key));
    match wrapper {
        Wrapper::Docker { .. } => is_usual && !has_key(sample),
        // A table can have `|` between its columns.
        Wrapper::Compose => is_usual && count(sample, |line| line.split('|').any(|cell| names::is(cell, key))) == 0,
        Wrapper::Cri | Wrapper::Pod | Wrapper::Timestamp => is_usual,
        // A line in another format can end with a JSON object.
        Wrapper::Prefix => {
            (is_usual || has_key(&inner))
                && count(&inner, json::is_object) > likeliest(sample).1
                && Table::detect(sample, &[key]).is_none_or(|table| !table.has_key)
        }
    }
}

fn count(sample: &[Line], matches: impl Fn(&str) -> bool) -> usize {
    sample.iter().filter(|line| matches(&line.text)).count()
}

/// Returns the access format or JSON, whichever the most lines of `sample` are in, and the number of those lines.
fn likeliest(sample: &[Line]) -> (Format, usize) {
    let objects = count(sample, json::is_object);
    let access = AccessFormat::ALL.map(|format| (format, count(sample, |line| format.parse(line, false).is_some())));
    match access.into_iter().max_by_key(|(_, lines)| *lines) {
        Some((format, lines)) if lines > objects => (Format::Access(format), lines),
        _ => (Format::Json(json::fields(sample)), objects),
    }
}

/// Returns the format of `sample`. `wrappers` describes what has been removed from it.
pub(super) fn detect(sample: &[Line], selection: &Selection, wrappers: &str) -> Result<Format, String> {
    if let Some(regex) = &selection.pattern {
        return Ok(Format::Pattern(regex.clone(), pattern::fields(regex, sample)));
    }
    if let Some(fields) = w3c::fields(sample) {
        return Ok(Format::W3c(fields));
    }
    let first = sample.first().map_or("", |line| line.text.trim());
    if first == "[" || first.starts_with("[{") {
        return Err("it is a JSON array, but a log has one object per line; convert it with `jq -c '.[]'`".into());
    }
    if first == "{" {
        return Err("its JSON spans several lines, but a log has one object per line; convert it with `jq -c .`".into());
    }
    let (format, lines) = likeliest(sample);
    if 2 * lines > sample.len() {
        return Ok(format);
    }
    let is_binary = sample.iter().any(|line| line.text.contains('\0'));
    match Table::detect(sample, &[selection.first_key()]) {
        Some(table) if table.has_key || lines == 0 && !is_binary && !first.starts_with('{') => Ok(Format::Table(table)),
        _ if lines > 0 => Ok(format),
        _ => Err(format!(
            "its format is unknown; expected a common, combined, Envoy, HAProxy, AWS load balancer or W3C log, JSON \
             lines, or CSV or TSV with a header row; describe any other layout with --pattern; it starts with \
             {}{wrappers}",
            names::quoted(first)
        )),
    }
}
