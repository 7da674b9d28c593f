//! Checker `log matching`: all replicas apply the same entry at each index. A snapshot records the voters of the last
//! membership entry that it covers.

use quorate_core::GroupId;
use quorate_node::internals::disk::MemoryDisk;
use quorate_node::internals::identity::ClusterId;
use quorate_node::internals::log::EntryKind;
use quorate_node::internals::raft::SnapshotMeta;
use quorate_node::internals::raft::snapshots::SnapshotFiles;

use super::CheckResult;
use super::observations::{AppliedEntry, Observations};
use crate::common::layout::MachineId;
use crate::common::runtime::runtime;

/// Checks an entry that `machine` applied. Returns whether this is the first observation of that index.
pub fn applied(
    seen: &mut Observations,
    machine: MachineId,
    group: GroupId,
    index: u64,
    entry: AppliedEntry,
) -> Result<bool, String> {
    let log = seen.logs.entry(group).or_default();
    let Some(first) = log.get(&index) else {
        log.insert(index, entry);
        return Ok(true);
    };
    if first.same(&entry) {
        return Ok(false);
    }
    Err(format!(
        "machine {machine} applied a different entry at index {index} of {group}: it has term {}, and the one applied earlier has term {}",
        entry.term, first.term
    ))
}

/// Checks the voters in each group's newest snapshot on `disk`. Unreadable snapshots are left to
/// [`corruption`](super::corruption).
pub fn snapshots(seen: &Observations, disk: &MemoryDisk, cluster: ClusterId) -> CheckResult {
    let copy = disk.fork(0);
    runtime(0).block_on(async {
        let disk = copy.mount().map_err(|error| error.to_string())?;
        for group in seen.logs.keys() {
            if let Ok(Some(newest)) = SnapshotFiles::new(disk.clone(), cluster, *group).latest().await {
                names_voters(seen, *group, newest.meta())?;
            }
        }
        Ok(())
    })
}

fn names_voters(seen: &Observations, group: GroupId, meta: &SnapshotMeta) -> CheckResult {
    let Some((log, upto)) = seen.logs.get(&group).zip(meta.last_log_id) else { return Ok(()) };
    let changes = log.range(..=upto.index()).rfind(|(_, entry)| entry.kind == EntryKind::Membership as u8);
    let (last, named) = (changes.map(|(index, _)| *index), meta.last_membership.log_id().map(|id| id.index()));
    // The snapshot's membership may be newer, because the observer may not have seen its last entries yet.
    if named >= last {
        return Ok(());
    }
    Err(format!(
        "the snapshot of {group} up to {} has the voters of entry {named:?}, but must have those of entry {last:?}",
        upto.index()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_entry_at_same_index_is_a_violation() {
        let mut seen = Observations::default();
        let entry = |term, byte: u8| AppliedEntry { term, kind: 1, payload: vec![byte].into(), observed_at: 0 };
        assert_eq!(applied(&mut seen, 0, GroupId(1), 7, entry(2, 1)), Ok(true));
        assert_eq!(applied(&mut seen, 1, GroupId(1), 7, entry(2, 1)), Ok(false));
        assert!(applied(&mut seen, 2, GroupId(1), 7, entry(2, 2)).is_err());
        assert!(applied(&mut seen, 2, GroupId(1), 7, entry(3, 1)).is_err());
    }
}
