//! Whole clusters of Quorate in one thread, on virtual time, from one seed.
//!
//! The nodes and the clients are the shipped ones; what they take from their machines (clocks, chance, disks, networks) comes
//! from here. A seed gives the same story, byte for byte, where it is the first of its process.
//!
//! ```text
//!  world ── ticks ──► machine × 8: runtime, disk, clock ── node      peers: nodes to nodes ─┐
//!    │                machine: runtime ── clients, load              wire: clients to nodes ┴► net
//!    ├─ faults: what strikes when      strikes: how      operator: nodes that come and go
//!    ├─ tap: what was applied anywhere    history: what callers were told
//!    └─ check/: one promise a file
//! ```

mod birth;
pub mod check;
pub mod clock;
pub mod coverage;
mod crowd;
pub mod faults;
pub mod history;
pub mod load;
pub mod machine;
pub mod many;
pub mod net;
pub mod observer;
mod operator;
pub mod peers;
pub mod planted;
pub mod rot;
pub mod shrink;
mod strikes;
pub mod trace;
pub mod wire;
pub mod world;

pub use crowd::CLIENT_COUNT;
pub use world::{Options, RunResult, run};
