//! The disk abstraction: one data directory, injected into the node's storage code.
//!
//! All I/O is ordinary synchronous code inside a *job*, and jobs run only through a [`Disk`]. The real disk runs each
//! job on a separate thread, so that async workers never block. The in-memory disk runs it inline after a delay in
//! virtual time, so that a simulation needs no threads. A job that has started runs to completion, even if the future
//! that awaits it is dropped.
//!
//! Callers may rely only on the following guarantees. The in-memory disk can lose anything else in a crash.
//!
//! ```text
//!  bytes of a file          durable after File::sync            (after a failed sync, never durable: do not retry)
//!  create, rename, remove   durable after Files::sync_dir       (in the order they were made, per directory)
//!  a write                  changes no byte outside its range   (a torn write may leave anything inside it)
//! ```

mod entry;
mod error;
pub(crate) mod memory;
pub(crate) mod real;
mod torn;
mod worker;

use std::fmt;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use tokio::sync::oneshot;

use crate::caps;

pub(crate) use error::remedy;
pub(crate) use error::{ignore_not_found, is_data_loss, is_out_of_space};
pub use memory::MemoryDisk;
pub use real::RealDisk;
pub use torn::torn;

/// Fails with `StorageFull` unless `bytes` bytes are free. Call this before a large write: a write that cannot fit
/// would take the remaining space from other writers until it failed.
pub(crate) fn ensure_free_space(files: &dyn Files, bytes: u64) -> io::Result<()> {
    let free = files.space()?.free;
    if free >= bytes {
        return Ok(());
    }
    let problem = format!("no space left on the disk for {bytes} bytes: only {free} are free");
    Err(io::Error::new(io::ErrorKind::StorageFull, problem))
}

/// Atomically replaces the file `name` in the data directory, by way of `temp_name`. The new contents are durable when
/// this returns.
pub(crate) fn replace_file(files: &dyn Files, name: &str, temp_name: &str, bytes: &[u8]) -> io::Result<()> {
    ignore_not_found(files.remove(temp_name))?;
    let file = files.create(temp_name)?;
    file.write_at(0, bytes)?;
    file.sync()?;
    files.rename(temp_name, name)?;
    files.sync_dir("")
}

/// A unit of synchronous file I/O that runs to completion.
pub type Job = Box<dyn FnOnce(&dyn Files) + Send>;

/// An executor of jobs on a data directory.
#[async_trait]
pub trait Device: Send + Sync + fmt::Debug {
    /// Runs the job to completion. After an error, the job may not have run.
    async fn submit(&self, job: Job) -> io::Result<()>;
    /// Starts a long job at low CPU priority. May return before the job has finished.
    async fn submit_at_leisure(&self, job: Job) -> io::Result<()> {
        self.submit(job).await
    }
}

/// The file operations of one data directory. Paths are relative to that directory and use `/` as the separator.
pub trait Files: Send + Sync {
    /// Creates a file for reading and writing. Fails if the path exists.
    fn create(&self, path: &str) -> io::Result<Box<dyn File>>;
    /// Opens an existing file for reading and, unless the disk is read-only, for writing.
    fn open(&self, path: &str) -> io::Result<Box<dyn File>>;
    /// Returns the sorted names in a directory. Fails if the directory does not exist.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;
    /// Atomically renames a file within its directory, replacing any file with the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Unlinks a file. Open handles can still read it.
    fn remove(&self, path: &str) -> io::Result<()>;
    /// Creates a directory unless it already exists.
    fn make_dir(&self, dir: &str) -> io::Result<()>;
    /// Makes all creates, renames and removes in this directory durable. `""` is the data directory itself.
    fn sync_dir(&self, dir: &str) -> io::Result<()>;
    /// Returns the free and the total disk space.
    fn space(&self) -> io::Result<Space>;
}

/// An open file.
pub trait File: Send + Sync {
    /// Returns the file's length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Returns true if the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Reads from offset `at` until the buffer is full or the file ends, and returns the number of bytes read. After a
    /// read error, the buffer still holds the bytes before the failing offset.
    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize>;
    /// Writes all of `bytes` at offset `at`, extending the file if necessary.
    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes all earlier writes to this file, and its length, durable.
    fn sync(&self) -> io::Result<()>;
    /// Syncs the file and drops its cached pages, so that later reads come from the disk. After a failed sync, the page
    /// cache keeps serving the unsynced data, although no later sync will write it.
    fn settle(&self) -> io::Result<()>;
    /// Throttles a long background write; call it after every block. Sleeps for as long as the caller has worked since
    /// the previous call, which leaves the disk and the CPU to other work.
    fn pause(&self) {}

    /// Truncates or extends the file to `len` bytes.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Preallocates a new file by writing and syncing `len` zero bytes, so that later writes and syncs within that
    /// range change no metadata. Set `in_background` to throttle the work if no caller is waiting for the file yet.
    fn fill(&self, len: u64, in_background: bool) -> io::Result<()> {
        static ZEROS: [u8; 1 << 16] = [0; 1 << 16];
        let mut at = 0;
        while at < len {
            let chunk = ZEROS.len().min((len - at) as usize);
            self.write_at(at, &ZEROS[..chunk])?;
            at += chunk as u64;
            if in_background {
                if at % caps::DISK_SYNC_CHUNK_BYTES == 0 {
                    self.sync()?;
                }
                self.pause();
            }
        }
        self.sync()
    }

    /// Reads exactly `len` bytes at offset `at`. Fails if the file ends first.
    fn read_exact_at(&self, at: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        match self.read_at(at, &mut bytes)? {
            read if read == len => Ok(bytes),
            read => Err(io::Error::new(io::ErrorKind::UnexpectedEof, format!("short read: got {read} of {len} bytes"))),
        }
    }
}

/// Disk space, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The space that is available for writing.
    pub free: u64,
    /// The disk's total capacity.
    pub total: u64,
}

/// A handle to the disk; cheap to clone. The data directory stays locked until the last handle is dropped.
#[derive(Clone, Debug)]
pub struct Disk(Arc<dyn Device>);

impl Disk {
    /// Creates a handle that runs its jobs on `device`.
    pub fn new(device: impl Device + 'static) -> Self {
        Disk(Arc::new(device))
    }

    /// Runs a job and returns its result.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn Files) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (job, result) = with_result(job);
        self.0.submit(job).await?;
        result.await
    }

    /// Drops `state` as a job. The serving thread would stall on a large state, and the allocator would keep the freed
    /// memory for that thread, where the next job that loads a snapshot cannot use it.
    pub(crate) async fn discard(&self, state: impl Send + 'static) -> io::Result<()> {
        let dropped = self.run(move |_| {
            drop(state);
            Ok(())
        });
        dropped.await
    }

    /// Like [`run`](Self::run), but at low CPU priority. Use it for long jobs that are not urgent, such as writing a
    /// snapshot.
    pub async fn run_in_background<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn Files) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (job, result) = with_result(job);
        self.0.submit_at_leisure(job).await?;
        result.await
    }
}

/// Wraps a closure as a [`Job`], and returns the job with a future for the closure's result.
fn with_result<T: Send + 'static>(
    job: impl FnOnce(&dyn Files) -> io::Result<T> + Send + 'static,
) -> (Job, impl Future<Output = io::Result<T>>) {
    let (sender, receiver) = oneshot::channel();
    let job = move |files: &dyn Files| {
        // The send fails if the caller's future was dropped. The job has run regardless.
        let _ = sender.send(job(files));
    };
    let result = async { receiver.await.map_err(|_| io::Error::other("a disk job ended without a result"))? };
    (Box::new(job), result)
}
