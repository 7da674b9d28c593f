//! The rules of the `Keys` and `Plans` services that need no running node. Nodes and the fake cluster share them, so that
//! both accept, refuse and answer alike.

mod messages;
mod status;
#[cfg(test)]
mod tests;
mod validate;
mod view;

pub use self::messages::*;
pub use self::status::*;
pub use self::validate::*;
pub use self::view::ShardView;
