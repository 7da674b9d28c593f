//! The jump of the shards' time to a clock that was stepped forward.

use std::time::Duration;

use quorate_proto::{rpc, v1};

use crate::admin::Admin;
use crate::admin::call::Idempotency;
use crate::error::Error;

/// The result of [`Admin::advance_time`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TimeAdvance {
    /// The number of shards that were behind the cluster clock.
    pub shards: u32,
    /// The longest of their jumps.
    pub longest: Duration,
}

impl Admin {
    /// Makes the time of every shard that is catching up with a stepped clock jump to that clock. Whatever would expire
    /// in between, such as request IDs and reservations, does so at once.
    ///
    /// # Errors
    /// Fails if a shard has no leader. Some shards may then have jumped, so repeat the call.
    pub async fn advance_time(&self) -> Result<TimeAdvance, Error> {
        self.call_advance_time(Idempotency::Idempotent, false).await
    }

    /// Returns what [`advance_time`](Self::advance_time) would do.
    ///
    /// # Errors
    /// Fails if a shard has no leader.
    pub async fn advance_time_plan(&self) -> Result<TimeAdvance, Error> {
        self.call_advance_time(Idempotency::ReadOnly, true).await
    }

    async fn call_advance_time(&self, kind: Idempotency, dry_run: bool) -> Result<TimeAdvance, Error> {
        let request = v1::AdvanceTimeRequest { dry_run };
        let response = self.call(kind, request, rpc::keys::ADVANCE_TIME).await?;
        Ok(TimeAdvance { shards: response.shards, longest: Duration::from_micros(response.longest_us) })
    }
}
