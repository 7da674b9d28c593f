//! Reads request bodies strictly, with errors that name the member at fault.
//!
//! Unknown and repeated members are refused, and so is `null`: each could silently change what is charged. A member that
//! may be `null` is required instead.

use std::borrow::Cow;
use std::fmt;
use std::ops::RangeInclusive;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use super::caps;
use super::problem::Problem;

/// A JSON value. Unlike `serde_json::Value`, it keeps repeated members.
#[derive(Debug)]
pub(super) enum Json {
    Bool(bool),
    /// A whole number, however it is written. It saturates far beyond the bounds of any member.
    Integer(i64),
    Text(String),
    Array(Vec<Json>),
    Object(Vec<(String, Json)>),
    Fraction(f64),
    Null,
}

/// A value and its place in the body, such as `limits[1].cost`.
pub(super) struct Member {
    path: Cow<'static, str>,
    value: Json,
}

/// The members of an object that have not been taken yet.
pub(super) struct Members {
    prefix: String,
    members: Vec<(String, Json)>,
}

impl Members {
    /// Parses a body, which must be an object with none but the `known` members.
    pub(super) fn parse(body: &[u8], known: &[&str]) -> Result<Members, Problem> {
        let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
        if body.trim_ascii().is_empty() {
            return Err(Problem::malformed("the body is empty; send a JSON object"));
        }
        let value = serde_json::from_slice(body);
        let value = value.map_err(|why| Problem::malformed(format!("the body is not valid JSON: {why}")))?;
        Member { path: Cow::Borrowed(""), value }.object(known)
    }

    pub(super) fn optional(&mut self, name: &'static str) -> Option<Member> {
        let at = self.members.iter().position(|(other, _)| other == name)?;
        let path = if self.prefix.is_empty() { name.into() } else { format!("{}{name}", self.prefix).into() };
        Some(Member { path, value: self.members.swap_remove(at).1 })
    }

    pub(super) fn required(&mut self, name: &'static str) -> Result<Member, Problem> {
        self.optional(name).ok_or_else(|| Problem::malformed(format!("the member `{}{name}` is missing", self.prefix)))
    }

    /// Takes a required member, and returns `None` if it is `null`.
    pub(super) fn nullable(&mut self, name: &'static str) -> Result<Option<Member>, Problem> {
        let member = self.required(name).map_err(|why| Problem::malformed(format!("{why}; send null for none")))?;
        Ok((!matches!(member.value, Json::Null)).then_some(member))
    }

    /// Takes an optional member that is a whole number in `range`.
    pub(super) fn number(&mut self, name: &'static str, range: RangeInclusive<u64>) -> Result<Option<u64>, Problem> {
        self.optional(name).map(|member| member.integer(range)).transpose()
    }
}

impl Member {
    pub(super) fn is_array(&self) -> bool {
        matches!(self.value, Json::Array(_))
    }

    pub(super) fn is_object(&self) -> bool {
        matches!(self.value, Json::Object(_))
    }

    pub(super) fn is_text(&self) -> bool {
        matches!(self.value, Json::Text(_))
    }

    pub(super) fn bool(self) -> Result<bool, Problem> {
        match self.value {
            Json::Bool(value) => Ok(value),
            _ => Err(must_be(&self.path, "true or false")),
        }
    }

    pub(super) fn integer<T: TryFrom<i64> + PartialOrd + fmt::Display>(
        self,
        range: RangeInclusive<T>,
    ) -> Result<T, Problem> {
        let value = if let Json::Integer(value) = self.value { T::try_from(value).ok() } else { None };
        let wrong = || must_be(&self.path, format_args!("an integer from {} to {}", range.start(), range.end()));
        value.filter(|value| range.contains(value)).ok_or_else(wrong)
    }

    /// Returns a string of 1 to `max` bytes.
    pub(super) fn text(self, max: usize) -> Result<String, Problem> {
        match self.value {
            Json::Text(text) if (1..=max).contains(&text.len()) => Ok(text),
            _ => Err(must_be(&self.path, format_args!("a string of 1 to {max} bytes"))),
        }
    }

    /// Returns what `parse` makes of a short string. Its error says what was expected.
    pub(super) fn parsed<T, E: fmt::Display>(self, parse: impl FnOnce(&str) -> Result<T, E>) -> Result<T, Problem> {
        let path = self.path.clone();
        parse(&self.text(caps::PARSED_BYTES)?).map_err(|why| Problem::malformed(format!("invalid `{path}`: {why}")))
    }

    /// Like [`parsed`](Self::parsed), and also passes on a number as its digits.
    pub(super) fn time<T, E: fmt::Display>(self, parse: impl FnOnce(&str) -> Result<T, E>) -> Result<T, Problem> {
        let text = match self.value {
            Json::Text(text) => text,
            Json::Integer(seconds) => seconds.to_string(),
            Json::Fraction(seconds) => format!("{seconds:.6}"),
            _ => return Err(must_be(&self.path, "a string or a number of Unix seconds")),
        };
        Member { path: self.path, value: Json::Text(text) }.parsed(parse)
    }

