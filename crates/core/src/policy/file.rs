//! Parsing and writing of TOML policy files.
//!
//! A file is a list of `[[policy]]`, `[[plan]]` and `[[override]]` tables. The parser reports all errors at once, each with its
//! file and line, the allowed values, and a spelling suggestion if there is one. It never skips or guesses anything.

mod parts;
mod plans;

use std::collections::{HashMap, HashSet};

use toml::Spanned;
use toml::de::DeValue;

use self::parts::Part;
pub use self::plans::PlanSpec;
use crate::caps;
use crate::policy::fields::{self, Field, FieldValue, Mistake};
pub use crate::policy::override_fields::OverrideSpec;
pub use crate::policy::write::write;
use crate::policy::{PolicyDef, override_fields};
use crate::text::bounded_toml;
use crate::text::diagnostics::{Diagnostics, Lines};

/// The contents of a policy file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyFile {
    /// The policies, in the order of the file, with the numbers of the file's plans.
    pub defs: Vec<PolicyDef>,
    /// The overrides, in the order of the file. Their policies need not be in the same file.
    pub overrides: Vec<OverrideSpec>,
    /// The plans, in the order of the file.
    pub plans: Vec<PlanSpec>,
    /// The line of each policy's name.
    lines: HashMap<String, usize>,
}

impl PolicyFile {
    /// Fills in the [defaults](PolicyDef::with_retention) that a cluster gives to the policies. `file_name` is for errors.
    ///
    /// # Errors
    /// Returns a problem for each policy whose windows are too short for them.
    pub fn with_retention(mut self, file_name: &str) -> Result<PolicyFile, Vec<Problem>> {
        let mut problems = Vec::new();
        for policy in self.defs.iter_mut().filter(|policy| policy.record_usage) {
            match policy.clone().with_retention() {
                Ok(completed) => *policy = completed,
                Err(found) => problems.push(Problem {
                    file: file_name.to_owned(),
                    line: self.lines.get(&policy.name).copied().unwrap_or(1),
                    message: format!("policy {:?}: {found}", policy.name),
                }),
            }
        }
        problems.truncate(caps::REPORTED_ERRORS);
        if problems.is_empty() { Ok(self) } else { Err(problems) }
    }
}

/// One error in a policy file.
///
/// ```
/// let problems = quorate_core::policy::file::parse_file("[[policy]]\nname = \"p\"\n", "policies.toml").unwrap_err();
/// assert_eq!(problems[0].line, 1);
/// assert!(problems[0].to_string().starts_with("policies.toml:1: policy \"p\": the policy has no algorithm"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{file}:{line}: {message}")]
pub struct Problem {
    /// The file name passed to the parser.
    pub file: String,
    /// The 1-based line number.
    pub line: usize,
    /// The problem and the allowed values.
    pub message: String,
}

/// Parses a policy file. `file_name` is used only in the errors. Overrides of the file's own policies are validated
/// against them.
///
/// ```
/// let text = "[[policy]]\nname = \"per-user\"\nalgorithm = \"token_bucket\"\ncapacity = 200\nrefill = \"100/m\"\n";
/// let file = quorate_core::policy::file::parse_file(text, "policies.toml").unwrap();
/// assert_eq!(file.defs[0].name, "per-user");
/// ```
///
/// # Errors
/// Returns the distinct errors sorted by line: at most [`caps::REPORTED_ERRORS`], followed by one that counts the rest.
/// A large file is read only until it has more syntax errors than that.
pub fn parse_file(text: &str, file_name: &str) -> Result<PolicyFile, Vec<Problem>> {
    let (syntax_error_lines, problems) = Default::default();
    let mut file = File { file_name, lines: Lines::of(text), syntax_error_lines, problems };
    let parts = parts::split(text);
    let mut lists = Lists::default();
    for part in &parts {
        if file.syntax_error_lines.len() > caps::REPORTED_ERRORS {
            break;
        }
        file.survey(part, &mut lists);
    }
    let (mut policies, lines) = file.policies(&lists.policies);
    let plans = file.plans(&lists.plans, &mut policies);
    let overrides = file.overrides(&lists.overrides, &policies);
    if file.problems.is_empty() {
        return Ok(PolicyFile { defs: policies, overrides, plans, lines });
    }
    let more = |first: Problem, more| Problem { message: format!("and {more} more errors"), ..first };
    let mut problems = file.problems.finish(more);
    let reported = problems.len().min(caps::REPORTED_ERRORS);
    problems[..reported].sort_by_key(|problem| problem.line);
    Err(problems)
}

#[derive(Default)]
struct Lists<'a> {
    policies: List<'a>,
    plans: List<'a>,
    overrides: List<'a>,
}

/// The tables under one top-level key.
#[derive(Default)]
struct List<'a> {
    parts: Vec<&'a Part>,
    /// The key's byte offset in the file.
    start: usize,
    len: usize,
}

impl<'a> List<'a> {
    fn add(&mut self, part: &'a Part, start: usize, len: usize) {
        if self.parts.is_empty() {
            self.start = start;
        }
        self.parts.push(part);
        self.len += len;
    }

