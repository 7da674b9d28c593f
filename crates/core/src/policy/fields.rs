//! Builds a policy from untyped name-value fields, as found in a policy file or a trace, and reports all errors at
//! once.
//!
//! The caller parses the source format (TOML or JSON), passes a boolean as the text `true` or `false`, and tracks line
//! numbers. Range checks are left to [`PolicyDef::validate`], so that files and the wire protocol reject the same values.

use super::compatibility::unsupported;
use super::def::{ALGORITHMS, FIELDS, FIRST_USE, PLANS, Role};
pub use super::override_fields::{read_override, read_plan_limit};
pub use super::values::FieldValue;
use super::values::{Given, Rejection};
use super::{AlgorithmDef, FieldProblem, OnUnavailable, PolicyDef, SettingValue, suggest};
use crate::caps::{POLICY_FIELDS, SPAN_MIN_US, UNITS};
use crate::text::word;
use crate::units::{Micros, Rate};

/// One name-value pair of a policy definition.
///
/// ```
/// use quorate_core::policy::fields::{Field, FieldValue};
/// assert_eq!(Field { name: "limit", value: FieldValue::Integer(5) }.name, "limit");
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Field<'a> {
    /// The field's name.
    pub name: &'a str,
    /// The field's value.
    pub value: FieldValue<'a>,
}

/// An error in the fields of one policy.
///
/// ```
/// use quorate_core::policy::fields::{Field, FieldValue, read_def};
/// let fields = [Field { name: "nane", value: FieldValue::Text("p") }];
/// let mistakes = read_def(&fields, 1_000_000_000_000).unwrap_err();
/// assert_eq!(mistakes[0].field, Some(0));
/// assert!(mistakes[0].message.contains("did you mean name?"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mistake {
    /// The index of the offending field in the input, or `None` if the error concerns the whole policy.
    pub field: Option<usize>,
    /// Whether the error reports a missing field rather than an invalid one.
    pub missing: bool,
    /// The problem and the allowed values.
    pub message: String,
}

/// Other common names of the algorithms.
const ALIASES: [(&str, &str); 3] = [
    ("fixed_window_counter", "fixed_window"),
    ("sliding_window_log", "sliding_log"),
    ("sliding_window_counter", "sliding_counter"),
];
/// The fields that place the windows of a `fixed_window`.
const WINDOW_FIELDS: [&str; 5] = ["calendar", "timezone", "starts_on", "anchor", "align"];

/// Returns the names of the two fields that `algorithm` requires.
fn required_fields(algorithm: &str) -> [&'static str; 2] {
    match algorithm {
        "token_bucket" => ["capacity", "refill"],
        "leaky_bucket" => ["queue", "rate"],
        "concurrency" => ["limit", "ttl"],
        _ => ["limit", "window"],
    }
}

/// Returns whether `name` is a field of a policy that is either `true` or `false`.
pub fn is_flag(name: &str) -> bool {
    let plain = PolicyDef::new("", PLACEHOLDER);
    plain.settings().any(|(field, value)| field == name && matches!(value, Some(SettingValue::Flag(_))))
}

