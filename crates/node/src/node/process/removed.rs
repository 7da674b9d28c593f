//! Lets the data directory of a removed node serve a new one, under the setting `expected_members`.
//!
//! A running process cannot tell whether its removal is meant to last, because its settings are older than the removal.
//! So it marks and wipes the directory, and exits. The next process joins only if its own settings list it.
//!
//! The mark is a copy of the member file, so it says nothing about another node's data. It stays until the directory has
//! another member, so an interrupted wipe goes on at the next start, and the node never takes itself for a new one.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use crate::control::CONTROL_DIR;
use crate::disk::ignore_not_found;
use crate::log;
use crate::node::failure::Failure;
use crate::node::member_file::NAME as MEMBER;
use crate::raft::snapshots;

const MARK: &str = "removed";

/// Deletes the data of the removed node in `dir`, and leaves the mark. The caller holds the directory's lock.
pub(super) fn retire(dir: &Path) -> io::Result<()> {
    mark(dir)?;
    wipe(dir)
}

fn mark(dir: &Path) -> io::Result<()> {
    let member = fs::read(dir.join(MEMBER))?;
    let mut mark = File::create(dir.join(MARK))?;
    mark.write_all(&member)?;
    mark.sync_all()?;
    File::open(dir)?.sync_all()
}

/// Wipes `dir` if it is marked, and returns whether it was. The caller holds the directory's lock.
///
/// # Errors
/// Fails if the node was removed and `is_expected` is false, or if the disk fails.
pub(super) fn reuse(dir: &Path, is_expected: bool) -> Result<bool, Failure> {
    let failed = |error: io::Error| format!("cannot reuse the data directory {}: {error}", dir.display());
    let read = |name: &str| ignore_not_found(fs::read(dir.join(name)).map(Some)).map_err(failed);
    let Some(mark) = read(MARK)? else { return Ok(false) };
    if read(MEMBER)?.is_some_and(|member| member != mark) {
        fs::remove_file(dir.join(MARK)).and_then(|()| File::open(dir)?.sync_all()).map_err(failed)?;
        return Ok(false);
    }
    wipe(dir).map_err(failed)?;
    if !is_expected {
        return Err(failure());
    }
    tracing::info!("this node was removed, but expected_members lists it, so it joins under a new ID");
    Ok(true)
}

/// Returns the reason why a node with a marked directory ends.
pub(super) fn failure() -> Failure {
    let why = "this node was removed from the cluster, and has deleted its data; it joins again once it starts with its \
               own address and another member's in expected_members";
    Failure::Removed(why.to_owned())
}

fn wipe(dir: &Path) -> io::Result<()> {
    for name in [log::DIR, snapshots::DIR, CONTROL_DIR] {
        ignore_not_found(fs::remove_dir_all(dir.join(name)))?;
    }
    ignore_not_found(fs::remove_file(dir.join(MEMBER)))?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member_directory() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for name in [log::DIR, snapshots::DIR, CONTROL_DIR] {
            fs::create_dir(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("data"), "data").unwrap();
        }
        fs::write(dir.path().join(MEMBER), "n4").unwrap();
        fs::write(dir.path().join("node.toml"), "").unwrap();
        dir
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> =
            fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn removed_node_stays_out_until_it_is_expected() {
        let dir = member_directory();
        retire(dir.path()).unwrap();
        assert_eq!(names(dir.path()), ["node.toml", MARK]);
        assert!(matches!(reuse(dir.path(), false), Err(Failure::Removed(_))));
        assert_eq!(names(dir.path()), ["node.toml", MARK]);
        assert_eq!([reuse(dir.path(), true), reuse(dir.path(), true)], [Ok(true), Ok(true)], "until it has joined");
        fs::write(dir.path().join(MEMBER), "n6").unwrap();
        assert_eq!(reuse(dir.path(), true), Ok(false));
        assert_eq!(names(dir.path()), [MEMBER, "node.toml"]);
    }

    #[test]
    fn member_is_never_wiped() {
        let dir = member_directory();
        let before = names(dir.path());
        assert_eq!(reuse(dir.path(), true), Ok(false));
        mark(dir.path()).unwrap();
        fs::write(dir.path().join(MEMBER), "n1 of a restored cluster").unwrap();
        assert_eq!(reuse(dir.path(), true), Ok(false));
        assert_eq!(names(dir.path()), before);
    }

    #[test]
    fn interrupted_wipe_goes_on() {
        let dir = member_directory();
        mark(dir.path()).unwrap();
        fs::remove_file(dir.path().join(MEMBER)).unwrap();
        fs::remove_dir_all(dir.path().join(log::DIR)).unwrap();
        assert_eq!(reuse(dir.path(), true), Ok(true));
        assert_eq!(names(dir.path()), ["node.toml", MARK]);
    }
}
