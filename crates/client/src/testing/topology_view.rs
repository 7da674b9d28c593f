//! Exposes the client's handling of topology updates without a client, so that tests can feed it updates that no real
//! node would send.

use std::sync::Arc;

use quorate_core::{PolicyDefs, ShardId};
use quorate_proto::v1;
use tokio::sync::mpsc;

use crate::queue::Queue;
use crate::queue::routes::Routes;
use crate::types::topology::Topology;

/// The client's view of the cluster after a series of topology updates.
#[derive(Default)]
pub struct TopologyView(Option<Arc<Routes>>);

impl TopologyView {
    /// Applies a topology update.
    ///
    /// # Errors
    /// Returns the reason if the update is invalid. The view is then unchanged.
    pub fn apply(&mut self, report: v1::TopologyUpdate) -> Result<(), String> {
        let queue = |shard| Arc::new(Queue::new(shard, mpsc::unbounded_channel().0));
        self.0 = Some(Routes::updated(self.0.as_ref(), report, queue).map_err(|problem| problem.to_string())?);
        Ok(())
    }

    /// Returns the current topology.
    pub fn topology(&self) -> Topology {
        self.0.as_ref().map(|routes| Topology::clone(&routes.topology)).unwrap_or_default()
    }

    /// Returns the current policies.
    pub fn policy_defs(&self) -> PolicyDefs {
        self.0.as_ref().map(|routes| routes.policies.set.clone()).unwrap_or_default()
    }

    /// Returns the shard whose queue would receive the checks of `key`.
    pub fn queue_of(&self, key: &str) -> Option<ShardId> {
        let routes = self.0.as_ref()?;
        routes.queue(routes.shard_of(key.as_bytes())).map(|queue| queue.shard)
    }
}
