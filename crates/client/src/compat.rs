//! Names from release 0.1.0, kept so that code written against it still compiles.

#[doc(hidden)]
#[deprecated(note = "renamed to `Micros`")]
pub use quorate_core::Micros as Span;
use quorate_proto::v1;

use crate::admin::ClusterStatus;
use crate::builder::ClientBuilder;
#[doc(hidden)]
#[deprecated(note = "renamed to `InFlightGuard`")]
pub use crate::local::in_flight::InFlightGuard as Place;
#[doc(hidden)]
#[deprecated(note = "renamed to `InFlightLimit`")]
pub use crate::local::in_flight::InFlightLimit as Ceiling;
#[doc(hidden)]
#[deprecated(note = "renamed to `CheckSpec`")]
pub use crate::types::check_spec::CheckSpec as Question;

impl ClientBuilder {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `identify_as_node`")]
    pub fn of_node(self) -> Self {
        self.identify_as_node()
    }
}

impl ClusterStatus {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `from_proto`")]
    pub fn of(status: v1::ClusterStatusResponse) -> Self {
        Self::from_proto(status)
    }
}

#[cfg(feature = "testing")]
impl crate::testing::nodes::Nodes {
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

#[cfg(feature = "testing")]
impl crate::testing::topology_view::TopologyView {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `apply`")]
    pub fn hear(&mut self, report: v1::TopologyUpdate) -> Result<(), String> {
        self.apply(report)
    }
}
