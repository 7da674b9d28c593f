//! A directory of backups that are named by their time, for `snapshot save --keep`.
//!
//! A node that loses its data can form a new, empty cluster at the same address. So only a backup's header shows whether
//! a later backup replaces it.

use std::fs::{self, File};
use std::io::BufReader;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use jiff::civil::DateTime;
use quorate_backup::Reader;

use crate::exit::Failure;

/// The name of a backup, in the notation of `strftime`. Names sort by their time.
const NAME: &str = "quorate-%Y%m%dT%H%M%SZ.backup";

/// Returns the path in `directory` for a backup that is taken at `time`.
pub(crate) fn path_at(directory: &Path, time: Timestamp) -> PathBuf {
    directory.join(time.strftime(NAME).to_string())
}

/// The result of [`prune`]. All lists are oldest first.
pub(crate) struct Pruned {
    pub(crate) deleted: Vec<PathBuf>,
    /// The backups that were kept because they are of another cluster.
    pub(crate) foreign: Vec<PathBuf>,
    /// The files that were kept because their cluster is unknown.
    pub(crate) unreadable: Vec<PathBuf>,
}

fn cluster_of(backup: &Path) -> Option<[u8; 16]> {
    Some(Reader::open(BufReader::new(File::open(backup).ok()?)).ok()?.head().cluster_id)
}

/// Deletes the oldest backups in `directory` that are of the same cluster as `new`, until `keep` remain. `new` always
/// remains, even if the clock has gone back. Only regular files with the names of [`path_at`] count as backups.
pub(crate) fn prune(directory: &Path, new: &Path, keep: usize) -> Result<Pruned, Failure> {
    let failed = |path: &Path, error| {
        Failure::failed(format!("the backup is saved, but older ones remain: {}: {error}", path.display()))
    };
    let is_backup = |name: &str| DateTime::strptime(NAME, name).is_ok_and(|it| it.strftime(NAME).to_string() == name);
    let mut older = Vec::new();
    for entry in fs::read_dir(directory).map_err(|error| failed(directory, error))? {
        let entry = entry.map_err(|error| failed(directory, error))?;
        let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
        if is_file && entry.file_name().to_str().is_some_and(is_backup) && entry.path() != new {
            older.push(entry.path());
        }
    }
    older.sort();
    let cluster = cluster_of(new);
    let unreadable = older.extract_if(.., |path| cluster_of(path).is_none()).collect();
    let foreign = older.extract_if(.., |path| cluster.is_none() || cluster_of(path) != cluster).collect();
    older.truncate((older.len() + 1).saturating_sub(keep));
    for path in &older {
        fs::remove_file(path).map_err(|error| failed(path, error))?;
    }
    Ok(Pruned { deleted: older, foreign, unreadable })
}

#[cfg(test)]
mod tests {
    use quorate_backup::{Head, Writer};

    use super::*;

    fn write_backup(path: &Path, cluster: u8) {
        let head = Head { cluster_id: [cluster; 16], ..Head::default() };
        Writer::begin(File::create(path).unwrap(), &head).unwrap().end().unwrap();
    }

    #[test]
    fn backups_of_another_cluster_and_unreadable_ones_are_kept_and_do_not_count() {
        let directory = tempfile::tempdir().unwrap();
        let at = |second| path_at(directory.path(), Timestamp::from_second(second).unwrap());
        for (second, cluster) in [(1, 1), (2, 2), (3, 2), (4, 1), (6, 2)] {
            write_backup(&at(second), cluster);
        }
        fs::write(at(5), "damaged").unwrap();
        let pruned = prune(directory.path(), &at(6), 2).unwrap();
        assert_eq!((pruned.deleted, pruned.foreign), (vec![at(2)], vec![at(1), at(4)]));
        assert_eq!(pruned.unreadable, [at(5)]);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 5);
    }

    #[test]
    fn only_the_oldest_backups_are_deleted_and_never_the_new_one() {
        let directory = tempfile::tempdir().unwrap();
        let at = |second| path_at(directory.path(), Timestamp::from_second(second).unwrap());
        assert!(at(86_461).ends_with("quorate-19700102T000101Z.backup"));
        let others = ["quorate-19700101T000000Z.backup.part", "quorate-1.backup", "notes.txt"];
        let others = others.map(|name| directory.path().join(name));
        for path in [1, 2, 3, 4, 5].map(at).iter().chain(&others) {
            write_backup(path, 1);
        }
        fs::create_dir(at(0)).unwrap();
        let prune = |new, keep| prune(directory.path(), &at(new), keep).unwrap().deleted;
        assert!(prune(5, 5).is_empty());
        assert_eq!(prune(5, 3), [at(1), at(2)]);
        assert_eq!(prune(3, 1), [at(4), at(5)]);
        assert!([at(0), at(3)].iter().chain(&others).all(|path| path.exists()));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 5);
    }
}
