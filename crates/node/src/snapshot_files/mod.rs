//! A group's snapshots as files.
//!
//! ```text
//!  written aside as  snapshots/g3.part ─► synced ─► renamed to snapshots/g3-<index>-<term>.snap ─► directory synced
//!
//!  file:   head (magic, version, cluster, group, meta, checksum) │ block │ block │ … │ end
//!  block:  length, checksum over its number and bytes, bytes         end: a block of no bytes, then the total length
//! ```
//!
//! Nothing is believed before it is checked: the head when a file is opened, each block when it is read, and the end, so that
//! a file that was cut is found. A file that is rotten is passed over for an older one; where none is left the group has no
//! snapshot, and what its log no longer holds comes from the leader. The newest two are kept; a rotten one never displaces the one just
//! written. All of a file is read before it counts for the first time, and not again as long as no read of it fails: who leads looks up its
//! newest for every try to send it, and applies nothing meanwhile.
//!
//! Who stops a replica closes its files first: what was being written then never gets a name, and cannot come back when the group has gone
//! another way. What does not fit on the disk leaves nothing there.
//!
//! A snapshot on its way to another node goes as the content alone, without head and checksums; the receiver writes its own.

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

/// The directory of all snapshots.
pub(crate) const DIR: &str = "snapshots";

/// The snapshots of one group. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotFiles {
    disk: Disk,
    cluster: ClusterId,
    group: GroupId,
    /// Nobody else has what they hold.
    are_last: bool,
    shared: Arc<Shared>,
}

/// What all clones have in common.
#[derive(Default)]
struct Shared {
    /// One file is written at a time.
    writing: tokio::sync::Mutex<()>,
    /// Held by jobs on the disk, while they give or take names. True: nothing gets one any more.
    closed: Mutex<bool>,
    /// The last that was read whole, unless a read of it has failed since.
    sound: Mutex<Option<Sound>>,
    /// The name of the last that was written; before that, of the first that was found.
    relied_on: Mutex<Option<String>>,
}

/// What is known of a file whose every block fits its checksum.
#[derive(Clone)]
struct Sound {
    name: String,
    /// Bytes of the whole file.
    file_len: u64,
    meta: SnapshotMeta,
    head_len: u64,
    /// Bytes of its content.
    len: u64,
}

