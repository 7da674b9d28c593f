//! Every limit, timeout and interval of the node, with one file per subsystem.
//!
//! All constants are re-exported here. Compile-time assertions next to them check the relations that they must satisfy.

mod admin;
mod auth;
mod bootstrap;
mod clock;
mod control;
mod disk;
mod fitness;
mod keys;
mod limits;
mod log;
mod memory;
mod placement;
mod raft;
mod sequencer;
mod server;
mod services;
mod tls;
mod transport;

pub(crate) use quorate_core::caps::{CLUSTER_NAME_BYTES, NODES, REPLICA_COUNTS, REPLICA_COUNTS_TEXT, SHARDS};

pub(crate) use self::admin::*;
pub(crate) use self::auth::*;
pub(crate) use self::bootstrap::*;
pub use self::clock::*;
pub(crate) use self::control::*;
pub(crate) use self::disk::*;
pub(crate) use self::fitness::*;
pub(crate) use self::keys::*;
pub(crate) use self::limits::*;
pub use self::log::*;
pub use self::memory::*;
pub use self::placement::*;
pub use self::raft::*;
pub(crate) use self::sequencer::*;
pub(crate) use self::server::*;
pub(crate) use self::services::*;
pub use self::tls::*;
pub use self::transport::*;
