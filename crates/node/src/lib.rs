//! A node of the Quorate rate limiter. The program `quorated` is a thin wrapper around this crate.
//!
//! **The crate is not meant as a library.** Its items are public for `quorated`, the simulator and the tests. Applications
//! use `quorate-client`, and test against its `FakeCluster`.
//!
//! | Modules | Purpose |
//! |---|---|
//! | [`node`] | assembles all other modules into a node; start here |
//! | [`server`], [`services`], [`metrics`] | connections, gRPC handlers and metrics |
//! | [`tls`], `auth` | the node's certificates; principals and their rights |
//! | [`sequencer`], `hot_keys` | batches and stamps each shard's commands, and proposes them; tracks busy keys |
//! | [`raft`], [`transport`] | Raft groups, snapshots, and the links between nodes |
//! | [`control`] | the control group's state: nodes, shards and policies |
//! | [`log`], [`disk`], [`backup`] | the write-ahead log, file access, restore and salvage |
//! | [`clock`], [`random`], [`identity`] | time, randomness and IDs |
//! | [`settings`], [`caps`], [`memory`] | settings, fixed limits and the memory budget |
//! | `fitness` | compares the node with its peers, and finds broken links |
//! | `shares` | the memory that each policy and principal holds |
//! | [`platform`] | calls that differ between Linux and other systems |
//! | [`testing`] | test doubles |

mod auth;
pub mod backup;
pub mod caps;
pub mod clock;
pub mod control;
pub mod disk;
mod fitness;
mod hot_keys;
pub mod identity;
pub mod log;
pub mod memory;
pub mod metrics;
mod mutex;
pub mod node;
pub mod platform;
pub mod raft;
pub mod random;
pub mod sequencer;
pub mod server;
pub mod services;
pub mod settings;
mod shares;
pub mod testing;
pub mod tls;
pub mod transport;
