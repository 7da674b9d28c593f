//! The output of `quorate cluster upgrade`, and the part of `quorate cluster status` that is about versions.

use super::health::Problem;
use quorate_client::admin::ClusterUpgrade;
use serde::Serialize;

use crate::output::View;
use crate::views::cluster::{NodeView, StatusView};

/// The output of `cluster upgrade`.
#[derive(Debug, Serialize)]
pub(crate) struct UpgradeView {
    previous_version: u32,
    cluster_version: u32,
    /// False if the cluster was already at this version.
    raised: bool,
    /// The policies that have got the default `final_after` or `keep_usage`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    completed_policies: Vec<String>,
}

/// Describes the defaults that the policies `names` get with a raise, and lists them.
pub(crate) fn retention_text(names: &[String]) -> String {
    format!("the default final_after of 1h and keep_usage of 40d, where they set none: {}", names.join(", "))
}

impl From<ClusterUpgrade> for UpgradeView {
    fn from(upgrade: ClusterUpgrade) -> Self {
        let ClusterUpgrade { previous_version, version, completed_policies, .. } = upgrade;
        UpgradeView {
            previous_version,
            cluster_version: version,
            raised: version > previous_version,
            completed_policies,
        }
    }
}

impl View for UpgradeView {
    fn table(&self) -> String {
        let UpgradeView { previous_version, cluster_version, raised, completed_policies } = self;
        let version = match raised {
            true => format!("raised the cluster version from {previous_version} to {cluster_version}\n"),
            false => format!("nothing to change: the cluster is already at version {cluster_version}\n"),
        };
        match &completed_policies[..] {
            [] => version,
            names => format!("{version}these policies have got {}\n", retention_text(names)),
        }
    }
}

/// The output of `cluster status`: the status, and the progress of an upgrade.
#[derive(Debug, Serialize)]
pub(crate) struct VersionedStatusView<'a> {
    #[serde(flatten)]
    status: &'a StatusView,
    /// The cluster version, or 0 outside a cluster.
    cluster_version: u32,
    /// The newest cluster version that any node supports.
    newest_version: u32,
    /// True if `cluster upgrade` would raise the version to `newest_version`.
    upgrade_possible: bool,
}

impl<'a> VersionedStatusView<'a> {
    pub(crate) fn new(status: &'a StatusView, cluster_version: u32) -> Self {
        let nodes = || status.nodes.iter();
        let newest_version = nodes().map(|node| node.commands_version).fold(cluster_version, u32::max);
        let is_pending = status.in_cluster && newest_version > cluster_version;
        let upgrade_possible = is_pending && nodes().all(|node| is_ready(node, newest_version));
        VersionedStatusView { status, cluster_version, newest_version, upgrade_possible }
    }

    /// Returns the advice to raise the version, if all nodes are ready for that.
    pub(crate) fn advice(&self) -> Option<Problem> {
        let (current, newest) = (self.cluster_version, self.newest_version);
        let problem = format!(
            "the cluster is at version {current}, so it decides billing periods, totals, overrides and blocks without \
             the corrections of version {newest}"
        );
        let remedy = "once you no longer need to roll back, run `quorate cluster upgrade`";
        self.upgrade_possible.then(|| Problem::new("version_not_raised", problem, remedy))
    }

    fn version_line(&self) -> String {
        let (current, newest) = (self.cluster_version, self.newest_version);
        if newest == current {
            format!("cluster version {current}, the newest that the nodes support")
        } else if self.upgrade_possible {
            format!(
                "cluster version {current}; all nodes support {newest}: `quorate cluster upgrade` raises it, which \
                 permanently ends rollback"
            )
        } else {
            let unready = self.names(|node| !is_ready(node, newest));
            format!("cluster version {current}; not ready for version {newest}: {unready}")
        }
    }

    /// Lists the nodes that pass `filter`, such as `n1, n3`.
    fn names(&self, filter: impl Fn(&NodeView) -> bool) -> String {
        let nodes = self.status.nodes.iter().filter(|node| filter(node));
        nodes.map(|node| format!("n{}", node.id)).collect::<Vec<_>>().join(", ")
    }
}

fn is_ready(node: &NodeView, version: u32) -> bool {
    node.reachable && !node.stops && node.commands_version >= version
}

impl View for VersionedStatusView<'_> {
    fn table(&self) -> String {
        self.status.table_with(&format!("{}\n", self.version_line()))
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;

    use super::*;
    use crate::views::fixtures::{kill, status, view};

    /// Returns three nodes with the given supported versions.
    fn cluster(versions: [u32; 3]) -> v1::ClusterStatusResponse {
        let mut status = status(3, &[&[1, 2, 3]]);
        for node in &mut status.nodes {
            node.commands_version = versions[node.id as usize - 1];
        }
        status
    }

    /// Returns the line about versions, and the JSON keys that follow those of the status.
    fn shown(status: &StatusView, cluster_version: u32) -> [String; 2] {
        let view = VersionedStatusView::new(status, cluster_version);
        let (table, json) = (view.table(), serde_json::to_string(&view).unwrap());
        let status = serde_json::to_string(status).unwrap();
        let added = json.strip_prefix(status.strip_suffix('}').unwrap()).unwrap();
        [table.lines().nth(1).unwrap(), added].map(str::to_owned)
    }

    #[test]
    fn pending_upgrade_is_shown_and_healthy() {
        let status = view(cluster([3, 3, 3]));
        assert!(status.healthy);
        assert_eq!(
            shown(&status, 2),
            [
                "cluster version 2; all nodes support 3: `quorate cluster upgrade` raises it, which permanently ends \
                 rollback",
                r#","cluster_version":2,"newest_version":3,"upgrade_possible":true}"#
            ]
        );
        assert_eq!(
            shown(&status, 3),
            [
                "cluster version 3, the newest that the nodes support",
                r#","cluster_version":3,"newest_version":3,"upgrade_possible":false}"#
            ]
        );
    }

    #[test]
    fn old_and_unreachable_nodes_block_the_upgrade() {
        let mut status = cluster([3, 2, 3]);
        assert!(view(status.clone()).healthy);
        kill(&mut status, 3);
        assert_eq!(
            shown(&view(status), 2),
            [
                "cluster version 2; not ready for version 3: n2, n3",
                r#","cluster_version":2,"newest_version":3,"upgrade_possible":false}"#
            ]
        );
    }

    #[test]
    fn upgrade_renders_as_text_and_json() {
        let raised =
            UpgradeView { previous_version: 2, cluster_version: 3, raised: true, completed_policies: Vec::new() };
        assert_eq!(raised.table(), "raised the cluster version from 2 to 3\n");
        let json = serde_json::to_string(&raised).unwrap();
        assert_eq!(json, r#"{"previous_version":2,"cluster_version":3,"raised":true}"#);
        let repeated =
            UpgradeView { previous_version: 3, cluster_version: 3, raised: false, completed_policies: Vec::new() };
        assert_eq!(repeated.table(), "nothing to change: the cluster is already at version 3\n");
    }
}
