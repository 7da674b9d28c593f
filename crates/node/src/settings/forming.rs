//! The settings with which nodes form a cluster, and return to it after losing their data, without an operator.

use std::time::Duration;

use quorate_client::address::is_same;

use crate::caps;

/// The settings for forming and rejoining a cluster. By default, a node does neither.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FormingSettings {
    /// The advertised addresses of the nodes that form the cluster.
    pub initial_members: Vec<String>,
    /// The number of shards of that cluster, or 0 for the default.
    pub initial_shards: u32,
    /// The number of replicas of each shard, or 0 for the default.
    pub initial_replicas: u32,
    /// Whether a node with an empty data directory replaces the member that had its address.
    pub rejoin: bool,
    /// The advertised addresses at which a removed node joins again. If there are any, it deletes its data.
    pub expected_members: Vec<String>,
    /// How long others may resolve the node's name to its previous IP address after it starts.
    pub dns_cache: Duration,
}

/// A contradiction among the settings for forming a cluster.
#[derive(Debug, thiserror::Error)]
pub(super) enum FormingProblem {
    #[error("initial_members lists {0} nodes, but a cluster has at most {max}", max = caps::NODES)]
    TooManyMembers(usize),
    #[error("initial_members lists {0} twice; name each node once")]
    Duplicate(String),
    #[error("initial_members lists this node as {listed}, but advertise is {advertise}; spell both the same")]
    OtherSpelling { listed: String, advertise: String },
    #[error("initial_replicas cannot be {0}; it must be {allowed}", allowed = caps::REPLICA_COUNTS_TEXT)]
    ReplicaCount(u32),
    #[error("initial_replicas is {replicas}, but initial_members lists only {members}; list more nodes, or lower it")]
    TooFewMembers { replicas: u32, members: usize },
    #[error("{0} has no effect without initial_members; set that too")]
    Unused(&'static str),
    #[error("rejoin is set, but the node would not find its cluster; set initial_members or join")]
    NoContacts,
}

impl FormingProblem {
    /// Returns the name of the setting to correct.
    pub(super) fn setting(&self) -> &'static str {
        match self {
            Self::TooManyMembers(_) | Self::Duplicate(_) | Self::OtherSpelling { .. } => "initial_members",
            Self::ReplicaCount(_) | Self::TooFewMembers { .. } => "initial_replicas",
            Self::Unused(name) => name,
            Self::NoContacts => "rejoin",
        }
    }
}

impl FormingSettings {
    /// Checks these settings against each other, and against the node's `advertise` and `join`.
    pub(super) fn validate(&self, advertise: &str, join: &str) -> Result<(), FormingProblem> {
        let members = &self.initial_members;
        if members.is_empty() {
            return match self {
                Self { initial_shards: 1.., .. } => Err(FormingProblem::Unused("initial_shards")),
                Self { initial_replicas: 1.., .. } => Err(FormingProblem::Unused("initial_replicas")),
                Self { rejoin: true, .. } if join.is_empty() => Err(FormingProblem::NoContacts),
                _ => Ok(()),
            };
        }
        if members.len() > caps::NODES {
            return Err(FormingProblem::TooManyMembers(members.len()));
        }
        for (at, member) in members.iter().enumerate() {
            if members[..at].iter().any(|other| is_same(other, member)) {
                return Err(FormingProblem::Duplicate(member.clone()));
            }
            if member != advertise && is_same(member, advertise) {
                return Err(FormingProblem::OtherSpelling { listed: member.clone(), advertise: advertise.to_owned() });
            }
        }
        if self.initial_replicas != 0 && !caps::REPLICA_COUNTS.contains(&(self.initial_replicas as usize)) {
            return Err(FormingProblem::ReplicaCount(self.initial_replicas));
        }
        if self.initial_replicas as usize > members.len() {
            return Err(FormingProblem::TooFewMembers { replicas: self.initial_replicas, members: members.len() });
        }
        Ok(())
    }
}
