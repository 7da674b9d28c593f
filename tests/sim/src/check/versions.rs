//! Checker `versions`: no leader proposes a shard entry above the cluster version. A node of the previous release,
//! which the operator may still roll back to, could not read it.

use quorate_core::{GroupId, ShardEntry, ShardVersion};
use quorate_node::internals::log::{Entry, EntryKind};

use super::CheckResult;
use super::observations::Observations;
use crate::common::layout::SHARDS;

/// Returns the newest shard version that any observed control state allows.
pub fn allowed(seen: &Observations) -> ShardVersion {
    ShardVersion::for_cluster(seen.agreed.keys().map(|(.., version)| *version).max().unwrap_or(0))
}

/// Checks an entry of `group`. The control state of the node that proposed it must have been observed since then;
/// otherwise `allowed` may lack a raise that only this node has applied.
pub fn proposed(allowed: ShardVersion, group: GroupId, entry: &Entry) -> CheckResult {
    if allowed == ShardVersion::NEWEST || group == GroupId::CONTROL || entry.kind != EntryKind::Proposal {
        return Ok(());
    }
    // The final checks report an entry that cannot be decoded.
    match ShardEntry::decode(&entry.payload).map(|decoded| decoded.version()) {
        Ok(version) if version > allowed => {
            Err(format!("entry {} of {group} has version {version}, but the cluster allows only {allowed}", entry.id))
        }
        _ => Ok(()),
    }
}

/// Returns whether the observed log of `group` has brought that shard to `version`.
pub fn has_reached(seen: &Observations, group: GroupId, version: ShardVersion) -> bool {
    let newest_first = seen.logs.get(&group).into_iter().flat_map(|log| log.values().rev());
    let proposals = newest_first.filter(|entry| entry.kind == EntryKind::Proposal as u8);
    // A child inherits its version, and may never log an entry that shows it.
    version == ShardVersion::FIRST
        || (group.0 > SHARDS && version <= ShardVersion::V4)
        || proposals.filter_map(|entry| ShardEntry::decode(&entry.payload).ok()).any(|entry| entry.version() >= version)
}

#[cfg(test)]
mod tests {
    use quorate_node::internals::log::EntryId;

    use super::*;
    use crate::check::observations::AppliedEntry;

    fn upgrade() -> Entry {
        let mut bytes = Vec::new();
        ShardEntry::Upgrade(ShardVersion::NEWEST).encode(&mut bytes);
        Entry { id: EntryId::new(1, 5), kind: EntryKind::Proposal, payload: bytes.into() }
    }

    #[test]
    fn upgrade_above_the_cluster_version_is_a_violation() {
        assert!(proposed(ShardVersion::FIRST, GroupId(1), &upgrade()).is_err());
        assert_eq!(proposed(ShardVersion::NEWEST, GroupId(1), &upgrade()), Ok(()));
    }

    #[test]
    fn shard_reaches_a_later_version_only_through_its_log() {
        let (mut seen, group, entry) = (Observations::default(), GroupId(1), upgrade());
        assert!(has_reached(&seen, group, ShardVersion::FIRST) && !has_reached(&seen, group, ShardVersion::NEWEST));
        let applied = AppliedEntry { term: 1, kind: entry.kind as u8, payload: entry.payload, observed_at: 0 };
        seen.logs.insert(group, [(5, applied)].into());
        assert!(has_reached(&seen, group, ShardVersion::NEWEST));
    }
}
