//! Persists the control group's applied state across restarts, in sled or (for tests) in memory.
//!
//! The state is stored as named parts and updated in transactions, so the state and its applied index change
//! atomically. The store is never the only copy: if it falls behind or is deleted, the node rebuilds it from the
//! control group's log and snapshots.
//!
//! ```text
//!  commit ─► one sled transaction ─► flush ─► fdatasync of sled's file ─► done
//!                                    (sled's flush alone asks for a write-back and does not wait for the disk)
//! ```
//!
//! Invariants:
//!
//! - A part carries a checksum and has at most [`caps::CONTROL_PART_BYTES`] bytes, because sled puts larger values in
//!   files that it never syncs.
//! - A commit starts only if the disk has enough free space, because sled cannot continue after a failed write.
//! - Each transaction also updates the sum of all parts' hashes, because sled falls back to an older version of a
//!   corrupt page. A load therefore returns a state that was committed as a whole, or an error.
//! - sled is never called on an async worker thread.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::Hasher as _;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use siphasher::sip::SipHasher13;
use tokio::time::{Instant, sleep};

use super::parts::Parts;
use crate::caps;
use crate::disk::if_there;
use crate::locked;

/// A failure of the control store. The node cannot continue after one.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// sled returned an error.
    #[error("the control store {} failed: {}; {}", path.display(), said(source), advice(source))]
    Database {
        /// The store's directory.
        path: PathBuf,
        /// The underlying error.
        source: sled::Error,
    },
    /// Syncing to disk, or another file operation, failed.
    #[error(
        "cannot sync the control store {}: {source}; {}, then restart the node",
        path.display(),
        crate::disk::remedy(source)
    )]
    Sync {
        /// The store's directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A part does not match its checksum.
    #[error(
        "the control store {} is damaged: part {part:?} does not match its checksum; remove that directory, and the node rebuilds it from its log and the other nodes",
        path.display()
    )]
    Damaged {
        /// The store's directory.
        path: PathBuf,
        /// The part's name.
        part: String,
    },
    /// The parts come from different commits.
    #[error(
        "the control store {} is damaged: its parts come from different commits; remove that directory, and the node rebuilds it from its log and the other nodes",
        .0.display()
    )]
    Mixed(PathBuf),
    /// A part exceeds the store's size limit.
    #[error("the part {0:?} of the control state is larger than {max} bytes; this is a bug, please report it", max = caps::CONTROL_PART_BYTES)]
    TooLarge(String),
    /// The blocking task that ran the operation was canceled or panicked.
    #[error("the control store {} was interrupted: the node is stopping", .0.display())]
    Interrupted(PathBuf),
}

impl StoreError {
    /// Returns whether the error means that the database is open elsewhere.
    fn is_locked(&self) -> bool {
        matches!(self, StoreError::Database { source: sled::Error::Io(error), .. }
            if error.to_string().contains("could not acquire lock"))
    }
}

/// Formats a sled error, omitting the internal details of a corruption error.
fn said(error: &sled::Error) -> String {
    match error {
        sled::Error::Corruption { .. } => "sled cannot read its files".to_owned(),
        error => error.to_string(),
    }
}

/// Returns the remedy for a sled error. Deleting an unreadable store is safe because the node can rebuild it.
fn advice(error: &sled::Error) -> String {
    match error {
        sled::Error::Io(error) => format!("{}, then restart the node", crate::disk::remedy(error)),
        _ => "its files are damaged: remove that directory, and the node rebuilds it from its log and the other nodes"
            .to_owned(),
    }
}

/// Durable storage for the parts of the control state.
#[async_trait]
pub trait ControlStore: Send + Sync + fmt::Debug {
    /// Loads and verifies all parts.
    ///
    /// # Errors
    /// Fails if the database or the disk fails, or a part is corrupt.
    async fn load(&self) -> Result<Parts, StoreError>;
    /// Atomically writes the parts that have a value and deletes those that are `None`. The change is durable when this
    /// returns.
    ///
    /// # Errors
    /// Fails if the database or the disk fails, or a part is too large. The change may or may not have been applied.
    async fn commit(&self, changes: BTreeMap<String, Option<Bytes>>) -> Result<(), StoreError>;
}