/// Builds a policy from `fields` and validates it with [`PolicyDef::validate_up_to`] and `units`. The policy's ID is 0,
/// because the cluster assigns IDs.
///
/// ```
/// use quorate_core::policy::fields::{Field, FieldValue, read_def};
/// let fields = [
///     Field { name: "name", value: FieldValue::Text("p") },
///     Field { name: "algorithm", value: FieldValue::Text("fixed_window") },
///     Field { name: "limit", value: FieldValue::Integer(5) },
///     Field { name: "window", value: FieldValue::Text("1m") },
/// ];
/// assert_eq!(read_def(&fields, 1_000_000_000_000).unwrap().name, "p");
/// ```
///
/// # Errors
/// Returns all errors.
pub fn read_def(fields: &[Field<'_>], units: u64) -> Result<PolicyDef, Vec<Mistake>> {
    read_with_literals(fields, &[], units)
}

/// Like [`read_def`], given also the source text of each field's value. Numbers are then read exactly, and errors
/// quote them as typed.
pub(crate) fn read_with_literals(
    fields: &[Field<'_>],
    literals: &[&str],
    units: u64,
) -> Result<PolicyDef, Vec<Mistake>> {
    let mut reader = Reader::new("policy", fields, literals)?;
    reader.reject_unknown_fields();
    let policy = reader.policy();
    for FieldProblem { field, message } in policy.validate_up_to(units).err().into_iter().flat_map(|found| found.0) {
        reader.add(field, message);
    }
    if reader.mistakes.is_empty() { Ok(policy) } else { Err(reader.mistakes) }
}

/// A valid algorithm that takes the place of one that cannot be read.
const PLACEHOLDER: AlgorithmDef = AlgorithmDef::FixedWindow { limit: 0, window: Micros(1_000_000) };

/// Converts the fields of one policy or override, and collects the errors.
pub(super) struct Reader<'a> {
    fields: &'a [Field<'a>],
    literals: &'a [&'a str],
    /// The fields that were probably given under a wrong name. Their absence is not a second error.
    pub(super) misnamed: Vec<&'static str>,
    pub(super) mistakes: Vec<Mistake>,
}

/// Formats the error for an unknown name, with a spelling suggestion and the list of valid names.
pub(super) fn unknown(what: &str, name: &str, known: &[&str], suggestion: Option<&str>) -> String {
    let shown: String = name.chars().take(64).collect();
    let allowed = known.join(", ");
    match suggestion {
        Some(suggestion) => format!("unknown {what} {shown:?}; did you mean {suggestion}? Expected one of {allowed}"),
        None => format!("unknown {what} {shown:?}; expected one of {allowed}"),
    }
}