/// A snapshot that is on this node's disk. Cheap to clone.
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
    /// The snapshots of that group, in the data directory behind `disk`.
    pub fn new(disk: Disk, cluster: ClusterId, group: GroupId) -> Self {
        SnapshotFiles { disk, cluster, group, are_last: false, shared: Arc::default() }
    }

    /// The same for who saves what is left of a cluster: a file that the disk cannot read is passed over, like a rotten one.
    pub(crate) fn of_lost_cluster(disk: Disk, cluster: ClusterId, group: GroupId) -> Self {
        SnapshotFiles { are_last: true, ..Self::new(disk, cluster, group) }
    }

    /// Whose they are.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The cluster that they are of.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Writes a snapshot: `write` gives its content. When this returns it is durable, and the oldest are gone.
    ///
    /// # Errors
    ///
    /// The disk failed or is full, or `write` did; what was there before is still there.
    pub async fn create(
        &self,
        meta: SnapshotMeta,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> io::Result<SnapshotHandle> {
        self.create_of_length(meta, 0, write).await
    }

    /// The same where the node can wait: as long as the disk has no room for it, it is tried again.
    ///
    /// # Errors
    ///
    /// As [`create`](Self::create), but for a disk that is full; or these files were closed meanwhile.
    pub async fn create_once_it_fits(
        &self,
        meta: SnapshotMeta,
        write: impl Fn(&mut dyn Write) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<SnapshotHandle> {
        let write = Arc::new(write);
        // About as long as the last one: what cannot fit is not to take the last of the room from the log.
        let mut length = locked(&self.shared.sound).as_ref().map_or(0, |sound| sound.len);
        let mut told = false;
        loop {
            let again = Arc::clone(&write);
            match self.create_of_length(meta.clone(), length, move |to| again(to)).await {
                Err(error) if is_lack_of_room(&error) => {
                    if !std::mem::replace(&mut told, true) {
                        tracing::error!(group = self.group.0, %error, "a snapshot waits for room on the disk");
                        length = self.measure(Arc::clone(&write)).await?;
                    }
                    tokio::time::sleep(caps::ROOM_PERIOD).await;
                }
                done => return done,
            }
        }
    }

    /// Writes a snapshot that comes in pieces from another node. That the disk has no room for it is told after [`caps::ROOM_PERIOD`].
    ///
    /// # Errors
    ///
    /// As [`create`](Self::create); or the pieces end early, or give more than `length` bytes.
    pub async fn receive(
        &self,
        meta: SnapshotMeta,
        length: u64,
        pieces: BoxStream<'static, io::Result<Bytes>>,
    ) -> io::Result<SnapshotHandle> {
        let this = self.clone();
        // Whoever waits for it may go away, and it is cleared away all the same.
        let received = tokio::spawn(async move { this.take_in(meta, length, pieces).await });
        let received = received.await.map_err(io::Error::other)?;
        if received.as_ref().is_err_and(is_lack_of_room) {
            // Whoever sends it tries again as soon as it is told, and there is no more room by then.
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
            // What cannot be cleared away now is when the next one is begun.
            let _ = self.disk.run(move |files| this.clear_away(files)).await;
            return Err(error);
        }
        self.adopt(meta).await
    }

    /// Writes the pieces aside.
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
                    format!("a snapshot of {length} bytes goes on beyond them"),
                ));
            }
            writer = self.disk.run(move |_| writer.write_all(&piece).map(|()| writer)).await?;
        }
        if received < length {
            let problem = format!("a snapshot of {length} bytes ended after {received}");
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, problem));
        }
        if quorate_core::planted!(FetchedSnapshotNotSynced) {
            return self.disk.run(move |_| writer.finish().map(drop)).await;
        }
        self.disk.run(move |_| writer.finish()?.sync()).await
    }

    /// Writes a snapshot whose content has so many bytes, or 0 where that is not known.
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
                // What cannot be cleared away now is when the next one is begun.
                let _ = this.clear_away(files);
            }
            written
        });
        written.await?;
        self.adopt(meta).await
    }

    /// How many bytes that writes.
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

    /// The newest snapshot whose every block fitted its checksum when it was read; none if there is none.
    ///
    /// # Errors
    ///
    /// The disk failed. A rotten file is none: it is told to the log and passed over.
    pub async fn latest(&self) -> io::Result<Option<SnapshotHandle>> {
        let this = self.clone();
        self.disk.run(move |files| this.find_latest(files)).await
    }

    /// The [latest](Self::latest), and whether a newer one is lost that was written or found through this or a clone of it.
    ///
    /// # Errors
    ///
    /// The disk failed.
    pub async fn latest_and_loss(&self) -> io::Result<(Option<SnapshotHandle>, bool)> {
        // First: one that is written while the files are looked at is not lost.
        let relied_on = locked(&self.shared.relied_on).clone();
        let latest = self.latest().await?;
        let is_lost = relied_on.as_ref() > latest.as_ref().map(|handle| &handle.about.name);
        Ok((latest, is_lost))
    }

    /// From when this returns, nothing that was or will be begun through this or a clone of it ever counts as a snapshot. Those that are there
    /// stay.
    ///
    /// # Errors
    ///
    /// The disk failed.
    pub async fn close(&self) -> io::Result<()> {
        let this = self.clone();
        let close = move |files: &dyn Files| {
            let mut closed = locked(&this.shared.closed);
            *closed = true;
            if_there(files.remove(&this.aside()))
        };
        self.disk.run(close).await
    }

    /// Removes them all, for good. Who has written any has [closed](Self::close) them before.
    ///
    /// # Errors
    ///
    /// The disk failed.
    pub async fn remove_all(&self) -> io::Result<()> {
        let this = self.clone();
        let remove = move |files: &dyn Files| {
            let names = this.names(files)?;
            // Whoever has just written the last one may be removing the oldest.
            names.iter().try_for_each(|name| if_there(files.remove(&format!("{DIR}/{name}"))))?;
            if names.is_empty() { Ok(()) } else { files.sync_dir(DIR) }
        };
        self.disk.run(remove).await
    }

    /// Holds the names of the group's files, to change them; an error once they were closed.
    fn hold_names(&self) -> io::Result<MutexGuard<'_, bool>> {
        let closed = locked(&self.shared.closed);
        if *closed { Err(io::Error::other("the replica whose snapshot it is has stopped")) } else { Ok(closed) }
    }

    /// Begins a file aside, if there is room for so many bytes of content.
    fn begin(&self, files: &dyn Files, head: &Head, length: u64) -> io::Result<BlockWriter> {
        let _held = self.hold_names()?;
        let aside = self.aside();
        // What an interrupted write left behind.
        if_there(files.remove(&aside))?;
        // Checksums, and what the file system keeps of the file, take a little more.
        look_for_room(files, length.saturating_add(length / 64))?;
        files.make_dir(DIR)?;
        files.sync_dir("")?;
        BlockWriter::begin(files.create(&aside)?, head)
    }

    /// Removes what was written aside, and will not be finished.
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
                    tracing::error!(group = self.group.0, file = name, %error, "a snapshot is rotten; an older one, or another node's, is used");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Opens a file, and reads all of it unless it is the one that is known to be sound.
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
            return Err(rot(format!("it is of group {} of cluster {}", head.group.0, head.cluster)));
        }
        let len = io::copy(&mut BlockReader::new(file, head_len), &mut io::sink())?;
        let sound = Sound { name: name.to_owned(), file_len, meta: head.meta, head_len, len };
        *locked(&self.shared.sound) = Some(sound.clone());
        Ok(sound)
    }

    /// Gives a file written aside its name, and removes the oldest, and what only has the name of a newer one.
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
            tracing::info!(group = this.group.0, file = name, bytes = handle.len(), "a snapshot is on disk");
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

    /// The group's files, oldest first.
    fn names(&self, files: &dyn Files) -> io::Result<Vec<String>> {
        let prefix = format!("g{}-", self.group.0);
        let mut names = if_there(files.list(DIR))?;
        names.retain(|name| name.starts_with(&prefix) && name.ends_with(".snap"));
        names.sort();
        Ok(names)
    }
}

