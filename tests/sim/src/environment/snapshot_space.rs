//! Denies one group the disk space for its snapshots, while all other writes succeed.
//!
//! A simulated snapshot is so small that it is durable within a tick. A real one can take seconds, or wait for space,
//! and a crash in that time is a case of its own.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use quorate_core::GroupId;
use quorate_node::internals::disk::{Device, Disk, File, Files, Job, Space};

/// The group that has no space for snapshots on any disk, if there is one. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct SnapshotSpace(Arc<Mutex<Option<GroupId>>>);

impl SnapshotSpace {
    /// Makes new snapshots of `group` fail as on a full disk, or ends that if it is `None`.
    pub fn deny(&self, group: Option<GroupId>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = group;
    }

    /// Returns a handle to `disk` that obeys [`deny`](Self::deny).
    pub fn apply_to(&self, disk: Disk) -> Disk {
        Disk::new(LimitedDisk { disk, space: self.clone() })
    }

    fn is_denied(&self, path: &str) -> bool {
        let group = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        group.is_some_and(|group| path == format!("snapshots/g{}.part", group.0))
    }
}

#[derive(Debug)]
struct LimitedDisk {
    disk: Disk,
    space: SnapshotSpace,
}

#[async_trait]
impl Device for LimitedDisk {
    async fn submit(&self, job: Job) -> io::Result<()> {
        let space = self.space.clone();
        let limited = move |files: &dyn Files| {
            job(&LimitedFiles { files, space });
            Ok(())
        };
        self.disk.run(limited).await
    }
}

struct LimitedFiles<'a> {
    files: &'a dyn Files,
    space: SnapshotSpace,
}

impl Files for LimitedFiles<'_> {
    fn create(&self, path: &str) -> io::Result<Box<dyn File>> {
        if self.space.is_denied(path) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "no space left for this snapshot (injected)"));
        }
        self.files.create(path)
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn File>> {
        self.files.open(path)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.files.list(dir)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.files.rename(from, to)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.files.remove(path)
    }

    fn make_dir(&self, dir: &str) -> io::Result<()> {
        self.files.make_dir(dir)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.files.sync_dir(dir)
    }

    fn space(&self) -> io::Result<Space> {
        self.files.space()
    }
}

#[cfg(test)]
mod tests {
    use quorate_node::internals::disk::MemoryDisk;
    use quorate_node::internals::identity::ClusterId;
    use quorate_node::internals::raft::SnapshotMeta;
    use quorate_node::internals::raft::snapshots::SnapshotFiles;

    use super::*;
    use crate::common::runtime::runtime;

    #[test]
    fn only_the_denied_group_cannot_write_a_snapshot() {
        let space = SnapshotSpace::default();
        let disk = space.apply_to(MemoryDisk::new(1).mount().unwrap());
        let can_write = |group: u32| {
            let files = SnapshotFiles::new(disk.clone(), ClusterId(7), GroupId(group));
            runtime(1).block_on(files.create(SnapshotMeta::default(), |to| to.write_all(b"state"))).is_ok()
        };
        space.deny(Some(GroupId(4)));
        assert_eq!([1, 4].map(can_write), [true, false]);
        space.deny(None);
        assert!(can_write(4));
    }
}
