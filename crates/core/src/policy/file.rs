//! Parsing and writing of TOML policy files.
//!
//! A file is a list of `[[policy]]` and `[[override]]` tables. The parser reports all errors at once, each with its
//! file and line, the allowed values, and a spelling suggestion if there is one. It never skips or guesses anything.

use std::collections::{HashMap, HashSet};

use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use crate::caps;
#[allow(deprecated)]
pub use crate::compat::policy::{parse, parse_specs, specs_to_toml, to_toml};
use crate::policy::fields::{self, Field, FieldValue, Mistake, Target};
pub use crate::policy::override_fields::OverrideSpec;
pub use crate::policy::write::write;
use crate::policy::{PolicyDef, override_fields};
use crate::text::diagnostics::{Diagnostics, Lines, syntax_advice};

/// The contents of a policy file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[allow(deprecated)]
pub struct PolicyFile {
    /// The policies, in the order of the file.
    pub defs: Vec<PolicyDef>,
    #[doc(hidden)]
    #[deprecated(note = "use `defs`")]
    pub policies: Vec<super::PolicySpec>,
    /// The overrides, in the order of the file. Their policies need not be in the same file.
    pub overrides: Vec<OverrideSpec>,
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
pub fn parse_file(text: &str, file_name: &str) -> Result<PolicyFile, Vec<Problem>> {
    parse_into(Target::Def, true, text, file_name)
}

pub(crate) fn parse_into(
    target: Target,
    takes_overrides: bool,
    text: &str,
    file_name: &str,
) -> Result<PolicyFile, Vec<Problem>> {
    let (table, syntax) = DeTable::parse_recoverable(text);
    let mut file = File {
        target,
        file_name,
        text,
        lines: Lines::of(text),
        syntax_error_lines: HashSet::new(),
        problems: Diagnostics::default(),
    };
    let mut syntax_error_lines = HashSet::new();
    for error in &syntax {
        let at = error.span().map_or(0, |span| span.start);
        // Further errors on a line follow from its first.
        if syntax_error_lines.insert(file.lines.at(at)) {
            let cause = error.message().lines().next().unwrap_or_default();
            file.add(at, format!("invalid TOML: {cause}{}", syntax_advice(text, at)));
        }
    }
    file.syntax_error_lines = syntax_error_lines;
    let policies = file.policies(table.get_ref());
    let overrides = file.overrides(table.get_ref(), takes_overrides, &policies);
    if file.problems.is_empty() {
        #[allow(deprecated)]
        return Ok(PolicyFile { policies: policies.iter().map(Into::into).collect(), defs: policies, overrides });
    }
    let more = |first: Problem, more| Problem { message: format!("and {more} more errors"), ..first };
    let mut problems = file.problems.finish(more);
    let reported = problems.len().min(caps::REPORTED_ERRORS);
    problems[..reported].sort_by_key(|problem| problem.line);
    Err(problems)
}

struct File<'a> {
    target: Target,
    file_name: &'a str,
    text: &'a str,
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

    fn policies(&mut self, table: &DeTable<'_>) -> Vec<PolicyDef> {
        let mut policies = Vec::new();
        for (key, value) in table {
            match value.get_ref() {
                DeValue::Array(array) if key.get_ref() == "policy" => {
                    if array.len() > caps::POLICIES {
                        let (is, max) = (array.len(), caps::POLICIES);
                        self.add(key.span().start, format!("the file has {is} policies; the maximum is {max}"));
                        continue;
                    }
                    policies.extend(array.iter().filter_map(|policy| self.policy(policy)));
                    self.reject_duplicate_names(array);
                }
                _ if key.get_ref() == "policy" => {
                    self.add(
                        key.span().start,
                        "write [[policy]] with double brackets, because policies form an array of tables".into(),
                    );
                }
                _ if key.get_ref() == "override" => {}
                _ => {
                    let shown: String = key.get_ref().chars().take(64).collect();
                    let hint = match value.get_ref() {
                        _ if shown.to_ascii_lowercase().starts_with("over") => "did you mean [[override]]?",
                        DeValue::Array(_) | DeValue::Table(_) => "did you mean [[policy]]?",
                        _ => "put a policy's fields below its [[policy]] header",
                    };
                    self.add(key.span().start, format!("unknown top-level key {shown:?}; {hint}"));
                }
            }
        }
        policies
    }

