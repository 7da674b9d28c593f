//! The operator calls that raise the cluster version.

use quorate_proto::{rpc, v1};

use super::Admin;
use super::call::Idempotency;
use crate::error::Error;
#[cfg(doc)]
use crate::error::ErrorKind;

/// The result of [`Admin::cluster_upgrade`], or the plan from [`Admin::cluster_upgrade_plan`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterUpgrade {
    /// The cluster version before the upgrade.
    pub previous_version: u32,
    /// The cluster version after the upgrade. Equals `previous_version` if there is nothing to do.
    pub version: u32,
    /// The names of the policies that record usage, and get the default `final_after` or `keep_usage`.
    pub completed_policies: Vec<String>,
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
        let v1::ClusterUpgradeResponse { previous_version, version, completed_policies } =
            self.call(idempotency, request, rpc::versions::CLUSTER_UPGRADE).await?;
        Ok(ClusterUpgrade { previous_version, version, completed_policies })
    }
}
