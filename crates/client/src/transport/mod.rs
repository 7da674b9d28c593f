//! The client's access to the outside world: the transport trait, its gRPC implementation, and the wall clock.

pub(crate) mod grpc;
pub(crate) mod wall;
pub mod wire;
