//! Billing: plans, usage records and credits in a shard. Skip this folder unless you work on one of those.
//!
//! - `assignments` is the table of keys with a plan. `member` is one entry, with its `scoped_removals`. `tag_index` and
//!   `plan_codec` index and encode them.
//! - `plans` and `plan_sync` assign keys, and `preview` says what an assignment would do.
//! - `recording` starts a key's usage record, `credits` adds and describes its lots, and `erase` removes the key.
//! - `listing` lists assignments and totals, a page at a time, and `books` each key's lots with its totals.

pub(crate) mod assignments;
pub(crate) mod books;
pub(crate) mod credits;
pub(crate) mod erase;
pub(crate) mod listing;
pub(super) mod member;
pub(super) mod plan_codec;
mod plan_sync;
mod plans;
pub(crate) mod preview;
mod recording;
mod scoped_removals;
mod tag_index;

use super::Shard;

/// Read access to a shard's plans, recorded usage and credits.
#[derive(Clone, Copy, Debug)]
pub struct Billing<'a> {
    pub(in crate::shard) shard: &'a Shard,
}

impl Shard {
    /// Returns read access to the plans, the recorded usage and the credits.
    pub fn billing(&self) -> Billing<'_> {
        Billing { shard: self }
    }
}
