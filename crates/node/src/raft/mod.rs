//! Quorate's integration with openraft: the type configuration, groups, state machines, storage, snapshots and
//! networking.

mod acknowledgments;
pub(crate) mod applied;
mod children;
pub(crate) mod codec;
pub(crate) mod config;
pub(crate) mod control_machine;
pub(crate) mod dispatch;
mod election_hold;
pub(crate) mod group;
mod handover;
pub(crate) mod leader_lease;
pub(crate) mod log_storage;
pub(crate) mod messages;
pub(crate) mod network;
pub(crate) mod runtime;
pub(crate) mod shard_machine;
pub(crate) mod snapshots;
pub(crate) mod types;

pub(crate) use applied::Applied;
pub(crate) use children::{Children, Seed};
pub(crate) use control_machine::ControlMachine;
pub(crate) use dispatch::Dispatch;
pub(crate) use group::IdleHeartbeats;
pub(crate) use group::{Group, GroupStatus, Leadership, ProposeError};
pub(crate) use handover::Handover;
pub(crate) use handover::HandoverDelay;
pub(crate) use shard_machine::{ShardMachine, SharedShard};
pub use types::{Entry, Membership, Payload, Proposal, SnapshotMeta, StoredMembership, TypeConfig, Vote, log_id};
