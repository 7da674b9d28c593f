//! The control store on sled.
//!
//! ```text
//!  commit ─► one sled transaction ─► sync new blobs and their directory ─► flush ─► fdatasync of sled's log ─► done
//! ```
//!
//! Invariants:
//!
//! - A commit is durable when it returns. sled ensures that for none of its [files](super::files), so this module does.
//! - A power loss during a commit can still damage the database, because sled may write a pointer to a blob, or delete
//!   an old blob, before the new one is synced. [`SledControlStore::open_or_reset`] recovers from that.
//! - A part carries a checksum and has at most [`caps::CONTROL_PART_BYTES`] bytes.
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

use super::blocking::blocking;
use super::files::{self, SyncedBlobs};
use super::{ControlStore, StoreError, check_sizes};
use crate::caps;
use crate::control::parts::Parts;
use crate::mutex::locked;

/// The production [`ControlStore`], backed by sled.
pub(crate) struct SledControlStore {
    path: PathBuf,
    /// `None` after a rewrite that has failed or was interrupted.
    pub(super) open: tokio::sync::Mutex<Option<Database>>,
}

/// An open sled database.
pub(super) struct Database {
    path: PathBuf,
    pub(super) database: sled::Db,
    file: Arc<std::fs::File>,
    /// Its lock also serializes commits, because each one updates the hash sum that the previous one wrote.
    pub(super) blobs: Arc<Mutex<SyncedBlobs>>,
}

impl fmt::Debug for SledControlStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SledControlStore({})", self.path.display())
    }
}

impl SledControlStore {
    /// Makes sled allocate its global histograms, 20 MiB of zeros that it never uses. Call this early in a program:
    /// fresh memory is already zero and stays untouched, whereas memory that was used before must be cleared.
    pub(crate) fn preallocate() {
        // sled is built without metrics, so this prints nothing.
        drop(sled::Config::new().print_profile_on_drop(true));
    }

    /// Opens the database in `path`, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the database or the disk fails, or another process keeps the database locked.
    pub(crate) async fn open(path: &Path) -> Result<Self, StoreError> {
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

    /// Opens and verifies the database in `path`. If it is damaged, logs that, moves its files into the subdirectory
    /// `damaged`, and returns an empty store. The caller must hold the lock of the data directory.
    ///
    /// This is safe for a node, because the store only caches the result of applying the control group's log, which is
    /// purged no further than a snapshot. If that snapshot is lost too, the node fetches one or refuses to start.
    ///
    /// # Errors
    /// Fails if the files cannot be accessed, or another process keeps the database locked.
    pub(crate) async fn open_or_reset(path: &Path) -> Result<Self, StoreError> {
        let verified = async {
            let store = Self::open(path).await?;
            store.load().await.map(|_| store)
        };
        let damage = match verified.await {
            Err(error) if error.is_damage() => error.to_string(),
            opened => return opened,
        };
        tracing::error!(
            // The error's own remedy is what follows here.
            problem = damage.rsplit_once("; ").map_or(&*damage, |(problem, _)| problem),
            moved_to = %path.join(files::DAMAGED).display(),
            "the control store is damaged; rebuilding it from the control group's snapshot and log"
        );
        let store = path.to_owned();
        blocking(path, move || files::set_aside(&store).map_err(|source| StoreError::Sync { path: store, source }))
            .await?;
        Self::open(path).await
    }

    /// Reads a stopped node's store without modifying it. Returns `None` if the store is corrupt.
    ///
    /// sled writes to any database that it opens, so this opens a copy in the new directory `copy_dir`, and removes
    /// that directory before returning.
    ///
    /// # Errors
    /// Fails if the copy cannot be created, opened or removed.
    pub(crate) async fn read_copy(path: &Path, copy_dir: &Path) -> io::Result<Option<Parts>> {
        tokio::fs::DirBuilder::new().mode(0o700).create(copy_dir).await?;
        let (from, to) = (path.to_owned(), copy_dir.to_owned());
        let read = async {
            blocking(path, move || Ok(files::copy(&from, &to))).await.map_err(io::Error::other)??;
            match Self::load_from(copy_dir).await {
                Err(error) if error.is_damage() => Ok(None),
                loaded => loaded.map(Some).map_err(io::Error::other),
            }
        };
        let parts = read.await;
        tokio::fs::remove_dir_all(copy_dir).await?;
        parts
    }

    async fn load_from(path: &Path) -> Result<Parts, StoreError> {
        Self::try_open(path).await?.load().await
    }

    pub(super) async fn try_open(path: &Path) -> Result<Self, StoreError> {
        let open = Some(Database::open(path).await?).into();
        Ok(SledControlStore { path: path.to_owned(), open })
    }

    fn interrupted(&self) -> StoreError {
        StoreError::Interrupted(self.path.clone())
    }
}

#[async_trait]
impl ControlStore for SledControlStore {
    async fn load(&self) -> Result<Parts, StoreError> {
        self.open.lock().await.as_ref().ok_or_else(|| self.interrupted())?.load().await
    }

