//! Reads revisions and syncs subscriptions, as the `Plans` service of a real node does.

use quorate_core::{Assign, PlanSync, Revision};
use quorate_proto::convert::preview_to_wire;

use super::Nodes;
use super::overrides::{refused, validate_key};
use super::state::{RING, TABLE};
use crate::admin::PlanChangeResult;
use crate::error::Error;

impl Nodes {
    pub(crate) fn plan_revision(&self, text: &str) -> Result<Revision, Error> {
        validate_key(text)?;
        let command = Assign::read_revision(&RING, &TABLE, text);
        let answer = self.lock().operate(command.ring_hash(), command.into())?;
        Ok(answer.and_then(|answer| answer.revision()).expect("a reading that is not refused has a revision"))
    }

    pub(crate) fn sync_plan(&self, text: &str, sync: PlanSync) -> Result<PlanChangeResult, Error> {
        validate_key(text)?;
        let command = Assign::sync(&RING, &TABLE, text, sync).with_top_up(true);
        let mut state = self.lock();
        let shard = &state.fake_shard(command.ring_hash()).expect("every key has a shard").shard;
        let (result, _) = preview_to_wire(shard, state.clock.stamp(), &command).map_err(refused)?;
        // Even a sync that changes nothing makes a new revision. The shard refuses a stale one.
        state.operate(command.ring_hash(), command.into())?;
        PlanChangeResult::from_wire(result)
    }
}
