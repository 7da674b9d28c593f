//! The simulated environment of nodes and clients: the network, the clocks, and faults of the disks.

pub mod clock;
pub mod damage;
pub mod net;
pub mod nodes;
pub mod snapshot_space;
pub mod tap;
pub mod wire;
