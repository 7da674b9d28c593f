//! Keeps a stream open to every replica of the shards in use, so that a failover needs no new connection.
//!
//! A whole fleet would otherwise dial the new leader at once. These streams open after a random delay, so they add nothing
//! to a fleet's start or to a node's restart, and a short-lived client never has them.

use tokio::time::Instant;

use super::Engine;
use super::sender::ShardSender;
use crate::caps;

impl Engine {
    /// Dials the replicas that have no stream if that is due, and otherwise sets the time for it.
    pub(super) fn open_standby_streams(&mut self, now: Instant) {
        let replicas = || self.senders.values().flat_map(ShardSender::replicas_in_use);
        if self.standby_at.take_if(|at| *at <= now).is_some() && self.closing.is_none() {
            replicas().for_each(|node| drop(self.connections.reach(*node, now)));
        }
        if self.standby_at.is_none() && replicas().any(|node| !self.connections.is_up(*node)) {
            self.standby_at = Some(now + self.jitter.within(caps::STANDBY_DELAY));
        }
    }
}
