//! Converts the text of a flag, an environment variable or a TOML value to the value of a setting.
//!
//! A number's unit follows from the setting's name: `_bytes` also takes sizes, and `_ms` also takes durations.

use quorate_client::address;
use quorate_core::text::{number, word};
use quorate_core::{Micros, UnitsError};
use toml::de::DeValue;

use crate::settings::table::{Kind, Setting, Value, is_advertisable};

/// Maximum length of a list of addresses in which a port may stand on its own. It bounds the expanded text.
const ABBREVIATED_ADDRESSES: usize = 64;

/// The reason why a value was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    /// The value is not among those that [`Setting::allowed`] describes.
    NotAllowed,
    /// The value was written with a unit, and amounts to a number out of range.
    OutOfRange(u64, &'static str),
    /// The value cannot be read, for this reason.
    Unreadable(String),
}

impl From<UnitsError> for Rejection {
    fn from(error: UnitsError) -> Rejection {
        Rejection::Unreadable(error.reason().into())
    }
}

impl Rejection {
    /// Returns the cause and the remedy.
    pub(super) fn explain(self, setting: &Setting) -> String {
        match self {
            Rejection::NotAllowed => format!("it must be {}", setting.allowed()),
            Rejection::OutOfRange(number, unit) => format!("that is {number} {unit}; it must be {}", setting.allowed()),
            Rejection::Unreadable(reason) => reason,
        }
    }
}

impl Setting {
    /// Parses and validates the text of a flag, an environment variable or a TOML string.
    pub(super) fn parse_text(&self, text: &str) -> Result<Value, Rejection> {
        let value = match self.kind {
            Kind::Bool => word::parse_bool(text).map(Value::Bool),
            Kind::Whole(least, most) => {
                let (number, unit) = self.parse_number(text.trim())?;
                match unit {
                    Some(unit) if !(least..=most).contains(&number) => return Err(Rejection::OutOfRange(number, unit)),
                    _ => (least..=most).contains(&number).then_some(Value::Whole(number)),
                }
            }
            Kind::Word(words) => {
                words.iter().find(|known| word::matches(text, known)).map(|known| Value::Text((*known).into()))
            }
            Kind::Text(_, is_valid) => Some(self.canonical_text(text)).filter(|text| is_valid(text)).map(Value::Text),
        };
        value.ok_or(Rejection::NotAllowed)
    }

    /// Parses and validates a value from the settings file. `literal` is its source text.
    pub(super) fn parse_toml(&self, value: &DeValue<'_>, literal: &str) -> Result<Value, Rejection> {
        match (value, self.kind) {
            (DeValue::String(text), _) => self.parse_text(text),
            (DeValue::Boolean(flag), Kind::Bool) => Ok(Value::Bool(*flag)),
            (DeValue::Integer(number), Kind::Bool | Kind::Whole(..)) => {
                let number = u64::from_str_radix(number.as_str(), number.radix()).map_err(|_| Rejection::NotAllowed)?;
                self.parse_text(&number.to_string())
            }
            (DeValue::Integer(_) | DeValue::Boolean(_), _) if self.name == "http" => self.parse_text(literal),
            (DeValue::Float(_), Kind::Whole(..)) => self.parse_text(literal),
            (DeValue::Datetime(_), _) if self.name.ends_with("_ms") => self.parse_text(literal),
            (DeValue::Array(items), _) if self.is_list() => {
                let items: Option<Vec<&str>> = items.iter().map(|item| item.get_ref().as_str()).collect();
                self.parse_text(&items.ok_or(Rejection::NotAllowed)?.join(","))
            }
            _ => Err(Rejection::NotAllowed),
        }
    }

    /// Returns whether the setting holds several values, which the file may give as an array and the command line as a
    /// repeated flag.
    pub fn is_list(&self) -> bool {
        matches!(self.name, "join" | "initial_members")
    }

    /// Returns the number that `text` amounts to, and the setting's unit if `text` had to be converted to it.
    fn parse_number(&self, text: &str) -> Result<(u64, Option<&'static str>), Rejection> {
        if let Ok(number) = text.replace('_', "").parse() {
            return Ok((number, None));
        }
        if text.starts_with('-') {
            return Err(Rejection::NotAllowed);
        }
        if self.name.ends_with("_bytes") {
            return Ok((number::parse_bytes(text)?, Some("bytes")));
        }
        match number::parse_whole(text) {
            Ok(number) => Ok((number, None)),
            Err(_) if self.name.ends_with("_ms") && text.contains(|c: char| c.is_alphabetic() || c == ':') => {
                let us = Micros::parse(text)?.0.unsigned_abs();
                if !us.is_multiple_of(1_000) {
                    return Err(Rejection::Unreadable("it is not a whole number of milliseconds; round it".into()));
                }
                Ok((us / 1_000, Some("ms")))
            }
            // A plain fraction or a word needs no explanation beyond the allowed values.
            Err(_) if text.parse::<f64>().is_ok_and(|number| number.fract() != 0.0) => Err(Rejection::NotAllowed),
            Err(_) if !text.starts_with(|c: char| c.is_ascii_digit()) => Err(Rejection::NotAllowed),
            Err(error) => Err(error.into()),
        }
    }

    fn canonical_text(&self, text: &str) -> String {
        match self.name {
            // Spaces are significant in a path.
            "data_dir" | "tls.ca" | "tls.cert" | "tls.key" => text.into(),
            "logging.level" if word::matches(text, "warning") => "warn".into(),
            _ if self.is_list() => address_list(text),
            _ => text.trim().into(),
        }
    }
}

/// Rewrites a list of addresses as `host:port,host:port`. As in a client's endpoints, an address may start with
/// `http://`, and a port on its own uses the previous host. Invalid items are kept, for the caller to reject.
fn address_list(text: &str) -> String {
    let mut all: Vec<String> = Vec::new();
    for item in text.split(|c: char| c == ',' || c.is_whitespace()).filter(|item| !item.is_empty()) {
        let is_port = all.len() < ABBREVIATED_ADDRESSES && item.bytes().all(|byte| byte.is_ascii_digit());
        let address =
            match all.last().filter(|last| is_port && is_advertisable(last)).and_then(|last| last.rsplit_once(':')) {
                Some((host, _)) => format!("{host}:{item}"),
                None => address::parse(item).unwrap_or_else(|_| item.into()),
            };
        all.push(address);
    }
    all.join(",")
}
