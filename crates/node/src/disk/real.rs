//! The real disk: an operating system directory, locked for use by one process.
//!
//! Jobs run on the disk's own thread, or on tokio's blocking pool while that thread is busy. Only these jobs and the
//! control store may block.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, Once};
use std::time::Instant;

use async_trait::async_trait;
use rustix::io::Errno;

use super::entry::sync_ancestors;
use super::worker::Worker;
use super::{Device, Disk, File, Files, Job, Space};
use crate::mutex::locked;
use crate::{caps, platform};

/// The name of the lock file in the data directory. The process that uses the directory holds the lock.
pub(crate) const LOCK: &str = "LOCK";
/// Reads of at least this size, such as those of whole log segments, go through [`RealFile::read_sparsely`].
const SPARSE_READ_MIN_BYTES: usize = 4 << 20;
/// Size of each step of such a read.
const SPARSE_READ_BLOCK_BYTES: usize = 256 << 10;

/// A data directory on a real disk.
#[derive(Debug)]
pub struct RealDisk {
    directory: Arc<Directory>,
    worker: Worker,
}

#[derive(Debug)]
struct Directory {
    root: PathBuf,
    read_only: bool,
    /// The lock file. Closing it releases the lock.
    _lock: fs::File,
}

struct RealFile {
    file: fs::File,
    /// The end of the previous call to `pause`, for throttling background writes.
    busy_since: Mutex<Option<Instant>>,
}

impl RealFile {
    fn boxed(file: fs::File) -> Box<dyn File> {
        Box::new(RealFile { file, busy_since: Mutex::new(None) })
    }

    /// Reads at most one `block` into the start of `into`, and writes to `into` only if the bytes differ. The zeros of
    /// a preallocated file thus leave a new buffer untouched, so that it takes no memory.
    fn read_sparsely(&self, at: u64, into: &mut [u8], block: &mut [u8]) -> io::Result<usize> {
        let wanted = block.len().min(into.len());
        let read = self.file.read_at(&mut block[..wanted], at)?;
        if into[..read] != block[..read] {
            into[..read].copy_from_slice(&block[..read]);
        }
        Ok(read)
    }
}

impl RealDisk {
    /// Opens and locks a data directory, creating it if necessary. The directory itself is then durable.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or written, or if another process holds its lock.
    pub async fn open(root: impl Into<PathBuf>) -> io::Result<Disk> {
        Self::open_with(root.into(), false).await
    }

    /// Opens the data directory of a stopped node for reading only.
    ///
    /// # Errors
    /// Fails if `root` is not a data directory, or if the node is still running.
    pub async fn open_read_only(root: impl Into<PathBuf>) -> io::Result<Disk> {
        Self::open_with(root.into(), true).await
    }

    async fn open_with(root: PathBuf, read_only: bool) -> io::Result<Disk> {
        let directory = blocking(move || Directory::open(root, read_only)).await??;
        let worker = Worker::spawn().map_err(|error| with_context(error, "start a thread for", &directory.root))?;
        Ok(Disk::new(RealDisk { directory: Arc::new(directory), worker }))
    }
}

impl Directory {
    fn open(root: PathBuf, read_only: bool) -> io::Result<Self> {
        // The log has one file per segment, and a reader keeps all of them open.
        platform::raise_open_file_limit();
        let path = root.join(LOCK);
        let held = if read_only {
            let lock = fs::File::open(&path).map_err(|e| explain_missing_lock(e, &root, &path))?;
            lock.try_lock().map(|()| lock)
        } else {
            create_private_dir(&root).map_err(|e| with_context(e, "create", &root))?;
            acquire_lock(&path)
        };
        let lock = held.map_err(|e| match e {
            fs::TryLockError::WouldBlock => {
                let process = lock_holder(&path).map(|pid| format!("process {pid}, ")).unwrap_or_default();
                let root = root.display();
                let problem = format!(
                    "{root} is in use by {process}a running node; stop it first, or use another data directory"
                );
                io::Error::new(io::ErrorKind::ResourceBusy, problem)
            }
            fs::TryLockError::Error(e) => with_context(e, "lock", &path),
        })?;
        if !read_only {
            sync_ancestors(&root).map_err(|e| with_context(e, "sync the directories above", &root))?;
        }
        Ok(Directory { root, read_only, _lock: lock })
    }

