//! The client's access to the outside world: the transport trait, its gRPC implementation, credentials, name
//! resolution, and the wall clock.

mod connection;
pub(crate) mod credentials;
pub(crate) mod dial;
mod framing_support;
pub(crate) mod grpc;
mod handover;
pub(crate) mod pool;
mod resolve;
pub(crate) mod rpc;
pub(crate) mod token;
pub(crate) mod unary;
pub(crate) mod wall;
pub mod wire;