/// The production [`ControlStore`], backed by sled.
pub struct SledControlStore {
    path: PathBuf,
    database: sled::Db,
    file: Arc<std::fs::File>,
    /// Serializes commits, because each one updates the hash sum that the previous one wrote.
    committing: Arc<Mutex<()>>,
}

impl fmt::Debug for SledControlStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SledControlStore({})", self.path.display())
    }
}

impl SledControlStore {
    /// Opens the database in `path`, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the database or the disk fails, or another process keeps the database locked.
    pub async fn open(path: &Path) -> Result<Self, StoreError> {
        let deadline = Instant::now() + caps::CONTROL_LOCK_TIMEOUT;
        loop {
            match Self::try_open(path).await {
                // sled releases its lock from a background thread, some time after the last handle is dropped.
                Err(error) if error.is_locked() && Instant::now() < deadline => {
                    sleep(caps::CONTROL_LOCK_TIMEOUT / 100).await
                }
                opened => return opened,
            }
        }
    }

    /// Reads a stopped node's store without modifying it. Returns `None` if the store is corrupt.
    ///
    /// sled writes to any database that it opens, so this opens a copy in the new directory `aside`, and removes that
    /// directory before returning.
    ///
    /// # Errors
    /// Fails if the copy cannot be created or removed.
    pub async fn look(path: &Path, aside: &Path) -> io::Result<Option<Parts>> {
        tokio::fs::DirBuilder::new().mode(0o700).create(aside).await?;
        let copied = if_there(copy_files(path, aside).await);
        let parts = if copied.is_ok() { Self::load_from(aside).await.ok() } else { None };
        tokio::fs::remove_dir_all(aside).await?;
        copied.map(|()| parts)
    }

    async fn load_from(path: &Path) -> Result<Parts, StoreError> {
        Self::try_open(path).await?.load().await
    }

    /// Waits until the disk has enough free space for a commit.
    async fn await_room(&self) -> Result<(), StoreError> {
        let mut told = false;
        loop {
            let path = self.path.clone();
            let free = blocking(&self.path, move || {
                let found =
                    rustix::fs::statvfs(&path).map_err(|error| StoreError::Sync { path, source: error.into() })?;
                Ok(found.f_bavail * found.f_frsize)
            });
            let free = free.await?;
            if free >= caps::CONTROL_MIN_FREE_BYTES {
                return Ok(());
            }
            if !std::mem::replace(&mut told, true) {
                tracing::error!(path = %self.path.display(), free, "the control store is waiting for free disk space");
            }
            sleep(caps::DISK_CHECK_INTERVAL).await;
        }
    }

    async fn try_open(path: &Path) -> Result<Self, StoreError> {
        let path = path.to_owned();
        let at = path.clone();
        blocking(&at, move || {
            let failed = |source| StoreError::Database { path: path.clone(), source };
            if_there(clear_unfinished(&path)).map_err(|error| failed(error.into()))?;
            let database =
                sled::Config::new().path(&path).cache_capacity(caps::CONTROL_CACHE_BYTES).flush_every_ms(None);
            let database = database.open().map_err(failed)?;
            database.flush().map_err(failed)?;
            let file = std::fs::File::open(path.join("db"));
            let file = file.map_err(|source| StoreError::Sync { path: path.clone(), source })?;
            Ok(SledControlStore { path, database, file: Arc::new(file), committing: Arc::default() })
        })
        .await
    }
}

#[async_trait]
impl ControlStore for SledControlStore {
    async fn load(&self) -> Result<Parts, StoreError> {
        let (path, database) = (self.path.clone(), self.database.clone());
        blocking(&self.path, move || {
            let (mut parts, mut sum) = (Parts::new(), 0_u64);
            for entry in database.iter() {
                let (name, value) = entry.map_err(|source| StoreError::Database { path: path.clone(), source })?;
                let name = String::from_utf8_lossy(&name).into_owned();
                let Some(part) = unseal(&name, &value) else {
                    return Err(StoreError::Damaged { path, part: name });
                };
                sum = sum.wrapping_add(hash(name.as_bytes(), &value));
                parts.insert(name, part);
            }
            let whole = parts.remove(SUM).map(|part| part.to_vec());
            let expected = whole.as_ref().map(|part| sum.wrapping_sub(hash(SUM.as_bytes(), &seal(SUM, part))));
            match expected.map(u64::to_le_bytes) {
                None if parts.is_empty() => Ok(parts),
                Some(expected) if whole.as_deref() == Some(&expected[..]) => Ok(parts),
                _ => Err(StoreError::Mixed(path)),
            }
        })
        .await
    }