    fn path(&self, relative: &str) -> io::Result<PathBuf> {
        let path = Path::new(relative);
        if path.components().all(|part| matches!(part, Component::Normal(_))) {
            Ok(self.root.join(path))
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{relative:?} is outside the data directory")))
        }
    }

    fn writable(&self) -> io::Result<()> {
        if self.read_only { Err(io::Error::from(io::ErrorKind::ReadOnlyFilesystem)) } else { Ok(()) }
    }
}

/// Creates a directory and its missing parents, accessible to their owner only.
fn create_private_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Opens or creates a lock file, locks it until the returned file is closed, and records this process's ID in it for
/// [`lock_holder`].
///
/// # Errors
/// Fails if the file cannot be opened, or if another process holds the lock.
pub(crate) fn acquire_lock(lock: &Path) -> Result<fs::File, fs::TryLockError> {
    let file = fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(lock);
    let file = file.map_err(fs::TryLockError::Error)?;
    // An existing lock file may be world-readable, and any user who can open it can lock it. This fails, harmlessly, if
    // another user owns the file.
    let _ = file.set_permissions(fs::Permissions::from_mode(0o600));
    file.try_lock()?;
    // The process ID only improves the error that other processes report. The lock works without it, so a failed write
    // (on a full disk, say) is ignored.
    let pid = format!("{}\n", std::process::id());
    let _ = file.set_len(0).and_then(|()| file.write_all_at(pid.as_bytes(), 0));
    Ok(file)
}

/// Returns the process ID recorded in a lock file, if any.
pub(crate) fn lock_holder(lock: &Path) -> Option<u32> {
    fs::read_to_string(lock).ok()?.trim().parse().ok()
}

#[async_trait]
impl Device for RealDisk {
    async fn submit(&self, job: Job) -> io::Result<()> {
        let directory = self.directory.clone();
        match self.worker.try_start(Box::new(move || job(&*directory))) {
            Ok(finished) => finished.await.map_err(|_| io::Error::other("a disk job panicked")),
            Err(work) => blocking(work).await,
        }
    }

    async fn submit_at_leisure(&self, job: Job) -> io::Result<()> {
        let directory = self.directory.clone();
        // Use a dedicated thread, because a thread cannot raise its priority again after lowering it.
        let thread = std::thread::Builder::new().name("disk-background".into()).spawn(move || {
            static WARNED: Once = Once::new();
            if let Err(error) = platform::lower_thread_priority() {
                WARNED.call_once(|| {
                    tracing::warn!(%error, "cannot lower the thread priority: snapshots are written at normal priority");
                });
            }
            job(&*directory);
        });
        thread.map(drop).map_err(|error| with_context(error, "start a thread for", &self.directory.root))
    }
}

#[expect(clippy::disallowed_methods, reason = "only the real disk may block a thread on I/O")]
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

impl Files for Directory {
    fn create(&self, path: &str) -> io::Result<Box<dyn File>> {
        self.writable()?;
        let path = self.path(path)?;
        let file = fs::OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path);
        file.map(RealFile::boxed).map_err(|e| with_context(e, "create", &path))
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn File>> {
        let path = self.path(path)?;
        let file = fs::OpenOptions::new().read(true).write(!self.read_only).open(&path);
        file.map(RealFile::boxed).map_err(|e| with_context(e, "open", &path))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let path = self.path(dir)?;
        let mut names = Vec::new();
        for entry in fs::read_dir(&path).map_err(|e| with_context(e, "list", &path))? {
            // Skip names that are not UTF-8: the node never creates any.
            names.extend(entry?.file_name().into_string().ok());
        }
        names.sort();
        Ok(names)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.writable()?;
        let (from, to) = (self.path(from)?, self.path(to)?);
        fs::rename(&from, to).map_err(|e| with_context(e, "rename", &from))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.writable()?;
        let path = self.path(path)?;
        fs::remove_file(&path).map_err(|e| with_context(e, "remove", &path))
    }

    fn make_dir(&self, dir: &str) -> io::Result<()> {
        self.writable()?;
        let path = self.path(dir)?;
        create_private_dir(&path).map_err(|e| with_context(e, "create", &path))
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.writable()?;
        let path = self.path(dir)?;
        fs::File::open(&path).and_then(|dir| dir.sync_all()).map_err(|e| with_context(e, "sync", &path))
    }

