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

mod format;

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use quorate_core::GroupId;

use crate::caps;
use crate::disk::{Disk, File, Files, if_there, is_lack_of_room, is_loss, look_for_room};
use crate::identity::ClusterId;
use crate::locked;
use crate::raft::types::SnapshotMeta;
use format::{BlockReader, BlockWriter, Head};

/// The directory that holds the snapshots of all groups.
pub(crate) const DIR: &str = "snapshots";

/// The snapshot files of one group. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotFiles {
    disk: Disk,
    cluster: ClusterId,
    group: GroupId,
    /// True when salvaging: no other replica has this data, so unreadable files are skipped instead of causing an
    /// error.
    are_last: bool,
    shared: Arc<Shared>,
}

/// The state that all clones of a [`SnapshotFiles`] and their handles share.
#[derive(Default)]
struct Shared {
    /// Ensures that only one file is written at a time.
    writing: tokio::sync::Mutex<()>,
    /// True once the files are closed, after which no file is created or renamed. Disk jobs hold this lock while they
    /// create, rename or remove the temporary file.
    closed: Mutex<bool>,
    /// The file that was most recently verified in full. Cleared when a read fails.
    sound: Mutex<Option<Sound>>,
    /// The name of the last snapshot written or, until one is written, of the first one found. Raft relies on it.
    relied_on: Mutex<Option<String>>,
}

/// The properties of a snapshot file whose blocks have all passed their checksums.
#[derive(Clone)]
struct Sound {
    name: String,
    /// The length of the whole file, in bytes.
    file_len: u64,
    meta: SnapshotMeta,
    head_len: u64,
    /// The length of the snapshot's content, in bytes.
    len: u64,
}

/// A handle to a snapshot on this node's disk. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotHandle {
    disk: Disk,
    file: Arc<dyn File>,
    about: Sound,
    shared: Arc<Shared>,
}

impl fmt::Debug for SnapshotFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotFiles of {}", self.group)
    }
}

impl fmt::Debug for SnapshotHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.about.name)
    }
}

impl SnapshotFiles {
    /// Creates the handle for the snapshots of `group` in the data directory of `disk`.
    pub fn new(disk: Disk, cluster: ClusterId, group: GroupId) -> Self {
        SnapshotFiles { disk, cluster, group, are_last: false, shared: Arc::default() }
    }

