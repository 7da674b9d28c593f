//! Checks the values of each row of a file of assignments, and collects the rows and their problems.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use quorate_core::caps::KEY_BYTES;
use quorate_core::text::escape;
use quorate_core::text::word::parse_bool;
use quorate_core::{Anchor, Assignment, PolicyDef, ScheduledChange};

use super::error::{FileError, Messages, RowError};
use super::filter::Filter;
use super::times::{InvalidTime, Times};
use super::{FIELDS, File, Layout, Row};
use crate::caps::LISTED_ITEMS;
use crate::input::date_order::Dates;
use crate::input::lines::Line;
use crate::input::names::quoted;

/// The text of each of [`FIELDS`] in one row.
pub(super) type Values = [String; FIELDS.len()];

/// Returns whether `text` is empty, or a database's word for that.
pub(crate) fn is_absent(text: &str) -> bool {
    matches!(text, "" | "-" | "\\N") || text.eq_ignore_ascii_case("null")
}

/// Returns whether a spreadsheet has turned a long ID into `text`. An exported one of this form has an apostrophe.
pub(crate) fn is_rounded(text: &str) -> bool {
    text.contains("E+") && text.replace(',', ".").parse::<f64>().is_ok()
}

pub(super) struct Collector<'a> {
    file: String,
    plans: BTreeSet<Arc<str>>,
    policies: &'a [PolicyDef],
    times: Times,
    /// True if the name of the anchors' column says UTC, until that has caused a warning.
    pub(super) anchors_are_utc: bool,
    pub(super) filter: Filter,
    rows: Vec<Row>,
    /// The index of each key in `rows`.
    indexes: HashMap<Box<str>, usize>,
    /// The rows that wait for a later one to settle the order of day and month, each with its first line.
    undecided: HashMap<Box<Values>, u64>,
    problems: Messages,
    file_warnings: Vec<String>,
    row_warnings: Messages,
}

impl<'a> Collector<'a> {
    pub(super) fn new(file: String, layout: &Layout, plans: &[String], policies: &'a [PolicyDef]) -> Self {
        Collector {
            file,
            plans: plans.iter().map(|plan| plan.as_str().into()).collect(),
            policies,
            times: Times { dates: Dates::new(layout.date_order), unit: layout.time_unit },
            anchors_are_utc: false,
            filter: Filter::new(layout.conditions.clone()),
            rows: Vec::new(),
            indexes: HashMap::new(),
            undecided: HashMap::new(),
            problems: Messages::default(),
            file_warnings: Vec::new(),
            row_warnings: Messages::default(),
        }
    }

    pub(super) fn unreadable(&self, source: std::io::Error) -> FileError {
        FileError::Read { file: self.file.clone(), source }
    }

    pub(super) fn bad_columns(&self, problem: impl Into<String>) -> FileError {
        FileError::Columns { file: self.file.clone(), problem: problem.into() }
    }

    /// Adds a warning about the whole file.
    pub(super) fn warn(&mut self, warning: &str) {
        self.file_warnings.push(format!("{}: {warning}", self.file));
    }

    pub(super) fn warn_of_row(&mut self, line: u64, warning: &str) {
        self.row_warnings.add(&self.file, line, warning);
    }

    pub(super) fn is_plan(&self, name: &str) -> bool {
        self.plans.contains(name)
    }

    pub(super) fn reject(&mut self, line: u64, problem: &RowError) {
        self.problems.add(&self.file, line, problem);
    }

    pub(super) fn add(&mut self, line: &Line, values: Result<Values, RowError>) {
        let values = match values {
            Ok(values) => values,
            Err(problem) => return self.reject(line.number, &problem),
        };
        // One that the file spells as an escape is meant.
        if escape::line(&values[0]) != values[0] && line.text.contains(&values[0]) {
            let warning = format!("the key {} has an invisible character", quoted(&values[0]));
            self.row_warnings.add(&self.file, line.number, warning);
        }
        match self.insert(line.number, &values) {
            Ok(()) => {}
            Err(RowError::Time { source: InvalidTime::Order, .. }) => {
                self.undecided.entry(Box::new(values)).or_insert(line.number);
            }
            Err(problem) => self.reject(line.number, &problem),
        }
    }

