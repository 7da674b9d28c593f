//! `--where`: chooses the rows of a file of assignments, such as the active subscriptions of an export.

use std::collections::BTreeSet;

use crate::argument_error::ArgumentError;
use crate::caps::LISTED_ITEMS;
use crate::human::count;
use crate::input::names::quoted;

/// A column, and the values of which a row must have one.
#[derive(Clone, Debug)]
pub(crate) struct Condition {
    pub(super) column: String,
    values: Vec<String>,
}

impl Condition {
    /// Parses `COLUMN=A,B`. `COLUMN=` asks for an empty cell.
    pub(crate) fn parse(text: &str) -> Result<Condition, ArgumentError> {
        // Names match without their punctuation, so `status!=canceled` would select the opposite.
        let is_name = |column: &str| !column.is_empty() && !column.ends_with(['!', '<', '>', '~', '^']);
        match text.split_once('=') {
            Some((column, values)) if is_name(column.trim()) => {
                let values = values.trim_end_matches([',', ' ']).split(',').map(normalized).collect();
                Ok(Condition { column: column.trim().into(), values })
            }
            _ => Err(ArgumentError::Rule(
                "expected a column and the values to keep, such as status=active,trialing".into(),
            )),
        }
    }
}

/// Returns a form in which `Past due` equals `past_due`.
fn normalized(value: &str) -> String {
    Vec::from_iter(value.split_whitespace()).join("_").to_lowercase()
}

/// Applies all conditions to each row, and remembers what they have left out.
pub(super) struct Filter {
    conditions: Vec<Condition>,
    skipped: u64,
    /// The first few distinct values that left a row out, each after its column. They reveal a misspelled condition.
    causes: BTreeSet<String>,
}

impl Filter {
    pub(super) fn new(conditions: Vec<Condition>) -> Filter {
        Filter { conditions, skipped: 0, causes: BTreeSet::new() }
    }

    /// Returns whether to read a row, given its value for each condition.
    pub(super) fn admits<'a>(&mut self, values: impl Iterator<Item = &'a str>) -> bool {
        for (condition, value) in self.conditions.iter().zip(values) {
            if !condition.values.contains(&normalized(value)) {
                self.skipped += 1;
                if self.causes.len() < LISTED_ITEMS {
                    self.causes.insert(format!("{} {}", condition.column, quoted(value)));
                }
                return false;
            }
        }
        true
    }

    /// Describes the rows that were left out, if there are any.
    pub(super) fn summary(&self) -> Option<String> {
        let causes = Vec::from_iter(self.causes.iter().map(String::as_str)).join(", ");
        (self.skipped > 0).then(|| format!("rows left out by --where: {} ({causes})", count(self.skipped)))
    }
}
