//! The reasons why a line of a trace is not an event.

use std::fmt::Display;

use quorate_core::caps;
use quorate_core::policy::fields::Mistake;

use crate::assignments::times::InvalidTime;

#[derive(Debug, thiserror::Error)]
pub(super) enum EventError {
    #[error("{}", json_message(.0))]
    Json(#[from] serde_json::Error),
    #[error("the {event} has no {field}")]
    Missing { event: &'static str, field: &'static str },
    #[error("unknown field {field:?} for this kind of event; expected one of {known}")]
    UnknownField { field: String, known: String },
    /// A field has the wrong type, or is out of range.
    #[error("{field} is {found}; {remedy}")]
    Value { field: String, found: String, remedy: String },
    #[error("the key has {0} bytes; the maximum is {max}", max = caps::KEY_BYTES)]
    LongKey(usize),
    #[error("limits has {0} entries; expected 1 to {max}", max = caps::LIMITS_PER_CHECK)]
    LimitCount(usize),
    #[error("invalid anchor: {0}")]
    Anchor(#[from] InvalidTime),
    /// The fields break the rules of a policy file.
    #[error("{0}: {messages}", messages = joined(.1))]
    Mistakes(&'static str, Vec<Mistake>),
    /// The event breaks this rule of its kind.
    #[error("{0}")]
    Rule(&'static str),
    /// An error, followed by advice that starts with its own punctuation.
    #[error("{0}{1}")]
    Advised(#[source] Box<EventError>, String),
}

impl EventError {
    pub(super) fn value(field: &str, found: impl Display, remedy: impl Display) -> EventError {
        EventError::Value { field: field.to_owned(), found: found.to_string(), remedy: remedy.to_string() }
    }

    pub(super) fn advise(self, advice: impl Into<String>) -> EventError {
        EventError::Advised(Box::new(self), advice.into())
    }
}

fn joined(mistakes: &[Mistake]) -> String {
    mistakes.iter().map(|mistake| mistake.message.as_str()).collect::<Vec<_>>().join("; ")
}

/// Describes `error` without serde's line number. The input is one line, whose number in the file the caller reports.
fn json_message(error: &serde_json::Error) -> String {
    let message = error.to_string();
    let position = format!(" at line {} column {}", error.line(), error.column());
    let prefix = if error.is_data() { "" } else { "invalid JSON: " };
    format!("{prefix}{} (column {})", message.strip_suffix(&position).unwrap_or(&message), error.column())
}