    /// Parses the parts again, one at a time, and passes each value under `key` to `read`.
    fn read(&self, key: &str, mut read: impl FnMut(&Part, &Spanned<DeValue<'_>>)) {
        for &part in &self.parts {
            let (table, _) = bounded_toml::parse(&part.text);
            let Some(values) = table.get(key).and_then(|value| value.get_ref().as_array()) else { continue };
            for value in values {
                read(part, value);
            }
        }
    }
}

struct File<'a> {
    file_name: &'a str,
    lines: Lines,
    /// The lines with TOML syntax errors. No other error is reported for them, because their parsed content is a guess.
    syntax_error_lines: HashSet<usize>,
    problems: Diagnostics<Problem>,
}

impl File<'_> {
    fn add(&mut self, at: usize, message: String) {
        let line = self.lines.at(at);
        if !self.syntax_error_lines.contains(&line) {
            self.problems.add(Problem { file: self.file_name.to_owned(), line, message });
        }
    }

    /// Reports the syntax errors and the wrong top-level keys of `part`, and adds it to the lists that it continues.
    fn survey<'p>(&mut self, part: &'p Part, lists: &mut Lists<'p>) {
        let (table, errors) = bounded_toml::parse(&part.text);
        for (at, message) in errors {
            // Further errors on a line follow from its first.
            self.add(part.locate(at), message);
            self.syntax_error_lines.insert(self.lines.at(part.locate(at)));
        }
        for (key, value) in &table {
            let at = part.locate(key.span().start);
            let name: &str = key.get_ref();
            match (name, value.get_ref()) {
                ("policy", DeValue::Array(array)) => lists.policies.add(part, at, array.len()),
                ("policy", _) => {
                    self.add(
                        at,
                        "write [[policy]] with double brackets, because policies form an array of tables".into(),
                    );
                }
                ("plan", DeValue::Array(array)) => lists.plans.add(part, at, array.len()),
                ("override", DeValue::Array(array)) => lists.overrides.add(part, at, array.len()),
                ("override" | "plan", _) => {
                    self.add(
                        at,
                        format!("write [[{name}]] with double brackets, because {name}s form an array of tables"),
                    );
                }
                (_, value) => {
                    let shown: String = name.chars().take(64).collect();
                    let hint = match value {
                        _ if shown.to_ascii_lowercase().starts_with("over") => "did you mean [[override]]?",
                        _ if shown.to_ascii_lowercase().starts_with("plan") => "did you mean [[plan]]?",
                        DeValue::Array(_) | DeValue::Table(_) => "did you mean [[policy]]?",
                        _ => "put a policy's fields below its [[policy]] header",
                    };
                    self.add(at, format!("unknown top-level key {shown:?}; {hint}"));
                }
            }
        }
    }

    /// Returns the policies, and the line of each one's name.
    fn policies(&mut self, list: &List<'_>) -> (Vec<PolicyDef>, HashMap<String, usize>) {
        if list.len > caps::POLICIES {
            self.add(list.start, format!("the file has {} policies; the maximum is {}", list.len, caps::POLICIES));
            return Default::default();
        }
        let (mut policies, mut first_lines) = (Vec::new(), HashMap::new());
        list.read("policy", |part, value| {
            policies.extend(self.policy(part, value));
            self.reject_duplicate_name(part, "policy", value, &mut first_lines);
        });
        (policies, first_lines)
    }

    fn policy(&mut self, part: &Part, value: &Spanned<DeValue<'_>>) -> Option<PolicyDef> {
        self.read_table(part, value, "policy", labeled("policy", "name"), |fields, literals| {
            fields::read_with_literals(fields, literals, caps::UNITS)
        })
    }

    fn overrides(&mut self, list: &List<'_>, policies: &[PolicyDef]) -> Vec<OverrideSpec> {
        if list.len as u64 > caps::OVERRIDES {
            self.add(list.start, format!("the file has {} overrides; the maximum is {}", list.len, caps::OVERRIDES));
            return Vec::new();
        }
        let policies: HashMap<_, _> = policies.iter().map(|policy| (policy.name.as_str(), policy)).collect();
        let mut overrides: Vec<OverrideSpec> = Vec::new();
        list.read("override", |part, value| overrides.extend(self.one_override(part, value, &policies)));
        self.reject_duplicate_overrides(&overrides);
        overrides
    }

    fn one_override(
        &mut self,
        part: &Part,
        value: &Spanned<DeValue<'_>>,
        policies: &HashMap<&str, &PolicyDef>,
    ) -> Option<OverrideSpec> {
        let line = self.lines.at(part.locate(value.span().start));
        self.read_table(part, value, "override", labeled("override", "key"), |fields, literals| {
            let spec = override_fields::read_with_literals(fields, literals)?;
            let mistake = |field: &str, message| Mistake {
                field: fields.iter().position(|given| given.name == field),
                missing: false,
                message,
            };
            match policies.get(spec.policy.as_str()).map(|policy| policy.validate_override(&spec.value)) {
                Some(Err(problems)) => Err(problems.0.into_iter().map(|it| mistake(it.field, it.message)).collect()),
                None if spec.value.is_empty() => {
                    Err(vec![mistake("key", "the override sets nothing; give it a number, or unlimited = true".into())])
                }
                _ => Ok(OverrideSpec { line, ..spec }),
            }
        })
    }

    fn reject_duplicate_overrides(&mut self, overrides: &[OverrideSpec]) {
        let mut first = HashMap::new();
        for OverrideSpec { policy, value, line } in overrides {
            let first = *first.entry((policy, &value.key)).or_insert((line, value));
            if !std::ptr::eq(first.1, value) {
                let message = format!("this key already has an override of {policy:?} on line {}; merge them", first.0);
                self.problems.add(Problem { file: self.file_name.to_owned(), line: *line, message });
            }
        }
    }

    /// Converts the fields of a `noun`'s table with `read`, and records its errors. They start with what `label`
    /// makes of the fields.
    fn read_table<T>(
        &mut self,
        part: &Part,
        value: &Spanned<DeValue<'_>>,
        noun: &str,
        label: impl FnOnce(&[Field<'_>]) -> String,
        read: impl FnOnce(&[Field<'_>], &[&str]) -> Result<T, Vec<Mistake>>,
    ) -> Option<T> {
        let DeValue::Table(table) = value.get_ref() else {
            let message = format!("each {noun} must be a table: write [[{noun}]] with the {noun}'s fields below it");
            self.add(part.locate(value.span().start), message);
            return None;
        };
        let offsets: Vec<usize> = table.iter().map(|(key, _)| key.span().start).collect();
        let literals: Vec<&str> =
            table.iter().map(|(_, value)| part.text.get(value.span()).unwrap_or_default()).collect();
        let fields: Vec<Field<'_>> = table
            .iter()
            .zip(&literals)
            .map(|((key, value), literal)| field(key.get_ref(), value.get_ref(), literal))
            .collect();
        let mistakes = match read(&fields, &literals) {
            Ok(value) => return Some(value),
            Err(mistakes) => mistakes,
        };
        let of = label(&fields);
        // If the file has syntax errors, do not report missing fields: they may be on a line that could not be parsed.
        let has_syntax_errors = !self.syntax_error_lines.is_empty();
        for mistake in mistakes.into_iter().filter(|mistake| !(has_syntax_errors && mistake.missing)) {
            let at = mistake.field.map_or(value.span().start, |i| offsets[i]);
            self.add(part.locate(at), format!("{of}{}", mistake.message));
        }
        None
    }

    /// Reports a policy or plan whose name is in `first_lines`, and otherwise adds it.
    fn reject_duplicate_name(
        &mut self,
        part: &Part,
        noun: &str,
        table: &Spanned<DeValue<'_>>,
        first_lines: &mut HashMap<String, usize>,
    ) {
        let Some(value) = table.get_ref().get("name") else { return };
        let (Some(name), at) = (value.get_ref().as_str(), part.locate(value.span().start)) else { return };
        match first_lines.get(name) {
            Some(line) => {
                self.add(at, format!("{noun} {name:?} is already defined on line {line}; {noun} names must be unique"));
            }
            None => {
                first_lines.insert(name.to_owned(), self.lines.at(at));
            }
        }
    }
}

/// Returns the function that names a `noun` in its errors by the field `label`.
fn labeled(noun: &str, label: &str) -> impl FnOnce(&[Field<'_>]) -> String {
    move |fields| match fields.iter().find(|field| field.name == label).map(|field| field.value) {
        Some(FieldValue::Text(name)) => {
            format!("{noun} {:?}: ", name.chars().take(caps::POLICY_NAME_BYTES).collect::<String>())
        }
        _ => String::new(),
    }
}

/// Converts a field whose value has the source text `literal`.
fn field<'a>(name: &'a str, value: &'a DeValue<'_>, literal: &'a str) -> Field<'a> {
    let value = match value {
        DeValue::Integer(integer) => match i128::from_str_radix(integer.as_str(), integer.radix()) {
            Ok(number) => FieldValue::Integer(number),
            Err(_) => FieldValue::Other("an integer with too many digits"),
        },
        DeValue::String(text) => FieldValue::Text(text),
        DeValue::Float(float) => match float.as_str().parse() {
            Ok(number) => FieldValue::Float(number),
            Err(_) => FieldValue::Other("an unparsable number"),
        },
        DeValue::Boolean(_) if name == "unlimited" || fields::is_flag(name) => FieldValue::Text(literal),
        DeValue::Boolean(_) => FieldValue::Other("a boolean"),
        // TOML reads an unquoted 00:01:00 as a time of day.
        DeValue::Datetime(time) if ["window", "ttl", "block_for"].contains(&name) && time.date.is_none() => {
            FieldValue::Text(literal)
        }
        DeValue::Datetime(_) if name == "until" || name == "anchor" => FieldValue::Text(literal),
        DeValue::Datetime(_) => FieldValue::Other("a date"),
        DeValue::Array(_) => FieldValue::Other("a list"),
        DeValue::Table(_) => FieldValue::Other("a table"),
    };
    Field { name, value }
}