impl<'a> Reader<'a> {
    /// Creates a reader for the fields of a `noun`. Fails if there are too many.
    pub(super) fn new(noun: &str, fields: &'a [Field<'a>], literals: &'a [&'a str]) -> Result<Self, Vec<Mistake>> {
        if fields.len() > POLICY_FIELDS {
            let message = format!("the {noun} has {} fields; the maximum is {POLICY_FIELDS}", fields.len());
            return Err(vec![Mistake { field: None, missing: false, message }]);
        }
        Ok(Reader { fields, literals, misnamed: Vec::new(), mistakes: Vec::new() })
    }

    /// Records an error if the field at index `at` has the name of an earlier one.
    pub(super) fn reject_repetition(&mut self, at: usize) {
        let name = self.fields[at].name;
        if self.fields[..at].iter().any(|earlier| earlier.name == name) {
            self.mistakes.push(Mistake { field: Some(at), missing: false, message: format!("{name} is given twice") });
        }
    }

    pub(super) fn add(&mut self, field: &str, message: String) {
        let field = self.fields.iter().position(|given| given.name == field);
        self.mistakes.push(Mistake { field, missing: false, message });
    }

    pub(super) fn value(&self, name: &str) -> Option<FieldValue<'a>> {
        self.fields.iter().find(|field| field.name == name).map(|field| field.value)
    }

    /// Returns the name of the algorithm, if the field is present and valid.
    pub(super) fn algorithm(&self) -> Option<&'static str> {
        match self.value("algorithm") {
            Some(FieldValue::Text(text)) => {
                let mut names = ALGORITHMS.into_iter().map(|name| (name, name)).chain(ALIASES);
                names.find(|(spelling, _)| word::matches(text, spelling)).map(|(_, name)| name)
            }
            _ => None,
        }
    }

    fn reject_unknown_fields(&mut self) {
        let own: &[&'static str] = match self.algorithm() {
            Some(algorithm) => &required_fields(algorithm),
            None => &["limit", "window", "capacity", "refill", "queue", "rate"],
        };
        let basic = FIELDS.iter().filter(|row| matches!(row.role, Role::Basic(_))).map(|row| row.name);
        let options = FIELDS.iter().filter(|row| row.is_option() && row.name != PLANS).map(|row| row.name);
        let later: Vec<&str> = WINDOW_FIELDS.into_iter().chain(options).collect();
        let offered = own.iter().chain(&later).copied();
        let known: Vec<&'static str> = ["name", "algorithm"].into_iter().chain(basic).chain(offered).collect();
        for (i, field) in self.fields.iter().enumerate() {
            self.reject_repetition(i);
            let may_be_own = self.algorithm().is_none() && field.name == "ttl";
            if known.contains(&field.name) || may_be_own {
                continue;
            }
            let owners: Vec<&str> =
                ALGORITHMS.into_iter().filter(|a| required_fields(a).contains(&field.name)).collect();
            let message = match self.algorithm().filter(|_| !owners.is_empty()) {
                Some(algorithm) => {
                    let [a, b] = required_fields(algorithm);
                    self.misnamed.push(if required_fields(owners[0])[0] == field.name { a } else { b });
                    let owners = owners.join(", ");
                    format!("{} belongs to {owners}; a {algorithm} takes {a} and {b}", field.name)
                }
                None if field.name == "plan" || field.name == PLANS => {
                    "write each plan as a [[plan]] table that names its policies".to_owned()
                }
                None if field.name == "override" || field.name == "overrides" => {
                    "write each override as an [[override]] table that names its policy and key".to_owned()
                }
                None => {
                    let meant = suggest::field(field.name, &known);
                    self.misnamed.extend(meant);
                    unknown("field", field.name, &known, meant)
                }
            };
            self.mistakes.push(Mistake { field: Some(i), missing: false, message });
        }
    }

    /// Builds the policy. Unreadable fields get valid placeholders, so that the remaining fields can still be
    /// validated.
    fn policy(&mut self) -> PolicyDef {
        let name = self.text("name", true).unwrap_or("unnamed");
        let mut policy = PolicyDef::new(name, self.read_algorithm().unwrap_or(PLACEHOLDER));
        match (self.calendar(), &policy.algorithm) {
            (Some(calendar), &AlgorithmDef::FixedWindow { limit, .. }) => {
                policy.algorithm = AlgorithmDef::calendar_window(limit, calendar);
            }
            (Some(_), algorithm) => self.add("calendar", unsupported("calendar", algorithm).message),
            (None, _) => {}
        }
        self.align(&mut policy.algorithm);
        for row in FIELDS {
            if row.name == "share" {
                self.require_local_for_share(&policy);
            }
            match row.role {
                Role::Basic(read) => self.field(row.name, false, |given| read(given, &mut policy)),
                Role::Option(option) => self.field(row.name, false, |given| option.slot.read(given, &mut policy)),
                Role::Parameter | Role::Plans => None,
            };
        }
        // Without the field, the policy would get the default. No total can be final sooner.
        if policy.record_usage && self.value("final_after").is_some() {
            policy.final_after.get_or_insert(Micros(SPAN_MIN_US));
        }
        policy
    }

    fn align(&mut self, algorithm: &mut AlgorithmDef) {
        let read = |given: Given<'_>| given.choice(&["epoch", FIRST_USE], |name| name);
        let Some(align) = self.field("align", false, read) else { return };
        match *algorithm {
            AlgorithmDef::FixedWindow { limit, window } if align == FIRST_USE => {
                *algorithm = AlgorithmDef::FirstUseWindow { limit, window };
            }
            AlgorithmDef::FixedWindow { .. } => {}
            AlgorithmDef::CalendarWindow { .. } => {
                self.add("align", "align and calendar both set the start of a window; remove one of them".into());
            }
            _ => self.add("align", unsupported("align", algorithm).message),
        }
    }

    fn read_algorithm(&mut self) -> Option<AlgorithmDef> {
        let text = self.text("algorithm", true);
        let Some(known) = self.algorithm() else {
            match text {
                Some(text) if word::matches(text, "sliding_window") => {
                    let message = "a sliding window could mean two algorithms; write sliding_log, which is exact, or \
                                   sliding_counter, which needs less memory";
                    self.add("algorithm", message.into());
                }
                Some(text) => {
                    let meant = suggest::keyword(text, &ALGORITHMS);
                    self.add("algorithm", unknown("algorithm", text, &ALGORITHMS, meant));
                }
                None => {}
            }
            self.check_parameter_types();
            return None;
        };
        let [first, second] = required_fields(known);
        let count = self.count(first, true).unwrap_or(0);
        Some(match known {
            "token_bucket" => AlgorithmDef::TokenBucket { capacity: count, refill: self.rate(second) },
            "leaky_bucket" => AlgorithmDef::LeakyBucket { queue: count, rate: self.rate(second) },
            "concurrency" => AlgorithmDef::Concurrency { limit: count, ttl: self.span(second) },
            "sliding_log" => AlgorithmDef::SlidingLog { limit: count, window: self.span(second) },
            "sliding_counter" => AlgorithmDef::SlidingCounter { limit: count, window: self.span(second) },
            _ => AlgorithmDef::FixedWindow { limit: count, window: self.span(second) },
        })
    }

    /// Type-checks the parameter fields of all algorithms. Used if the algorithm itself is missing or unknown.
    fn check_parameter_types(&mut self) {
        for name in ["limit", "capacity", "queue"] {
            self.count(name, false);
        }
        for name in ["refill", "rate"] {
            if self.value(name).is_some() {
                self.rate(name);
            }
        }
        if self.value("window").is_some() {
            self.span("window");
        }
    }

    fn require_local_for_share(&mut self, policy: &PolicyDef) {
        let is_about_it = |mistake: &Mistake| mistake.field.is_some_and(|at| self.fields[at].name == "on_unavailable");
        let is_reported = self.mistakes.iter().any(is_about_it) || self.misnamed.contains(&"on_unavailable");
        let is_local = matches!(policy.on_unavailable, OnUnavailable::Local { .. });
        if self.value("share").is_some() && !is_local && !is_reported {
            self.add("share", "share requires on_unavailable = \"local\"; set that, or remove share".into());
        }
    }

    fn missing(&mut self, name: &str) {
        if self.misnamed.contains(&name) {
            return;
        }
        let message = match (name, self.algorithm()) {
            ("name", _) => "the policy has no name".to_owned(),
            ("algorithm", _) => {
                format!("the policy has no algorithm; expected one of {}", ALGORITHMS.join(", "))
            }
            (name, algorithm) => {
                let algorithm = algorithm.unwrap_or("policy");
                let [a, b] = required_fields(algorithm);
                format!("the policy has no {name}; a {algorithm} needs {a} and {b}")
            }
        };
        self.mistakes.push(Mistake { field: None, missing: true, message });
    }

    /// Converts the field's value with `read`. Records an error if the conversion fails, or if the field is `needed`
    /// and absent.
    pub(super) fn field<T>(
        &mut self,
        name: &str,
        needed: bool,
        read: impl FnOnce(Given<'a>) -> Result<T, Rejection>,
    ) -> Option<T> {
        let Some(at) = self.fields.iter().position(|field| field.name == name) else {
            if needed {
                self.missing(name);
            }
            return None;
        };
        let given = Given { value: self.fields[at].value, literal: self.literals.get(at).copied() };
        read(given).map_err(|Rejection(reason)| self.add(name, format!("{name} is {given}; {reason}"))).ok()
    }

    pub(super) fn text(&mut self, name: &str, needed: bool) -> Option<&'a str> {
        self.field(name, needed, Given::text)
    }

    fn count(&mut self, name: &str, needed: bool) -> Option<u64> {
        self.field(name, needed, Given::count)
    }

    fn span(&mut self, name: &str) -> Micros {
        let has_calendar = self.value("calendar").is_some() || self.misnamed.contains(&"calendar");
        let read = if name == "window" { Given::window } else { Given::duration };
        self.field(name, !has_calendar, read).unwrap_or(Micros(1_000_000))
    }

    fn rate(&mut self, name: &str) -> Rate {
        // The placeholder rate is fast enough to be valid with any capacity, so it causes no follow-up error.
        self.field(name, true, Given::rate).unwrap_or(Rate { units: UNITS, period: Micros(SPAN_MIN_US) })
    }
}
