//! Things that happen to a cluster in a year, each tried on real processes under load.
//!
//! ```text
//!  a cluster, its load ─► calm ─► something happens ─► it is over ─► whole again ─► every key held against its limit,
//!        [trial]                      [event]                                       every answered charge against the logs
//! ```
//!
//! The long form runs each on machines with addresses of their own (`just chaos`), the short one some of them on one address.

mod deeds;
mod event;
pub mod load;
pub mod outcome;
pub mod tide;
pub mod trial;

pub use event::{Event, Ground};
pub use outcome::Outcome;
pub use trial::Trial;
