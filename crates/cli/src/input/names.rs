//! Finds a log's fields by the names on the command line, and its time field if none is named.

use super::caps::{LISTED_NAMES, QUOTED_CHARS, SAMPLE_FIELDS};
use super::epoch::Number;
use super::time::{self, TimeError};

/// The usual names of a request's time. They win over other fields that hold times.
const TIME_NAMES: [&str; 6] = ["time", "timestamp", "ts", "datetime", "at_us", "at"];
/// The names that Traefik and AWS give to a request's arrival. Their `time` is that of the response.
const ARRIVAL_NAMES: [&str; 2] = ["StartUTC", "request_creation_time"];
/// The names that Envoy and Kong give to the arrival. Other logs use them for other times, such as a session's start.
const START_NAMES: [&str; 2] = ["start_time", "started_at"];
/// The longest time from a start to a line's own time, in seconds, for which the start counts as the arrival.
const REQUEST_SECONDS: u64 = 3_600;
/// The name of the field that holds the time of a line's wrapper.
pub(crate) const WRAPPER_TIME: &str = "wrapper_time";

/// How well a field's name matches the one that was asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Match {
    #[default]
    None,
    /// The names differ only in letter case, spaces and punctuation, as `User ID` and `user_id` do.
    Loose,
    Exact,
}

pub(crate) fn compare(name: &str, wanted: &str) -> Match {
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

pub(crate) fn is(name: &str, wanted: &str) -> bool {
    compare(name, wanted) != Match::None
}

/// Returns the place of the column that matches `wanted` best, if any does. Fails if several match equally well.
pub(crate) fn place(columns: &[&str], wanted: &str) -> Result<Option<usize>, String> {
    let best = columns.iter().map(|column| compare(column, wanted)).max().unwrap_or_default();
    let found: Vec<usize> = (0..columns.len()).filter(|place| compare(columns[*place], wanted) == best).collect();
    match found[..] {
        _ if best == Match::None => Ok(None),
        [place] => Ok(Some(place)),
        _ => Err(format!(
            "{} is ambiguous: it matches the columns {}; use the exact name, or rename one",
            quoted(wanted),
            listed(found.iter().map(|place| columns[*place]))
        )),
    }
}

/// Quotes the start of a name or value for a message.
pub(crate) fn quoted(text: &str) -> String {
    match text.char_indices().nth(QUOTED_CHARS) {
        Some((end, _)) => format!("\"{}…\"", &text[..end]),
        None => format!("\"{text}\""),
    }
}

/// Quotes the first few of `names` for a message.
pub(crate) fn listed<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut names = names.into_iter().filter(|name| !name.is_empty());
    let mut shown: Vec<String> = names.by_ref().take(LISTED_NAMES).map(quoted).collect();
    shown.extend(names.next().map(|_| "…".to_owned()));
    shown.join(", ")
}

/// A field, with its values in the first lines of a log.
#[derive(Debug)]
pub(crate) struct Sampled {
    pub(crate) name: String,
    pub(crate) values: Vec<String>,
}

/// Adds a value of the field `name` to a sample's `fields`.
pub(crate) fn record(fields: &mut Vec<Sampled>, name: &str, value: String) {
    match fields.iter().position(|field| field.name == name) {
        Some(place) => fields[place].values.push(value),
        None if fields.len() == SAMPLE_FIELDS => {}
        None => fields.push(Sampled { name: name.into(), values: vec![value] }),
    }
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

    /// Returns the values as Unix times in seconds.
    fn seconds(&self) -> Vec<Option<u64>> {
        let second = |value: &String| {
            let at = Number::parse(value).map_or_else(|| time::parse(value).ok()?.day_first, Number::as_unix_time);
            Some(at? / 1_000_000)
        };
        self.values.iter().map(second).collect()
    }

    /// Returns whether both fields give the same times, to the second.
    fn agrees_with(&self, other: &Sampled) -> bool {
        self.seconds() == other.seconds()
    }

    /// Returns whether this field holds the arrival of requests. `times` are all fields that hold times.
    fn is_arrival(&self, times: &[&Sampled]) -> bool {
        let is_near = |other: &Sampled| {
            let pairs = self.seconds().into_iter().zip(other.seconds());
            pairs.filter_map(|(start, end)| start.zip(end)).all(|(start, end)| start.abs_diff(end) <= REQUEST_SECONDS)
        };
        let is_one_of = |names: [&str; 2]| names.iter().any(|name| is(&self.name, name));
        is_one_of(ARRIVAL_NAMES) || is_one_of(START_NAMES) && times.iter().copied().all(is_near)
    }
}

/// Returns whether a value is a date or a Unix time, which the name of a column is not.
pub(crate) fn is_time(value: &str) -> bool {
    Number::parse(value).map_or_else(|| time::parse(value).is_ok(), |number| number.as_unix_time().is_some())
}

/// Returns the name of the field that holds the time, or of two fields that hold its date and its time of day.
pub(crate) fn find_time(fields: &[Sampled]) -> Result<Vec<String>, String> {
    // A wrapper's time is that at which the line was collected, so it is the last resort.
    let own_content = |field: &Sampled| if field.name == WRAPPER_TIME { Content::Other } else { field.content() };
    let contents: Vec<Content> = fields.iter().map(own_content).collect();
    if fields.iter().any(|field| field.name == WRAPPER_TIME) && contents.iter().all(|content| *content < Content::Date)
    {
        return Ok(vec![WRAPPER_TIME.into()]);
    }
    let with = |content| -> Vec<&Sampled> {
        fields.iter().zip(&contents).filter(|(_, other)| **other == content).map(|(field, _)| field).collect()
    };
    let (mut found, dates, clocks) = (with(Content::Instant), with(Content::Date), with(Content::TimeOfDay));
    if let Some(arrival) = found.iter().find(|field| field.is_arrival(&found)) {
        return Ok(vec![arrival.name.clone()]);
    }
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

/// Returns whether `name` is that of `X-Forwarded-For` or `Forwarded`, in any server's spelling.
pub(crate) fn is_forwarded_name(name: &str) -> bool {
    let own = name.rsplit('.').next().unwrap_or(name);
    let letters = own.replace(|c: char| !c.is_alphanumeric(), "").to_lowercase();
    letters.ends_with("forwardedfor") || ["xff", "forwarded", "httpforwarded"].contains(&letters.as_str())
}
