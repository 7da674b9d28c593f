//! Parses the lines that a node's `credit_log` writes, as text or as JSON.
//!
//! Invariant: only the first header of a line counts, and only after a collector's prefix. A caller's text in a node's line
//! comes after that line's own header, so it is never read as a change.

use std::sync::LazyLock;

use quorate_core::{CreditChange, Expiry, Stamp};
use regex::Regex;
use serde::Deserialize;
use serde_json::Value;

use super::prefix::is_of_collector;
use crate::input::colors::{COLOR_START, without_colors};

/// The target of the lines that end with an HTTP route and a body.
const REQUESTS: &str = "quorate_node::services::keys::credit_log";
/// The target of the lines that have the cluster's time. Release 0.6.0 does not write them.
const EVENTS: &str = "quorate_node::services::keys::credit_log::events";

/// The start of a node's line in text: its time and its level.
static HEADER: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(&format!("({TIME_PATTERN}) +(?:TRACE|DEBUG|INFO|WARN|ERROR) ")).expect("the pattern is valid")
});
/// The time in a node's line.
const TIME_PATTERN: &str = "[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:.]{8,18}Z";

/// The content of a line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Parsed {
    Change(Entry),
    Erasure {
        policy: String,
        stamp: ClusterStamp,
    },
    /// A line about something else, which may quote a line about credits.
    Other {
        quotes: bool,
    },
}

/// One line about an add or a void.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) policy: String,
    pub(super) change: CreditChange,
    /// The time on the node's wall clock.
    pub(super) wall_us: i64,
    pub(super) stamp: Option<ClusterStamp>,
}

/// The fields that only the lines of [`EVENTS`] have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClusterStamp {
    pub(super) at_us: i64,
    pub(super) key_hash: u64,
    pub(super) is_repeat: bool,
}

/// The reason why a line that seems to be about credits cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unreadable {
    #[error(
        "the line mentions credit_log, but does not start like a node's or a known collector's; if a node wrote it, \
         describe the text before the node's own with --prefix, or take the line out of a collector's JSON, as with \
         `jq -r .log`"
    )]
    Prefix,
    #[error("the line is cut off or damaged; find its change in your payments, and send it with `quorate credits`")]
    Damaged,
    #[error("the journal left out this long message; export it with `journalctl --all`")]
    Omitted,
    #[error(
        "the line is longer than 1 MiB, and was not read; if it holds a node's lines, put each on one, as with `jq -r '.[]'`"
    )]
    TooLong,
    #[error(
        "the log has lost lines before this one; compare the lots with your payments, and import those that are missing"
    )]
    Lost,
}

/// The members in which collectors store a line, each with another that tells the collector's JSON from a program's own.
const COLLECTED: [(&str, &str); 8] = [
    ("log", "source"),            // Fluent Bit and Fluentd, from Docker
    ("log", "stream"),            // the same, from Kubernetes
    ("log", "date"),              // Fluent Bit, from a file
    ("message", "source_type"),   // Vector
    ("line", "timestamp"),        // Loki
    ("textPayload", "logName"),   // Cloud Logging
    ("message", "ingestionTime"), // CloudWatch
    ("@message", "@timestamp"),   // CloudWatch Insights
];

#[derive(Deserialize)]
struct Body {
    policy: String,
    key: Option<String>,
    id: Option<String>,
    units: Option<u64>,
    expires: Option<String>,
    at_us: Option<i64>,
    key_hash: Option<String>,
    #[serde(default)]
    repeat: bool,
}

/// Parses `line`. `prefix` matches a prefix that the user has vouched for.
pub(super) fn parse(line: &str, prefix: Option<&Regex>) -> Result<Parsed, Unreadable> {
    // The journal writes a colored message as an array of bytes, and a long one as null.
    if line.starts_with('{') && line.contains("\"__CURSOR\"") {
        return match serde_json::from_str::<Value>(line).as_ref().map(|entry| entry.get("MESSAGE")) {
            Ok(Some(Value::String(message))) => parse_unwrapped(message, prefix),
            Ok(Some(Value::Array(bytes))) => {
                let bytes = Vec::from_iter(bytes.iter().filter_map(|byte| u8::try_from(byte.as_u64()?).ok()));
                parse_unwrapped(&String::from_utf8_lossy(&bytes), prefix)
            }
            Ok(Some(Value::Null)) => Err(Unreadable::Omitted),
            _ => parse_unwrapped(line, prefix),
        };
    }
    if line.trim_start().starts_with('{')
        && line.contains("credit_log")
        && let Some(inner) = serde_json::from_str(line).ok().and_then(collected)
    {
        return parse_unwrapped(&inner, prefix);
    }
    parse_unwrapped(line, prefix)
}

/// Returns whether `line` is a node's or the journal's notice of lost lines, and may be from `since_us` or later.
pub(super) fn tells_of_loss(line: &str, since_us: i64) -> bool {
    static NOTICE: LazyLock<Regex> = LazyLock::new(|| {
        let notice = r"log lines were dropped because|Suppressed [0-9]+ messages from \S*quorated";
        Regex::new(notice).expect("the pattern is valid")
    });
    static TIME: LazyLock<Regex> = LazyLock::new(|| Regex::new(TIME_PATTERN).expect("the pattern is valid"));
    let time = || TIME.find(line)?.as_str().parse::<jiff::Timestamp>().ok();
    NOTICE.is_match(line) && time().is_none_or(|at| at.as_microsecond() >= since_us)
}