    /// Like [`new`](Self::new), but for salvaging a lost cluster: a file that the disk cannot read is skipped like a
    /// corrupt one.
    pub(crate) fn of_lost_cluster(disk: Disk, cluster: ClusterId, group: GroupId) -> Self {
        SnapshotFiles { are_last: true, ..Self::new(disk, cluster, group) }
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
    pub async fn create_once_it_fits(
        &self,
        meta: SnapshotMeta,
        write: impl Fn(&mut dyn Write) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<SnapshotHandle> {
        let write = Arc::new(write);
        // Assume the size of the previous snapshot, so that a write that cannot fit does not take the remaining space
        // from the log.
        let mut length = locked(&self.shared.sound).as_ref().map_or(0, |sound| sound.len);
        let mut told = false;
        loop {
            let again = Arc::clone(&write);
            match self.create_of_length(meta.clone(), length, move |to| again(to)).await {
                Err(error) if is_lack_of_room(&error) => {
                    if !std::mem::replace(&mut told, true) {
                        tracing::error!(group = self.group.0, %error, "a snapshot is waiting for disk space");
                        length = self.measure(Arc::clone(&write)).await?;
                    }
                    tokio::time::sleep(caps::ROOM_PERIOD).await;
                }
                done => return done,
            }
        }
    }

    /// Writes a snapshot that is streamed from another node. A full disk is reported only after a delay of
    /// [`caps::ROOM_PERIOD`].
    ///
    /// # Errors
    ///
    /// Same as [`create`](Self::create). Also fails if the stream yields fewer or more than `length` bytes.
    pub async fn receive(
        &self,
        meta: SnapshotMeta,
        length: u64,
        pieces: BoxStream<'static, io::Result<Bytes>>,
    ) -> io::Result<SnapshotHandle> {
        let this = self.clone();
        // Run in a separate task, so that a partial file is removed even if the caller's future is dropped.
        let received = tokio::spawn(async move { this.take_in(meta, length, pieces).await });
        let received = received.await.map_err(io::Error::other)?;
        if received.as_ref().is_err_and(is_lack_of_room) {
            // Delay the error, because the sender retries immediately and the disk would still be full.
            tokio::time::sleep(caps::ROOM_PERIOD).await;
        }
        received
    }

    async fn take_in(
        &self,
        meta: SnapshotMeta,
        length: u64,
        pieces: BoxStream<'static, io::Result<Bytes>>,
    ) -> io::Result<SnapshotHandle> {
        let _one = self.shared.writing.lock().await;
        if let Err(error) = self.write_pieces(self.head(&meta), length, pieces).await {
            let this = self.clone();
            // If the removal fails, the next snapshot removes the file when it starts.
            let _ = self.disk.run(move |files| this.clear_away(files)).await;
            return Err(error);
        }
        self.adopt(meta).await
    }

    /// Writes the streamed chunks to the temporary file and syncs it.
    async fn write_pieces(
        &self,
        head: Head,
        length: u64,
        mut pieces: BoxStream<'static, io::Result<Bytes>>,
    ) -> io::Result<()> {
        let this = self.clone();
        let mut writer = self.disk.run(move |files| this.begin(files, &head, length)).await?;
        let mut received = 0;
        while let Some(piece) = pieces.next().await {
            let piece = piece?;
            received += piece.len() as u64;
            if received > length {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("the received snapshot exceeds its declared length of {length} bytes"),
                ));
            }
            writer = self.disk.run(move |_| writer.write_all(&piece).map(|()| writer)).await?;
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
        let (this, head) = (self.clone(), self.head(&meta));
        let written = self.disk.run_at_leisure(move |files| {
            let written = this.begin(files, &head, length).and_then(|mut writer| {
                write(&mut writer)?;
                writer.finish()?.sync()
            });
            if written.is_err() {
                // If the removal fails, the next snapshot removes the file when it starts.
                let _ = this.clear_away(files);
            }
            written
        });
        written.await?;
        self.adopt(meta).await
    }

    /// Returns the number of bytes that `write` produces, without storing them.
    async fn measure(
        &self,
        write: Arc<impl Fn(&mut dyn Write) -> io::Result<()> + Send + Sync + 'static>,
    ) -> io::Result<u64> {
        let measure = move |_: &dyn Files| {
            let mut length = Length(0);
            write(&mut length).map(|()| length.0)
        };
        self.disk.run_at_leisure(measure).await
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
        let is_lost = relied_on.as_ref() > latest.as_ref().map(|handle| &handle.about.name);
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
            if_there(files.remove(&this.aside()))
        };
        self.disk.run(close).await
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
            names.iter().try_for_each(|name| if_there(files.remove(&format!("{DIR}/{name}"))))?;
            if names.is_empty() { Ok(()) } else { files.sync_dir(DIR) }
        };
        self.disk.run(remove).await
    }

    /// Takes the lock that guards changes to the group's file names. Fails if the files are closed.
    fn hold_names(&self) -> io::Result<MutexGuard<'_, bool>> {
        let closed = locked(&self.shared.closed);
        if *closed { Err(io::Error::other("cannot write the snapshot: its replica has stopped")) } else { Ok(closed) }
    }

    /// Creates the temporary file, provided that the disk has space for `length` bytes of content.
    fn begin(&self, files: &dyn Files, head: &Head, length: u64) -> io::Result<BlockWriter> {
        let _held = self.hold_names()?;
        let aside = self.aside();
        // Remove the leftover of an interrupted write.
        if_there(files.remove(&aside))?;
        // Add a margin for the checksums and the file system's own overhead.
        look_for_room(files, length.saturating_add(length / 64))?;
        files.make_dir(DIR)?;
        files.sync_dir("")?;
        BlockWriter::begin(files.create(&aside)?, head)
    }

    /// Removes the temporary file of a snapshot that will not be finished.
    fn clear_away(&self, files: &dyn Files) -> io::Result<()> {
        let _held = self.hold_names()?;
        if_there(files.remove(&self.aside()))
    }

    fn find_latest(&self, files: &dyn Files) -> io::Result<Option<SnapshotHandle>> {
        let sound = locked(&self.shared.sound).clone();
        for name in self.names(files)?.into_iter().rev() {
            match self.open(files, &name, sound.as_ref()) {
                Ok(handle) => {
                    locked(&self.shared.relied_on).get_or_insert(name);
                    return Ok(Some(handle));
                }
                Err(error) if is_rot(&error) || (self.are_last && is_loss(&error)) => {
                    tracing::error!(group = self.group.0, file = name, %error, "a snapshot file is corrupt; falling back to an older snapshot or one from another node");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Opens a snapshot file, and verifies it in full unless it is the file that `verified` describes.
    fn open(&self, files: &dyn Files, name: &str, sound: Option<&Sound>) -> io::Result<SnapshotHandle> {
        let file: Arc<dyn File> = files.open(&format!("{DIR}/{name}"))?.into();
        let file_len = file.len()?;
        let about = match sound.filter(|sound| sound.name == name && sound.file_len == file_len) {
            Some(sound) => sound.clone(),
            None => self.read_whole(&*file, name, file_len)?,
        };
        Ok(SnapshotHandle { disk: self.disk.clone(), file, about, shared: Arc::clone(&self.shared) })
    }

    fn read_whole(&self, file: &dyn File, name: &str, file_len: u64) -> io::Result<Sound> {
        let (head, head_len) = Head::read(file)?;
        if (head.cluster, head.group) != (self.cluster, self.group) {
            return Err(rot(format!("the snapshot belongs to group {} of cluster {}", head.group.0, head.cluster)));
        }
        let len = io::copy(&mut BlockReader::new(file, head_len), &mut io::sink())?;
        let sound = Sound { name: name.to_owned(), file_len, meta: head.meta, head_len, len };
        *locked(&self.shared.sound) = Some(sound.clone());
        Ok(sound)
    }

    /// Renames the temporary file to its final name. Then removes the oldest snapshots, and any invalid files whose
    /// names sort after the new one.
    async fn adopt(&self, meta: SnapshotMeta) -> io::Result<SnapshotHandle> {
        let this = self.clone();
        let adopt = move |files: &dyn Files| {
            let name = this.name(&meta);
            let held = this.hold_names()?;
            files.rename(&this.aside(), &format!("{DIR}/{name}"))?;
            files.sync_dir(DIR)?;
            drop(held);
            let handle = this.open(files, &name, None)?;
            *locked(&this.shared.relied_on) = Some(name.clone());
            let is_sham = |other: &String| *other > name && this.open(files, other, None).is_err_and(|e| is_rot(&e));
            let (shams, names): (Vec<String>, Vec<String>) = this.names(files)?.into_iter().partition(is_sham);
            for old in names.iter().rev().skip(caps::SNAPSHOTS_KEPT).chain(&shams) {
                if_there(files.remove(&format!("{DIR}/{old}")))?;
            }
            tracing::info!(group = this.group.0, file = name, bytes = handle.len(), "saved a snapshot");
            Ok(handle)
        };
        self.disk.run_at_leisure(adopt).await
    }

    fn head(&self, meta: &SnapshotMeta) -> Head {
        Head { cluster: self.cluster, group: self.group, meta: meta.clone() }
    }

    fn aside(&self) -> String {
        format!("{DIR}/g{}.part", self.group.0)
    }

    fn name(&self, meta: &SnapshotMeta) -> String {
        let (term, index) = meta.last_log_id.map_or((0, 0), |id| (id.committed_leader_id().term, id.index()));
        format!("g{}-{index:020}-{term:020}.snap", self.group.0)
    }

    /// Returns the names of the group's snapshot files, oldest first.
    fn names(&self, files: &dyn Files) -> io::Result<Vec<String>> {
        let prefix = format!("g{}-", self.group.0);
        let mut names = if_there(files.list(DIR))?;
        names.retain(|name| name.starts_with(&prefix) && name.ends_with(".snap"));
        names.sort();
        Ok(names)
    }
}

/// Returns the groups that have snapshot files.
pub(crate) async fn groups(disk: &Disk) -> io::Result<BTreeSet<GroupId>> {
    let group = |name: &String| {
        let (group, _) = name.strip_suffix(".snap")?.strip_prefix('g')?.split_once('-')?;
        group.parse().ok().map(GroupId)
    };
    disk.run(move |files| Ok(if_there(files.list(DIR))?.iter().filter_map(group).collect())).await
}

/// Removes the temporary files of snapshots that an earlier process did not finish. On a full disk they could keep the
/// node from starting.
pub(crate) fn clear_unfinished(files: &dyn Files) -> io::Result<()> {
    let names = if_there(files.list(DIR))?;
    names.iter().filter(|name| name.ends_with(".part")).try_for_each(|name| files.remove(&format!("{DIR}/{name}")))
}

/// Returns the bytes that snapshots occupy only temporarily: a group that already has the maximum number of snapshots
/// deletes an old one for each new one.
pub(crate) fn borrowed(files: &dyn Files) -> io::Result<u64> {
    let names = if_there(files.list(DIR))?;
    let mut bytes = 0;
    // The names sort by group, then from oldest to newest, with the temporary file last.
    for of_group in names.chunk_by(|one, next| group_part(one) == group_part(next)) {
        let whole = of_group.iter().filter(|name| name.ends_with(".snap")).count();
        let Some(beyond) = whole.checked_sub(caps::SNAPSHOTS_KEPT) else { continue };
        for name in of_group[..beyond].iter().chain(&of_group[whole..]) {
            bytes += if_there(files.open(&format!("{DIR}/{name}")).and_then(|file| file.len()))?;
        }
    }
    Ok(bytes)
}

/// Returns the prefix of a file name that identifies its group.
fn group_part(name: &str) -> &str {
    name.split(['-', '.']).next().unwrap_or_default()
}

/// A writer that only counts bytes.
struct Length(u64);

impl Write for Length {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Creates the error for a corrupt snapshot file.
fn rot(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

fn is_rot(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

impl SnapshotHandle {
    /// Returns the snapshot's metadata.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.about.meta
    }

    /// Returns the length of the snapshot's content, in bytes.
    pub fn len(&self) -> u64 {
        self.about.len
    }

    /// Returns true if the snapshot's content is empty.
    pub fn is_empty(&self) -> bool {
        self.about.len == 0
    }

    /// Passes the content to `read`, which runs as a disk job and may therefore block.
    ///
    /// # Errors
    ///
    /// Fails if `read` fails or a block is corrupt.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&mut dyn Read) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (file, from) = (self.file.clone(), self.about.head_len);
        let read = self.disk.run(move |_| read(&mut BlockReader::new(&*file, from))).await;
        read.inspect_err(|_| self.doubt())
    }

    /// Forgets the cached verification after a failed read, so that the file is verified in full before its next use.
    fn doubt(&self) {
        *locked(&self.shared.sound) = None;
    }

    /// Streams the content as verified blocks. The stream ends at the first error.
    pub fn blocks(&self) -> BoxStream<'static, io::Result<Bytes>> {
        let next = |place: Option<format::Place>, handle: SnapshotHandle| async move {
            let Some(place) = place else { return Ok(None) };
            let file = handle.file.clone();
            let read = handle.disk.run(move |_| format::read_block(&*file, place)).await;
            let (bytes, place) = read.inspect_err(|_| handle.doubt())?;
            Ok((!bytes.is_empty()).then(|| (Bytes::from(bytes), (place, handle))))
        };
        let start = (Some(format::Place::first(self.about.head_len)), self.clone());
        stream::try_unfold(start, move |(place, handle)| next(place, handle)).boxed()
    }
}

#[cfg(test)]
mod tests;