    fn policy(&mut self, value: &Spanned<DeValue<'_>>) -> Option<PolicyDef> {
        let target = self.target;
        self.read_table(value, "policy", "name", |fields, literals| {
            fields::read_with_literals(fields, literals, caps::UNITS, target)
        })
    }

    fn overrides(&mut self, table: &DeTable<'_>, is_allowed: bool, policies: &[PolicyDef]) -> Vec<OverrideSpec> {
        let Some((key, value)) = table.iter().find(|(key, _)| key.get_ref() == "override") else { return Vec::new() };
        let problem = match value.get_ref() {
            _ if !is_allowed => {
                "overrides would be lost here; read the file with `policy::file::parse_file`".to_owned()
            }
            DeValue::Array(array) if array.len() as u64 > caps::OVERRIDES => {
                format!("the file has {} overrides; the maximum is {}", array.len(), caps::OVERRIDES)
            }
            DeValue::Array(array) => {
                let policies = policies.iter().map(|policy| (policy.name.as_str(), policy)).collect();
                let overrides: Vec<_> = array.iter().filter_map(|value| self.one_override(value, &policies)).collect();
                self.reject_duplicate_overrides(&overrides);
                return overrides;
            }
            _ => "write [[override]] with double brackets, because overrides form an array of tables".to_owned(),
        };
        self.add(key.span().start, problem);
        Vec::new()
    }

    fn one_override(
        &mut self,
        value: &Spanned<DeValue<'_>>,
        policies: &HashMap<&str, &PolicyDef>,
    ) -> Option<OverrideSpec> {
        let line = self.lines.at(value.span().start);
        self.read_table(value, "override", "key", |fields, literals| {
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

    /// Converts the fields of a `noun`'s table with `read`, and records its errors. The field `label` names the table
    /// in them.
    fn read_table<T>(
        &mut self,
        value: &Spanned<DeValue<'_>>,
        noun: &str,
        label: &str,
        read: impl FnOnce(&[Field<'_>], &[&str]) -> Result<T, Vec<Mistake>>,
    ) -> Option<T> {
        let DeValue::Table(table) = value.get_ref() else {
            let message = format!("each {noun} must be a table: write [[{noun}]] with the {noun}'s fields below it");
            self.add(value.span().start, message);
            return None;
        };
        let offsets: Vec<usize> = table.iter().map(|(key, _)| key.span().start).collect();
        let literals: Vec<&str> =
            table.iter().map(|(_, value)| self.text.get(value.span()).unwrap_or_default()).collect();
        let fields: Vec<Field<'_>> = table
            .iter()
            .zip(&literals)
            .map(|((key, value), literal)| field(key.get_ref(), value.get_ref(), literal))
            .collect();
        let mistakes = match read(&fields, &literals) {
            Ok(value) => return Some(value),
            Err(mistakes) => mistakes,
        };
        let name = fields.iter().find_map(|field| match field.value {
            FieldValue::Text(name) if field.name == label => {
                Some(name.chars().take(caps::POLICY_NAME_BYTES).collect::<String>())
            }
            _ => None,
        });
        // If the file has syntax errors, do not report missing fields: they may be on a line that could not be parsed.
        let has_syntax_errors = !self.syntax_error_lines.is_empty();
        for mistake in mistakes.into_iter().filter(|mistake| !(has_syntax_errors && mistake.missing)) {
            let at = mistake.field.map_or(value.span().start, |i| offsets[i]);
            let of = name.as_ref().map(|name| format!("{noun} {name:?}: ")).unwrap_or_default();
            self.add(at, format!("{of}{}", mistake.message));
        }
        None
    }

    fn reject_duplicate_names(&mut self, array: &DeArray<'_>) {
        let mut first: HashMap<&str, usize> = HashMap::new();
        for policy in array {
            let Some(value) = policy.get_ref().get("name") else { continue };
            let (Some(name), at) = (value.get_ref().as_str(), value.span().start) else { continue };
            match first.get(name) {
                Some(line) => self
                    .add(at, format!("policy {name:?} is already defined on line {line}; policy names must be unique")),
                None => {
                    first.insert(name, self.lines.at(at));
                }
            }
        }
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
        DeValue::Datetime(_) if name == "until" => FieldValue::Text(literal),
        DeValue::Datetime(_) => FieldValue::Other("a date"),
        DeValue::Array(_) => FieldValue::Other("a list"),
        DeValue::Table(_) => FieldValue::Other("a table"),
    };
    Field { name, value }
}
