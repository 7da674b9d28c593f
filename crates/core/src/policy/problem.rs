//! The errors from validating a policy or an override.

use std::fmt;

/// A validation error in one field of a policy.
///
/// ```
/// use quorate_core::{AlgorithmDef, PolicyDef, Micros};
/// let policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: 5, window: Micros(1) });
/// let problems = policy.validate().unwrap_err();
/// assert_eq!(problems.0[0].to_string(), "window is 0.001ms; it must be 1ms to 366d");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldProblem {
    /// The name of the field, as written in a policy file.
    pub field: &'static str,
    /// The problem and the allowed values.
    pub message: String,
}

/// All validation errors of a policy. The list is never empty.
///
/// ```
/// use quorate_core::{AlgorithmDef, PolicyDef, Micros};
/// let policy = PolicyDef::new("a b", AlgorithmDef::FixedWindow { limit: 5, window: Micros(1) });
/// assert_eq!(policy.validate().unwrap_err().0.len(), 2);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyProblems(pub Vec<FieldProblem>);

impl fmt::Display for FieldProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl fmt::Display for PolicyProblems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.0.iter().enumerate() {
            write!(f, "{}{problem}", if i == 0 { "" } else { "; " })?;
        }
        Ok(())
    }
}

impl std::error::Error for PolicyProblems {}

impl PolicyProblems {
    /// Returns an error if there are `problems`.
    pub(crate) fn check(problems: Vec<FieldProblem>) -> Result<(), PolicyProblems> {
        if problems.is_empty() { Ok(()) } else { Err(PolicyProblems(problems)) }
    }
}