    async fn commit(&self, changes: BTreeMap<String, Option<Bytes>>) -> Result<(), StoreError> {
        self.open.lock().await.as_ref().ok_or_else(|| self.interrupted())?.commit(changes).await
    }

    async fn rewrite(&self) -> Result<(), StoreError> {
        let mut open = self.open.lock().await;
        let old = open.take().ok_or_else(|| self.interrupted())?;
        let parts = old.load().await?;
        old.remove().await?;
        let new = Database::open(&self.path).await?;
        new.commit(parts.into_iter().map(|(name, part)| (name, Some(part))).collect()).await?;
        *open = Some(new);
        Ok(())
    }
}

impl Database {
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

    async fn open(path: &Path) -> Result<Self, StoreError> {
        let path = path.to_owned();
        let at = path.clone();
        blocking(&at, move || {
            let failed = |source| StoreError::Database { path: path.clone(), source };
            files::clear_unfinished(&path).map_err(|error| failed(error.into()))?;
            if let Some(blob) = files::find_damaged_blob(&path).map_err(|error| failed(error.into()))? {
                return Err(StoreError::Damaged { path, part: blob.display().to_string() });
            }
            let database =
                sled::Config::new().path(&path).cache_capacity(caps::CONTROL_CACHE_BYTES).flush_every_ms(None);
            let database = database.open().map_err(failed)?;
            database.flush().map_err(failed)?;
            let sync_failed = |source| StoreError::Sync { path: path.clone(), source };
            let blobs = files::sync_all(&path).map_err(sync_failed)?;
            let file = std::fs::File::open(path.join(files::LOG)).map_err(sync_failed)?;
            Ok(Database { path, database, file: Arc::new(file), blobs: Arc::new(Mutex::new(blobs)) })
        })
        .await
    }

    /// Closes the database, and deletes its files.
    async fn remove(self) -> Result<(), StoreError> {
        self.wait_for_space().await?;
        let path = self.path.clone();
        blocking(&path, move || {
            drop(self);
            Ok(())
        })
        .await?;
        // Until they release the lock, sled's threads may delete blobs, whose names the next database will use again.
        let deadline = Instant::now() + caps::CONTROL_LOCK_TIMEOUT;
        while Instant::now() < deadline {
            let store = path.clone();
            if !blocking(&path, move || Ok(files::is_open(&store))).await? {
                break;
            }
            sleep(caps::CONTROL_LOCK_TIMEOUT / 100).await;
        }
        let store = path.clone();
        blocking(&path, move || files::remove(&store).map_err(|source| StoreError::Sync { path: store, source })).await
    }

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
        let blobs = Arc::clone(&self.blobs);
        blocking(&self.path, move || {
            let failed = |source| StoreError::Database { path: path.clone(), source };
            let mut blobs = locked(&blobs);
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
            blobs.sync_new(&path).map_err(|source| StoreError::Sync { path: path.clone(), source })?;
            database.flush().map_err(failed)?;
            file.sync_data().map_err(|source| StoreError::Sync { path, source })
        })
        .await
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
