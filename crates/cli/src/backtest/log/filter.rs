//! Selects the requests of a log that meet some conditions, such as those of one route.
//!
//! A mistyped value would change the results without a sign, so each value must match some request.

use percent_encoding::percent_decode_str;
use quorate_core::text::escape;
use serde::Serialize;

use super::access;
use crate::argument_error::ArgumentError;
use crate::caps::LISTED_ITEMS;
use crate::human::count;
use crate::input::names::{self, quoted};

/// A field, and the patterns of which its value must match one, or none.
#[derive(Clone, Debug)]
pub(crate) struct Condition {
    pub(super) field: String,
    patterns: Vec<String>,
    is_negated: bool,
    ignores_case: bool,
    /// The condition as the user wrote it.
    text: String,
}

impl Condition {
    pub(super) fn is_ascii(&self) -> bool {
        self.patterns.iter().all(|pattern| pattern.is_ascii())
    }

    /// Parses `FIELD=A,B` or `FIELD!=A,B`.
    pub(crate) fn parse(text: &str) -> Result<Condition, ArgumentError> {
        let (name, patterns) = text.split_once('=').unwrap_or_default();
        let is_negated = name.ends_with('!');
        let field = name.strip_suffix('!').unwrap_or(name).trim();
        // Names match without their punctuation, so `status>=500` would be read as `status=500`.
        if field.is_empty() || field.ends_with(['!', '<', '>', '~', '^', '*', '$']) {
            let rule = "expected FIELD=VALUES or FIELD!=VALUES, such as path=/search or 'path=/api/*,/login'";
            return Err(ArgumentError::Rule(rule.into()));
        }
        let ignores_case = field.to_ascii_lowercase().ends_with("method");
        let patterns = patterns.trim_end_matches([',', ' ']).split(',').map(str::trim);
        let patterns = patterns.map(|it| if ignores_case { it.to_ascii_uppercase() } else { it.to_owned() }).collect();
        Ok(Condition { field: field.into(), patterns, is_negated, ignores_case, text: text.into() })
    }
}

/// Returns whether a field's `value` matches `pattern`. A pattern that starts with `/` is compared with the path in a
/// URL or a request line, and with its query only if the pattern has one.
fn matches(pattern: &str, value: &str) -> bool {
    if matches!(value, "" | "-") {
        return matches!(pattern, "" | "-");
    }
    if !pattern.starts_with('/') {
        return matches_wildcards(pattern, value);
    }
    let url = if value.starts_with('/') { value } else { value.split(' ').nth(1).unwrap_or(value) };
    match (pattern.split_once('?'), url.split_once('?')) {
        (None, _) => matches_wildcards(pattern, access::path(url)),
        (Some((path, query)), Some((_, logged))) => {
            matches_wildcards(path, access::path(url)) && matches_wildcards(query, logged)
        }
        (Some(_), None) => false,
    }
}

/// Returns `value` without the escapes `%E0` and `\xE0`, in which logs write other scripts. Returns `None` if it has none.
fn unescaped(value: &str) -> Option<String> {
    if !value.contains(['%', '\\']) {
        return None;
    }
    Some(percent_decode_str(&value.replace("\\x", "%")).decode_utf8().ok()?.into_owned())
}

/// Returns whether `text` equals `pattern`, in which each `*` stands for any characters.
fn matches_wildcards(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(text) = text.strip_prefix(prefix).and_then(|text| text.strip_suffix(suffix)) else { return false };
    middle.split('*').try_fold(text, |text, part| Some(text.split_once(part)?.1)).is_some()
}

/// The numbers of requests on each side of the conditions, under the names of the JSON output.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Selected {
    selected: u64,
    pub(super) left_out: u64,
}

/// A condition, and what it has met so far.
#[derive(Debug)]
struct Tracked {
    condition: Condition,
    /// For each pattern, whether a request has matched it.
    was_matched: Vec<bool>,
    was_met: bool,
    /// The first few distinct values, quoted. They show the user what to write instead.
    examples: Vec<String>,
}

