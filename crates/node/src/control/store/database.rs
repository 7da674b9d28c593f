//! The control store on sled.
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
use std::hash::Hasher as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fmt, io};

use async_trait::async_trait;
use bytes::Bytes;
use siphasher::sip::SipHasher13;
use tokio::time::{Instant, sleep};

use super::{ControlStore, StoreError, check_sizes};
use crate::caps;
use crate::control::parts::Parts;
use crate::disk::ignore_not_found;
use crate::mutex::locked;

/// The production [`ControlStore`], backed by sled.
pub struct SledControlStore {
    path: PathBuf,
    pub(super) database: sled::Db,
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
    /// sled writes to any database that it opens, so this opens a copy in the new directory `copy_dir`, and removes
    /// that directory before returning.
    ///
    /// # Errors
    /// Fails if the copy cannot be created or removed.
    pub async fn read_copy(path: &Path, copy_dir: &Path) -> io::Result<Option<Parts>> {
        tokio::fs::DirBuilder::new().mode(0o700).create(copy_dir).await?;
        let copied = ignore_not_found(copy_files(path, copy_dir).await);
        let parts = if copied.is_ok() { Self::load_from(copy_dir).await.ok() } else { None };
        tokio::fs::remove_dir_all(copy_dir).await?;
        copied.map(|()| parts)
    }

    async fn load_from(path: &Path) -> Result<Parts, StoreError> {
        Self::try_open(path).await?.load().await
    }

    /// Waits until the disk has enough free space for a commit.
    async fn wait_for_space(&self) -> Result<(), StoreError> {
        let mut reported = false;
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
            if !std::mem::replace(&mut reported, true) {
                tracing::error!(path = %self.path.display(), free, "the control store is waiting for free disk space");
            }
            sleep(caps::DISK_CHECK_INTERVAL).await;
        }
    }

    pub(super) async fn try_open(path: &Path) -> Result<Self, StoreError> {
        let path = path.to_owned();
        let at = path.clone();
        blocking(&at, move || {
            let failed = |source| StoreError::Database { path: path.clone(), source };
            ignore_not_found(clear_unfinished(&path)).map_err(|error| failed(error.into()))?;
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
        self.wait_for_space().await?;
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
