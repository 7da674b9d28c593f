//! Finds a log's fields by the names on the command line, and its time field if none is named.

use super::epoch::Number;
use super::time::{self, TimeError};
use crate::backtest::caps::{LISTED_NAMES, QUOTED_CHARS};

/// The usual names of a request's time. They win over other fields that hold times.
const TIME_NAMES: [&str; 6] = ["time", "timestamp", "ts", "datetime", "at_us", "at"];

/// How well a field's name matches the one that was asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Match {
    #[default]
    None,
    /// The names differ only in letter case, spaces and punctuation, as `User ID` and `user_id` do.
    Loose,
    Exact,
}

pub(super) fn compare(name: &str, wanted: &str) -> Match {
    fn ascii(text: &str) -> impl Iterator<Item = u8> {
        text.bytes().filter(u8::is_ascii_alphanumeric).map(|byte| byte.to_ascii_lowercase())
    }
    fn unicode(text: &str) -> impl Iterator<Item = char> {
        text.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase)
    }
    if name == wanted {
        return Match::Exact;
    }
    let same = match name.is_ascii() && wanted.is_ascii() {
        true => ascii(name).eq(ascii(wanted)),
        false => unicode(name).eq(unicode(wanted)),
    };
    if same && unicode(name).next().is_some() { Match::Loose } else { Match::None }
}

pub(super) fn is(name: &str, wanted: &str) -> bool {
    compare(name, wanted) != Match::None
}

/// Quotes the start of a name or value for a message.
pub(super) fn quoted(text: &str) -> String {
    match text.char_indices().nth(QUOTED_CHARS) {
        Some((end, _)) => format!("\"{}…\"", &text[..end]),
        None => format!("\"{text}\""),
    }
}

/// Quotes the first few of `names` for a message.
pub(super) fn listed<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut names = names.into_iter().filter(|name| !name.is_empty());
    let mut shown: Vec<String> = names.by_ref().take(LISTED_NAMES).map(quoted).collect();
    shown.extend(names.next().map(|_| "…".to_owned()));
    shown.join(", ")
}

/// A field, with its values in the first lines of a log.
#[derive(Debug)]
pub(super) struct Sampled {
    pub(super) name: String,
    pub(super) values: Vec<String>,
}

/// The kind of a field's values, in ascending order of use as a request's time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Content {
    Other,
    TimeOfDay,
    Date,
    Instant,
}

impl Sampled {
    fn content(&self) -> Content {
        let is_named_like_a_time = self.is_named_like_a_time();
        let content = |value: &String| match (Number::parse(value), time::parse(value)) {
            // An ID or a byte count can look like a Unix time, so a number needs a fitting name too.
            (Some(number), _) if is_named_like_a_time && number.as_unix_time().is_some() => Content::Instant,
            (Some(_), _) | (None, Err(TimeError::Invalid)) => Content::Other,
            (None, Err(TimeError::NoDate)) => Content::TimeOfDay,
            (None, Ok(moment)) if !moment.has_time_of_day => Content::Date,
            (None, _) => Content::Instant,
        };
        self.values.iter().map(content).max().unwrap_or(Content::Other)
    }

    fn is_named_like_a_time(&self) -> bool {
        let name = self.name.to_lowercase();
        ["time", "date", "epoch", "unix", "created"].iter().any(|part| name.contains(part))
            || name.split(|c: char| !c.is_alphanumeric()).any(|word| ["t", "ts", "at", "msec", "when"].contains(&word))
    }

    fn has_usual_name(&self) -> bool {
        TIME_NAMES.iter().any(|usual| is(&self.name, usual))
    }

    /// Returns whether both fields give the same times, to the second.
    fn agrees_with(&self, other: &Sampled) -> bool {
        let second = |value: &String| {
            let at = Number::parse(value).map_or_else(|| time::parse(value).ok()?.day_first, Number::as_unix_time);
            Some(at? / 1_000_000)
        };
        self.values.iter().map(second).eq(other.values.iter().map(second))
    }
}

/// Returns whether a value is a date or a Unix time, which the name of a column is not.
pub(super) fn is_time(value: &str) -> bool {
    Number::parse(value).map_or_else(|| time::parse(value).is_ok(), |number| number.as_unix_time().is_some())
}

/// Returns the name of the field that holds the time, or of two fields that hold its date and its time of day.
pub(super) fn find_time(fields: &[Sampled]) -> Result<Vec<String>, String> {
    let contents: Vec<Content> = fields.iter().map(Sampled::content).collect();
    let with = |content| -> Vec<&Sampled> {
        fields.iter().zip(&contents).filter(|(_, other)| **other == content).map(|(field, _)| field).collect()
    };
    let (mut found, dates, clocks) = (with(Content::Instant), with(Content::Date), with(Content::TimeOfDay));
    if let ([date], [clock], false) = (&dates[..], &clocks[..], found.iter().any(|field| field.has_usual_name())) {
        if found.is_empty() {
            return Ok(vec![date.name.clone(), clock.name.clone()]);
        }
        found.extend([date, clock]);
    } else if found.iter().any(|field| field.has_usual_name()) {
        found.retain(|field| field.has_usual_name());
    } else if fields.iter().any(Sampled::has_usual_name) {
        // The field with the usual name holds no times. If nothing else does, reading it will say why.
        found.extend(fields.iter().filter(|field| field.has_usual_name()));
    } else if found.is_empty() {
        found = dates;
    }
    if found.is_empty() {
        found.extend(fields.iter().filter(|field| field.is_named_like_a_time()));
    }
    match found[..] {
        [] => Err(format!(
            "no field holds a time; name it with --time; the fields are {}",
            listed(fields.iter().map(|field| &*field.name))
        )),
        [first, ref rest @ ..] if rest.iter().all(|other| first.agrees_with(other)) => Ok(vec![first.name.clone()]),
        _ => Err(format!(
            "several fields could be the time of a request: {}; choose one with --time",
            listed(found.iter().map(|field| &*field.name))
        )),
    }
}
