//! Stores a Raft group's snapshots as files.
//!
//! ```text
//!  written to  snapshots/g3.part ─► synced ─► renamed to snapshots/g3-<index>-<term>.snap ─► directory synced
//!
//!  file:   header (magic, version, cluster, group, metadata, checksum) │ block │ block │ … │ end
//!  block:  length, checksum of its number and bytes, bytes         end: an empty block, then the total length
//! ```
//!
//! All data is verified before use: the header when a file is opened, each block when it is read, and the end marker,
//! which reveals truncation. A corrupt file is skipped in favor of an older one. If none is left, the group has no
//! snapshot, and the leader supplies what the log no longer holds. The newest two snapshots are kept, and a corrupt
//! file never displaces the one just written. A file is verified in full before its first use, and again only after a
//! read of it fails: a leader looks up its newest snapshot for every attempt to send it, and applies no entries during
//! the lookup.
//!
//! A replica's files are closed when it stops. A snapshot that is still being written then never gets its final name,
//! so it cannot reappear after the group's history has diverged from it. A snapshot that does not fit on the disk
//! leaves no partial file.
//!
//! A snapshot is sent to another node as content only, without the header and checksums. The receiver writes its own.

mod current;
mod directory;
mod format;
mod handle;

use std::fmt;
use std::io::{self, Write};
use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use quorate_client::task;
use quorate_core::GroupId;

pub(super) use current::current_snapshot;
pub(crate) use directory::{DIR, clear_unfinished, groups, transient_bytes};
pub(crate) use handle::SnapshotHandle;

use crate::caps;
use crate::disk::{Disk, File, Files, ensure_free_space, ignore_not_found, is_data_loss, is_out_of_space};
use crate::identity::ClusterId;
use crate::mutex::locked;
use crate::raft::types::{SnapshotMeta, log_id};
use format::{BlockReader, BlockWriter, Header, corruption, is_corruption};
use handle::{Shared, VerifiedFile};

/// The snapshot files of one group. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotFiles {
    disk: Disk,
    cluster: ClusterId,
    group: GroupId,
    /// True when salvaging: no other replica has this data, so unreadable files are skipped instead of causing an
    /// error.
    is_salvage: bool,
    shared: Arc<Shared>,
}

impl fmt::Debug for SnapshotFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotFiles of {}", self.group)
    }
}

impl SnapshotFiles {
    /// Creates the handle for the snapshots of `group` in the data directory of `disk`.
    pub fn new(disk: Disk, cluster: ClusterId, group: GroupId) -> Self {
        SnapshotFiles { disk, cluster, group, is_salvage: false, shared: Arc::default() }
    }

    /// Like [`new`](Self::new), but for salvaging a lost cluster: a file that the disk cannot read is skipped like a
    /// corrupt one.
    pub(crate) fn for_salvage(disk: Disk, cluster: ClusterId, group: GroupId) -> Self {
        SnapshotFiles { is_salvage: true, ..Self::new(disk, cluster, group) }
    }

    pub(in crate::raft) fn disk(&self) -> &Disk {
        &self.disk
    }