    fn space(&self) -> io::Result<Space> {
        let found = rustix::fs::statvfs(&self.root)?;
        Ok(Space { free: found.f_bavail * found.f_frsize, total: found.f_blocks * found.f_frsize })
    }
}

impl File for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        let mut block = (into.len() >= SPARSE_READ_MIN_BYTES).then(|| vec![0; SPARSE_READ_BLOCK_BYTES]);
        let mut read = 0;
        while read < into.len() {
            let (at, rest) = (at + read as u64, &mut into[read..]);
            let step = match &mut block {
                Some(block) => self.read_sparsely(at, rest, block),
                None => self.file.read_at(rest, at),
            };
            match step {
                Ok(0) => break,
                Ok(n) => read += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(read)
    }

    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, at)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn settle(&self) -> io::Result<()> {
        self.sync()?;
        // Drop the cached pages. They are either synced, or will never be because an earlier sync failed.
        platform::drop_cached_pages(&self.file)
    }

    #[expect(clippy::disallowed_methods, reason = "only the real disk may block a thread on I/O")]
    fn pause(&self) {
        let mut since = locked(&self.busy_since);
        if let Some(since) = *since {
            std::thread::sleep(since.elapsed().min(caps::BACKGROUND_WRITE_MAX_PAUSE));
        }
        *since = Some(Instant::now());
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
}

/// Adds the failed operation and the path to an error's message.
fn with_context(error: io::Error, verb: &str, path: &Path) -> io::Error {
    // "Too many open files" is unrelated to the path and has no `ErrorKind`. Wrapping the error would lose the errno
    // that identifies it.
    if let Some(Errno::MFILE | Errno::NFILE) = Errno::from_io_error(&error) {
        return error;
    }
    io::Error::new(error.kind(), format!("cannot {verb} {}: {error}", path.display()))
}

