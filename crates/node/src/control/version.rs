//! The cluster version: the version that each feature needs, and the conditions for raising it.
//!
//! Invariant: every node supports the cluster version, and no node writes anything that needs a higher one. A node can
//! therefore be rolled back to any build that supports the cluster version.

use quorate_core::{NodeId, ShardVersion};
use quorate_proto::{capabilities, v1};

use super::state::ControlState;
use super::topology::{MembershipState, NodeInfo};
use crate::caps;

/// The newest cluster version that this build supports.
pub const COMMANDS_VERSION: u32 = 9;

/// The oldest cluster version at which a node serves. Nodes raise an older cluster to it by themselves. Each later
/// version ends the rollback to a release, so only an operator raises it.
pub const SERVING_VERSION: u32 = ShardVersion::SERVING.get();

/// A feature that a cluster may use only from a certain cluster version on. A control command records the version of
/// its feature, and an old one is replayed by the rules of its version.
///
/// The features of policies are the rows of [`capabilities::FEATURES`], which clients need too. Those of shards
/// follow their [`ShardVersion`](quorate_core::ShardVersion).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub(crate) struct Feature {
    version: u32,
    /// The subject of the error message for a use that comes too early.
    name: &'static str,
}

impl Feature {
    /// Creating a cluster, and policies that use no later feature.
    pub(crate) const BASIC: Feature = Feature { version: 1, name: "changing policies" };
    /// Adding and removing nodes, and moving replicas.
    pub(crate) const MEMBERSHIP: Feature = Feature { version: 2, name: "changing nodes or replicas" };
    /// Bearer tokens.
    pub(crate) const TOKENS: Feature = Feature { version: 3, name: "using tokens" };
    /// The replicated audit log.
    pub(crate) const AUDIT: Feature = Feature { version: 3, name: "the audit log" };
    /// Separate limits in the audit log for the entries about policies and about tokens.
    pub(super) const AUDIT_KINDS: Feature = Feature { version: 4, name: "separate limits in the audit log" };
    /// Splitting shards.
    pub(crate) const SPLITS: Feature = Feature { version: 4, name: "splitting shards" };
    /// Tokens of viewers and operators that have policy patterns.
    pub(crate) const TEAMS: Feature =
        Feature { version: 4, name: "limiting a viewer's or operator's token to policies" };
    /// Tokens of clients that may reset keys.
    pub(crate) const CLIENT_RESETS: Feature = Feature { version: 4, name: "allowing a client's token to reset keys" };
    /// Tokens with the role billing.
    pub(crate) const PLANS: Feature = Feature { version: 4, name: "the role billing" };
    /// Revoked certificates.
    pub(crate) const REVOCATIONS: Feature = Feature { version: 4, name: "revoking certificates" };
    /// Rebuilding the replicas of a lost node.
    pub(crate) const REPAIR: Feature = Feature { version: 5, name: "automatic repair" };
    /// Tokens with the role backup.
    pub(crate) const BACKUP_TOKENS: Feature = Feature { version: 5, name: "the role backup" };
    /// Checking a command's credentials when it is applied.
    pub(crate) const COMMAND_CREDENTIALS: Feature = Feature { version: 5, name: "credentials in a command" };
    /// Equal shares of the audit log for all principals.
    pub(super) const AUDIT_SHARES: Feature = Feature { version: 5, name: "shares of the audit log" };
    /// Erasing a key.
    pub(crate) const ERASURE: Feature = Feature { version: 6, name: "erasing a key" };
    /// Overrides that name their plan.
    pub(crate) const OVERRIDE_PLANS: Feature = Feature { version: 9, name: "naming the plan of an override" };
    /// The defaults of `final_after` and `keep_usage` in the policies that were stored without them.
    pub(crate) const RETENTION: Feature = Feature { version: 9, name: "the defaults for recorded usage" };
    /// The authors, messages and earlier definitions in the history of policy changes.
    pub(crate) const REVISIONS: Feature =
        Feature { version: 3, name: "keeping messages and earlier versions of policies" };

    /// Returns the lowest cluster version that allows the feature.
    pub(crate) const fn version(self) -> u32 {
        self.version
    }