/// The groups that have snapshots.
pub(crate) async fn groups(disk: &Disk) -> io::Result<BTreeSet<GroupId>> {
    let group = |name: &String| {
        let (group, _) = name.strip_suffix(".snap")?.strip_prefix('g')?.split_once('-')?;
        group.parse().ok().map(GroupId)
    };
    disk.run(move |files| Ok(if_there(files.list(DIR))?.iter().filter_map(group).collect())).await
}

/// Removes what snapshots that a process did not finish have left: on a full disk it would keep the next one from starting.
pub(crate) fn clear_unfinished(files: &dyn Files) -> io::Result<()> {
    let names = if_there(files.list(DIR))?;
    names.iter().filter(|name| name.ends_with(".part")).try_for_each(|name| files.remove(&format!("{DIR}/{name}")))
}

/// Bytes that snapshots take only for a while: a group that has enough of them gives an older one back for each that is written.
pub(crate) fn borrowed(files: &dyn Files) -> io::Result<u64> {
    let names = if_there(files.list(DIR))?;
    let mut bytes = 0;
    // By name they are sorted by group, the oldest first, and last what is being written.
    for of_group in names.chunk_by(|one, next| group_part(one) == group_part(next)) {
        let whole = of_group.iter().filter(|name| name.ends_with(".snap")).count();
        let Some(beyond) = whole.checked_sub(caps::SNAPSHOTS_KEPT) else { continue };
        for name in of_group[..beyond].iter().chain(&of_group[whole..]) {
            bytes += if_there(files.open(&format!("{DIR}/{name}")).and_then(|file| file.len()))?;
        }
    }
    Ok(bytes)
}

/// What the name of a file says of its group.
fn group_part(name: &str) -> &str {
    name.split(['-', '.']).next().unwrap_or_default()
}

/// Counts what is written to it.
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

/// An error that says that a file is not what was written.
fn rot(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

fn is_rot(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

impl SnapshotHandle {
    /// What it covers.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.about.meta
    }

    /// Bytes of its content.
    pub fn len(&self) -> u64 {
        self.about.len
    }

    /// Whether it has no content.
    pub fn is_empty(&self) -> bool {
        self.about.len == 0
    }

    /// Reads the content with a function that may take its time; it runs where waiting for the disk is allowed.
    ///
    /// # Errors
    ///
    /// The function's, or a block is rotten.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&mut dyn Read) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (file, from) = (self.file.clone(), self.about.head_len);
        let read = self.disk.run(move |_| read(&mut BlockReader::new(&*file, from))).await;
        read.inspect_err(|_| self.doubt())
    }

    /// A read of it has failed: before it counts again, all of it is read.
    fn doubt(&self) {
        *locked(&self.shared.sound) = None;
    }

    /// The content in pieces, each checked. An error ends it.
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
