//! Builds a policy from untyped name-value fields, as found in a policy file or a trace, and reports all errors at
//! once.
//!
//! Only this module knows the field names and which algorithm takes which. The caller parses the source format (TOML or
//! JSON) and tracks line numbers. Range checks are left to [`Policy::validate`], so that files and the wire protocol
//! reject the same values.

use crate::caps::{POLICY_FIELDS, SPAN_MIN_US, UNITS};
use crate::policy::{Algorithm, FieldProblem, Mode, OnFull, OnUnavailable, Policy};
use crate::units::{Cost, Micros, Rate};

/// The value of a field, reduced to the types that policies use.
///
/// ```
/// use quorate_core::policy::fields::FieldValue;
/// assert_ne!(FieldValue::Integer(5), FieldValue::Text("5"));
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum FieldValue<'a> {
    /// An integer.
    Integer(i128),
    /// A floating-point number.
    Float(f64),
    /// A string.
    Text(&'a str),
    /// A value of any other type, described for error messages, such as "a list".
    Other(&'static str),
}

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
/// use quorate_core::policy::fields::{read, Field, FieldValue};
/// let fields = [Field { name: "nane", value: FieldValue::Text("p") }];
/// let mistakes = read(&fields, 1_000_000_000_000).unwrap_err();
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

const ALGORITHMS: [&str; 5] = ["fixed_window", "sliding_log", "sliding_counter", "token_bucket", "leaky_bucket"];
const COMMON: [&str; 8] =
    ["name", "algorithm", "mode", "max_cost", "on_unavailable", "share", "on_full", "description"];

/// Returns the names of the two fields that `algorithm` requires.
fn required_fields(algorithm: &str) -> [&'static str; 2] {
    match algorithm {
        "token_bucket" => ["capacity", "refill"],
        "leaky_bucket" => ["queue", "rate"],
        _ => ["limit", "window"],
    }
}

/// Builds a policy from `fields` and validates it with [`Policy::validate_up_to`] and `units`. Returns all errors on
/// failure. The policy's ID is 0, because the cluster assigns IDs.
///
/// ```
/// use quorate_core::policy::fields::{read, Field, FieldValue};
/// let fields = [
///     Field { name: "name", value: FieldValue::Text("p") },
///     Field { name: "algorithm", value: FieldValue::Text("fixed_window") },
///     Field { name: "limit", value: FieldValue::Integer(5) },
///     Field { name: "window", value: FieldValue::Text("1m") },
/// ];
/// assert_eq!(read(&fields, 1_000_000_000_000).unwrap().name, "p");
/// ```
pub fn read(fields: &[Field<'_>], units: u64) -> Result<Policy, Vec<Mistake>> {
    if fields.len() > POLICY_FIELDS {
        let message = format!("the policy has {} fields; the maximum is {POLICY_FIELDS}", fields.len());
        return Err(vec![Mistake { field: None, missing: false, message }]);
    }
    let mut reader = Reader { fields, mistakes: Vec::new() };
    reader.reject_unknown_fields();
    let policy = reader.policy();
    if let Err(problems) = policy.validate_up_to(units) {
        for FieldProblem { field, message } in problems.0 {
            reader.add(field, message);
        }
    }
    if reader.mistakes.is_empty() { Ok(policy) } else { Err(reader.mistakes) }
}

struct Reader<'a> {
    fields: &'a [Field<'a>],
    mistakes: Vec<Mistake>,
}

/// Returns the candidate with the smallest edit distance to `name`, if it is close enough to be a likely typo.
pub(crate) fn nearest<'a>(name: &str, candidates: &[&'a str]) -> Option<&'a str> {
    let name: String = name.chars().take(64).collect();
    let distance_to = |candidate: &&'a str| (strsim::damerau_levenshtein(&name, candidate), *candidate);
    candidates
        .iter()
        .map(distance_to)
        .min()
        .filter(|(steps, suggestion)| *steps <= suggestion.len() / 3 + 1)
        .map(|(_, suggestion)| suggestion)
}

/// Formats the error for an unknown name, with a spelling suggestion and the list of valid names.
fn unknown(what: &str, name: &str, known: &[&str]) -> String {
    let shown: String = name.chars().take(64).collect();
    let allowed = known.join(", ");
    match nearest(name, known) {
        Some(suggestion) => format!("unknown {what} {shown:?}; did you mean {suggestion}? Expected one of {allowed}"),
        None => format!("unknown {what} {shown:?}; expected one of {allowed}"),
    }
}

impl<'a> Reader<'a> {
    fn add(&mut self, field: &str, message: String) {
        let field = self.fields.iter().position(|given| given.name == field);
        self.mistakes.push(Mistake { field, missing: false, message });
    }

