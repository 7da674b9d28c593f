//! Logs with one JSON object per line. A field of a nested object is named by its path, as in `user.id`.

use std::fmt::{self, Write as _};

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::address;
use super::input::{Line, Lines};
use super::names::{self, Match, Sampled, WRAPPER_TIME};
use super::requests::Requests;
use super::skipped::Reason;
use crate::backtest::error::RunError;

pub(super) const NAME: &str = "JSON lines";

/// Returns whether `line` is a JSON object.
pub(super) fn is_object(line: &str) -> bool {
    walk(line, &mut String::new(), &mut |_, _, _| {})
}

/// Returns the fields of the objects in `sample`, in order of first appearance.
pub(super) fn fields(sample: &[Line]) -> Vec<Sampled> {
    let mut fields: Vec<Sampled> = Vec::new();
    for line in sample {
        walk_line(line, &mut String::new(), &mut |name, value, _| names::record(&mut fields, name, value.to_string()));
    }
    fields
}

/// Reads all lines. `fields` are those of the sample.
pub(super) fn read(lines: &mut Lines, fields: &[Sampled], requests: &mut Requests<'_>) -> Result<(), RunError> {
    let (wanted, keys) = (requests.select(fields)?, requests.selection.key.len());
    let (mut line, mut path) = (Line::default(), String::new());
    // For each wanted field: its best match in this line, whether that match is one of several, and whether any line
    // has had it.
    let mut matches = vec![(Match::None, false); wanted.len()];
    let mut seen = vec![false; wanted.len()];
    while lines.next_into(&mut line).map_err(|error| requests.error(error))? {
        matches.fill((Match::None, false));
        requests.values.iter_mut().for_each(String::clear);
        let mut has_rounded_key = false;
        let is_valid = walk_line(&line, &mut path, &mut |name, value, is_rounded| {
            has_rounded_key |= is_rounded && wanted[..keys].iter().any(|key| names::is(name, key));
            for ((wanted, (best, is_tied)), text) in wanted.iter().zip(&mut matches).zip(&mut requests.values) {
                let found = names::compare(name, wanted);
                if found > *best {
                    (*best, *is_tied) = (found, false);
                    text.clear();
                    let _ = write!(text, "{value}");
                } else if found == *best && found != Match::None {
                    *is_tied |= *text != value.to_string();
                }
            }
        });
        if !is_valid {
            let reason = if line.too_long { Reason::TooLong } else { Reason::Malformed(NAME) };
            requests.skip(line.number, reason, &line.text);
            continue;
        }
        if has_rounded_key {
            let message = "the key is a number with too many digits to read exactly; write it as a string";
            return Err(requests.error_at(line.number, message.into()));
        }
        if let Some(place) = matches.iter().position(|(_, is_tied)| *is_tied) {
            let name = names::quoted(&wanted[place]);
            return Err(requests.error_at(line.number, format!("{name} is ambiguous: several fields have that name")));
        }
        seen.iter_mut().zip(&matches).for_each(|(seen, (best, _))| *seen |= *best != Match::None);
        requests.add(line.number)?;
    }
    match seen.iter().position(|seen| !seen) {
        Some(place) => Err(requests.error(format!(
            "no line has a field {}; the fields are {}",
            names::quoted(&wanted[place]),
            names::listed(fields.iter().map(|field| &*field.name))
        ))),
        None => Ok(()),
    }
}

/// Receives the path and the text of each field, and whether it is a number that may have lost digits.
type Sink<'a> = dyn FnMut(&str, &dyn fmt::Display, bool) + 'a;

/// Like [`walk`], and also passes the time of the line's wrapper.
fn walk_line(line: &Line, path: &mut String, sink: &mut Sink<'_>) -> bool {
    if !line.wrapper_time.is_empty() {
        sink(WRAPPER_TIME, &line.wrapper_time, false);
    }
    walk(&line.text, path, sink)
}

/// Passes each field of the object in `line` to `sink`. Returns false if the line is not a JSON object.
fn walk(line: &str, path: &mut String, sink: &mut Sink<'_>) -> bool {
    path.clear();
    let mut parser = serde_json::Deserializer::from_str(line);
    parser.deserialize_map(Walk { path, sink }).and_then(|()| parser.end()).is_ok()
}

/// Visits the value at `path`. The parser limits the depth.
struct Walk<'a, 'b> {
    path: &'a mut String,
    sink: &'a mut Sink<'b>,
}

impl Walk<'_, '_> {
    fn found<E>(self, value: &dyn fmt::Display) -> Result<(), E> {
        (self.sink)(self.path, value, false);
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Walk<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Walk<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.found(&"")
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        self.found(&value)
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        self.found(&value)
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        self.found(&value)
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        (self.sink)(self.path, &value, value.abs() >= (1_u64 << f64::MANTISSA_DIGITS) as f64);
        Ok(())
    }

    fn visit_str<E>(self, value: &str) -> Result<(), E> {
        self.found(&value)
    }

    /// An array stands for its first item, since some servers log each header as an array. The items of a forwarding
    /// header form one list.
    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        if address::is_forwarded_name(self.path.as_str()) {
            let mut list: Vec<String> = Vec::new();
            while let Some(item) = items.next_element::<serde_json::Value>()? {
                list.extend(item.as_str().map(str::to_owned));
            }
            return self.found(&list.join(", "));
        }
        if items.next_element_seed(self)?.is_some() {
            while items.next_element::<IgnoredAny>()?.is_some() {}
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let length = self.path.len();
        while fields.next_key_seed(Name(self.path))?.is_some() {
            fields.next_value_seed(Walk { path: self.path, sink: self.sink })?;
            self.path.truncate(length);
        }
        Ok(())
    }
}

/// Appends the name of a field to a path.
struct Name<'a>(&'a mut String);

impl<'de> DeserializeSeed<'de> for Name<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Name<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }

    fn visit_str<E>(self, name: &str) -> Result<(), E> {
        if !self.0.is_empty() {
            self.0.push('.');
        }
        self.0.push_str(name);
        Ok(())
    }
}
