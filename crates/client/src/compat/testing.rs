//! The released methods of the fake cluster.

use quorate_core::{Policy, PolicyDef, PolicySet, PolicySpec};
use quorate_proto::v1;

use crate::error::Error;
use crate::testing::nodes::Nodes;
use crate::testing::topology_view::TopologyView;
use crate::testing::{FakeCluster, FakeClusterBuilder};

/// Converts a policy. Fails for an option that the conversion would drop because it does not suit the algorithm.
fn validated(spec: PolicySpec) -> Result<PolicyDef, String> {
    spec.validate().map_err(|problem| format!("policy {:?}: {problem}", spec.name))?;
    Ok(spec.into())
}

impl FakeClusterBuilder {
    #[doc(hidden)]
    #[deprecated(note = "use `policy_defs`")]
    pub fn policies(self, policies: impl IntoIterator<Item = Policy>) -> Self {
        self.policy_defs(policies.into_iter().map(PolicyDef::from))
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policy_defs`")]
    pub fn specs(self, policies: impl IntoIterator<Item = PolicySpec>) -> Self {
        self.add(policies.into_iter().map(validated).collect())
    }
}

impl FakeCluster {
    #[doc(hidden)]
    #[deprecated(note = "use `apply_defs`")]
    pub fn apply(&self, policies: impl IntoIterator<Item = Policy>) -> Result<(), Error> {
        self.apply_defs(policies.into_iter().map(PolicyDef::from))
    }

    #[doc(hidden)]
    #[deprecated(note = "use `apply_defs`")]
    pub fn apply_specs(&self, policies: impl IntoIterator<Item = PolicySpec>) -> Result<(), Error> {
        self.apply_defs(policies.into_iter().map(validated).collect::<Result<Vec<_>, _>>().map_err(Error::invalid)?)
    }
}

impl Nodes {
    #[doc(hidden)]
    #[deprecated(note = "use `apply_defs`")]
    pub fn apply(&self, policies: Vec<Policy>) {
        self.apply_defs(policies.into_iter().map(PolicyDef::from).collect());
    }

    #[doc(hidden)]
    #[deprecated(note = "use `apply_defs`")]
    pub fn apply_specs(&self, policies: Vec<PolicySpec>) {
        self.apply_defs(policies.into_iter().map(PolicyDef::from).collect());
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policy_defs`")]
    pub fn policies(&self) -> Vec<Policy> {
        self.policy_defs().stored().policies.clone()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policy_defs`")]
    pub fn specs(&self) -> Vec<PolicySpec> {
        self.policy_defs().stored().specs().collect()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `peek`")]
    pub fn look(&self, policy: &str, key: &str) -> Option<quorate_core::Decision> {
        self.peek(policy, key)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `stall_connections`")]
    pub fn set_deaf(&self, node: u64) {
        self.stall_connections(node);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `advance_sessions`")]
    pub fn outrun_sessions(&self, shard: u32) {
        self.advance_sessions(shard);
    }
}

impl TopologyView {
    #[doc(hidden)]
    #[deprecated(note = "use `policy_defs`")]
    pub fn policies(&self) -> PolicySet {
        PolicySet::clone(self.policy_defs().stored())
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `apply`")]
    pub fn hear(&mut self, report: v1::TopologyUpdate) -> Result<(), String> {
        self.apply(report)
    }
}
