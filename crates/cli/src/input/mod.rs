//! Reads tables, JSON lines and times as programs and spreadsheets write them, for `backtest`, `plan import` and `credits`.
//!
//! ```text
//! source ─► lines ─► table | json: fields, found by names ─► time | epoch, in the file's date order
//! ```

mod array;
pub(crate) mod caps;
pub(crate) mod colors;
pub(crate) mod date_order;
pub(crate) mod epoch;
pub(crate) mod json;
pub(crate) mod lines;
pub(crate) mod names;
pub(crate) mod source;
pub(crate) mod table;
pub(crate) mod time;
pub(crate) mod wrapper;