    /// Checks that a cluster at `cluster_version` may use the feature.
    ///
    /// # Errors
    /// Fails with a message that names the command that raises the version.
    pub(crate) fn ensure_allowed(self, cluster_version: u32) -> Result<(), FeatureDisabled> {
        if self.version <= cluster_version { Ok(()) } else { Err(FeatureDisabled { feature: self, cluster_version }) }
    }

    /// Returns the newest feature that any of `policies` uses.
    pub(super) fn of_policies(policies: &[v1::Policy]) -> Feature {
        newest_used(capabilities::FEATURES, policies)
    }
}

fn newest_used(table: &[capabilities::Feature], policies: &[v1::Policy]) -> Feature {
    let used = policies.iter().flat_map(|policy| table.iter().filter(|row| row.is_used_by(policy)));
    let newest = used.max_by_key(|row| row.cluster_version);
    newest.map_or(Feature::BASIC, |row| Feature { version: row.cluster_version, name: row.name })
}

/// The error for a feature that is used before the cluster version allows it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} needs cluster version {}, but the cluster is at version {cluster_version}; upgrade every node, then run \
     `quorate cluster upgrade`",
    feature.name,
    feature.version
)]
#[non_exhaustive]
pub(crate) struct FeatureDisabled {
    feature: Feature,
    cluster_version: u32,
}

/// The reason why one node keeps the cluster version from rising.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error("supports only version {0}: install the new quorated there and restart it")]
    Outdated(u32),
    #[error("is stopping: wait until it runs again")]
    Stopping,
    #[error("is unreachable: start it, or remove it with `quorate node remove {0}`")]
    Unreachable(NodeId),
    #[error("has not finished joining: wait for it, or remove it with `quorate node remove {0}`")]
    Joining(NodeId),
    #[error("is leaving and unreachable: start it, or wait until its removal has finished")]
    Leaving,
}

impl Obstacle {
    /// Returns the obstacle that `node` is to `version`, if any. `status` is `None` if the node did not respond.
    fn of(node: &NodeInfo, status: Option<&v1::NodeStatus>, version: u32) -> Option<Obstacle> {
        match (status, node.standing) {
            (Some(status), _) if status.commands_version < version => {
                Some(Obstacle::Outdated(status.commands_version.max(1)))
            }
            // Nothing is served before this raise, so a dead node must not block it.
            _ if version <= SERVING_VERSION => None,
            // The node may be stopping in order to be rolled back.
            (Some(status), _) => status.stops.then_some(Obstacle::Stopping),
            (None, MembershipState::Member) => Some(Obstacle::Unreachable(node.id)),
            (None, MembershipState::Joining) => Some(Obstacle::Joining(node.id)),
            (None, MembershipState::Leaving { .. }) => Some(Obstacle::Leaving),
        }
    }
}

/// The error for a raise that some nodes are not ready for.
#[derive(Debug, thiserror::Error)]
#[error("cannot raise the cluster version from {from} to {to}: {}; nothing was changed", obstacles.join("; "))]
pub(crate) struct NodesNotReady {
    from: u32,
    to: u32,
    obstacles: Vec<String>,
}

impl ControlState {
    /// Returns whether the cluster version is high enough for nodes to serve.
    pub(crate) fn is_served(&self) -> bool {
        self.cluster_version >= SERVING_VERSION
    }

    /// Checks that every node has reported in `statuses` that it supports `version`. Joining and leaving nodes count
    /// too: both may still have to apply log entries. For [`SERVING_VERSION`], only the reachable nodes count.
    pub(crate) fn ensure_nodes_support(&self, version: u32, statuses: &[v1::NodeStatus]) -> Result<(), NodesNotReady> {
        if quorate_core::planted!(VersionRaisedEarly)
            && statuses.iter().any(|status| status.commands_version >= version)
        {
            return Ok(());
        }
        let describe = |node: &NodeInfo| {
            let status = statuses.iter().find(|status| status.id == node.id.0 && status.reachable);
            Obstacle::of(node, status, version).map(|obstacle| format!("{} ({}) {obstacle}", node.id, node.address))
        };
        let mut obstacles: Vec<String> = self.nodes.values().filter_map(describe).collect();
        if obstacles.is_empty() {
            return Ok(());
        }
        // The message travels in a gRPC header, whose size is limited.
        let more = obstacles.len().saturating_sub(caps::MAX_REPORTED_PROBLEMS);
        obstacles.truncate(caps::MAX_REPORTED_PROBLEMS);
        obstacles.extend((more > 0).then(|| format!("and {more} more nodes")));
        Err(NodesNotReady { from: self.cluster_version, to: version, obstacles })
    }
}