    /// Returns the group that the snapshots belong to.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Returns the cluster that the snapshots belong to.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Writes a snapshot whose content is produced by `write`. When this returns, the snapshot is durable and the
    /// oldest ones have been removed.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails or is full, or if `write` fails. Existing snapshots are then left intact.
    pub async fn create(
        &self,
        meta: SnapshotMeta,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> io::Result<SnapshotHandle> {
        self.create_of_length(meta, 0, write).await
    }

    /// Like [`create`](Self::create), but retries for as long as the disk is too full for the snapshot.
    ///
    /// # Errors
    ///
    /// Same as [`create`](Self::create), except for a full disk. Also fails if the files are closed in the meantime.
    pub async fn create_when_space_allows(
        &self,
        meta: SnapshotMeta,
        write: impl Fn(&mut dyn Write) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<SnapshotHandle> {
        let write = Arc::new(write);
        // Assume the size of the previous snapshot, so that a write that cannot fit does not take the remaining space
        // from the log.
        let mut length = locked(&self.shared.verified).as_ref().map_or(0, |verified| verified.len);
        let mut is_logged = false;
        loop {
            let again = Arc::clone(&write);
            match self.create_of_length(meta.clone(), length, move |to| again(to)).await {
                Err(error) if is_out_of_space(&error) => {
                    if !std::mem::replace(&mut is_logged, true) {
                        tracing::error!(group = self.group.0, %error, "a snapshot is waiting for disk space");
                        length = self.measure(Arc::clone(&write)).await?;
                    }
                    tokio::time::sleep(caps::DISK_CHECK_INTERVAL).await;
                }
                done => {
                    // `write` holds the last copy of all that has changed meanwhile. A job that fails drops it too.
                    let _ = self.disk.discard(write).await;
                    return done;
                }
            }
        }
    }

    /// Writes a snapshot that is streamed from another node. A full disk is reported only after a delay of
    /// [`caps::DISK_CHECK_INTERVAL`].
    ///
    /// # Errors
    ///
    /// Same as [`create`](Self::create). Also fails if the stream yields fewer or more than `length` bytes.
    pub async fn receive(
        &self,
        meta: SnapshotMeta,
        length: u64,
        chunks: BoxStream<'static, io::Result<Bytes>>,
    ) -> io::Result<SnapshotHandle> {
        let this = self.clone();
        // Run in a separate task, so that a partial file is removed even if the caller's future is dropped.
        let received = task::spawn(async move { this.write_received(meta, length, chunks).await });
        let received = received.await.map_err(io::Error::other)?;
        if received.as_ref().is_err_and(is_out_of_space) {
            // Delay the error, because the sender retries immediately and the disk would still be full.
            tokio::time::sleep(caps::DISK_CHECK_INTERVAL).await;
        }
        received
    }

    async fn write_received(
        &self,
        meta: SnapshotMeta,
        length: u64,
        chunks: BoxStream<'static, io::Result<Bytes>>,
    ) -> io::Result<SnapshotHandle> {
        let _one = self.shared.writing.lock().await;
        if let Err(error) = self.write_chunks(self.header(&meta), length, chunks).await {
            let this = self.clone();
            // If the removal fails, the next snapshot removes the file when it starts.
            let _ = self.disk.run(move |files| this.remove_temp(files)).await;
            return Err(error);
        }
        self.publish(meta).await
    }

    /// Writes the streamed chunks to the temporary file and syncs it.
    async fn write_chunks(
        &self,
        header: Header,
        length: u64,
        mut chunks: BoxStream<'static, io::Result<Bytes>>,
    ) -> io::Result<()> {
        let this = self.clone();
        let mut writer = self.disk.run(move |files| this.create_temp(files, &header, length)).await?;
        let mut received = 0;
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk?;
            received += chunk.len() as u64;
            if received > length {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("the received snapshot exceeds its declared length of {length} bytes"),
                ));
            }
            writer = self.disk.run(move |_| writer.write_all(&chunk).map(|()| writer)).await?;
        }
        if received < length {
            let problem = format!("the received snapshot ended after {received} of {length} bytes");
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, problem));
        }
        if quorate_core::planted!(FetchedSnapshotNotSynced) {
            return self.disk.run(move |_| writer.finish().map(drop)).await;
        }
        self.disk.run(move |_| writer.finish()?.sync()).await
    }

    /// Writes a snapshot. `length` is the expected size of its content, or 0 if unknown.
    async fn create_of_length(
        &self,
        meta: SnapshotMeta,
        length: u64,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> io::Result<SnapshotHandle> {
        let _one = self.shared.writing.lock().await;
        let (this, header) = (self.clone(), self.header(&meta));
        let written = self.disk.run_in_background(move |files| {
            let written = this.create_temp(files, &header, length).and_then(|mut writer| {
                write(&mut writer)?;
                writer.finish()?.sync()
            });
            if written.is_err() {
                // If the removal fails, the next snapshot removes the file when it starts.
                let _ = this.remove_temp(files);
            }
            written
        });
        written.await?;
        self.publish(meta).await
    }

    /// Returns the number of bytes that `write` produces, without storing them.
    async fn measure(
        &self,
        write: Arc<impl Fn(&mut dyn Write) -> io::Result<()> + Send + Sync + 'static>,
    ) -> io::Result<u64> {
        let measure = move |_: &dyn Files| {
            let mut length = ByteCounter(0);
            write(&mut length).map(|()| length.0)
        };
        self.disk.run_in_background(measure).await
    }

    /// Returns the newest snapshot that has passed verification, or `None` if there is none.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails. A corrupt file is not an error: it is logged and skipped.
    pub async fn latest(&self) -> io::Result<Option<SnapshotHandle>> {
        let this = self.clone();
        self.disk.run(move |files| this.find_latest(files)).await
    }

    /// Returns a handle that stands for a snapshot while that is being written. It cannot be read.
    pub(in crate::raft) fn unwritten(&self, meta: SnapshotMeta) -> SnapshotHandle {
        let info = VerifiedFile { name: self.name(&meta), file_len: 0, meta, header_len: 0, len: 0 };
        SnapshotHandle { disk: self.disk.clone(), file: None, info, shared: Arc::clone(&self.shared) }
    }

    /// Returns the [latest](Self::latest) snapshot, and whether a newer one that this handle or a clone wrote or found
    /// has since been lost.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails.
    pub async fn latest_and_loss(&self) -> io::Result<(Option<SnapshotHandle>, bool)> {
        // Read this before listing the files, so that a snapshot written in between is not reported as lost.
        let relied_on = locked(&self.shared.relied_on).clone();
        let latest = self.latest().await?;
        let is_lost = relied_on.as_ref() > latest.as_ref().map(|handle| &handle.info.name);
        Ok((latest, is_lost))
    }

    /// Closes the files. After this returns, no write through this handle or a clone, whether in progress or started
    /// later, produces a snapshot. Existing snapshots are kept.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails.
    pub async fn close(&self) -> io::Result<()> {
        let this = self.clone();
        let close = move |files: &dyn Files| {
            let mut closed = locked(&this.shared.closed);
            *closed = true;
            ignore_not_found(files.remove(&this.temp_path()))
        };
        self.disk.run(close).await
    }

    /// Returns whether the files have been [closed](Self::close).
    pub(crate) fn is_closed(&self) -> bool {
        *locked(&self.shared.closed)
    }

    /// Durably removes all of the group's snapshots. Any handle that has written snapshots must be
    /// [closed](Self::close) first.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails.
    pub async fn remove_all(&self) -> io::Result<()> {
        let this = self.clone();
        let remove = move |files: &dyn Files| {
            let names = this.names(files)?;
            // A job that has just written a snapshot may be removing the oldest one concurrently.
            names.iter().try_for_each(|name| ignore_not_found(files.remove(&format!("{DIR}/{name}"))))?;
            if names.is_empty() { Ok(()) } else { files.sync_dir(DIR) }
        };
        self.disk.run(remove).await
    }

    /// Durably removes the snapshots that end before `index`. The caller must have seen a later one.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails.
    pub(in crate::raft) async fn remove_before(&self, index: u64) -> io::Result<()> {
        let this = self.clone();
        let first_kept = self.name(&SnapshotMeta { last_log_id: Some(log_id(0, index)), ..SnapshotMeta::default() });
        let remove = move |files: &dyn Files| {
            let mut names = this.names(files)?;
            names.retain(|name| *name < first_kept);
            names.iter().try_for_each(|name| ignore_not_found(files.remove(&format!("{DIR}/{name}"))))?;
            if names.is_empty() { Ok(()) } else { files.sync_dir(DIR) }
        };
        self.disk.run(remove).await
    }

    /// Takes the lock that guards changes to the group's file names. Fails if the files are closed.
    fn lock_names(&self) -> io::Result<MutexGuard<'_, bool>> {
        let closed = locked(&self.shared.closed);
        if *closed { Err(io::Error::other("cannot write the snapshot: its replica has stopped")) } else { Ok(closed) }
    }

    /// Creates the temporary file, provided that the disk has space for `length` bytes of content.
    fn create_temp(&self, files: &dyn Files, header: &Header, length: u64) -> io::Result<BlockWriter> {
        let _held = self.lock_names()?;
        let temp_path = self.temp_path();
        // Remove the leftover of an interrupted write.
        ignore_not_found(files.remove(&temp_path))?;
        // Add a margin for the checksums and the file system's own overhead.
        ensure_free_space(files, length.saturating_add(length / 64))?;
        files.make_dir(DIR)?;
        files.sync_dir("")?;
        BlockWriter::start(files.create(&temp_path)?, header)
    }

    /// Removes the temporary file of a snapshot that will not be finished.
    fn remove_temp(&self, files: &dyn Files) -> io::Result<()> {
        let _held = self.lock_names()?;
        ignore_not_found(files.remove(&self.temp_path()))
    }

    fn find_latest(&self, files: &dyn Files) -> io::Result<Option<SnapshotHandle>> {
        // Under this lock, a new file and its verification appear together.
        let held = locked(&self.shared.closed);
        let verified = locked(&self.shared.verified).clone();
        let names = self.names(files)?;
        drop(held);
        for name in names.into_iter().rev() {
            match self.open(files, &name, verified.as_ref()) {
                Ok(handle) => {
                    locked(&self.shared.relied_on).get_or_insert(name);
                    return Ok(Some(handle));
                }
                Err(error) if is_corruption(&error) || (self.is_salvage && is_data_loss(&error)) => {
                    tracing::error!(group = self.group.0, file = name, %error, "a snapshot file is corrupt; falling back to an older snapshot or one from another node");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Opens a snapshot file, and verifies it in full unless it is the file that `verified` describes.
    fn open(&self, files: &dyn Files, name: &str, verified: Option<&VerifiedFile>) -> io::Result<SnapshotHandle> {
        let file: Arc<dyn File> = files.open(&format!("{DIR}/{name}"))?.into();
        let file_len = file.len()?;
        let info = match verified.filter(|verified| verified.name == name && verified.file_len == file_len) {
            Some(verified) => verified.clone(),
            None => {
                let verified = self.verify(&*file, name, file_len)?;
                *locked(&self.shared.verified) = Some(verified.clone());
                verified
            }
        };
        Ok(SnapshotHandle { disk: self.disk.clone(), file: Some(file), info, shared: Arc::clone(&self.shared) })
    }

    fn verify(&self, file: &dyn File, name: &str, file_len: u64) -> io::Result<VerifiedFile> {
        let (header, header_len) = Header::read(file)?;
        if (header.cluster, header.group) != (self.cluster, self.group) {
            return Err(corruption(format!(
                "the snapshot belongs to group {} of cluster {}, not to the group and cluster of this replica",
                header.group.0, header.cluster
            )));
        }
        let len = io::copy(&mut BlockReader::new(file, header_len), &mut io::sink())?;
        Ok(VerifiedFile { name: name.to_owned(), file_len, meta: header.meta, header_len, len })
    }

    /// Renames the temporary file to its final name. Then removes the oldest snapshots, and any invalid files whose
    /// names sort after the new one.
    async fn publish(&self, meta: SnapshotMeta) -> io::Result<SnapshotHandle> {
        let this = self.clone();
        let publish = move |files: &dyn Files| {
            let name = this.name(&meta);
            // Verify before the rename, or a lookup in between would read the whole file while its group waits.
            let verified = files.open(&this.temp_path()).and_then(|file| this.verify(&*file, &name, file.len()?));
            let held = this.lock_names()?;
            let verified = verified?;
            files.rename(&this.temp_path(), &format!("{DIR}/{name}"))?;
            files.sync_dir(DIR)?;
            *locked(&this.shared.verified) = Some(verified.clone());
            drop(held);
            let handle = this.open(files, &name, Some(&verified))?;
            *locked(&this.shared.relied_on) = Some(name.clone());
            let is_invalid_newer =
                |other: &String| *other > name && this.open(files, other, None).is_err_and(|e| is_corruption(&e));
            let (invalid, names): (Vec<String>, Vec<String>) =
                this.names(files)?.into_iter().partition(is_invalid_newer);
            for old in names.iter().rev().skip(caps::SNAPSHOTS_KEPT).chain(&invalid) {
                ignore_not_found(files.remove(&format!("{DIR}/{old}")))?;
            }
            tracing::info!(group = this.group.0, file = name, bytes = handle.len(), "saved a snapshot");
            Ok(handle)
        };
        self.disk.run_in_background(publish).await
    }

    fn header(&self, meta: &SnapshotMeta) -> Header {
        Header { cluster: self.cluster, group: self.group, meta: meta.clone() }
    }

    fn temp_path(&self) -> String {
        format!("{DIR}/g{}.part", self.group.0)
    }

    fn name(&self, meta: &SnapshotMeta) -> String {
        let (term, index) = meta.last_log_id.map_or((0, 0), |id| (id.committed_leader_id().term, id.index()));
        format!("g{}-{index:020}-{term:020}.snap", self.group.0)
    }

    /// Returns the names of the group's snapshot files, oldest first.
    fn names(&self, files: &dyn Files) -> io::Result<Vec<String>> {
        let prefix = format!("g{}-", self.group.0);
        let mut names = ignore_not_found(files.list(DIR))?;
        names.retain(|name| name.starts_with(&prefix) && name.ends_with(".snap"));
        names.sort();
        Ok(names)
    }
}

/// A writer that only counts bytes.
struct ByteCounter(u64);

impl Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
