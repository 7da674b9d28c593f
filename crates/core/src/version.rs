//! The shard version, which decides which entries and commands are valid.

use std::fmt;

/// The version of a shard: the commands that it accepts, and the formats in which it is stored. It is replicated state,
/// is numbered like the cluster version, and follows that version through [`ShardEntry::Upgrade`](crate::ShardEntry::Upgrade).
///
/// ```
/// use quorate_core::{HashRange, Shard, ShardId, ShardVersion};
/// assert_eq!(Shard::new(ShardId(1), HashRange::WHOLE).version(), ShardVersion::FIRST);
/// assert_eq!(ShardVersion::for_cluster(3).get(), 3);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardVersion(u32);

impl ShardVersion {
    /// The version of release 0.1.0, at which every shard starts.
    pub const FIRST: ShardVersion = ShardVersion(2);
    /// The first version with policy options, the escrow, overrides, adjustments and idempotency keys.
    pub const ESCROW: ShardVersion = ShardVersion(3);
    /// The first version in which owners get [shares](crate::MemoryShare) of the memory, corrections have reserved
    /// space, the escrow opens per policy, and a shard can split.
    pub const SHARES: ShardVersion = ShardVersion(4);
    /// The first version in which a key keeps its forfeited fraction when its window changes.
    pub const KEY_FORFEITS: ShardVersion = ShardVersion(5);
    /// The first version with request IDs, compact records, a quota for denials, and bounds that follow use.
    pub const REQUEST_IDS: ShardVersion = ShardVersion(5);
    /// The first version with scheduled changes of plans, closing windows, and totals that follow their charges.
    pub const SUBSCRIPTIONS: ShardVersion = ShardVersion(5);
    /// The first version with floors, fixed parts of reservations, and blocks on request.
    pub const FLOORS: ShardVersion = ShardVersion(5);
    /// The first version that logs by how much its time is behind the cluster clock.
    pub const TIME_LAG: ShardVersion = ShardVersion(6);
    /// The first version in which the removal of an assignment carries the patterns of its principal.
    pub const SCOPED_REMOVALS: ShardVersion = ShardVersion(6);
    /// The first version in which the cut of a bound evicts keys of unenforced policies.
    pub(crate) const EVICTING_CUTS: ShardVersion = ShardVersion(6);
    /// The first version in which a follow-up lasts as long as its grant's answer, and records what stays charged.
    pub(crate) const ENDED_GRANTS: ShardVersion = ShardVersion(6);
    /// The first version with credits, `keep_usage`, and the lifting of blocks.
    pub const CREDITS: ShardVersion = ShardVersion(6);
    /// The first version that syncs subscriptions and erases keys.
    pub const SYNC: ShardVersion = ShardVersion(6);
    /// The first version whose denials state a block, a floor or open reservations as their reason.
    pub(crate) const DENIAL_REASONS: ShardVersion = ShardVersion(6);
    /// The first version whose budgets of bytes grow beyond 256 MiB. An older node would cut them, or ask for a split.
    pub(crate) const LARGE_BUDGETS: ShardVersion = ShardVersion(6);
    /// The first version in which a new anchor of a plan or policy voids no charge of a key that has its own.
    pub(crate) const ANCHORED_REFUNDS: ShardVersion = ShardVersion(6);
    /// The first version in which a key's boundary of void charges survives overrides, plans and adjustments.
    pub(crate) const KEPT_BOUNDARIES: ShardVersion = ShardVersion(6);
    /// The first version in which the sweep after a split takes longer in a large shard, instead of going faster.
    pub(crate) const PACED_SPLITS: ShardVersion = ShardVersion(6);
    /// The first version in which a rollback differs from a refund.
    pub const ROLLBACKS: ShardVersion = ShardVersion(7);
    /// The first version in which the record of a request ID knows the attempts that hold its grant.
    pub const HOLDERS: ShardVersion = ShardVersion(7);
    /// The first version with partial voids, 1,024 live lots, and wallets that know the order of their charges.
    pub const PARTIAL_VOIDS: ShardVersion = ShardVersion(7);
    /// The first version in which a negative adjustment states what it gave back.
    pub(crate) const STATED_RETURNS: ShardVersion = ShardVersion(7);
    /// The first version in which totals that only `keep_usage` keeps give way to a key's next one.
    pub(crate) const YIELDING_TOTALS: ShardVersion = ShardVersion(7);
    /// The first version that bounds the sweep by its work, and sums the digests of a bucket's reservations.
    pub const BOUNDED_STEPS: ShardVersion = ShardVersion(7);
    /// The first version in which a key's boundary of void charges outlasts those from before its policy's capacity was lowered.
    pub(crate) const LOWERED_CAPACITIES: ShardVersion = ShardVersion(7);
    /// The first version in which a key with its policy's anchor keeps its refunds when its plan starts or stops naming the policy.
    pub(crate) const EQUAL_ANCHORS: ShardVersion = ShardVersion(8);
    /// The newest version that this build supports.
    pub const NEWEST: ShardVersion = ShardVersion(8);

    /// Returns the newest version that this build may give a shard in a cluster at `cluster_version`.
    pub fn for_cluster(cluster_version: u32) -> ShardVersion {
        ShardVersion(cluster_version.clamp(Self::FIRST.0, Self::NEWEST.0))
    }

    /// Returns the version with this number if it is supported and above [`FIRST`](Self::FIRST), which is never stored.
    pub(crate) fn from_stored(number: u64) -> Option<ShardVersion> {
        let version = ShardVersion(u32::try_from(number).ok()?);
        (Self::FIRST < version && version <= Self::NEWEST).then_some(version)
    }

    /// Returns the version's number.
    pub const fn get(self) -> u32 {
        self.0
    }
}

impl fmt::Display for ShardVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