/// Returns the line that a collector has stored in `entry`. A node's own JSON has a `target`.
fn collected(mut entry: Value) -> Option<String> {
    // Cloud Logging parses a line of JSON, and takes the time out of it.
    if let (Some(Value::Object(mut line)), Some(_)) =
        (entry.get_mut("jsonPayload").map(Value::take), entry.get("logName"))
    {
        line.entry("timestamp").or_insert_with(|| entry["timestamp"].clone());
        return Some(Value::Object(line).to_string());
    }
    let stored = |(name, mark): &(&str, &str)| entry.get(mark).and(entry.get(name));
    match COLLECTED.iter().find_map(stored).filter(|_| entry.get("target").is_none())? {
        Value::String(line) => Some(line.clone()),
        parsed => Some(parsed.to_string()),
    }
}

fn parse_unwrapped(line: &str, prefix: Option<&Regex>) -> Result<Parsed, Unreadable> {
    if !line.contains("credit_log") {
        return Ok(Parsed::Other { quotes: false });
    }
    // Syslog escapes the colors. A key can hold that spelling too, so it counts only before the body.
    let (head, body) = line.split_at(line.find("{\"").unwrap_or(line.len()));
    let line = head.replace("#033[", COLOR_START) + body;
    let line = without_colors(&line);
    let known = prefix.and_then(|prefix| prefix.find(&line)).filter(|found| found.start() == 0);
    let line = line[known.map_or(0, |found| found.end())..].trim_end();
    let header = HEADER.captures(line).and_then(|header| Some((header.get(0)?, header.get(1)?.as_str())));
    match (line.find("{\""), header) {
        (Some(start), header) if header.is_none_or(|(header, _)| start < header.start()) => {
            parse_json(&line[..start], &line[start..])
        }
        (_, Some((header, time))) => match line[header.end()..].split_once(": ") {
            Some((target @ (REQUESTS | EVENTS), message)) if is_of_collector(&line[..header.start()]) => {
                parse_message(time, target, message).ok_or(Unreadable::Damaged)
            }
            Some((REQUESTS | EVENTS, _)) => Err(Unreadable::Prefix),
            None if line[header.end()..].starts_with(REQUESTS) => Err(Unreadable::Damaged),
            _ => Ok(other(line)),
        },
        _ if line.contains(REQUESTS) && line.contains('{') => Err(Unreadable::Prefix),
        _ => Ok(other(line)),
    }
}

fn other(line: &str) -> Parsed {
    Parsed::Other { quotes: line.contains("credit_log: acknowledged") || line.contains(EVENTS) }
}

fn parse_json(prefix: &str, object: &str) -> Result<Parsed, Unreadable> {
    let Ok(fields) = serde_json::from_str::<Value>(object) else {
        return Err(if is_of_collector(prefix) { Unreadable::Damaged } else { Unreadable::Prefix });
    };
    let text = |name| fields.get(name).and_then(Value::as_str);
    match (text("timestamp"), text("target"), text("message")) {
        (Some(time), Some(target @ (REQUESTS | EVENTS)), Some(message)) if is_of_collector(prefix) => {
            parse_message(time, target, message).ok_or(Unreadable::Damaged)
        }
        (_, Some(REQUESTS | EVENTS), _) | (_, None, _) => Err(Unreadable::Prefix),
        _ => Ok(other(object)),
    }
}

fn parse_message(time: &str, target: &str, message: &str) -> Option<Parsed> {
    // A node writes only ASCII here, so anything else is damage that could respell a key.
    if !message.is_ascii() {
        return None;
    }
    let message = if target == REQUESTS { message.strip_prefix("acknowledged /v1/credits/")? } else { message };
    let (action, body) = message.split_once(' ')?;
    let Body { policy, key, id, units, expires, at_us, key_hash, repeat } = serde_json::from_str(body).ok()?;
    let mut stamp = None;
    if target == EVENTS {
        let key_hash = u64::from_str_radix(&key_hash?, 16).ok()?;
        stamp = Some(ClusterStamp { at_us: at_us?, key_hash, is_repeat: repeat });
    }
    let change = match (action, units, expires.as_deref()) {
        ("erase", ..) => return Some(Parsed::Erasure { policy, stamp: stamp? }),
        ("add", Some(units), None) => CreditChange::add(key?, id?, units),
        ("add", Some(units), Some("period-end")) => CreditChange::add(key?, id?, units).expires(Expiry::PeriodEnd),
        ("add", Some(units), Some(instant)) => CreditChange::add(key?, id?, units).expires(Stamp(micros(instant)?)),
        ("void", Some(units), _) => CreditChange::partial_void(key?, id?, units),
        ("void", None, _) => CreditChange::void(key?, id?),
        _ => return None,
    };
    if change.problem().is_some() {
        return None;
    }
    Some(Parsed::Change(Entry { policy, change, wall_us: micros(time)?, stamp }))
}

/// Parses a time in RFC 3339.
pub(super) fn micros(time: &str) -> Option<i64> {
    if let Ok(instant) = time.parse::<jiff::Timestamp>() {
        return Some(instant.as_microsecond());
    }
    // Users write "never" as the end of the year 9999, whose last day is beyond a `Timestamp`.
    let civil: jiff::civil::DateTime = time.strip_suffix('Z')?.parse().ok()?;
    i64::try_from(civil.duration_since(jiff::civil::datetime(1970, 1, 1, 0, 0, 0, 0)).as_micros()).ok()
}
