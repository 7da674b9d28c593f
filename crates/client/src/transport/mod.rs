//! The client's access to the outside world: the transport trait, its gRPC implementation, credentials, name
//! resolution, and the wall clock.

mod connection;
pub(crate) mod credentials;
pub(crate) mod dial;
pub(crate) mod grpc;
pub(crate) mod pool;
mod resolve;
mod rotate;
pub(crate) mod token;
mod upgrade;
pub(crate) mod wall;
pub mod wire;
