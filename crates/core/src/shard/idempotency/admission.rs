//! Decides whether a record may be stored: within its owner's share, and within the quota of its class.

use super::record::{BYTES_PER_LIMIT, Pool, Record};
use crate::command::{Idempotent, RecordClass, ShardCommand};
use crate::reasons;
use crate::shard::Shard;
use crate::shard::keys::shares::{BudgetUse, Owner};

/// Denials may take one of this many parts of what their owner may hold, and so may released permits.
const QUOTA_PARTS: u64 = 4;

impl Shard {
    pub(in crate::shard) fn record_share(&self, pool: Pool, owner: &str) -> BudgetUse {
        self.records.share(pool, owner, self.bound(pool.budget()))
    }

    /// Finds the memory for the follow-up that `idempotent` reserves, and for `record` if it `is_new`. Fails with the
    /// reason of the refusal.
    pub(super) fn admit_record(
        &mut self,
        idempotent: &Idempotent,
        record: &Record,
        is_new: bool,
    ) -> Result<(), &'static str> {
        let options = idempotent.options();
        let is_provisional = options.is_some_and(|options| options.provisional);
        if is_new {
            let limits =
                idempotent.command().and_then(ShardCommand::check).map_or(0, |check| check.limits.len() as u64);
            // The correction of a grant that reserved nothing may use all that is free.
            let owner = options.filter(|options| options.follow_up.is_none()).map(|options| options.owner());
            self.secure_record(record.pool, owner, record.small_bytes() + BYTES_PER_LIMIT * limits, is_provisional)?;
        }
        if crate::planted!(CorrectionNeedsMemory) {
            return Ok(());
        }
        match options.filter(|options| options.reserve.is_some()) {
            Some(options) => {
                self.secure_record(Pool::Handles, Some(options.owner()), record.small_bytes(), is_provisional)
            }
            None => Ok(()),
        }
    }

    /// Finds `bytes` in the share of `owner`, or without an owner, anything that is free.
    pub(super) fn secure_record(
        &mut self,
        pool: Pool,
        owner: Option<&str>,
        bytes: u64,
        is_provisional: bool,
    ) -> Result<(), &'static str> {
        let name = owner.unwrap_or_default();
        let fits = |shard: &Shard| {
            let share = shard.record_share(pool, name);
            if crate::planted!(FollowUpIgnoresShare) && pool == Pool::Handles {
                return share.has_free_space();
            }
            if owner.is_some() { share.admits(bytes) } else { share.has_free_space() }
        };
        if !self.expire_until(pool, fits) {
            self.keys.note_refusal(pool.budget(), Owner::Principal(name.into()));
            return Err(if pool == Pool::Keys { reasons::KEYS_FULL } else { reasons::HANDLES_FULL });
        }
        if is_provisional && !self.secure_quota(pool, name, RecordClass::Denial, bytes) {
            return Err(reasons::DENIALS_FULL);
        }
        Ok(())
    }

    /// Returns whether `owner` may take `bytes` more in `class`.
    pub(super) fn secure_quota(&mut self, pool: Pool, owner: &str, class: RecordClass, bytes: u64) -> bool {
        let fits = |shard: &Shard| {
            shard.records.class_bytes(pool, owner, class) + bytes
                <= shard.record_share(pool, owner).most() / QUOTA_PARTS
        };
        class == RecordClass::Grant || self.expire_until(pool, fits)
    }

    /// Drops expired records of `pool` until `fits` holds. Returns whether it does.
    fn expire_until(&mut self, pool: Pool, fits: impl Fn(&Shard) -> bool) -> bool {
        while !fits(self) {
            if !self.records.drop_oldest(pool, self.stamp()) {
                return false;
            }
        }
        true
    }
}