    pub(super) fn finish(mut self) -> Result<File, FileError> {
        let mut undecided = Vec::from_iter(self.undecided.drain());
        undecided.sort_unstable_by_key(|(_, line)| *line);
        for (values, line) in undecided {
            if let Err(problem) = self.insert(line, &values) {
                self.reject(line, &problem);
            }
        }
        if self.problems.total > 0 {
            return Err(FileError::Rows { file: self.file, problems: self.problems });
        }
        if let Some(summary) = self.filter.summary() {
            if self.rows.is_empty() {
                return Err(self.bad_columns(format!("no row meets all conditions; {summary}")));
            }
            self.warn(&format!("{summary}; their keys keep any plan that they have"));
        }
        if self.rows.is_empty() {
            return Err(FileError::Empty { file: self.file });
        }
        self.rows.sort_unstable_by_key(|row| row.line);
        Ok(File { rows: self.rows, warnings: [self.file_warnings, self.row_warnings.lines()].concat() })
    }

    fn insert(&mut self, line: u64, values: &Values) -> Result<(), RowError> {
        let [key, plan, anchor, ..] = values;
        if !(1..=KEY_BYTES).contains(&key.len()) {
            return Err(RowError::KeyLength(key.len()));
        }
        // Both parts are read before either fails, because either may settle the order of day and month.
        let assignment = self.assignment(line, key, plan, anchor);
        let scheduled = self.scheduled(line, values);
        let row = Row { line, assignment: assignment?, scheduled: scheduled?.map(Box::new) };
        if row.assignment.is_none() && row.scheduled.as_ref().is_none_or(|next| next.assignment.is_none()) {
            return Err(RowError::NoPlan(key.clone()));
        }
        match self.indexes.entry(key.as_str().into()) {
            Entry::Occupied(index) => {
                let first = &self.rows[*index.get()];
                if first.assignment != row.assignment || first.scheduled != row.scheduled {
                    return Err(RowError::Conflict { key: key.clone(), line: first.line });
                }
            }
            Entry::Vacant(index) => {
                index.insert(self.rows.len());
                self.rows.push(row);
            }
        }
        Ok(())
    }

    fn scheduled(&mut self, line: u64, values: &Values) -> Result<Option<ScheduledChange>, RowError> {
        let [key, _, _, at, plan, anchor, end_period] = values;
        let assignment = self.assignment(line, key, plan, anchor);
        let end_period =
            !is_absent(end_period) && parse_bool(end_period).ok_or_else(|| RowError::EndPeriod(end_period.clone()))?;
        if is_absent(at) {
            return if assignment?.is_some() || end_period { Err(RowError::NoTime) } else { Ok(None) };
        }
        let invalid = |source| RowError::Time { field: "scheduled_at", text: at.clone(), source };
        let mut change = ScheduledChange::new(self.times.instant(at, line).map_err(invalid)?, assignment?);
        change.end_period = end_period;
        Ok(Some(change))
    }

    fn assignment(&mut self, line: u64, key: &str, plan: &str, anchor: &str) -> Result<Option<Assignment>, RowError> {
        if let Some(plan) = self.plans.get(plan).cloned() {
            let anchor = self.anchor(line, &plan, anchor)?;
            return Ok(Some(Assignment::new(key, plan).with_anchor(anchor)));
        }
        if is_absent(plan) {
            return if is_absent(anchor) { Ok(None) } else { Err(RowError::NoPlan(key.into())) };
        }
        let known = Vec::from_iter(self.plans.iter().take(LISTED_ITEMS).map(|plan| &**plan)).join(", ");
        let known = if known.is_empty() { "there are none yet".into() } else { format!("the plans are {known}") };
        Err(RowError::UnknownPlan { name: plan.into(), known })
    }

    fn anchor(&mut self, line: u64, plan: &str, text: &str) -> Result<Option<Anchor>, RowError> {
        if is_absent(text) {
            return Ok(None);
        }
        let invalid = |source| RowError::Time { field: "anchor", text: text.into(), source };
        let written = self.times.anchor(text, line).map_err(invalid)?;
        if let Some(warning) = written.zone_warning(plan, self.policies) {
            self.row_warnings.add(&self.file, line, warning);
        }
        let planned = self.policies.iter().filter(|policy| policy.plan(plan).is_some());
        let mut zones = planned.filter_map(|policy| Some(policy.algorithm.calendar()?.timezone()));
        if self.anchors_are_utc
            && !written.anchor.is_instant()
            && let Some(zone) = zones.find(|zone| *zone != "UTC")
        {
            self.anchors_are_utc = false;
            self.warn(&format!(
                "the column says UTC, but anchors without an offset are read in {zone}; end them with Z"
            ));
        }
        Ok(Some(written.anchor))
    }
}