    async fn commit(&self, changes: BTreeMap<String, Option<Bytes>>) -> Result<(), StoreError> {
        check_sizes(&changes)?;
        self.await_room().await?;
        let changes: Vec<_> =
            changes.into_iter().map(|(name, value)| (value.map(|value| seal(&name, &value)), name)).collect();
        let (path, database, file) = (self.path.clone(), self.database.clone(), self.file.clone());
        let committing = Arc::clone(&self.committing);
        blocking(&self.path, move || {
            let failed = |source| StoreError::Database { path: path.clone(), source };
            let _one = locked(&committing);
            let mut sum = match database.get(SUM).map_err(failed)? {
                None => 0,
                Some(sealed) => match unseal(SUM, &sealed).and_then(|sum| <[u8; 8]>::try_from(&sum[..]).ok()) {
                    Some(sum) => u64::from_le_bytes(sum),
                    None => return Err(StoreError::Damaged { path, part: SUM.to_owned() }),
                },
            };
            let mut batch = sled::Batch::default();
            for (value, name) in changes {
                let name = name.as_bytes();
                if let Some(old) = database.get(name).map_err(failed)? {
                    sum = sum.wrapping_sub(hash(name, &old));
                }
                match value {
                    Some(value) => {
                        sum = sum.wrapping_add(hash(name, &value));
                        batch.insert(name, value);
                    }
                    None => batch.remove(name),
                }
            }
            batch.insert(SUM, seal(SUM, &sum.to_le_bytes()));
            database.apply_batch(batch).map_err(failed)?;
            database.flush().map_err(failed)?;
            file.sync_data().map_err(|source| StoreError::Sync { path, source })
        })
        .await
    }
}

/// Removes sled's partly written snapshot files (`*.generating`), which a full disk can leave behind. sled would read
/// such a file as its newest snapshot and report the database as corrupt.
fn clear_unfinished(path: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(path)? {
        let file = entry?.path();
        if file.extension().is_some_and(|extension| extension == "generating") {
            std::fs::remove_file(file)?;
        }
    }
    Ok(())
}

/// Copies the regular files of a directory. That copies a whole store, because sled uses subdirectories only for values
/// larger than any part.
async fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    let mut entries = tokio::fs::read_dir(from).await?;
    while let Some(entry) = entries.next_entry().await? {
        if entry.file_type().await?.is_file() {
            tokio::fs::copy(entry.path(), to.join(entry.file_name())).await?;
        }
    }
    Ok(())
}

/// Runs `work` on tokio's blocking thread pool.
#[expect(clippy::disallowed_methods, reason = "the only place where a thread may block on sled")]
async fn blocking<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|_| Err(StoreError::Interrupted(path.to_owned())))
}

fn check_sizes(changes: &BTreeMap<String, Option<Bytes>>) -> Result<(), StoreError> {
    let large =
        changes.iter().find(|(_, value)| value.as_ref().is_some_and(|value| value.len() > caps::CONTROL_PART_BYTES));
    match large {
        Some((name, _)) => Err(StoreError::TooLarge(name.clone())),
        None => Ok(()),
    }
}

fn checksum(name: &str, value: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&(name.len() as u64).to_le_bytes());
    hasher.update(name.as_bytes());
    hasher.update(value);
    hasher.finalize().to_le_bytes()
}

/// The key of the sum of all other parts' hashes. It cannot collide with the name of a part.
const SUM: &str = "\0sum";

/// Returns a part's contribution to the hash sum. The hash is unkeyed because it only has to detect accidental
/// corruption.
fn hash(name: &[u8], sealed: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write_usize(name.len());
    hasher.write(name);
    hasher.write(sealed);
    hasher.finish()
}

/// Prefixes a part's value with a checksum of its name and value.
fn seal(name: &str, value: &[u8]) -> Vec<u8> {
    [&checksum(name, value)[..], value].concat()
}

/// Verifies and strips the checksum prefix. Returns `None` if it does not match.
fn unseal(name: &str, sealed: &[u8]) -> Option<Bytes> {
    let (sum, value) = sealed.split_at_checked(4)?;
    (sum == checksum(name, value)).then(|| Bytes::copy_from_slice(value))
}

