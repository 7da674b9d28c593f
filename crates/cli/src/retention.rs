//! A directory of backups that are named by their time, for `snapshot save --keep`.

use std::fs;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use jiff::civil::DateTime;

use crate::exit::Failure;

/// The name of a backup, in the notation of `strftime`. Names sort by their time.
const NAME: &str = "quorate-%Y%m%dT%H%M%SZ.backup";

/// Returns the path in `directory` for a backup that is taken at `time`.
pub(crate) fn path_at(directory: &Path, time: Timestamp) -> PathBuf {
    directory.join(time.strftime(NAME).to_string())
}

/// Deletes the oldest backups in `directory` until `keep` remain, and returns their paths. The one at `new` always
/// remains, even if the clock has gone back. Only regular files with the names of [`path_at`] count as backups.
pub(crate) fn prune(directory: &Path, new: &Path, keep: usize) -> Result<Vec<PathBuf>, Failure> {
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
    older.truncate((older.len() + 1).saturating_sub(keep));
    for path in &older {
        fs::remove_file(path).map_err(|error| failed(path, error))?;
    }
    Ok(older)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_backups_are_deleted_and_never_the_new_one() {
        let directory = tempfile::tempdir().unwrap();
        let at = |second| path_at(directory.path(), Timestamp::from_second(second).unwrap());
        assert!(at(86_461).ends_with("quorate-19700102T000101Z.backup"));
        let others = ["quorate-19700101T000000Z.backup.part", "quorate-1.backup", "notes.txt"];
        let others = others.map(|name| directory.path().join(name));
        for path in [1, 2, 3, 4, 5].map(at).iter().chain(&others) {
            fs::write(path, "").unwrap();
        }
        fs::create_dir(at(0)).unwrap();
        let prune = |new, keep| prune(directory.path(), &at(new), keep).unwrap();
        assert!(prune(5, 5).is_empty());
        assert_eq!(prune(5, 3), [at(1), at(2)]);
        assert_eq!(prune(3, 1), [at(4), at(5)]);
        assert!([at(0), at(3)].iter().chain(&others).all(|path| path.exists()));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 5);
    }
}
