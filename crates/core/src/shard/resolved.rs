//! The limits of a command after their policies have been looked up.

use smallvec::SmallVec;

use crate::table::Key;
use crate::units::{Cost, Micros};

/// One limit of a check, with its policy looked up and duplicates merged.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResolvedLimit {
    /// The index of the limit's policy in the installed set.
    pub(super) policy_index: usize,
    pub(super) key: Key,
    pub(super) cost: Cost,
    /// The caller-supplied limit.
    pub(super) caller_limit: Option<u64>,
    /// The caller-supplied window.
    pub(super) caller_window: Option<Micros>,
    /// The table hash that identifies the key's assignment, if it has one that can affect this policy.
    pub(super) assigned: Option<u64>,
}

impl ResolvedLimit {
    #[inline]
    pub(super) fn new(policy_index: usize, key: Key, cost: Cost) -> Self {
        ResolvedLimit { policy_index, key, cost, caller_limit: None, caller_window: None, assigned: None }
    }
}

pub(super) type ResolvedLimits = SmallVec<[ResolvedLimit; 2]>;
