//! Erases keys, as the `Keys` service of a real node does. The fake nodes have no audit log and no hot keys.

use quorate_core::Erase;

use super::Nodes;
use super::overrides::{refused, validate_key};
use super::state::{ClusterState, RING, TABLE};
use crate::admin::Erasure;
use crate::error::Error;

impl Nodes {
    pub(crate) fn erase(&self, key: &str, force: bool) -> Result<Erasure, Error> {
        let mut state = self.lock();
        let erasure = state.erasure(key)?;
        let command = Erase::new(&RING, &TABLE, key).with_force(force);
        state.operate(command.ring_hash(), command.into())?;
        Ok(erasure)
    }

    pub(crate) fn erase_preview(&self, key: &str) -> Result<Erasure, Error> {
        self.lock().erasure(key)
    }
}

impl ClusterState {
    fn erasure(&self, key: &str) -> Result<Erasure, Error> {
        validate_key(key)?;
        let command = Erase::new(&RING, &TABLE, key);
        let shard = &self.fake_shard(command.ring_hash()).expect("every key has a shard").shard;
        Ok(Erasure::from_wire(shard.erasure(self.clock.stamp(), &command).map_err(refused)?.into()))
    }
}
