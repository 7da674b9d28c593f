//! Parsers for durations on the command line.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::argument_error::ArgumentError;
use quorate_core::Micros;

/// Parses a nonzero duration such as `250ms`, `10s` or `5m`.
pub(crate) fn parse_nonzero(text: &str) -> Result<Duration, ArgumentError> {
    let micros = parse(text)?;
    if micros.0 == 0 {
        Err(ArgumentError::Rule("must be greater than zero".into()))
    } else {
        Ok(Duration::from_micros(micros.0.unsigned_abs()))
    }
}

/// Parses a duration such as `250ms`, `10s` or `5m`. Accepts `0s`.
pub(crate) fn parse(text: &str) -> Result<Micros, ArgumentError> {
    Micros::parse(text).map_err(ArgumentError::Syntax)
}

/// Parses a duration that must be in `range`.
pub(crate) fn parse_within(text: &str, range: RangeInclusive<Micros>) -> Result<Duration, ArgumentError> {
    let micros = parse(text)?;
    if !range.contains(&micros) {
        return Err(ArgumentError::Rule(format!("must be from {} to {}", range.start(), range.end()).into()));
    }
    Ok(Duration::from_micros(micros.0.unsigned_abs()))
}
