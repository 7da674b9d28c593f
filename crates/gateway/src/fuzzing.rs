//! The fuzzer's entries to forward auth's parsers.

use std::error::Error;
use std::path::Path;

use crate::forward_auth::{self, Readings};

/// Returns the number of rules in a rules file.
pub fn count_rules(bytes: &[u8]) -> Result<usize, Box<dyn Error>> {
    Ok(forward_auth::parse(bytes, Path::new("rules.toml"))?.len())
}

/// Returns the normalized readings of a request's path, or `None` if it is refused as ambiguous.
pub fn path_readings(path: &str) -> Option<Vec<String>> {
    Readings::of(path).map(|readings| readings.normalized)
}
