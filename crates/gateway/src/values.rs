//! Parsers for the values of settings.

use std::time::Duration;

use quorate_core::text::word;
use quorate_core::{Micros, UnitsError};

use crate::caps;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    #[error(transparent)]
    Units(#[from] UnitsError),
    #[error("it must be {0}")]
    Expected(&'static str),
}

/// Parses a duration such as `250ms` or `1h30m`.
pub(crate) fn duration(text: &str) -> Result<Duration, ValueError> {
    Ok(Duration::from_micros(Micros::parse(text)?.0.unsigned_abs()).min(caps::LONGEST_SETTING))
}

/// Parses a duration other than zero.
pub(crate) fn nonzero_duration(text: &str) -> Result<Duration, ValueError> {
    Some(duration(text)?).filter(|duration| !duration.is_zero()).ok_or(ValueError::Expected("greater than zero"))
}

/// Parses a boolean, also in Go's spellings `t` and `f`.
pub(crate) fn boolean(text: &str) -> Result<bool, ValueError> {
    match text.trim() {
        "1" | "t" | "T" => Ok(true),
        "0" | "f" | "F" => Ok(false),
        text => word::parse_bool(text).ok_or(ValueError::Expected("true or false")),
    }
}

/// Parses the path of a route.
pub(crate) fn route(text: &str) -> Result<String, ValueError> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte);
    let is_valid = text.starts_with('/') && text.bytes().all(is_plain);
    is_valid.then(|| text.to_owned()).ok_or(ValueError::Expected("a path such as /metrics"))
}
