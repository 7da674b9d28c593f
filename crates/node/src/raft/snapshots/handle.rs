//! Reads one snapshot file that has passed verification.

use std::fmt;
use std::io::{self, Read};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};

use super::format::{self, BlockReader};
use crate::disk::{Disk, File};
use crate::mutex::locked;
use crate::raft::types::SnapshotMeta;

/// The state that all clones of a `SnapshotFiles` and their handles share.
#[derive(Default)]
pub(super) struct Shared {
    /// Ensures that only one file is written at a time.
    pub(super) writing: tokio::sync::Mutex<()>,
    /// True once the files are closed, after which no file is created or renamed. Disk jobs hold this lock while they
    /// create, rename or remove the temporary file, and while they look for the newest snapshot's name.
    pub(super) closed: Mutex<bool>,
    /// The file that was most recently verified in full. Cleared when a read fails.
    pub(super) verified: Mutex<Option<VerifiedFile>>,
    /// The name of the last snapshot written or, until one is written, of the first one found. Raft relies on it.
    pub(super) relied_on: Mutex<Option<String>>,
}

/// The properties of a snapshot file whose blocks have all passed their checksums.
#[derive(Clone)]
pub(super) struct VerifiedFile {
    pub(super) name: String,
    /// The length of the whole file, in bytes.
    pub(super) file_len: u64,
    pub(super) meta: SnapshotMeta,
    pub(super) header_len: u64,
    /// The length of the snapshot's content, in bytes.
    pub(super) len: u64,
}

/// A handle to a snapshot on this node's disk. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotHandle {
    pub(super) disk: Disk,
    /// `None` if the snapshot is still being written.
    pub(super) file: Option<Arc<dyn File>>,
    pub(super) info: VerifiedFile,
    pub(super) shared: Arc<Shared>,
}

impl fmt::Debug for SnapshotHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.info.name)
    }
}

impl SnapshotHandle {
    /// Returns the snapshot's metadata.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.info.meta
    }

    /// Returns the length of the snapshot's content, in bytes.
    pub fn len(&self) -> u64 {
        self.info.len
    }

    /// Returns true if the snapshot's content is empty.
    pub fn is_empty(&self) -> bool {
        self.info.len == 0
    }

    /// Returns whether the snapshot can be read.
    pub(in crate::raft) fn is_written(&self) -> bool {
        self.file.is_some()
    }

    fn file(&self) -> io::Result<Arc<dyn File>> {
        self.file.clone().ok_or_else(|| io::Error::other("the snapshot is still being written"))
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
        let (file, from) = (self.file()?, self.info.header_len);
        let read = self.disk.run(move |_| read(&mut BlockReader::new(&*file, from))).await;
        read.inspect_err(|_| self.forget_verification())
    }

    /// Drops the `state` that this snapshot has replaced, off the serving thread.
    pub(in crate::raft) async fn drop_replaced(&self, state: impl Send + 'static) -> io::Result<()> {
        self.disk.discard(state).await
    }

    /// Forgets the cached verification after a failed read, so that the file is verified in full before its next use.
    fn forget_verification(&self) {
        *locked(&self.shared.verified) = None;
    }

    /// Streams the content as verified blocks. The stream ends at the first error.
    pub fn blocks(&self) -> BoxStream<'static, io::Result<Bytes>> {
        let next = |position: Option<format::BlockPosition>, handle: SnapshotHandle| async move {
            let Some(position) = position else { return Ok(None) };
            let file = handle.file()?;
            let read = handle.disk.run(move |_| format::read_block(&*file, position)).await;
            let (bytes, position) = read.inspect_err(|_| handle.forget_verification())?;
            Ok((!bytes.is_empty()).then(|| (Bytes::from(bytes), (position, handle))))
        };
        let start = (Some(format::BlockPosition::first(self.info.header_len)), self.clone());
        stream::try_unfold(start, move |(position, handle)| next(position, handle)).boxed()
    }
}