/// Converts a failure to open the lock file of a read-only directory into an error that says why `root` is not a data
/// directory.
fn explain_missing_lock(error: io::Error, root: &Path, lock: &Path) -> io::Error {
    let what = match (error.kind(), root.try_exists()) {
        (io::ErrorKind::NotFound, Ok(false)) => "does not exist",
        (io::ErrorKind::NotFound, _) => "holds no node",
        (io::ErrorKind::NotADirectory, _) => "is not a directory",
        _ => return with_context(error, "open", lock),
    };
    io::Error::new(error.kind(), format!("{} {what}; specify a node's data directory", root.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{is_data_loss, remedy};

    #[test]
    fn open_file_limit_and_full_disk_are_not_data_loss() {
        for (errno, expected, lost) in [
            (Errno::MFILE, "raise the limit on open files", false),
            (Errno::NFILE, "raise the limit on open files", false),
            (Errno::NOSPC, "free up disk space", false),
            (Errno::IO, "replace the disk", true),
        ] {
            let error = with_context(errno.into(), "open", Path::new("log/00000001.wal"));
            assert!(remedy(&error).starts_with(expected), "{error}");
            assert_eq!(is_data_loss(&error), lost, "{error}");
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn opening_a_data_directory_raises_the_open_file_limit() {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let limit = getrlimit(Resource::Nofile);
        let fewer = limit.maximum.map_or(1 << 20, |most| most - 1);
        setrlimit(Resource::Nofile, Rlimit { current: Some(fewer), ..limit }).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let _disk = RealDisk::open(dir.path()).await.unwrap();
        assert_eq!(getrlimit(Resource::Nofile).current, limit.maximum);
    }

    #[tokio::test]
    async fn open_rejects_missing_invalid_and_locked_directories() {
        let dir = tempfile::tempdir().unwrap();
        let refused = async |path: &Path| RealDisk::open_read_only(path).await.unwrap_err().to_string();
        let none = dir.path().join("none");
        assert_eq!(refused(&none).await, format!("{} does not exist; specify a node's data directory", none.display()));
        fs::create_dir(&none).unwrap();
        let empty = format!("{} holds no node; specify a node's data directory", none.display());
        assert_eq!(refused(&none).await, empty);
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let message = refused(&file).await;
        assert_eq!(message, format!("{} is not a directory; specify a node's data directory", file.display()));
        let first = RealDisk::open(dir.path()).await.unwrap();
        let refused = RealDisk::open(dir.path()).await.unwrap_err();
        let expected = format!("in use by process {}, a running node", std::process::id());
        assert!(refused.to_string().contains(&expected), "{refused}");
        drop(first);
        RealDisk::open_read_only(dir.path()).await.unwrap();
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn lock_works_even_if_the_process_id_cannot_be_written() {
        use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
        use std::os::fd::AsRawFd as _;
        let dir = tempfile::tempdir().unwrap();
        // A write-sealed memfd rejects all writes, like a file on a full disk.
        let full = memfd_create("full", MemfdFlags::ALLOW_SEALING).unwrap();
        fcntl_add_seals(&full, SealFlags::WRITE).unwrap();
        std::os::unix::fs::symlink(format!("/proc/self/fd/{}", full.as_raw_fd()), dir.path().join(LOCK)).unwrap();
        let _first = RealDisk::open(dir.path()).await.unwrap();
        let refused = RealDisk::open(dir.path()).await.unwrap_err();
        assert!(refused.to_string().contains("in use by a running node"), "{refused}");
    }

    #[tokio::test]
    async fn file_operations_work_and_stay_inside_the_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).await.unwrap();
        disk.run(|files| {
            files.make_dir("a/b")?;
            let file = files.create("a/b/one")?;
            file.fill(100_000, true)?;
            file.write_at(99_998, b"xyz")?;
            file.sync()?;
            assert_eq!(file.len()?, 100_001);
            assert_eq!(file.read_exact_at(99_997, 4)?, b"\0xyz");
            assert!(file.read_exact_at(99_997, 5).is_err());
            assert!(files.create("a/b/one").is_err());
            files.rename("a/b/one", "a/b/two")?;
            files.sync_dir("a/b")?;
            files.sync_dir("")?;
            assert_eq!(files.list("a/b")?, ["two"]);
            files.remove("a/b/two")?;
            assert!(files.open("a/b/two").is_err());
            assert_eq!(file.read_exact_at(99_998, 3)?, b"xyz");
            assert!(files.space()?.free > 0);
            assert!(files.open("../up").is_err());
            assert!(files.open("/etc/passwd").is_err());
            Ok(())
        })
        .await
        .unwrap();
    }

    #[test]
    fn large_read_returns_data_and_zeros_whatever_the_buffer_held() {
        let mut contents = vec![0; SPARSE_READ_MIN_BYTES + 1_000];
        for at in [3, SPARSE_READ_BLOCK_BYTES + 3, contents.len() - 1] {
            contents[at] = 7;
        }
        let file = RealFile::boxed(tempfile::tempfile().unwrap());
        file.write_at(0, &contents).unwrap();
        for stale in [0, 9] {
            let mut buffer = vec![stale; contents.len()];
            assert_eq!(file.read_at(3, &mut buffer).unwrap(), contents.len() - 3);
            assert!(buffer == [&contents[3..], &[stale; 3]].concat());
        }
    }

    #[tokio::test]
    async fn a_stalled_job_does_not_delay_the_next() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).await.unwrap();
        let (release, released) = std::sync::mpsc::channel();
        let stalled = disk.run(move |_| Ok((released.recv().is_ok(), on_the_disk_thread())));
        let next = disk.run(move |_| Ok((release.send(()).is_ok(), on_the_disk_thread())));
        let (stalled, next) = tokio::join!(biased; stalled, next);
        assert_eq!((stalled.unwrap(), next.unwrap()), ((true, true), (true, false)));
        assert!(disk.run(|_| Ok(on_the_disk_thread())).await.unwrap());
    }

    fn on_the_disk_thread() -> bool {
        std::thread::current().name() == Some("disk")
    }

    #[tokio::test]
    async fn a_job_that_panics_fails_alone() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).await.unwrap();
        let failed = disk.run(|_| -> io::Result<()> { panic!("on purpose") }).await.unwrap_err();
        assert_eq!(failed.to_string(), "a disk job panicked");
        assert_eq!(disk.run(|files| files.list("")).await.unwrap(), [LOCK]);
    }

    #[tokio::test]
    async fn read_only_disk_rejects_file_creation() {
        let dir = tempfile::tempdir().unwrap();
        drop(RealDisk::open(dir.path()).await.unwrap());
        let disk = RealDisk::open_read_only(dir.path()).await.unwrap();
        assert!(disk.run(|files| files.create("x").map(|_| ())).await.is_err());
    }
}
