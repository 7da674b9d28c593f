//! Files with one JSON object per line. A field of a nested object is named by its path, as in `user.id`.

use std::fmt::{self, Write as _};

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::caps;
use super::lines::Line;
use super::names::{self, Match, Sampled, WRAPPER_TIME};

pub(crate) const NAME: &str = "JSON lines";

/// Returns whether `line` is a JSON object.
pub(crate) fn is_object(line: &str) -> bool {
    walk(line, &mut String::new(), &mut |_, _, _| {})
}

/// Returns the fields of the objects in `sample`, in order of first appearance.
pub(crate) fn fields(sample: &[Line]) -> Vec<Sampled> {
    let mut fields: Vec<Sampled> = Vec::new();
    for line in sample {
        walk_line(line, &mut String::new(), &mut |name, value, _| names::record(&mut fields, name, value.to_string()));
    }
    fields
}

/// How faithfully a text gives a JSON value, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fidelity {
    /// A string or an integer.
    #[default]
    Exact,
    /// A float, a boolean, or the first item of an array.
    Converted,
    /// A number that may have lost digits.
    Rounded,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum JsonError {
    #[error("expected one JSON object on each line")]
    Malformed,
    #[error("{} is ambiguous: several fields have that name", names::quoted(.0))]
    Ambiguous(String),
}

/// A field that is looked for in each line.
#[derive(Debug, Default)]
pub(crate) struct Wanted {
    pub(crate) name: String,
    /// True if any line has had the field.
    pub(crate) was_seen: bool,
    /// The fidelity of its value in the current line.
    pub(crate) fidelity: Fidelity,
    best: Match,
    /// True if several fields of the current line match equally well, and their values differ.
    is_tied: bool,
}

/// A reader of some fields of each line.
pub(crate) struct Picker {
    pub(crate) wanted: Vec<Wanted>,
    path: String,
}

impl Picker {
    pub(crate) fn new(names: impl IntoIterator<Item = String>) -> Picker {
        Picker {
            wanted: names.into_iter().map(|name| Wanted { name, ..Wanted::default() }).collect(),
            path: String::new(),
        }
    }

    /// Replaces `values` by those of the wanted fields in `line`. An absent or null field is empty.
    pub(crate) fn pick(&mut self, line: &Line, values: &mut [String]) -> Result<(), JsonError> {
        for wanted in &mut self.wanted {
            (wanted.best, wanted.is_tied, wanted.fidelity) = (Match::None, false, Fidelity::Exact);
        }
        values.iter_mut().for_each(String::clear);
        let is_valid = walk_line(line, &mut self.path, &mut |name, value, fidelity| {
            for (wanted, text) in self.wanted.iter_mut().zip(&mut *values) {
                let found = names::compare(name, &wanted.name);
                if found > wanted.best {
                    (wanted.best, wanted.is_tied, wanted.fidelity) = (found, false, fidelity);
                    text.clear();
                    let _ = write!(text, "{value}");
                } else if found == wanted.best && found != Match::None {
                    wanted.is_tied |= *text != value.to_string();
                }
            }
        });
        if !is_valid {
            return Err(JsonError::Malformed);
        }
        for wanted in &mut self.wanted {
            if wanted.is_tied {
                return Err(JsonError::Ambiguous(wanted.name.clone()));
            }
            wanted.was_seen |= wanted.best != Match::None;
        }
        Ok(())
    }
}

/// Receives the path and the text of each field.
type Sink<'a> = dyn FnMut(&str, &dyn fmt::Display, Fidelity) + 'a;

/// Like [`walk`], and also passes the time of the line's wrapper.
fn walk_line(line: &Line, path: &mut String, sink: &mut Sink<'_>) -> bool {
    if !line.wrapper_time.is_empty() {
        sink(WRAPPER_TIME, &line.wrapper_time, Fidelity::Exact);
    }
    walk(&line.text, path, sink)
}

/// Passes each field of the object in `line` to `sink`. Returns false if the line is not a JSON object.
fn walk(line: &str, path: &mut String, sink: &mut Sink<'_>) -> bool {
    path.clear();
    let mut parser = serde_json::Deserializer::from_str(line);
    parser.deserialize_map(Walk { path, sink, fidelity: Fidelity::Exact }).and_then(|()| parser.end()).is_ok()
}

/// Visits the value at `path`. The parser limits the depth.
struct Walk<'a, 'b> {
    path: &'a mut String,
    sink: &'a mut Sink<'b>,
    fidelity: Fidelity,
}

impl Walk<'_, '_> {
    fn found<E>(self, value: &dyn fmt::Display) -> Result<(), E> {
        (self.sink)(self.path, value, self.fidelity);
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
        Walk { fidelity: Fidelity::Converted, ..self }.found(&value)
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        self.found(&value)
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        self.found(&value)
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        let is_rounded = value.abs() >= (1_u64 << f64::MANTISSA_DIGITS) as f64;
        Walk { fidelity: if is_rounded { Fidelity::Rounded } else { Fidelity::Converted }, ..self }.found(&value)
    }

    fn visit_str<E>(self, value: &str) -> Result<(), E> {
        self.found(&value)
    }

    /// An array stands for its first item, since some servers log each header as an array. The items of a forwarding
    /// header form one list.
    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        if names::is_forwarded_name(self.path.as_str()) {
            let mut list: Vec<String> = Vec::new();
            while let Some(item) = items.next_element::<serde_json::Value>()? {
                list.extend(item.as_str().map(str::to_owned));
            }
            return self.found(&list.join(", "));
        }
        if items.next_element_seed(Walk { fidelity: Fidelity::Converted, ..self })?.is_some() {
            while items.next_element::<IgnoredAny>()?.is_some() {}
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let length = self.path.len();
        while fields.next_key_seed(Name(self.path))?.is_some() {
            if self.path.len() > caps::FIELD_PATH_BYTES {
                fields.next_value::<IgnoredAny>()?;
            } else {
                fields.next_value_seed(Walk { path: self.path, sink: self.sink, fidelity: Fidelity::Exact })?;
            }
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
