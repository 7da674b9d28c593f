//! The futures that the methods of [`Client`](crate::Client) return, their arguments, and a limit on those in flight.
//!
//! Each future collects its call's options through builder methods, and runs the call when it is awaited.

pub(crate) mod acquire;
pub(crate) mod adjust;
pub(crate) mod block;
pub(crate) mod check;
pub(crate) mod check_many;
mod context;
pub(crate) mod operations;
pub(crate) mod permit;
pub(crate) mod report;
pub(crate) mod reservation;
pub(crate) mod settle;

pub use quorate_core::{Amounts, Floor};

pub use self::acquire::Acquire;
pub use self::adjust::Adjust;
pub use self::block::Block;
pub use self::check::Check;
pub use self::check_many::CheckMany;
pub use self::operations::{Refund, Reset};
pub use self::permit::{Release, Renew, TakePermit};
pub use self::reservation::Reserve;
pub use self::settle::Settle;
pub use crate::local::in_flight::{InFlightGuard, InFlightLimit};
pub use crate::types::check_spec::CheckSpec;
