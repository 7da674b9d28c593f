//! Test doubles for a node's disk, control store, clock and randomness. Each is defined next to its trait.

pub use crate::clock::ManualClock;
pub use crate::control::MemoryControlStore;
pub use crate::disk::MemoryDisk;
pub use crate::random::SeededRandom;
