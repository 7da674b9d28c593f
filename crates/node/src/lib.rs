//! A node of the Quorate rate limiter: the program `quorated`.
//!
//! This crate is not meant to be used as a library: it exports only [`main`]. Applications use `quorate-client`, and test
//! against its `FakeCluster`.
//!
//! | Modules | Purpose |
//! |---|---|
//! | `commands` | the command line |
//! | `node` | assembles all other modules into a node; start here |
//! | `server`, `services`, `metrics` | connections, gRPC handlers and metrics |
//! | `tls`, `auth` | the node's certificates; principals and their rights |
//! | `sequencer`, `hot_keys` | batches and stamps each shard's commands, and proposes them; tracks busy keys |
//! | `raft`, `transport` | Raft groups, snapshots, and the links between nodes |
//! | `control` | the control group's state: nodes, shards and policies |
//! | `log`, `disk`, `backup` | the write-ahead log, file access, restore and salvage |
//! | `clock`, `random`, `identity` | time, randomness and IDs |
//! | `settings`, `caps`, `memory` | settings, fixed limits and the memory budget |
//! | `fitness` | compares the node with its peers, and finds broken links |
//! | `shares` | the memory that each policy and principal holds |
//! | `platform` | calls that differ between Linux and other systems |

#![cfg_attr(
    not(feature = "internals"),
    allow(unreachable_pub, dead_code, unused_imports, reason = "`internals` needs them")
)]

mod auth;
mod backup;
mod caps;
mod clock;
mod commands;
mod control;
mod disk;
mod fitness;
mod hot_keys;
mod identity;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod internals;
mod log;
mod memory;
mod metrics;
mod mutex;
mod node;
mod platform;
mod raft;
mod random;
mod sequencer;
mod server;
mod services;
mod settings;
mod shares;
mod tls;
mod transport;

pub use commands::main;
