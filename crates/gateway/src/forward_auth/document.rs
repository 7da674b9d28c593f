//! Reads values out of a TOML document, and collects every mistake with its line.

use std::fmt::Display;

use quorate_core::policy::file::Problem;
use quorate_core::text::diagnostics::{Diagnostics, Lines};
use quorate_core::text::{bounded_toml, escape};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::lint;
use crate::caps;

pub(super) type Value<'a> = Spanned<DeValue<'a>>;

/// The mistakes found so far in one file.
pub(super) struct Document {
    file: String,
    lines: Lines,
    problems: Diagnostics<Problem>,
    has_mistakes: bool,
}

impl Document {
    /// Parses `text`. The table is `None` if the syntax is invalid.
    pub(super) fn parse<'a>(text: &'a str, file: &str) -> (Document, Option<DeTable<'a>>) {
        let mut document = Document {
            file: file.to_owned(),
            lines: Lines::of(text),
            problems: Diagnostics::default(),
            has_mistakes: false,
        };
        let (table, errors) = bounded_toml::parse(text);
        let mut reported = 0;
        for (at, message) in &errors {
            // Further errors on a line follow from its first.
            if std::mem::replace(&mut reported, document.lines.at(*at)) != reported {
                document.add(*at, message);
            }
        }
        (document, errors.is_empty().then_some(table))
    }

    /// Returns the line of byte offset `at`.
    pub(super) fn line(&self, at: usize) -> usize {
        self.lines.at(at)
    }

    /// Records a mistake at byte offset `at`.
    pub(super) fn add(&mut self, at: usize, message: impl Display) {
        let message = escape::line(&message.to_string()).chars().take(caps::PATTERN_BYTES).collect();
        self.problems.add(Problem { file: self.file.clone(), line: self.line(at), message });
        self.has_mistakes = true;
    }

    pub(super) fn has_mistakes(&self) -> bool {
        self.has_mistakes
    }

    /// Returns the mistakes, sorted by line.
    pub(super) fn finish(self) -> Vec<Problem> {
        let summary = |first: Problem, more| Problem { message: format!("and {more} more errors"), ..first };
        let mut problems = self.problems.finish(summary);
        let listed = problems.len().min(quorate_core::caps::REPORTED_ERRORS);
        problems[..listed].sort_by_key(|problem| problem.line);
        problems
    }

    /// Reports the fields of `table` that are not in `known`.
    pub(super) fn allow_only(&mut self, table: &DeTable<'_>, known: &[&str]) {
        for name in table.keys().filter(|name| !known.contains(&name.get_ref().as_ref())) {
            let shown: String = name.get_ref().chars().take(caps::PATTERN_BYTES / 4).collect();
            self.add(name.span().start, format_args!("unknown field {shown:?}; use one of {}", known.join(", ")));
        }
    }

    /// Parses one string, and refuses one that would not match as its author meant.
    pub(super) fn string<T, E: Display>(
        &mut self,
        name: &str,
        value: &Value<'_>,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let problem = match value.get_ref().as_str() {
            Some(text) if text.len() <= caps::PATTERN_BYTES => match parse(text) {
                Ok(parsed) => match lint::value(name, text) {
                    None => return Some(parsed),
                    Some(mistake) => format!("{name}: {text:?} {mistake}"),
                },
                Err(why) => format!("{name}: {why}"),
            },
            Some(_) => format!("{name} is longer than {} bytes", caps::PATTERN_BYTES),
            None => format!("{name} must be a string in quotes"),
        };
        self.add(value.span().start, problem);
        None
    }

    /// Parses a string, or a list of 1 to `most` strings. An absent field gives an empty list.
    pub(super) fn strings<T, E: Display>(
        &mut self,
        name: &str,
        value: Option<&Value<'_>>,
        most: usize,
        mut parse: impl FnMut(&str) -> Result<T, E>,
    ) -> Vec<T> {
        let Some(value) = value else { return Vec::new() };
        let items = value.get_ref().as_array().map_or(std::slice::from_ref(value), |items| &items[..]);
        if !(1..=most).contains(&items.len()) {
            self.add(value.span().start, format_args!("{name} must have 1 to {most} entries"));
            return Vec::new();
        }
        items.iter().filter_map(|item| self.string(name, item, &mut parse)).collect()
    }

    /// Parses a whole number from 1 to `most`.
    pub(super) fn number(&mut self, table: &DeTable<'_>, name: &str, most: u64) -> Option<u64> {
        let value = table.get(name)?;
        let number = value.get_ref().as_integer().and_then(|n| u64::from_str_radix(n.as_str(), n.radix()).ok());
        let number = number.filter(|number| (1..=most).contains(number));
        if number.is_none() {
            self.add(value.span().start, format_args!("{name} must be a whole number from 1 to {most}"));
        }
        number
    }

    pub(super) fn boolean(&mut self, table: &DeTable<'_>, name: &str) -> Option<bool> {
        let value = table.get(name)?;
        if !value.get_ref().is_bool() {
            self.add(value.span().start, format_args!("{name} must be true or false"));
        }
        value.get_ref().as_bool()
    }
}
