//! The lines of a log that hold no usable request, counted by reason.

use std::collections::BTreeMap;

use quorate_core::caps::KEY_BYTES;
use quorate_core::text::escape;

use crate::human::{bytes, count};
use crate::input::caps::LOG_LINE_BYTES;
use crate::input::names::quoted;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    /// The line is not in its file's format, which is named.
    Malformed(&'static str),
    TooLong,
    AboveHeader,
    RepeatedHeader,
    ExtraCells,
    NoKey,
    LongKey,
    InvalidBytes,
    NoTime,
    InvalidTime,
    NoCost,
    InvalidCost,
    InvalidLimit,
}

impl Reason {
    fn text(self) -> String {
        match self {
            Reason::Malformed(format) => format!("malformed for its format ({format})"),
            Reason::TooLong => format!("longer than {}", bytes(LOG_LINE_BYTES as u64)),
            Reason::AboveHeader => "above the header row".into(),
            Reason::RepeatedHeader => "repeats the header row".into(),
            Reason::ExtraCells => "more cells than the header row".into(),
            Reason::NoKey => "no key".into(),
            Reason::LongKey => format!("key longer than {} bytes", count(KEY_BYTES as u64)),
            Reason::InvalidBytes => "key has invalid bytes".into(),
            Reason::NoTime => "no time".into(),
            Reason::InvalidTime => "invalid time".into(),
            Reason::NoCost => "no cost".into(),
            Reason::InvalidCost => "cost is not a number from 0 to 10^12".into(),
            Reason::InvalidLimit => "limit is not a number from 0 to 10^12".into(),
        }
    }
}

/// The lines that were skipped for one reason.
#[derive(Clone, Debug)]
pub(crate) struct SkippedLines {
    pub(crate) lines: u64,
    pub(crate) reason: String,
    /// The file and number of the first such line, and the text that is to blame. Escaped for display.
    pub(crate) first: String,
}

#[derive(Debug, Default)]
pub(crate) struct Skipped(BTreeMap<Reason, SkippedLines>);

impl Skipped {
    pub(super) fn add(&mut self, reason: Reason, file: &str, line: u64, text: &str) {
        let first = || {
            let text = if text.is_empty() { String::new() } else { format!(": {}", quoted(text)) };
            let first = escape::line(&format!("{file}:{line}{text}")).into_owned();
            SkippedLines { lines: 0, reason: reason.text(), first }
        };
        self.0.entry(reason).or_insert_with(first).lines += 1;
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.values().map(|skipped| skipped.lines).sum()
    }

    /// Returns the reasons, the most frequent first.
    pub(crate) fn by_reason(&self) -> Vec<&SkippedLines> {
        let mut all: Vec<&SkippedLines> = self.0.values().collect();
        all.sort_by_key(|skipped| std::cmp::Reverse(skipped.lines));
        all
    }
}

impl std::fmt::Display for SkippedLines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (lines, first) = if self.lines == 1 { ("line", "") } else { ("lines", "first: ") };
        write!(f, "skipped {} {lines}: {} ({first}{})", count(self.lines), self.reason, self.first)
    }
}
