//! Method names from release 0.1.0 in `services` and `transport`, kept so that existing code compiles.

#![allow(deprecated, reason = "released signatures pass the IDs and names of the policies as a `PolicySet`")]

use std::net::IpAddr;

use quorate_core::{PolicySet, PolicyVersion, ShardId};
use quorate_proto::v1;
use tokio::sync::mpsc;
use tonic::Status;

use crate::sequencer::Reply;
use crate::services::ingress::{Ingress, ShardHandle};
use crate::services::registry::ShardRegistry;
use crate::services::reports::Reports;
use crate::services::topology::{Subscribers, TopologySnapshot};
use crate::transport::JoinError;

impl Ingress {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `add_shard`")]
    pub fn add_door(&self, door: ShardHandle) {
        self.add_shard(door);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `remove_shard`")]
    pub fn remove_door(&self, shard: ShardId) {
        self.remove_shard(shard);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `submit`")]
    pub fn take_in(
        &self,
        frame: &v1::Frame,
        from: Option<IpAddr>,
        to: &mpsc::UnboundedSender<Reply>,
    ) -> Result<(), v1::Error> {
        self.submit(frame, from, to)
    }
}

impl ShardRegistry {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `set_total_clients`")]
    pub fn hear_of_clients(&self, all: u64) {
        self.set_total_clients(all);
    }
}

impl Reports {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `record`")]
    pub fn take(&self, report: &v1::FalsePositiveReport, in_force: &PolicySet) -> Result<(), Status> {
        self.record(report, in_force)
    }
}

impl TopologySnapshot {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `client_policy_version`")]
    pub fn known_to(&self, client: &v1::WatchTopologyRequest) -> Option<PolicyVersion> {
        self.client_policy_version(client)
    }
}

impl Subscribers {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `note_total_received`")]
    pub fn hear_of_all(&self) {
        self.note_total_received();
    }
}

impl JoinError {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `from_status`")]
    pub fn told_by(address: &str, status: &Status) -> JoinError {
        Self::from_status(address, status)
    }
}