/// An in-memory [`ControlStore`] for tests and simulation. Clones share the same contents.
#[derive(Clone, Debug, Default)]
pub struct MemoryControlStore(Arc<Mutex<Parts>>);

impl From<Parts> for MemoryControlStore {
    fn from(parts: Parts) -> Self {
        MemoryControlStore(Arc::new(Mutex::new(parts)))
    }
}

#[async_trait]
impl ControlStore for MemoryControlStore {
    async fn load(&self) -> Result<Parts, StoreError> {
        Ok(locked(&self.0).clone())
    }

    async fn commit(&self, changes: BTreeMap<String, Option<Bytes>>) -> Result<(), StoreError> {
        check_sizes(&changes)?;
        let mut parts = locked(&self.0);
        for (name, value) in changes {
            match value {
                Some(value) => parts.insert(name, value),
                None => parts.remove(&name),
            };
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(pairs: &[(&str, Option<&'static [u8]>)]) -> BTreeMap<String, Option<Bytes>> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), value.map(Bytes::from_static))).collect()
    }

    #[tokio::test]
    async fn commits_survive_reopening() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("control");
        let store = SledControlStore::open(&path).await.unwrap();
        store.commit(changes(&[("a", Some(b"1")), ("b", Some(b"2"))])).await.unwrap();
        store.commit(changes(&[("a", None), ("c", Some(b"3"))])).await.unwrap();
        drop(store);
        let parts = SledControlStore::open(&path).await.unwrap().load().await.unwrap();
        let parts: Vec<_> = parts.iter().map(|(name, part)| (name.as_str(), &part[..])).collect();
        assert_eq!(parts, [("b", &b"2"[..]), ("c", b"3")]);
    }

    #[tokio::test]
    async fn unfinished_sled_snapshot_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("control");
        let store = SledControlStore::open(&path).await.unwrap();
        store.commit(changes(&[("a", Some(b"1"))])).await.unwrap();
        let parts = store.load().await.unwrap();
        drop(store);
        // The file that a start on a full disk leaves behind.
        std::fs::write(path.join("snap.7FFFFFFFFFFFFFFF.generating"), "").unwrap();
        assert_eq!(SledControlStore::open(&path).await.unwrap().load().await.unwrap(), parts);
    }

    #[tokio::test]
    async fn read_copy_reads_the_store_without_opening_it() {
        let directory = tempfile::tempdir().unwrap();
        let (path, aside) = (directory.path().join("control"), directory.path().join("aside"));
        assert_eq!(
            SledControlStore::look(&path, &aside).await.unwrap(),
            Some(Parts::new()),
            "a missing store reads as empty"
        );
        let store = SledControlStore::open(&path).await.unwrap();
        store.commit(changes(&[("a", Some(b"1"))])).await.unwrap();
        let parts = store.load().await.unwrap();
        // Reading a copy works even while the store is open and locked.
        assert_eq!(SledControlStore::look(&path, &aside).await.unwrap(), Some(parts));
        store.database.insert("a", vec![2]).unwrap();
        store.database.flush().unwrap();
        assert_eq!(SledControlStore::look(&path, &aside).await.unwrap(), None, "a corrupt store reads as None");
        assert!(path.exists() && !aside.exists());
    }

    #[tokio::test]
    async fn open_waits_for_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("control");
        let store = SledControlStore::open(&path).await.unwrap();
        assert!(SledControlStore::try_open(&path).await.unwrap_err().is_locked());
        let waiting = async { SledControlStore::open(&path).await.unwrap() };
        let leaving = async {
            sleep(caps::CONTROL_LOCK_TIMEOUT / 20).await;
            drop(store);
        };
        tokio::join!(waiting, leaving);
    }

    #[tokio::test]
    async fn any_flipped_bit_in_a_part_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("control");
        let store = SledControlStore::open(&path).await.unwrap();
        store.commit(changes(&[("policies", Some(b"all of them"))])).await.unwrap();
        let mut sealed = store.database.get("policies").unwrap().unwrap().to_vec();
        for bit in 0..sealed.len() * 8 {
            sealed[bit / 8] ^= 1 << (bit % 8);
            store.database.insert("policies", &sealed[..]).unwrap();
            let error = store.load().await.unwrap_err();
            assert!(matches!(&error, StoreError::Damaged { part, .. } if part == "policies"), "bit {bit}: {error}");
            sealed[bit / 8] ^= 1 << (bit % 8);
        }
    }