#[cfg(test)]
mod tests {
    use super::super::command::ControlCommand;
    use super::super::state::tests::sample_state;
    use super::*;

    #[test]
    fn feature_used_too_early_names_the_upgrade_command() {
        let remove = ControlCommand::RemoveNode { node: NodeId(1), heir: None, undo: false };
        assert_eq!(
            remove.ensure_allowed(1).unwrap_err().to_string(),
            "changing nodes or replicas needs cluster version 2, but the cluster is at version 1; upgrade every node, \
             then run `quorate cluster upgrade`"
        );
        assert_eq!(remove.ensure_allowed(2), Ok(()));
        assert_eq!(ControlCommand::RaiseVersion(3).ensure_allowed(2), Ok(()));
    }

    #[test]
    fn policies_need_the_newest_feature_that_any_of_them_uses() {
        let policy = |name: &str| v1::Policy { name: name.to_owned(), ..Default::default() };
        let (b, c) = (Feature { version: 4, name: "b" }, Feature { version: 3, name: "c" });
        let table = [
            capabilities::Feature::new("b", "b", 4, |policy| policy.name == "b", |_| {}),
            capabilities::Feature::new("c", "c", 3, |policy| policy.name == "c", |_| {}),
        ];
        assert_eq!(newest_used(&table, &[policy("a")]), Feature::BASIC);
        assert_eq!(newest_used(&table, &[policy("a"), policy("c")]), c);
        assert_eq!(newest_used(&table, &[policy("b"), policy("c")]), b);
    }

    #[test]
    fn raise_names_each_node_that_is_not_ready_and_its_remedy() {
        let mut state = ControlState { cluster_version: 8, ..sample_state() };
        for id in 4..=7 {
            state.apply(ControlCommand::AddNode { address: format!("node-{id}:7600"), zone: String::new() });
        }
        for id in (5..=7).map(NodeId) {
            state.apply(ControlCommand::NodeArrived(id));
        }
        for node in [5, 6].map(NodeId) {
            state.apply(ControlCommand::RemoveNode { node, heir: None, undo: false });
        }
        let ready = |id| v1::NodeStatus { id, reachable: true, commands_version: 9, ..Default::default() };
        let mut statuses: Vec<v1::NodeStatus> = (1..=7).map(ready).collect();
        assert!(state.ensure_nodes_support(9, &statuses).is_ok());
        (statuses[0].commands_version, statuses[1].stops, statuses[5].commands_version) = (8, true, 8);
        statuses[2..5].iter_mut().for_each(|status| status.reachable = false);
        assert_eq!(
            state.ensure_nodes_support(9, &statuses).unwrap_err().to_string(),
            "cannot raise the cluster version from 8 to 9: \
             n1 (node-1:7600) supports only version 8: install the new quorated there and restart it; \
             n2 (node-2:7600) is stopping: wait until it runs again; \
             n3 (node-3:7600) is unreachable: start it, or remove it with `quorate node remove n3`; \
             n4 (node-4:7600) has not finished joining: wait for it, or remove it with `quorate node remove n4`; \
             n5 (node-5:7600) is leaving and unreachable: start it, or wait until its removal has finished; \
             n6 (node-6:7600) supports only version 8: install the new quorated there and restart it; \
             nothing was changed"
        );
        assert!(state.ensure_nodes_support(SERVING_VERSION, &statuses).is_ok());
        statuses[0].commands_version = 7;
        assert!(state.ensure_nodes_support(SERVING_VERSION, &statuses).is_err());
    }
}
