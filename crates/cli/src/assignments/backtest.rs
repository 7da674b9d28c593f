//! The flags with which `backtest` reads its assignments. There, `--key` and `--plan` name the fields of the log.

use encoding_rs::Encoding;

use super::Layout;
use super::filter::Condition;
use crate::input::date_order::DateOrder;
use crate::input::lines::parse_encoding;

const HEADING: &str = "Options for --assignments";

#[derive(Debug, clap::Args)]
pub(crate) struct BacktestLayout {
    /// Column that holds the key [default: key]
    #[arg(long, value_name = "COLUMN", requires = "assignments", help_heading = HEADING)]
    assignments_key: Option<String>,
    /// Column that holds the plan [default: plan]
    #[arg(long, value_name = "COLUMN", requires = "assignments", help_heading = HEADING)]
    assignments_plan: Option<String>,
    /// Encoding of the file if it has no byte-order mark, such as windows-1252 [default: utf-8]
    #[arg(long, value_name = "NAME", value_parser = parse_encoding, requires = "assignments", help_heading = HEADING)]
    assignments_encoding: Option<&'static Encoding>,
    /// Column that holds the original billing anchor [default: anchor, billing_anchor or billing_cycle_anchor]
    #[arg(long, value_name = "COLUMN", requires = "assignments", help_heading = HEADING)]
    anchor: Option<String>,
    /// Read no column as the anchor
    #[arg(long, conflicts_with = "anchor", requires = "assignments", help_heading = HEADING)]
    no_anchor: bool,
    /// Ignore the columns of scheduled changes
    #[arg(long, requires = "assignments", help_heading = HEADING)]
    no_scheduled: bool,
    /// Remove the spaces around a table's keys even inside quotes
    #[arg(long, requires = "assignments", help_heading = HEADING)]
    trim_keys: bool,
}

impl BacktestLayout {
    pub(crate) fn into_layout(self, conditions: Vec<Condition>, date_order: Option<DateOrder>) -> Layout {
        Layout {
            key: self.assignments_key,
            plan: self.assignments_plan,
            anchor: self.anchor,
            no_anchor: self.no_anchor,
            conditions,
            scheduled: !self.no_scheduled,
            no_scheduled: self.no_scheduled,
            trim_keys: self.trim_keys,
            date_order,
            time_unit: None,
            encoding: self.assignments_encoding,
        }
    }
}
