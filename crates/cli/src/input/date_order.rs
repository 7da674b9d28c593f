//! Settles the order of day and month for a whole file, from the first date that has only one reading.

use clap::ValueEnum;

use super::time::Moment;

/// The order of the day and the month in a date such as `02/03/2026`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum DateOrder {
    Dmy,
    Mdy,
}

/// The order of one file's dates, as far as it is known.
#[derive(Debug, Default)]
pub(crate) struct Dates {
    pub(crate) order: Option<DateOrder>,
    /// The line whose date settled the order.
    line: Option<u64>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("has its day and month in the other order than {}", .0.map_or("--date-order".into(), |it| format!("line {it}")))]
pub(crate) struct OtherOrder(Option<u64>);

impl Dates {
    pub(crate) fn new(order: Option<DateOrder>) -> Dates {
        Dates { order, line: None }
    }

    /// Returns the time if the day comes first, and if the month does. They are equal once the order is known.
    pub(crate) fn read(&mut self, moment: Moment, line: u64) -> Result<(u64, u64), OtherOrder> {
        let (at, order) = match (moment.day_first, moment.month_first, self.order) {
            (Some(day_first), Some(month_first), None) => return Ok((day_first, month_first)),
            (Some(at), _, Some(DateOrder::Dmy)) | (_, Some(at), Some(DateOrder::Mdy)) => return Ok((at, at)),
            (Some(at), None, None) => (at, DateOrder::Dmy),
            (None, Some(at), None) => (at, DateOrder::Mdy),
            _ => return Err(OtherOrder(self.line)),
        };
        *self = Dates { order: Some(order), line: Some(line) };
        Ok((at, at))
    }
}
