//! Reads and advances the time of shards.
//!
//! Invariant: only a shard's time decides what has expired. It differs from the cluster clock for long after a step of
//! that clock, and a node that has just started knows neither.

use quorate_core::{Micros, Stamp, TimeLag};
use quorate_proto::v1::idempotency_record::Retention;
use quorate_proto::v1::record_options::Class;
use quorate_proto::v1::{self, ErrorCode, keys_call};
use tonic::Status;

use super::errors::mismatch;
use super::{Repeat, Served, ServiceCall, ShardLeader, UNCONFIRMED};
use crate::auth::Action;
use crate::caps;
use crate::clock::lag;
use crate::services::ingress::error;
use crate::services::node_command::{range_from_wire, range_to_wire};

impl ServiceCall {
    /// Returns the time of the shard that owns `hash`.
    pub(crate) async fn shard_time(&self, hash: u64) -> Result<Stamp, Status> {
        Ok(Stamp(self.ask_time(hash, false).await?.time.ok_or_else(mismatch)?.stamp_us))
    }

    /// Makes every shard that is behind jump to the cluster clock.
    pub(crate) async fn advance_time(self, request: v1::AdvanceTimeRequest) -> Result<v1::AdvanceTimeResponse, Status> {
        self.confirm_caller().await?;
        // Shards whose times differ cannot decide a check together, so none jumps unless all can be reached.
        let planned = self.ask_all_times(false).await?;
        if !request.dry_run && planned.shards > 0 {
            let advanced = self.ask_all_times(true).await;
            let mut detail = format!("by up to {}", lag::rounded(Micros(planned.longest_us as i64)));
            if advanced.is_err() {
                detail = format!("{detail}; {UNCONFIRMED}");
            }
            self.access.audit(Action::ClusterAdvanceTime, &self.state.name, &[], &detail);
            advanced?;
        }
        Ok(planned)
    }

    /// Walks the ring by the ranges that the leaders report, so that a split cannot hide a shard.
    async fn ask_all_times(&self, advance: bool) -> Result<v1::AdvanceTimeResponse, Status> {
        let mut response = v1::AdvanceTimeResponse::default();
        let mut next = Some(0);
        while let Some(hash) = next {
            let reply = self.ask_time(hash, advance).await?;
            let behind_us = reply.time.ok_or_else(mismatch)?.behind_us;
            if behind_us > caps::CLOCK_STEP_THRESHOLD.0.unsigned_abs() {
                response.shards += 1;
                response.longest_us = response.longest_us.max(behind_us);
            }
            next = range_from_wire(reply.current_range).end_inclusive.checked_add(1);
        }
        Ok(response)
    }

    async fn ask_time(&self, hash: u64, advance: bool) -> Result<v1::KeysReply, Status> {
        let call = Some(keys_call::Call::Time(v1::TimeRequest { advance }));
        Box::pin(self.ask_leader(hash, v1::KeysCall { call, ..Default::default() }, Repeat::Allowed)).await.reply
    }
}

impl ShardLeader<'_> {
    /// Returns the shard's present time.
    pub(crate) fn time(&self) -> Served<TimeLag> {
        let time = self.handle.sequencer.time();
        time.ok_or_else(|| error(ErrorCode::Unavailable, "this node has just stopped leading the shard"))
    }

    /// Answers `request`. A jump is committed before the reply.
    pub(super) async fn serve_time(&self, request: v1::TimeRequest) -> Served {
        let TimeLag { stamp, behind, .. } = self.time()?;
        if request.advance && behind > caps::CLOCK_STEP_THRESHOLD {
            self.handle.sequencer.end_lag();
            self.tick().await?;
        }
        Ok(v1::KeysReply {
            time: Some(v1::ShardTime { stamp_us: stamp.0, behind_us: behind.0.unsigned_abs() }),
            current_range: Some(self.read(|view| Ok(range_to_wire(view.shard.arc())))?),
            ..Default::default()
        })
    }

    /// Converts the end of the record of `command` to the shard's time, if its sender has taken it from the cluster clock.
    pub(super) fn convert_end(&self, command: &mut v1::NodeCommand) -> Served<()> {
        if let Some(options) = &command.options
            && options.ends_by_cluster_clock
            && let Some(record) = &mut command.record
            && let Some(Retention::KeyUntilUs(until) | Retention::HandleUntilUs(until)) = &mut record.retention
        {
            *until =
                end_in_shard_time(options.class(), Stamp(*until), self.forwarder.cluster.now(), self.time()?.stamp).0;
        }
        Ok(())
    }
}

/// Converts the `end` of a record from the cluster clock to the time of a shard.
fn end_in_shard_time(class: Class, end: Stamp, cluster_time: Stamp, shard_time: Stamp) -> Stamp {
    match class {
        // If the sender's clock were behind, a repeat would miss its stored answer. A release needs no fixed end,
        // because it is harmless after its record has expired.
        Class::Release => shard_time.saturating_add(caps::RELEASE_RECORD_TTL),
        _ => Stamp(end.0.saturating_add(shard_time.0 - cluster_time.0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_of_a_release_lasts_ten_minutes_whatever_its_senders_clock_says() {
        let minute = |minutes: i64| Stamp(minutes * 60_000_000);
        let convert = |class, end| end_in_shard_time(class, minute(end), minute(100), minute(80));
        assert_eq!([50, 110, 170].map(|end| convert(Class::Release, end)), [minute(90); 3]);
        assert_eq!([50, 110, 170].map(|end| convert(Class::Grant, end)), [30, 90, 150].map(minute));
    }
}
