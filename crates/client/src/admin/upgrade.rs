//! The operator calls that raise the cluster version.

use quorate_proto::{rpc, v1};

use super::Admin;
use super::call::Idempotency;
use super::status::{ClusterStatus, FIRST_RELEASE_VERSION};
use crate::error::{Error, ErrorKind};

/// The result of [`Admin::cluster_upgrade`], or the plan from [`Admin::cluster_upgrade_plan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterUpgrade {
    /// The cluster version before the upgrade.
    pub previous_version: u32,
    /// The cluster version after the upgrade. Equals `previous_version` if there is nothing to do.
    pub version: u32,
}

impl Admin {
    /// Raises the cluster version to `version`, or else to the newest that any node supports, and returns once every
    /// reachable node has applied it. This enables the version's features. It cannot be undone: builds that lack the
    /// version can never run in the cluster again. Repeating the call changes nothing.
    ///
    /// ```no_run
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
    /// let upgrade = admin.cluster_upgrade(None).await?;
    /// println!("the cluster is at version {}", upgrade.version);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::Conflict`] if a node lacks the version, or is unreachable or stopping. The message names each.
    /// - [`ErrorKind::Invalid`] if `version` is below the cluster version.
    /// - [`ErrorKind::Unfinished`] if the version was raised, but some node has not applied that yet.
    pub async fn cluster_upgrade(&self, version: Option<u32>) -> Result<ClusterUpgrade, Error> {
        let request = v1::ClusterUpgradeRequest { version: version.unwrap_or(0), dry_run: false };
        self.upgrade(Idempotency::Idempotent, request).await
    }

    /// Returns what [`cluster_upgrade(None)`](Self::cluster_upgrade) would do, without changing anything.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if a node is not ready. The message names each.
    pub async fn cluster_upgrade_plan(&self) -> Result<ClusterUpgrade, Error> {
        self.upgrade(Idempotency::ReadOnly, v1::ClusterUpgradeRequest { version: 0, dry_run: true }).await
    }

    async fn upgrade(
        &self,
        idempotency: Idempotency,
        request: v1::ClusterUpgradeRequest,
    ) -> Result<ClusterUpgrade, Error> {
        let answer = self.call(idempotency, request, rpc::versions::CLUSTER_UPGRADE).await;
        match answer {
            Ok(v1::ClusterUpgradeResponse { previous_version, version }) => {
                Ok(ClusterUpgrade { previous_version, version })
            }
            // Release 0.1.0 does not implement the call, but its status shows which nodes need the upgrade.
            Err(error) if error.kind() == ErrorKind::Protocol && !error.may_have_charged() => {
                Err(self.status().await.ok().as_ref().and_then(outdated_nodes).unwrap_or(error))
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns an error that names the nodes of release 0.1.0, if there are any.
fn outdated_nodes(status: &ClusterStatus) -> Option<Error> {
    let old = status.nodes.iter().filter(|node| node.reachable && node.commands_version <= FIRST_RELEASE_VERSION);
    let old: Vec<String> = old.map(|node| format!("{} ({})", node.id, node.address)).collect();
    (!old.is_empty()).then(|| {
        let text = format!(
            "cannot raise the cluster version, because these nodes support only version {FIRST_RELEASE_VERSION}: {}; \
             install the new quorated there and restart them one at a time; nothing was changed",
            old.join(", ")
        );
        Error::new(ErrorKind::Conflict, text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of reachable nodes with the given supported and applied cluster versions.
    fn status(versions: &[(u32, u32)]) -> ClusterStatus {
        let node = |(id, &(commands_version, cluster_version)): (u64, &(u32, u32))| v1::NodeStatus {
            id,
            address: format!("node-{id}:7600"),
            reachable: true,
            commands_version,
            cluster_version,
            ..Default::default()
        };
        let nodes = (1..).zip(versions).map(node).collect();
        ClusterStatus::from_proto(v1::ClusterStatusResponse {
            cluster_id: vec![1; 16].into(),
            nodes,
            ..Default::default()
        })
    }

    #[test]
    fn nodes_of_the_first_release_are_named() {
        let error = outdated_nodes(&status(&[(2, 0), (3, 0), (2, 0)])).unwrap();
        assert_eq!(error.kind(), ErrorKind::Conflict);
        assert!(error.to_string().contains("only version 2: n1 (node-1:7600), n3 (node-3:7600); install"), "{error}");
        assert!(outdated_nodes(&status(&[(3, 2), (3, 2)])).is_none());
    }

    #[test]
    fn cluster_version_is_the_highest_reported_or_else_that_of_the_first_release() {
        assert_eq!(status(&[(3, 2), (3, 3)]).cluster_version, 3);
        assert_eq!(status(&[(2, 0), (3, 2)]).cluster_version, 2);
        assert_eq!(status(&[(2, 0), (3, 0)]).cluster_version, 2, "a node of release 0.1.0 relays no version");
        assert_eq!(ClusterStatus::from_proto(v1::ClusterStatusResponse::default()).cluster_version, 0);
    }
}
