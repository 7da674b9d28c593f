//! The files of a sled database, and what sled leaves undone with them.
//!
//! ```text
//!  db        sled's log            sled requests a write-back, but does not wait for the disk
//!  blobs/N   one large page each   never synced; the log holds only a pointer
//!  snap.N    sled's page table     written on opening; its directory entry is never synced
//!  conf      format parameters     never synced
//!  damaged/  not sled's: the files of the last damaged database, kept for diagnosis
//! ```
//!
//! All functions block.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};

use crate::disk::ignore_not_found;

/// The name of sled's log file.
pub(super) const LOG: &str = "db";
/// The name of sled's directory for pages of 128 KiB or more.
pub(super) const BLOBS: &str = "blobs";
/// The name of the directory to which a damaged database is moved.
pub(super) const DAMAGED: &str = "damaged";

/// The blobs of a database that are known to be durable. sled never changes a blob or reuses its name while it is open.
#[derive(Debug, Default)]
pub(super) struct SyncedBlobs(pub(super) BTreeSet<OsString>);

impl SyncedBlobs {
    /// Syncs the blobs that are new since the previous call, and then their directory.
    pub(super) fn sync_new(&mut self, store: &Path) -> io::Result<()> {
        let directory = store.join(BLOBS);
        let present = file_names(&directory)?;
        if !present.is_subset(&self.0) {
            for name in present.difference(&self.0) {
                // sled deletes obsolete blobs from a background thread.
                ignore_not_found(sync(&directory.join(name)))?;
            }
            sync(&directory)?;
        }
        self.0 = present;
        Ok(())
    }
}

/// Makes a database that was just opened durable: its blobs, the files that point to them, and then the directories.
pub(super) fn sync_all(store: &Path) -> io::Result<SyncedBlobs> {
    let mut blobs = SyncedBlobs::default();
    blobs.sync_new(store)?;
    file_names(store)?.iter().try_for_each(|name| sync(&store.join(name)))?;
    sync(store)?;
    sync(&store.join(".."))?;
    Ok(blobs)
}

/// Removes sled's partly written snapshot files (`*.generating`), which a full disk can leave behind. sled would read
/// such a file as its newest snapshot and report the database as corrupt.
pub(super) fn clear_unfinished(store: &Path) -> io::Result<()> {
    let files = file_names(store)?.into_iter().map(|name| store.join(name));
    files
        .filter(|file| file.extension().is_some_and(|extension| extension == "generating"))
        .try_for_each(fs::remove_file)
}

/// Returns the relative path of a blob that does not match its checksum, if there is one. sled would take such a blob
/// for the end of its log, and then panic or silently drop later commits.
pub(super) fn find_damaged_blob(store: &Path) -> io::Result<Option<PathBuf>> {
    let names = file_names(&store.join(BLOBS))?;
    // sled ignores files whose name is not a number.
    for name in names.iter().filter(|name| name.to_str().is_some_and(|name| name.parse::<i64>().is_ok())) {
        let blob = Path::new(BLOBS).join(name);
        if ignore_not_found(is_damaged_blob(&store.join(&blob)))? {
            return Ok(Some(blob));
        }
    }
    Ok(None)
}

/// Checks a blob, which consists of a little-endian CRC-32 and the bytes that it covers.
fn is_damaged_blob(path: &Path) -> io::Result<bool> {
    let (file, mut expected, mut hasher) = (File::open(path)?, [0; 4], crc32fast::Hasher::new());
    if file.metadata()?.len() <= expected.len() as u64 {
        return Ok(true);
    }
    let mut file = BufReader::new(file);
    file.read_exact(&mut expected)?;
    while let chunk @ [_, ..] = file.fill_buf()? {
        hasher.update(chunk);
        let length = chunk.len();
        file.consume(length);
    }
    Ok(hasher.finalize().to_le_bytes() != expected)
}

/// Moves a database's files into [`DAMAGED`], replacing what is there. The store's own directory stays, because it may
/// be a symlink or a mount point.
pub(super) fn set_aside(store: &Path) -> io::Result<()> {
    let aside = store.join(DAMAGED);
    ignore_not_found(fs::remove_dir_all(&aside))?;
    fs::create_dir(&aside)?;
    // The log goes before the blobs, so that an interrupted move leaves no pointer to a missing blob.
    for name in file_names(store)?.into_iter().chain([BLOBS.into()]) {
        ignore_not_found(fs::rename(store.join(&name), aside.join(&name)))?;
    }
    sync(store)
}

/// Deletes a database, and any damaged one that was set aside.
pub(super) fn remove(store: &Path) -> io::Result<()> {
    set_aside(store)?;
    fs::remove_dir_all(store.join(DAMAGED))?;
    sync(store)
}

/// Returns whether a database is still open, in this process or another.
pub(super) fn is_open(store: &Path) -> bool {
    File::open(store.join(LOG)).is_ok_and(|log| matches!(log.try_lock(), Err(fs::TryLockError::WouldBlock)))
}

/// Copies a database into the existing directory `to`. A missing database is copied as an empty one.
pub(super) fn copy(store: &Path, to: &Path) -> io::Result<()> {
    for (from, to) in [(store.to_owned(), to.to_owned()), (store.join(BLOBS), to.join(BLOBS))] {
        fs::create_dir_all(&to)?;
        for name in file_names(&from)? {
            fs::copy(from.join(&name), to.join(&name))?;
        }
    }
    Ok(())
}

/// Returns the names of the regular files in a directory, or none if the directory does not exist.
pub(super) fn file_names(directory: &Path) -> io::Result<BTreeSet<OsString>> {
    let mut names = BTreeSet::new();
    for entry in ignore_not_found(fs::read_dir(directory).map(Some))?.into_iter().flatten() {
        let entry = entry?;
        if ignore_not_found(entry.file_type().map(|kind| kind.is_file()))? {
            names.insert(entry.file_name());
        }
    }
    Ok(names)
}

/// Syncs a file or a directory.
fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
