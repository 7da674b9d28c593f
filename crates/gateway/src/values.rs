//! Parsers for the values of settings.

use std::ffi::OsString;
use std::fmt;
use std::path::Path;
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

/// A mistake in a setting, which is named by its variable.
#[derive(Debug, thiserror::Error)]
#[error("{variable}: {problem}")]
pub(crate) struct InvalidSetting {
    pub(crate) variable: &'static str,
    pub(crate) problem: String,
}

impl InvalidSetting {
    pub(crate) fn new(variable: &'static str, problem: impl fmt::Display) -> InvalidSetting {
        InvalidSetting { variable, problem: problem.to_string() }
    }
}

/// The variable that names a file, and its value.
pub(crate) type FileSetting<'a> = (&'static str, Option<&'a Path>);

/// Returns the files of a client's certificate and key, if both are set. One without the other is a mistake.
pub(crate) fn identity_files<'a>(
    (certificate_variable, certificate): FileSetting<'a>,
    (key_variable, key): FileSetting<'a>,
) -> Result<Option<(&'a Path, &'a Path)>, InvalidSetting> {
    match (certificate, key) {
        (Some(_), None) => Err(InvalidSetting::new(certificate_variable, format_args!("it needs {key_variable}"))),
        (None, Some(_)) => Err(InvalidSetting::new(key_variable, format_args!("it needs {certificate_variable}"))),
        _ => Ok(certificate.zip(key)),
    }
}

/// The value of an optional feature's setting, which is parsed only if the feature is on.
///
/// An environment may hold such variables for other programs, so clap must accept any value. The value may be a
/// password, so neither errors nor `Debug` show it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Deferred(OsString);

type Parser<T> = fn(&str) -> Result<T, ValueError>;

/// Parses the value of `variable`, if it has one.
pub(crate) fn parse<T>(
    variable: &'static str,
    value: Option<&Deferred>,
    parser: Parser<T>,
) -> Result<Option<T>, InvalidSetting> {
    value.map(|value| value.parse(variable, parser)).transpose()
}

impl Deferred {
    pub(crate) fn parse<T>(&self, variable: &'static str, parser: Parser<T>) -> Result<T, InvalidSetting> {
        let text = self.0.to_str().ok_or(ValueError::Expected("UTF-8"));
        text.and_then(parser).map_err(|error| InvalidSetting::new(variable, error))
    }

    pub(crate) fn as_path(&self) -> &Path {
        self.0.as_ref()
    }
}

impl From<OsString> for Deferred {
    fn from(value: OsString) -> Deferred {
        Deferred(value)
    }
}

impl fmt::Debug for Deferred {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Deferred")
    }
}

/// Accepts any text.
#[expect(clippy::unnecessary_wraps, reason = "it has the signature of a parser")]
pub(crate) fn text(text: &str) -> Result<String, ValueError> {
    Ok(text.to_owned())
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
