//! Reads typed fields from YAML mappings, and records every mistake instead of stopping at the first.
//!
//! It accepts what envoyproxy/ratelimit accepts: a null is an absent field, any scalar but a fraction is text as
//! written, and a known word in the wrong place is ignored.

use std::fmt::Display;
use std::rc::Rc;
use std::sync::Arc;

use prost_types::value::Kind;
use prost_types::{ListValue, Struct};

use super::problem::{Place, Problems, quoted};
use super::scalar::Scalar;
use super::yaml::{Member, Node, Value};

/// A kind of mapping: its name in messages, and its words.
pub(super) struct Section(&'static str, &'static [&'static str]);

pub(super) const FILE: Section = Section("a file", &["domain", "descriptors"]);
pub(super) const DESCRIPTOR: Section = Section(
    "a descriptor",
    &[
        "key",
        "value",
        "rate_limit",
        "descriptors",
        "shadow_mode",
        "quota_mode",
        "detailed_metric",
        "value_to_metric",
        "share_threshold",
        "hash_value",
        "metadata",
    ],
);
pub(super) const RATE_LIMIT: Section = Section(
    "rate_limit",
    &[
        "unit",
        "requests_per_unit",
        "unlimited",
        "policy",
        "key_from",
        "leave",
        "reserve",
        "past_use",
        "name",
        "replaces",
    ],
);
pub(super) const RESERVE: Section = Section("reserve", &["cost", "ttl"]);
pub(super) const REPLACED: Section = Section("an entry of replaces", &["name"]);

/// The words that envoyproxy/ratelimit lacks.
const OUR_WORDS: [&str; 6] = ["hash_value", "policy", "key_from", "leave", "reserve", "past_use"];

/// The fields of one mapping that belong to its section.
pub(super) struct Fields<'a>(Vec<(&'a str, &'a Member)>);

impl<'a> Fields<'a> {
    /// Returns the value of `word`, unless it is absent or null.
    pub(super) fn get(&self, word: &str) -> Option<&'a Node> {
        let (_, member) = self.0.iter().find(|(other, _)| *other == word)?;
        Some(&*member.value).filter(|value| !value.is_null())
    }
}

/// Collects the problems of all files.
#[derive(Default)]
pub(super) struct Reader {
    /// The file that is being read.
    pub(super) file: Arc<str>,
    /// In an xDS resource, the path of the descriptor that is being read. Messages have it instead of a line.
    pub(super) descriptor: Option<String>,
    pub(super) errors: Problems,
    pub(super) warnings: Problems,
}

impl Reader {
    pub(super) fn place(&self, line: usize) -> Place {
        Place { file: self.file.clone(), line: if self.descriptor.is_some() { 0 } else { line } }
    }

    /// Notes that the descriptor at `path` is read next.
    pub(super) fn enter(&mut self, path: &str) {
        if let Some(descriptor) = &mut self.descriptor {
            path.clone_into(descriptor);
        }
    }

    fn located(&self, message: String) -> String {
        match self.descriptor.as_deref() {
            None | Some("") => message,
            Some(path) => format!("in {path}: {message}"),
        }
    }

    pub(super) fn error(&mut self, line: usize, message: impl Into<String>) {
        self.errors.add(self.place(line), self.located(message.into()));
    }

    pub(super) fn warn(&mut self, line: usize, message: impl Into<String>) {
        self.warnings.add(self.place(line), self.located(message.into()));
    }

    /// Returns the fields of `node`, or `None` if it is no mapping.
    pub(super) fn fields<'a>(&mut self, node: &'a Node, section: &Section) -> Option<Fields<'a>> {
        let Section(name, words) = section;
        let Value::Map(members) = &node.value else {
            self.error(node.line, format!("{name} must be a mapping, with words such as {}", words[0]));
            return None;
        };
        let mut fields: Vec<(&str, &Member)> = Vec::new();
        for member in members {
            let Some(word) = member.key.text().filter(|word| words.contains(word)) else {
                self.stray(member, section);
                continue;
            };
            if let Some(at) = fields.iter().position(|(other, _)| *other == word) {
                let (_, earlier) = fields.swap_remove(at);
                if !earlier.is_merged {
                    self.warn(
                        earlier.key.line,
                        format!("{word} has no effect, because line {} sets it too", member.key.line),
                    );
                }
            }
            fields.push((word, member));
        }
        Some(Fields(fields))
    }

    /// Reports a member that does not belong to `section`.
    fn stray(&mut self, member: &Member, Section(name, words): &Section) {
        let (word, line) = (member.key.text().unwrap_or_default(), member.key.line);
        match [FILE, DESCRIPTOR, RATE_LIMIT].iter().find(|Section(_, words)| words.contains(&word)) {
            // Only envoyproxy/ratelimit's own words are tolerated.
            Some(Section(home, _)) if OUR_WORDS.contains(&word) => {
                self.error(line, format!("{word} belongs in {home}"));
            }
            Some(Section(home, _)) => {
                self.warn(line, format!("{word} has no effect in {name}; it belongs in {home}"));
                if word != "metadata" {
                    self.ignored(&member.value);
                }
            }
            None => {
                let near = words
                    .iter()
                    .find(|known| word.len() < 64 && strsim::osa_distance(&word.to_lowercase(), known) <= 2);
                let hint = near
                    .map_or_else(|| format!("{name} has {}", words.join(", ")), |near| format!("did you mean {near}?"));
                self.error(line, format!("unknown word {}; {hint}", quoted(word)));
            }
        }
    }

    /// Validates the value of an ignored word: it must still consist of known words.
    fn ignored(&mut self, node: &Node) {
        match &node.value {
            Value::Scalar(..) => drop(self.text_of(node, "the value")),
            Value::Map(members) => {
                members.iter().for_each(|member| self.stray(member, &Section("an ignored value", DESCRIPTOR.1)))
            }
            Value::List(items) => {
                for item in items {
                    match item.value {
                        Value::Map(_) => self.ignored(item),
                        _ => self.error(item.line, "a list must consist of mappings"),
                    }
                }
            }
        }
    }

    /// Returns a field's text, which is empty if the field is absent. Returns `None` after a mistake.
    pub(super) fn text<'a>(&mut self, fields: &Fields<'a>, word: &str) -> Option<&'a str> {
        fields.get(word).map_or(Some(""), |node| self.text_of(node, word))
    }

    fn text_of<'a>(&mut self, node: &'a Node, word: &str) -> Option<&'a str> {
        match &node.value {
            Value::Scalar(text, Scalar::Float(_)) => {
                self.error(node.line, format!("{word} reads as a floating-point number; write {}", quoted(text)));
            }
            Value::Scalar(text, _) => return Some(text),
            _ => self.error(node.line, format!("{word} must be text, not a list or mapping")),
        }
        None
    }

    /// Returns what `parse` makes of a field's text, or `None` if the field is absent or has a mistake.
    pub(super) fn parsed<T, E: Display>(
        &mut self,
        fields: &Fields<'_>,
        word: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let node = fields.get(word)?;
        let Value::Scalar(text, _) = &node.value else { return self.text_of(node, word).and(None) };
        parse(text).map_err(|why| self.error(node.line, format!("{word}: {why}"))).ok()
    }

    pub(super) fn flag(&mut self, fields: &Fields<'_>, word: &str) -> bool {
        let Some(node) = fields.get(word) else { return false };
        let Value::Scalar(_, Scalar::Boolean(flag)) = node.value else {
            self.error(node.line, format!("{word} must be true or false, without quotes"));
            return false;
        };
        flag
    }

    /// Returns a flag that has no default.
    pub(super) fn choice(&mut self, fields: &Fields<'_>, word: &str) -> Option<bool> {
        fields.get(word).map(|_| self.flag(fields, word))
    }

    pub(super) fn count(&mut self, fields: &Fields<'_>, word: &str) -> Option<u32> {
        let node = fields.get(word)?;
        if let Value::Scalar(_, Scalar::Integer(count)) = node.value
            && let Ok(count) = u32::try_from(count)
        {
            return Some(count);
        }
        self.error(node.line, format!("{word} must be a whole number from 0 to {}, without quotes", u32::MAX));
        None
    }

    pub(super) fn list<'a>(&mut self, fields: &Fields<'a>, word: &str) -> &'a [Rc<Node>] {
        match fields.get(word) {
            Some(Node { value: Value::List(items), .. }) => return items,
            Some(node) => self.error(node.line, format!("{word} must be a list; start each item with a dash")),
            None => {}
        }
        &[]
    }

    /// Returns a field that is a mapping with any contents.
    pub(super) fn object(&mut self, fields: &Fields<'_>, word: &str) -> Option<Struct> {
        let node = fields.get(word)?;
        let Some(Kind::StructValue(object)) = self.protobuf_value(node).kind else {
            self.error(node.line, format!("{word} must be a mapping"));
            return None;
        };
        Some(object)
    }

    fn protobuf_value(&mut self, node: &Node) -> prost_types::Value {
        let kind = match &node.value {
            Value::Scalar(_, Scalar::Null) => Kind::NullValue(0),
            Value::Scalar(_, Scalar::Boolean(flag)) => Kind::BoolValue(*flag),
            Value::Scalar(_, Scalar::Integer(number)) => Kind::NumberValue(*number as f64),
            Value::Scalar(_, Scalar::Float(number)) => Kind::NumberValue(*number),
            Value::Scalar(text, Scalar::Text | Scalar::Merge) => Kind::StringValue(text.clone()),
            Value::List(items) => {
                Kind::ListValue(ListValue { values: items.iter().map(|item| self.protobuf_value(item)).collect() })
            }
            Value::Map(members) => {
                let mut object = Struct::default();
                for Member { key, value, .. } in members {
                    match key.text() {
                        Some(key) => drop(object.fields.insert(key.to_owned(), self.protobuf_value(value))),
                        None => self.error(key.line, "a key must be text, not a list or mapping"),
                    }
                }
                Kind::StructValue(object)
            }
        };
        prost_types::Value { kind: Some(kind) }
    }
}
