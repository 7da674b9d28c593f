//! Reads a file of assignments, for `plan import` and `backtest`: a table, JSON lines, or the JSON of `plan members`.
//!
//! Unlike a log, such a file has no row that may be skipped: one invalid row makes it invalid.

mod backtest;
mod columns;
mod error;
mod filter;
mod rows;
#[cfg(test)]
mod tests;
pub(crate) mod times;

use std::path::Path;

use encoding_rs::Encoding;
use quorate_core::{Assignment, PlanChange, PolicyDef, ScheduledChange};

pub(crate) use self::backtest::BacktestLayout;
pub(crate) use self::error::{FileError, Messages};
pub(crate) use self::filter::Condition;
use self::rows::Collector;
pub(crate) use self::rows::{is_absent, is_rounded};
use crate::input::date_order::DateOrder;
use crate::input::epoch::TimeUnit;
use crate::input::json;
use crate::input::lines::{Lines, parse_encoding};
use crate::input::source::Source;
use crate::input::table::Table;
use crate::{caps, policies};

/// The columns that `plan members` writes, and that are read by default. They also match JSON's `scheduled.at` and so on.
pub(crate) const FIELDS: [&str; 7] =
    ["key", "plan", "anchor", "scheduled_at", "scheduled_plan", "scheduled_anchor", "scheduled_end_period"];
/// The name of the array in the JSON of `plan members`.
pub(crate) const ARRAY: &str = "members";

/// The options that say how to read a file of assignments.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Layout {
    /// Column that holds the key [default: key]
    #[arg(long, value_name = "COLUMN")]
    key: Option<String>,
    /// Column that holds the plan [default: plan]
    #[arg(long, value_name = "COLUMN")]
    plan: Option<String>,
    /// Column that holds the original billing anchor [default: anchor, billing_anchor or billing_cycle_anchor]
    #[arg(long, value_name = "COLUMN")]
    anchor: Option<String>,
    /// Read no column as the anchor
    #[arg(long, conflicts_with = "anchor")]
    no_anchor: bool,
    /// Read only the rows that have one of these values, such as status=active,trialing; if repeated, all must hold
    #[arg(long = "where", value_name = "COLUMN=VALUES", value_parser = Condition::parse)]
    conditions: Vec<Condition>,
    /// Read scheduled_at as a cancellation even if the file has no other column of a scheduled change
    #[arg(long)]
    scheduled: bool,
    /// Ignore the columns of scheduled changes
    #[arg(long, conflicts_with = "scheduled")]
    no_scheduled: bool,
    /// Remove the spaces around a table's keys even inside quotes
    #[arg(long)]
    trim_keys: bool,
    /// Order of day and month in dates such as 02/03/2026 [default: detected]
    #[arg(long, value_name = "ORDER", ignore_case = true)]
    date_order: Option<DateOrder>,
    /// Unit of times that are numbers [default: detected for Unix times]
    #[arg(long, value_name = "UNIT", ignore_case = true)]
    time_unit: Option<TimeUnit>,
    /// Encoding of a file without a byte-order mark, such as windows-1252 [default: utf-8]
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
}

impl Layout {
    /// Returns the names of the columns of the key and the plan.
    fn required(&self) -> [&str; 2] {
        [self.key.as_deref().unwrap_or("key"), self.plan.as_deref().unwrap_or("plan")]
    }
}

/// One key of a file. It has a plan now, or is scheduled to get one.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) line: u64,
    pub(crate) assignment: Option<Assignment>,
    pub(crate) scheduled: Option<Box<ScheduledChange>>,
}

impl Row {
    /// Returns the scheduled assignment, or else the present one.
    pub(crate) fn last_assignment(&self) -> &Assignment {
        let next = self.scheduled.as_ref().and_then(|next| next.assignment.as_ref());
        next.or(self.assignment.as_ref()).expect("a row names a plan")
    }

    pub(crate) fn key(&self) -> &str {
        &self.last_assignment().key
    }

    /// Returns the change that gives the key its present assignment.
    pub(crate) fn immediate(&self) -> PlanChange {
        change_to(self.key(), self.assignment.clone())
    }

    /// Returns the change that is scheduled after it.
    pub(crate) fn later(&self) -> Option<PlanChange> {
        let next = self.scheduled.as_ref()?;
        Some(change_to(self.key(), next.assignment.clone()).with_at(next.at).with_end_period(next.end_period))
    }
}

/// Returns the change after which `key` has `assignment`, or none.
pub(crate) fn change_to(key: &str, assignment: Option<Assignment>) -> PlanChange {
    assignment.map_or_else(|| PlanChange::unassign(key), PlanChange::assign)
}

/// The content of a valid file.
#[derive(Debug)]
pub(crate) struct File {
    /// The rows, whose keys are distinct.
    pub(crate) rows: Vec<Row>,
    pub(crate) warnings: Vec<String>,
}

/// Reads the file at `path`, or standard input for `-`. `plans` are the valid names, and `defs` give their time zones.
pub(crate) fn read(path: &Path, layout: &Layout, plans: &[String], defs: &[PolicyDef]) -> Result<File, FileError> {
    let mut rows = Collector::new(policies::name(path), layout, plans, defs);
    let lines =
        Source::open(path).and_then(|source| Lines::of_listing(source, layout.encoding, ARRAY, caps::IMPORT_BYTES));
    let mut lines = lines.map_err(|error| rows.unreadable(error))?;
    let sample = lines.sample().map_err(|error| rows.unreadable(error))?;
    let Some(first) = sample.first() else { return rows.finish() };
    if 2 * sample.iter().filter(|line| json::is_object(&line.text)).count() > sample.len()
        || first.text.trim_start().starts_with("{\"")
        || first.text.trim() == "{"
    {
        let fields = json::fields(sample);
        columns::read_json(&mut lines, &fields, layout, &mut rows)?;
    } else if let Some(table) = Table::detect(sample, &layout.required()) {
        columns::read_table(&mut lines, &table, layout, &mut rows)?;
    } else {
        return Err(rows.bad_columns("there is no header; the first row must name the columns, such as key,plan"));
    }
    rows.finish()
}
