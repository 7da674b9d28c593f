//! Reads request bodies strictly, with errors that name the member at fault.
//!
//! Unknown and repeated members are refused, and so is `null`: each could silently change what is charged. A member that
//! may be `null` is required instead. The names and bounds are those of the route's [`Schema`].

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use super::caps;
use super::problem::Problem;
use super::schema::{Field, Schema, Type};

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
    schema: &'static Schema,
    value: Json,
}

/// The members of an object that have not been taken yet.
pub(super) struct Members {
    prefix: String,
    known: &'static [Field],
    members: Vec<(String, Json)>,
}

impl Members {
    /// Parses a body, which must be an object with none but the `known` members.
    pub(super) fn parse(body: &[u8], known: &'static [Field]) -> Result<Members, Problem> {
        let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
        if body.trim_ascii().is_empty() {
            return Err(Problem::malformed("the body is empty; send a JSON object"));
        }
        let value = serde_json::from_slice(body);
        let value = value.map_err(|why| Problem::malformed(format!("the body is not valid JSON: {why}")))?;
        Members::of(value, "", known)
    }

    /// Returns the members of an object that has none but the `known` ones, and none twice. A body's `path` is empty.
    pub(super) fn of(value: Json, path: &str, known: &'static [Field]) -> Result<Members, Problem> {
        let Json::Object(members) = value else { return Err(must_be(path, &Type::Object(known))) };
        let prefix = if path.is_empty() { String::new() } else { format!("{path}.") };
        // The loop ends within `known.len() + 1` rounds, however many members there are.
        for (at, (name, _)) in members.iter().enumerate() {
            if !known.iter().any(|field| field.name == name) {
                let name = quoted(name);
                let known = Vec::from_iter(known.iter().map(|field| field.name)).join(", ");
                return Err(Problem::malformed(format!("unknown member `{prefix}{name}`; the members are {known}")));
            }
            if members[..at].iter().any(|(earlier, _)| earlier == name) {
                return Err(Problem::malformed(format!("the member `{prefix}{name}` appears twice")));
            }
        }
        Ok(Members { prefix, known, members })
    }

    pub(super) fn optional(&mut self, name: &'static str) -> Option<Member> {
        let at = self.members.iter().position(|(other, _)| other == name)?;
        let path = if self.prefix.is_empty() { name.into() } else { format!("{}{name}", self.prefix).into() };
        let schema = &self.known.iter().find(|field| field.name == name)?.schema;
        Some(Member { path, schema, value: self.members.swap_remove(at).1 })
    }

    pub(super) fn required(&mut self, name: &'static str) -> Result<Member, Problem> {
        self.optional(name).ok_or_else(|| Problem::malformed(format!("the member `{}{name}` is missing", self.prefix)))
    }

    /// Takes a required member, and returns `None` if it is `null`.
    pub(super) fn nullable(&mut self, name: &'static str) -> Result<Option<Member>, Problem> {
        let member = self.required(name).map_err(|why| Problem::malformed(format!("{why}; send null for none")))?;
        Ok((!matches!(member.value, Json::Null)).then_some(member))
    }

    /// Takes a required string.
    pub(super) fn text(&mut self, name: &'static str) -> Result<String, Problem> {
        self.required(name)?.text()
    }

    pub(super) fn optional_text(&mut self, name: &'static str) -> Result<Option<String>, Problem> {
        self.optional(name).map(Member::text).transpose()
    }

    pub(super) fn parsed<T: FromStr<Err: fmt::Display>>(&mut self, name: &'static str) -> Result<Option<T>, Problem> {
        self.optional(name).map(|member| member.parsed(str::parse)).transpose()
    }

    pub(super) fn number(&mut self, name: &'static str) -> Result<Option<u64>, Problem> {
        self.optional(name).map(Member::integer).transpose()
    }

    pub(super) fn millis(&mut self, name: &'static str) -> Result<Option<Duration>, Problem> {
        Ok(self.number(name)?.map(Duration::from_millis))
    }

    /// Takes a member that is false if absent.
    pub(super) fn flag(&mut self, name: &'static str) -> Result<bool, Problem> {
        self.optional(name).map_or(Ok(false), Member::bool)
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

    /// Returns the members that the value or its elements may have.
    pub(super) fn fields(&self) -> &'static [Field] {
        self.schema.fields()
    }