    /// However sled's files are corrupted, loading returns either a state that was committed as a whole or an error.
    #[tokio::test]
    async fn corrupt_files_yield_a_committed_state_or_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("control");
        let store = SledControlStore::open(&path).await.unwrap();
        let mut states = vec![store.load().await.unwrap()];
        for round in 0..40_u8 {
            let value = |part: u8| Bytes::from(vec![round ^ part; 900]);
            let mut parts: BTreeMap<_, _> =
                (0..6).map(|part| (format!("part{part}"), (round % 6 != part).then(|| value(part)))).collect();
            parts.insert("applied".to_owned(), Some(Bytes::from(vec![round; 8])));
            store.commit(parts).await.unwrap();
            states.push(store.load().await.unwrap());
        }
        drop(store);
        // sled closes its files from a background thread. A successful reopen proves that it has finished.
        let whole = SledControlStore::open(&path).await.unwrap();
        assert_eq!(Some(&whole.load().await.unwrap()), states.last());
        let files = ["db", "conf"].map(|name| (name, std::fs::read(path.join(name)).unwrap()));
        let snaps: Vec<_> = std::fs::read_dir(&path)
            .unwrap()
            .flatten()
            .filter(|entry| entry.path().is_file() && files.iter().all(|(name, _)| entry.file_name() != *name))
            .map(|entry| (entry.file_name(), std::fs::read(entry.path()).unwrap()))
            .collect();
        // The end of the region that sled has written to.
        let used = files[0].1.iter().rposition(|byte| *byte != 0).unwrap();
        let (mut old, mut refused) = (0, 0);
        for (round, at) in (0..used).step_by(used / 150).enumerate() {
            let damaged = directory.path().join("damaged");
            std::fs::create_dir(&damaged).unwrap();
            for (name, bytes) in &files {
                let mut bytes = bytes.clone();
                let place = at.min(bytes.len() - 1);
                match (round % 5, *name) {
                    (0 | 1, "db") => bytes[place] ^= 1 << (round % 8),
                    (2, "db") => bytes.truncate(place),
                    (3, "conf") => bytes.truncate(at % bytes.len()),
                    _ => {}
                }
                std::fs::write(damaged.join(name), bytes).unwrap();
            }
            snaps.iter().for_each(|(name, bytes)| std::fs::write(damaged.join(name), bytes).unwrap());
            let loaded = match SledControlStore::open(&damaged).await {
                Ok(store) => store.load().await,
                Err(error) => Err(error),
            };
            match loaded {
                Ok(parts) if Some(&parts) == states.last() => {}
                Ok(_) if round % 5 == 4 => panic!("an intact database did not return the last commit"),
                Err(error) if round % 5 == 4 => panic!("an intact database failed to load: {error}"),
                Ok(parts) => {
                    assert!(
                        states.contains(&parts),
                        "corruption at byte {at} produced a state that was never committed"
                    );
                    old += 1;
                }
                Err(_) => refused += 1,
            }
            std::fs::remove_dir_all(&damaged).unwrap();
        }
        assert!(old + refused > 10, "too few corruptions had an effect: {old} older states, {refused} errors");
    }

    #[tokio::test]
    async fn part_from_an_older_commit_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("control");
        let store = SledControlStore::open(&path).await.unwrap();
        store.commit(changes(&[("a", Some(b"1")), ("b", Some(b"1"))])).await.unwrap();
        let before = store.database.get("a").unwrap().unwrap();
        store.commit(changes(&[("a", Some(b"2")), ("b", Some(b"2"))])).await.unwrap();
        store.database.insert("a", before).unwrap();
        assert!(matches!(store.load().await, Err(StoreError::Mixed(_))));
        store.database.remove("a").unwrap();
        assert!(matches!(store.load().await, Err(StoreError::Mixed(_))));
    }

    #[tokio::test]
    async fn oversized_part_is_rejected() {
        let large = Bytes::from(vec![0; caps::CONTROL_PART_BYTES + 1]);
        let error = MemoryControlStore::default().commit([("x".to_owned(), Some(large))].into()).await.unwrap_err();
        assert!(matches!(error, StoreError::TooLarge(_)));
    }
}
