//! The machines that run the nodes, and the transport between nodes.

pub mod machine;
pub mod peers;