impl Tracked {
    fn admits(&mut self, value: &str) -> bool {
        if self.examples.len() < LISTED_ITEMS && !self.examples.contains(&quoted(value)) {
            self.examples.push(quoted(value));
        }
        let uppercase = self.condition.ignores_case.then(|| value.to_ascii_uppercase());
        let value = uppercase.as_deref().unwrap_or(value);
        let unescaped = unescaped(value);
        let mut is_match = false;
        for (pattern, was_matched) in self.condition.patterns.iter().zip(&mut self.was_matched) {
            if matches(pattern, value) || unescaped.as_ref().is_some_and(|value| matches(pattern, value)) {
                *was_matched = true;
                is_match = true;
            }
        }
        let is_met = is_match != self.condition.is_negated;
        self.was_met |= is_met;
        is_met
    }

    fn describe_values(&self) -> String {
        format!("the first values of {} are {}", quoted(&self.condition.field), self.examples.join(", "))
    }
}

/// Applies all conditions to the requests of all logs.
#[derive(Debug, Default)]
pub(crate) struct Filter {
    conditions: Vec<Tracked>,
    pub(super) counts: Selected,
}

impl Filter {
    pub(super) fn new(conditions: &[Condition]) -> Filter {
        let track = |condition: &Condition| Tracked {
            condition: condition.clone(),
            was_matched: vec![false; condition.patterns.len()],
            was_met: false,
            examples: Vec::new(),
        };
        Filter { conditions: conditions.iter().map(track).collect(), counts: Selected::default() }
    }

    /// Returns whether to replay a request. `values` start with its value for each condition.
    pub(super) fn admits(&mut self, values: &[String]) -> bool {
        let mut is_selected = true;
        // Every condition sees every request, so that the blame for an empty result falls on the right one.
        for (condition, value) in self.conditions.iter_mut().zip(values) {
            is_selected &= condition.admits(value);
        }
        self.counts.selected += u64::from(is_selected);
        self.counts.left_out += u64::from(!is_selected);
        is_selected
    }

    /// Returns the reason why no request was selected, if the logs had some.
    pub(super) fn error(&self) -> Option<String> {
        if self.counts.selected > 0 || self.counts.left_out == 0 {
            return None;
        }
        Some(match self.conditions.iter().find(|tracked| !tracked.was_met) {
            Some(unmet) => format!("no request has {}; {}", unmet.condition.text, unmet.describe_values()),
            None => format!(
                "no request meets all of {}; to select either of two values, write FIELD=A,B",
                self.describe_conditions()
            ),
        })
    }

    /// Returns a warning for each condition with a pattern that no request has matched.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for tracked in self.conditions.iter().filter(|tracked| !tracked.examples.is_empty()) {
            let patterns = tracked.condition.patterns.iter().zip(&tracked.was_matched);
            let unmatched =
                names::listed(patterns.filter(|(_, was_matched)| !**was_matched).map(|(it, _)| it.as_str()));
            if !unmatched.is_empty() {
                let warning = format!("no request matches {unmatched}; {}", tracked.describe_values());
                warnings.push(escape::line(&warning).into_owned());
            }
        }
        warnings
    }

    /// Returns the counts, if there are conditions.
    pub(crate) fn selected(&self) -> Option<Selected> {
        (!self.conditions.is_empty()).then_some(self.counts)
    }

    /// Returns the line for the summary, if there are conditions. It is escaped for display.
    pub(crate) fn summary(&self) -> Option<String> {
        let Selected { selected, left_out } = self.selected()?;
        let conditions = self.describe_conditions();
        let (selected, all) = (count(selected), count(selected + left_out));
        Some(format!("selected {selected} of {all} requests: {}", escape::line(&conditions)))
    }

    fn describe_conditions(&self) -> String {
        Vec::from_iter(self.conditions.iter().map(|tracked| tracked.condition.text.as_str())).join(" and ")
    }
}
