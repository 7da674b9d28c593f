//! Quorate's integration with openraft: the type configuration, groups, state machines, storage, snapshots and
//! networking.

mod acknowledgments;
pub mod applied;
mod children;
pub mod codec;
pub mod config;
pub mod control_machine;
pub mod dispatch;
mod election_hold;
pub mod group;
mod handover;
pub mod leader_lease;
pub mod log_storage;
pub mod messages;
pub mod network;
pub mod runtime;
pub mod shard_machine;
pub mod snapshots;
pub mod types;

pub use applied::Applied;
pub(crate) use children::{Children, Seed};
pub use control_machine::ControlMachine;
pub use dispatch::Dispatch;
pub(crate) use group::IdleHeartbeats;
pub use group::{Group, GroupStatus, Leadership, ProposeError};
pub use handover::Handover;
pub(crate) use handover::HandoverDelay;
pub use shard_machine::{ShardMachine, SharedShard};
pub use types::{Entry, Membership, Payload, Proposal, SnapshotMeta, StoredMembership, TypeConfig, Vote, log_id};
