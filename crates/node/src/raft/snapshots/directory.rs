//! Operations on the snapshot directory as a whole, across all groups.

use std::collections::BTreeSet;
use std::io;

use quorate_core::GroupId;

use crate::caps;
use crate::disk::{Disk, Files, ignore_not_found};

/// The directory that holds the snapshots of all groups.
pub(crate) const DIR: &str = "snapshots";

/// Returns the groups that have snapshot files.
pub(crate) async fn groups(disk: &Disk) -> io::Result<BTreeSet<GroupId>> {
    let group = |name: &String| {
        let (group, _) = name.strip_suffix(".snap")?.strip_prefix('g')?.split_once('-')?;
        group.parse().ok().map(GroupId)
    };
    disk.run(move |files| Ok(ignore_not_found(files.list(DIR))?.iter().filter_map(group).collect())).await
}

/// Removes the temporary files of snapshots that an earlier process did not finish. On a full disk they could keep the
/// node from starting.
pub(crate) fn clear_unfinished(files: &dyn Files) -> io::Result<()> {
    let names = ignore_not_found(files.list(DIR))?;
    names.iter().filter(|name| name.ends_with(".part")).try_for_each(|name| files.remove(&format!("{DIR}/{name}")))
}

/// Returns the bytes that snapshots occupy only temporarily: a group that already has the maximum number of snapshots
/// deletes an old one for each new one.
pub(crate) fn transient_bytes(files: &dyn Files) -> io::Result<u64> {
    let names = ignore_not_found(files.list(DIR))?;
    let mut bytes = 0;
    // The names sort by group, then from oldest to newest, with the temporary file last.
    for of_group in names.chunk_by(|one, next| group_part(one) == group_part(next)) {
        let whole = of_group.iter().filter(|name| name.ends_with(".snap")).count();
        let Some(beyond) = whole.checked_sub(caps::SNAPSHOTS_KEPT) else { continue };
        for name in of_group[..beyond].iter().chain(&of_group[whole..]) {
            bytes += ignore_not_found(files.open(&format!("{DIR}/{name}")).and_then(|file| file.len()))?;
        }
    }
    Ok(bytes)
}

/// Returns the prefix of a file name that identifies its group.
fn group_part(name: &str) -> &str {
    name.split(['-', '.']).next().unwrap_or_default()
}