    /// Returns a string of 1 to `max` ASCII letters, digits and characters of `others`.
    pub(super) fn word(self, max: usize, others: &str) -> Result<String, Problem> {
        let is_allowed = |one: char| one.is_ascii_alphanumeric() || others.contains(one);
        match self.value {
            Json::Text(text) if (1..=max).contains(&text.len()) && text.chars().all(is_allowed) => Ok(text),
            _ => Err(must_be(&self.path, format_args!("a string of 1 to {max} letters, digits or any of {others}"))),
        }
    }

    /// Returns the elements of an array that has 1 to `max` of them.
    pub(super) fn array(self, max: usize) -> Result<impl Iterator<Item = Member>, Problem> {
        let Member { path, value } = self;
        let values = elements(&path, value, max)?.into_iter().enumerate();
        Ok(values.map(move |(at, value)| Member { path: format!("{path}[{at}]").into(), value }))
    }

    /// Like [`array`](Self::array), but errors speak of each element as of a whole body.
    pub(super) fn bodies(self, max: usize) -> Result<Vec<Member>, Problem> {
        let values = elements(&self.path, self.value, max)?;
        Ok(values.into_iter().map(|value| Member { path: Cow::Borrowed(""), value }).collect())
    }

    /// Returns the members of an object that has 1 to `max` of them, with any names.
    pub(super) fn entries(self, max: usize) -> Result<impl Iterator<Item = (String, Member)>, Problem> {
        let Member { path, value } = self;
        match value {
            Json::Object(members) if (1..=max).contains(&members.len()) => {
                Ok(members.into_iter().map(move |(name, value)| {
                    let path = format!("{path}.{}", quoted(&name)).into();
                    (name, Member { path, value })
                }))
            }
            _ => Err(must_be(&path, format_args!("an object of 1 to {max} members"))),
        }
    }

    /// Returns the name and the value of an object's only member. Errors then speak of that value as of a whole body.
    pub(super) fn into_only_member(self) -> Option<(String, Member)> {
        let Json::Object(members) = self.value else { return None };
        let [(name, value)] = <[_; 1]>::try_from(members).ok()?;
        Some((name, Member { path: Cow::Borrowed(""), value }))
    }

    /// Returns the members of an object that has none but the `known` ones, and none twice.
    pub(super) fn object(self, known: &[&str]) -> Result<Members, Problem> {
        let Json::Object(members) = self.value else { return Err(must_be(&self.path, "a JSON object")) };
        let prefix = if self.path.is_empty() { String::new() } else { format!("{}.", self.path) };
        // The loop ends within `known.len() + 1` rounds, however many members there are.
        for (at, (name, _)) in members.iter().enumerate() {
            if !known.contains(&name.as_str()) {
                let name = quoted(name);
                return Err(Problem::malformed(format!(
                    "unknown member `{prefix}{name}`; the members are {}",
                    known.join(", ")
                )));
            }
            if members[..at].iter().any(|(earlier, _)| earlier == name) {
                return Err(Problem::malformed(format!("the member `{prefix}{name}` appears twice")));
            }
        }
        Ok(Members { prefix, members })
    }
}

fn elements(path: &str, value: Json, max: usize) -> Result<Vec<Json>, Problem> {
    match value {
        Json::Array(values) if (1..=max).contains(&values.len()) => Ok(values),
        _ => Err(must_be(path, format_args!("an array of 1 to {max} elements"))),
    }
}

fn quoted(name: &str) -> String {
    name.chars().take(caps::QUOTED_CHARS).flat_map(char::escape_debug).collect()
}

fn must_be(path: &str, expected: impl fmt::Display) -> Problem {
    Problem::malformed(match path {
        "" => format!("the body must be {expected}"),
        path => format!("`{path}` must be {expected}"),
    })
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Json, D::Error> {
        deserializer.deserialize_any(JsonVisitor)
    }
}

struct JsonVisitor;

impl<'de> Visitor<'de> for JsonVisitor {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Json, E> {
        Ok(Json::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Json, E> {
        Ok(Json::Integer(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Json, E> {
        Ok(Json::Integer(i64::try_from(value).unwrap_or(i64::MAX)))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Json, E> {
        Ok(if value.fract() == 0.0 { Json::Integer(value as i64) } else { Json::Fraction(value) })
    }

    fn visit_str<E>(self, value: &str) -> Result<Json, E> {
        Ok(Json::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Json, A::Error> {
        std::iter::from_fn(|| array.next_element().transpose()).collect::<Result<_, _>>().map(Json::Array)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Json, A::Error> {
        std::iter::from_fn(|| object.next_entry().transpose()).collect::<Result<_, _>>().map(Json::Object)
    }
}
