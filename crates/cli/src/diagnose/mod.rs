//! Derives problems and their remedies from a cluster's status.
//!
//! Everything here is a pure function of a [`StatusView`](crate::views::cluster::StatusView). This module imports the
//! data types in [`crate::views`], never the other way around. A *group* is a Raft group: a shard or the control group.

mod capacity;
mod groups;
mod node_messages;
mod nodes;
mod problems;
mod production;
mod quorum;
mod removal;
mod reports;
mod security;
mod shares;
#[cfg(test)]
mod tests;
mod wording;

pub(crate) use self::node_messages::{first_warning, warns_only_of_links};
pub(crate) use self::quorum::groups_needing;
pub(crate) use self::removal::removal_blocker;
pub(crate) use self::wording::{group_names, replica_count, shard_names};
