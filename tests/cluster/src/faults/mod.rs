//! Fault injection: failing disks and clocks, network partitions, and abusive clients.

pub mod faulty_node;
pub mod netns;
pub mod proxy;
pub mod raw_h2;
