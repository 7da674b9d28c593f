//! Operator calls: create a cluster, inspect it, and manage its nodes, policies, plans, credits and usage.
//!
//! This module wraps the nodes' gRPC services for operators. It finds a responsive node, retries through an election
//! until the deadline, and returns the same error kinds as the rest of this crate.

use std::time::Duration;

use quorate_tls::Tls;

use crate::dispatch::unary::Fake;
use crate::error::Error;
use crate::transport::credentials::Credentials;
use crate::transport::token::Token;
use crate::{address, caps};

mod audit;
mod backup;
mod call;
mod certificates;
mod dials;
mod failures;
mod init;
mod keys;
mod memory;
mod monitoring;
mod nodes;
mod pin;
mod policies;
mod problem;
mod status;
mod tokens;
mod upgrade;

pub use audit::{AuditEntry, AuditQuery};
pub use backup::Backup;
pub use certificates::{CertificateRevocation, RevokedCertificate};
#[cfg(feature = "testing")]
pub(crate) use failures::refused;
pub use init::{CreatedCluster, NewCluster};
pub use keys::{
    CreditChange, CreditLot, Credited, CreditsQuery, ErasedPolicy, Erasure, Expiry, Explanation, ForfeitReport,
    KeyCredits, KeyOverride, KeyReport, KeyUsage, NewOverride, OverrideChange, Page, Plan, PlanChangeResult,
    PlanWarning, RecentDenial, Reported, TimeAdvance, TopKey, TopKeys, TopQuery, Unblocked, UsageQuery,
};
pub use memory::{BudgetStatus, MemoryBudget, MemoryOwner, MemoryPressure, MemoryUse, PolicyMemory, PressureState};
pub use monitoring::{Activity, NodeActivity, NodeDiagnostics, NodeReport, NodeSetting, PolicyActivity, PolicyLabel};
pub use nodes::{NodeRemoval, StartedRemoval};
pub use pin::ClusterPin;
pub use policies::{Applied, ApplyPolicies, Change, ListPolicies, Policies, RemovePolicies};
pub use policies::{PolicyEdit, PolicyRecord, PolicyReports, PolicyRevision};
pub use problem::{NodeProblem, UnreachableCause};
pub use quorate_tls::KeyFingerprint;
pub use status::{
    AuthMode, ClusterStatus, InsecureCaller, MembershipState, NodeStatus, ReplicaStatus, SecurityStatus, ShardStatus,
};
pub use tokens::{CreatedToken, NewToken, TokenInfo};
pub use upgrade::ClusterUpgrade;

/// A client for creating and operating a cluster.
///
/// Each call opens a new connection, because operator calls are rare and the nodes may have changed since the last one.
/// All calls are [pinned to one cluster](ClusterPin), even if the endpoints belong to several.
///
/// ```no_run
/// # async fn f() -> Result<(), quorate_client::Error> {
/// use quorate_client::admin::Admin;
/// let admin = Admin::new(["127.0.0.1:7600"])?;
/// for node in admin.status().await?.nodes {
///     println!("{} {}", node.address, if node.reachable { "up" } else { "down" });
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Admin {
    endpoints: Vec<String>,
    deadline: Duration,
    cluster: ClusterPin,
    credentials: Credentials,
    change_id: Option<String>,
    fake: Fake,
}

impl Admin {
    /// Creates an admin client from endpoints in [`host:port` form](address::endpoints). One responsive endpoint is
    /// enough. If one starts with `https://`, the client uses TLS, and by default trusts the system's CAs.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if an endpoint is malformed.
    pub fn new<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Result<Admin, Error> {
        let endpoints: Vec<String> = endpoints.into_iter().take(caps::ENDPOINTS + 1).map(Into::into).collect();
        let mut admin = Admin::at(address::endpoints(&endpoints)?, Fake::default());
        admin.credentials.is_https = endpoints.iter().any(|list| address::is_https(list));
        Ok(admin)
    }

    /// Creates an admin client whose calls go to `nodes`.
    #[cfg(feature = "testing")]
    pub(crate) fn fake(endpoints: Vec<String>, nodes: impl crate::dispatch::unary::FakeNodes + 'static) -> Admin {
        Admin::at(endpoints, Fake(Some(std::sync::Arc::new(nodes)))).allow_plaintext_token(true)
    }

    fn at(endpoints: Vec<String>, fake: Fake) -> Admin {
        let (cluster, credentials) = Default::default();
        Admin { endpoints, deadline: caps::ADMIN_TIMEOUT, cluster, credentials, change_id: None, fake }
    }

    /// Connects over TLS, like [`ClientBuilder::tls`](crate::ClientBuilder::tls). Each call reads the files again.
    ///
    /// ```no_run
    /// use quorate_client::{Tls, admin::Admin};
    /// let tls = Tls::from_ca_file("certs/ca.crt")?.with_identity_files("certs/admin.crt", "certs/admin.key")?;
    /// let admin = Admin::new(["a.internal:7600"])?.tls(tls);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn tls(mut self, tls: Tls) -> Self {
        self.credentials.tls = Some(tls);
        self
    }

    /// Authenticates with a bearer token. Without TLS, calls then fail with
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid).
    pub fn token(mut self, token: impl Into<Token>) -> Self {
        self.credentials.token = Some(token.into());
        self
    }

    /// Sets whether the token may be sent without TLS, for example to a proxy on the same host. The default is false.
    pub fn allow_plaintext_token(mut self, allow: bool) -> Self {
        self.credentials.allows_plaintext_token = allow;
        self
    }

    /// Shares the given pin, so that this client talks to the same cluster as the pin's other users.
    pub fn within(mut self, cluster: &ClusterPin) -> Self {
        self.cluster = cluster.clone();
        self
    }

    /// Names the changes of plans and overrides, for a caller that resends them itself. `id` must be visible ASCII.
    #[doc(hidden)]
    #[must_use]
    pub fn change_id(mut self, id: impl Into<String>) -> Self {
        self.change_id = Some(id.into());
        self
    }

    /// Sets the time limit for each call. The default is 10 s and the maximum is one hour.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline.min(caps::DEADLINE_MAX);
        self
    }
}