    fn value(&self, name: &str) -> Option<FieldValue<'a>> {
        self.fields.iter().find(|field| field.name == name).map(|field| field.value)
    }

    /// Returns the name of the algorithm, if the field is present and valid.
    fn algorithm(&self) -> Option<&'static str> {
        match self.value("algorithm") {
            Some(FieldValue::Text(text)) => ALGORITHMS.into_iter().find(|known| *known == text),
            _ => None,
        }
    }

    fn reject_unknown_fields(&mut self) {
        let own: &[&str] = match self.algorithm() {
            Some(algorithm) => &required_fields(algorithm),
            None => &["limit", "window", "capacity", "refill", "queue", "rate"],
        };
        let known: Vec<&str> = COMMON.iter().chain(own).copied().collect();
        for (i, field) in self.fields.iter().enumerate() {
            if self.fields[..i].iter().any(|earlier| earlier.name == field.name) {
                self.mistakes.push(Mistake {
                    field: Some(i),
                    missing: false,
                    message: format!("{} is given twice", field.name),
                });
            }
            if known.contains(&field.name) {
                continue;
            }
            let owners: Vec<&str> =
                ALGORITHMS.into_iter().filter(|a| required_fields(a).contains(&field.name)).collect();
            let message = match self.algorithm().filter(|_| !owners.is_empty()) {
                Some(algorithm) => {
                    let ([a, b], owners) = (required_fields(algorithm), owners.join(", "));
                    format!("{} belongs to {owners}; a {algorithm} takes {a} and {b}", field.name)
                }
                None => unknown("field", field.name, &known),
            };
            self.mistakes.push(Mistake { field: Some(i), missing: false, message });
        }
    }

    /// Builds the policy. Unreadable fields get valid placeholders, so that the remaining fields can still be
    /// validated.
    fn policy(&mut self) -> Policy {
        let name = self.text("name", true).unwrap_or("unnamed");
        let placeholder = Algorithm::FixedWindow { limit: 0, window: Micros(1_000_000) };
        let mut policy = Policy::new(name, self.read_algorithm().unwrap_or(placeholder));
        let modes = [("enforce", Mode::Enforce), ("shadow", Mode::Shadow), ("disabled", Mode::Disabled)];
        policy.mode = self.choice("mode", &modes).unwrap_or_default();
        if let Some(units) = self.count("max_cost", false) {
            policy.max_cost = Cost::new(units);
            if policy.max_cost.is_none() {
                self.add("max_cost", format!("max_cost is {units}; it must be 1 to {}", Cost::MAX));
            }
        }
        policy.on_unavailable = self.read_on_unavailable();
        policy.on_full =
            self.choice("on_full", &[("refuse", OnFull::Refuse), ("evict", OnFull::Evict)]).unwrap_or_default();
        policy.description = self.text("description", false).unwrap_or_default().to_owned();
        policy
    }

    fn read_algorithm(&mut self) -> Option<Algorithm> {
        let text = self.text("algorithm", true);
        let Some(known) = self.algorithm() else {
            if let Some(text) = text {
                self.add("algorithm", unknown("algorithm", text, &ALGORITHMS));
            }
            self.check_parameter_types();
            return None;
        };
        let [first, second] = required_fields(known);
        let count = self.count(first, true).unwrap_or(0);
        Some(match known {
            "token_bucket" => Algorithm::TokenBucket { capacity: count, refill: self.rate(second) },
            "leaky_bucket" => Algorithm::LeakyBucket { queue: count, rate: self.rate(second) },
            "sliding_log" => Algorithm::SlidingLog { limit: count, window: self.span(second) },
            "sliding_counter" => Algorithm::SlidingCounter { limit: count, window: self.span(second) },
            _ => Algorithm::FixedWindow { limit: count, window: self.span(second) },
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

    fn read_on_unavailable(&mut self) -> OnUnavailable {
        let choices = [
            ("fail_open", OnUnavailable::FailOpen),
            ("fail_closed", OnUnavailable::FailClosed),
            ("local", OnUnavailable::Local { share_ppm: None }),
        ];
        let choice = self.choice("on_unavailable", &choices).unwrap_or_default();
        if self.value("share").is_none() {
            return choice;
        }
        if choice != choices[2].1 {
            let message = "share requires on_unavailable = \"local\"; set that, or remove share";
            self.add("share", message.into());
        }
        let share_ppm = self.field("share", false, "a number above 0 and at most 1, such as 0.125", share_ppm);
        OnUnavailable::Local { share_ppm }
    }

    fn missing(&mut self, name: &str) {
        let message = match (name, self.algorithm()) {
            ("name", _) => "the policy has no name".to_owned(),
            ("algorithm", _) => format!("the policy has no algorithm; expected one of {}", ALGORITHMS.join(", ")),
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
    fn field<T>(
        &mut self,
        name: &str,
        needed: bool,
        expected: &str,
        read: impl Fn(FieldValue<'a>) -> Option<T>,
    ) -> Option<T> {
        let Some(value) = self.value(name) else {
            if needed {
                self.missing(name);
            }
            return None;
        };
        let read = read(value);
        if read.is_none() {
            let is = match value {
                FieldValue::Integer(number) => format!("{number}"),
                FieldValue::Float(number) => format!("{number}"),
                FieldValue::Text(text) => format!("{:?}", text.chars().take(64).collect::<String>()),
                FieldValue::Other(kind) => kind.to_owned(),
            };
            self.add(name, format!("{name} is {is}; expected {expected}"));
        }
        read
    }

    fn text(&mut self, name: &str, needed: bool) -> Option<&'a str> {
        self.field(name, needed, "a quoted string", |value| match value {
            FieldValue::Text(text) => Some(text),
            _ => None,
        })
    }

    fn count(&mut self, name: &str, needed: bool) -> Option<u64> {
        self.field(name, needed, "a non-negative integer", |value| match value {
            FieldValue::Integer(number) => u64::try_from(number).ok(),
            _ => None,
        })
    }

    fn span(&mut self, name: &str) -> Micros {
        let expected = "a quoted duration, such as \"250ms\", \"10s\" or \"1h\"";
        let span = self.field(name, true, expected, |value| match value {
            FieldValue::Text(text) => Micros::parse(text).ok(),
            _ => None,
        });
        span.unwrap_or(Micros(1_000_000))
    }

    fn rate(&mut self, name: &str) -> Rate {
        let expected = "a quoted rate, such as \"100/s\", \"100/10s\" or \"6000/1h\"";
        let rate = self.field(name, true, expected, |value| match value {
            FieldValue::Text(text) => Rate::parse(text).ok(),
            _ => None,
        });
        // The placeholder rate is fast enough to be valid with any capacity, so it causes no follow-up error.
        rate.unwrap_or(Rate { units: UNITS, period: Micros(SPAN_MIN_US) })
    }

    fn choice<T: Copy>(&mut self, name: &str, choices: &[(&str, T)]) -> Option<T> {
        let names: Vec<&str> = choices.iter().map(|choice| choice.0).collect();
        let mut expected = format!("one of {}", names.join(", "));
        if let Some(FieldValue::Text(text)) = self.value(name)
            && let Some(suggestion) = nearest(text, &names)
        {
            expected = format!("{expected}; did you mean {suggestion}?");
        }
        self.field(name, false, &expected, |value| match value {
            FieldValue::Text(text) => choices.iter().find(|choice| choice.0 == text).map(|choice| choice.1),
            _ => None,
        })
    }
}

/// Converts a share such as `0.125` to parts per million. Returns `None` unless it is above 0, at most 1, and a whole
/// number of parts per million.
fn share_ppm(value: FieldValue<'_>) -> Option<u32> {
    let ppm = match value {
        FieldValue::Integer(number) => (number == 1).then_some(1e6)?,
        FieldValue::Float(number) => number * 1e6,
        FieldValue::Text(_) | FieldValue::Other(_) => return None,
    };
    let whole = ppm.round();
    // Tolerate floating-point error: a share within a billionth of a whole number of parts per million is rounded to
    // it.
    ((1.0..=1e6).contains(&whole) && (ppm - whole).abs() < 1e-3).then_some(whole as u32)
}

/// Formats a share in parts per million as the decimal fraction used in policy files.
pub(crate) fn show_share(ppm: u32) -> String {
    let fraction = format!("{:06}", ppm % 1_000_000);
    let fraction = fraction.trim_end_matches('0');
    if fraction.is_empty() { format!("{}.0", ppm / 1_000_000) } else { format!("0.{fraction}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_round_trip_and_invalid_shares_are_rejected() {
        for ppm in [1, 10, 12_345, 100_000, 125_000, 999_999, 1_000_000] {
            assert_eq!(share_ppm(FieldValue::Float(show_share(ppm).parse().unwrap())), Some(ppm));
        }
        assert_eq!(share_ppm(FieldValue::Integer(1)), Some(1_000_000));
        for wrong in [0.0, -0.1, 1.000_001, 0.000_000_4, 0.000_001_5, f64::NAN, f64::INFINITY] {
            assert_eq!(share_ppm(FieldValue::Float(wrong)), None, "{wrong}");
        }
        for wrong in [FieldValue::Integer(0), FieldValue::Integer(2), FieldValue::Text("0.1")] {
            assert_eq!(share_ppm(wrong), None, "{wrong:?}");
        }
    }

    #[test]
    fn only_similar_names_are_suggested() {
        assert_eq!(nearest("limt", &["limit", "window"]), Some("limit"));
        assert_eq!(nearest("zzz", &["limit", "window"]), None);
    }
}
