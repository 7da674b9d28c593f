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
    /// The version at which every shard starts.
    pub const FIRST: ShardVersion = ShardVersion(2);
    /// The formats with policy options, the escrow, overrides, adjustments and idempotency keys.
    pub const V3: ShardVersion = ShardVersion(3);
    /// The formats with plans, recorded usage, anchors, owners of records, and splits.
    pub const V4: ShardVersion = ShardVersion(4);
    /// The formats with request IDs, floors, blocks on request, resizes, and scheduled changes of plans.
    pub const V5: ShardVersion = ShardVersion(5);
    /// The formats with credits, syncs, erasures, and the lag of the time.
    pub const V6: ShardVersion = ShardVersion(6);
    /// The formats with rollbacks, the holders of grants, and partial voids.
    pub const V7: ShardVersion = ShardVersion(7);
    /// The same formats as [`V7`](Self::V7), under other [rules](Self::rules).
    pub const V8: ShardVersion = ShardVersion(8);
    /// The formats with periods that outlast a plan, overrides that belong to one, and forced resets.
    pub const V9: ShardVersion = ShardVersion(9);
    /// The oldest version at which a node serves. It only replays the entries of earlier ones.
    pub const SERVING: ShardVersion = ShardVersion(8);
    /// The newest version that this build supports.
    pub const NEWEST: ShardVersion = ShardVersion(9);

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
