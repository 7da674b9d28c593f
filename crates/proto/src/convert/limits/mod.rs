//! The rules of the `Limits` and `Requests` services that need no running node. Nodes, the client and the fake cluster share
//! them, so that all accept, refuse and answer alike.

mod calls;
mod corrections;
mod frames;
mod merge;
mod repeats;
#[cfg(test)]
mod tests;

pub use self::calls::*;
pub use self::corrections::*;
pub use self::frames::*;
pub use self::merge::*;
pub use self::repeats::*;