    /// Returns the declared type. Among several forms, it is the one that the value has, or else the first.
    fn kind(&self) -> &'static Type {
        let Type::OneOf(forms) = self.schema.kind else { return &self.schema.kind };
        let fits = |form: &&Schema| {
            matches!(
                (form.kind, &self.value),
                (Type::Array { .. }, Json::Array(_)) | (Type::Map { .. }, Json::Object(_))
            )
        };
        &forms.iter().find(fits).unwrap_or(&forms[0]).kind
    }

    pub(super) fn bool(self) -> Result<bool, Problem> {
        match self.value {
            Json::Bool(value) => Ok(value),
            _ => Err(must_be(&self.path, self.kind())),
        }
    }

    pub(super) fn integer<T: TryFrom<i64>>(self) -> Result<T, Problem> {
        let value = match (self.kind(), &self.value) {
            (&Type::Integer { min, max }, &Json::Integer(value)) if (min..=max).contains(&value) => {
                T::try_from(value).ok()
            }
            _ => None,
        };
        value.ok_or_else(|| must_be(&self.path, self.kind()))
    }

    pub(super) fn text(self) -> Result<String, Problem> {
        let kind = self.kind();
        let is_valid = |text: &str| match *kind {
            Type::Text { max_bytes } => text.len() <= max_bytes,
            Type::Word { max_bytes, punctuation } => {
                text.len() <= max_bytes && text.chars().all(|it| it.is_ascii_alphanumeric() || punctuation.contains(it))
            }
            _ => false,
        };
        match self.value {
            Json::Text(text) if !text.is_empty() && is_valid(&text) => Ok(text),
            _ => Err(must_be(&self.path, kind)),
        }
    }

    /// Returns what `parse` makes of a short string. Its error says what was expected.
    pub(super) fn parsed<T, E: fmt::Display>(self, parse: impl FnOnce(&str) -> Result<T, E>) -> Result<T, Problem> {
        const SHORT_TEXT: Schema = Schema::text(caps::PARSED_BYTES);
        let path = self.path.clone();
        let text = Member { schema: &SHORT_TEXT, ..self }.text()?;
        parse(&text).map_err(|why| Problem::malformed(format!("invalid `{path}`: {why}")))
    }

    /// Like [`parsed`](Self::parsed), and also passes on a number as its digits.
    pub(super) fn time<T, E: fmt::Display>(self, parse: impl FnOnce(&str) -> Result<T, E>) -> Result<T, Problem> {
        let text = match self.value {
            Json::Text(text) => text,
            Json::Integer(seconds) => seconds.to_string(),
            Json::Fraction(seconds) => format!("{seconds:.6}"),
            _ => return Err(must_be(&self.path, &self.schema.kind)),
        };
        Member { value: Json::Text(text), ..self }.parsed(parse)
    }

    pub(super) fn array(self) -> Result<impl Iterator<Item = Member>, Problem> {
        let (schema, values) = elements(&self.path, self.kind(), self.value)?;
        let path = self.path;
        let element = move |(at, value)| Member { path: format!("{path}[{at}]").into(), schema, value };
        Ok(values.into_iter().enumerate().map(element))
    }

    /// Like [`array`](Self::array), for elements that are read as whole bodies.
    pub(super) fn bodies(self) -> Result<Vec<Json>, Problem> {
        Ok(elements(&self.path, self.kind(), self.value)?.1)
    }

    /// Returns the members of a map.
    pub(super) fn entries(self) -> Result<impl Iterator<Item = (String, Member)>, Problem> {
        let kind = self.kind();
        let Member { path, value, .. } = self;
        match (kind, value) {
            (&Type::Map { values: schema, max }, Json::Object(members)) if (1..=max).contains(&members.len()) => {
                Ok(members.into_iter().map(move |(name, value)| {
                    let path = format!("{path}.{}", quoted(&name)).into();
                    (name, Member { path, schema, value })
                }))
            }
            _ => Err(must_be(&path, kind)),
        }
    }

    pub(super) fn object(self) -> Result<Members, Problem> {
        Members::of(self.value, &self.path, self.schema.fields())
    }
}

impl Json {
    /// Returns the name and the value of an object's only member.
    pub(super) fn into_only_member(self) -> Option<(String, Json)> {
        let Json::Object(members) = self else { return None };
        let [member] = <[_; 1]>::try_from(members).ok()?;
        Some(member)
    }
}

fn elements(path: &str, kind: &Type, value: Json) -> Result<(&'static Schema, Vec<Json>), Problem> {
    match (kind, value) {
        (&Type::Array { items, max }, Json::Array(values)) if (1..=max).contains(&values.len()) => Ok((items, values)),
        _ => Err(must_be(path, kind)),
    }
}

fn quoted(name: &str) -> String {
    name.chars().take(caps::QUOTED_CHARS).flat_map(char::escape_debug).collect()
}

fn must_be(path: &str, expected: &Type) -> Problem {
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
