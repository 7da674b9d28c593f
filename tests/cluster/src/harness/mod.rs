//! Starts, stops and inspects the programs under test.

pub mod binaries;
pub mod cluster;
pub mod dev;
pub mod health;
pub mod operator;
mod permits;
pub mod pki;
pub mod ports;
pub mod recorder;
pub mod signals;
pub mod tool;

pub use binaries::command;
pub use cluster::Cluster;
pub use pki::Pki;
