//! A disk that loses unsynced writes when its process is killed, like a machine that loses power.
//!
//! ```text
//!  write ─► buffered in memory, visible to readers ─── sync ─► real file
//!             └─ immediately, as the seed decides: nothing, all of it, a prefix, or torn sectors ─► real file
//! ```
//!
//! At any moment, the real directory therefore holds a state that the contract of `quorate_node::internals::disk` allows after a
//! power loss. A new file lives in a staging directory until its directory entry is durable. The control database is
//! not covered, because sled does its own I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_node::internals::disk::{Device, Disk, File, Files, Job, Space, torn};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::ActiveFaults;

/// Staging directory for files whose directory entry is not durable yet.
const STAGING_DIR: &str = "unnamed";

/// A device that buffers unsynced writes and directory changes in memory.
#[derive(Debug)]
pub(super) struct PowerLossDisk {
    disk: Disk,
    machine: Arc<Machine>,
}

/// The volatile state that is lost when the process is killed.
#[derive(Debug)]
struct Machine {
    faults: ActiveFaults,
    names: Mutex<Names>,
    random: Mutex<SmallRng>,
}

#[derive(Debug, Default)]
struct Names {
    /// Every opened file, by its current path.
    open: BTreeMap<String, Arc<Inode>>,
    /// Directory changes that have not reached the real disk, oldest first.
    changes: Vec<Change>,
    created: u64,
}

/// A pending directory change: a removal (`take`), a creation (`put`), or a rename (both).
#[derive(Debug)]
struct Change {
    dir: String,
    take: Option<String>,
    put: Option<String>,
    /// Staging path of a newly created file. `None` for every other change.
    staged: Option<String>,
    synced: bool,
}

struct Inode {
    file: Box<dyn File>,
    /// Writes since the last sync, in order, as offset and data.
    writes: Mutex<Vec<(u64, Vec<u8>)>>,
}

impl std::fmt::Debug for Inode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Inode")
    }
}

struct Handle {
    inode: Arc<Inode>,
    machine: Arc<Machine>,
}

struct View<'a> {
    files: &'a dyn Files,
    machine: Arc<Machine>,
}

impl PowerLossDisk {
    /// Wraps `disk` so that killing the process acts as a power loss.
    pub(super) fn over(disk: Disk, faults: ActiveFaults, seed: u64) -> Disk {
        let random = Mutex::new(SmallRng::seed_from_u64(seed));
        Disk::new(PowerLossDisk { disk, machine: Arc::new(Machine { faults, names: Mutex::default(), random }) })
    }
}

#[async_trait::async_trait]
impl Device for PowerLossDisk {
    async fn submit(&self, job: Job) -> io::Result<()> {
        let machine = Arc::clone(&self.machine);
        self.disk
            .run(move |files| {
                job(&View { files, machine });
                Ok(())
            })
            .await
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

fn missing(path: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{path} does not exist"))
}

impl Names {
    /// Lists the paths in `dir`, including the effect of pending changes.
    fn list(&self, files: &dyn Files, dir: &str) -> io::Result<BTreeSet<String>> {
        let path = |name: String| if dir.is_empty() { name } else { format!("{dir}/{name}") };
        let made = self.changes.iter().any(|change| change.put.as_deref() == Some(dir));
        let mut paths: BTreeSet<String> = match files.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && made => BTreeSet::new(),
            names => names?.into_iter().map(path).filter(|path| path != STAGING_DIR).collect(),
        };
        for change in self.changes.iter().filter(|change| change.dir == dir) {
            if let Some(path) = &change.take {
                paths.remove(path);
            }
            paths.extend(change.put.clone());
        }
        Ok(paths)
    }

    fn has(&self, files: &dyn Files, path: &str) -> io::Result<bool> {
        Ok(self.list(files, parent(path))?.contains(path))
    }

    fn inode(&mut self, files: &dyn Files, path: &str) -> io::Result<Arc<Inode>> {
        if !self.has(files, path)? {
            return Err(missing(path));
        }
        if let Some(inode) = self.open.get(path) {
            return Ok(Arc::clone(inode));
        }
        // The file predates this process and has not been renamed, so the real disk has it under this path.
        let inode = Arc::new(Inode { file: files.open(path)?, writes: Mutex::default() });
        self.open.insert(path.to_owned(), Arc::clone(&inode));
        Ok(inode)
    }

    /// Marks the oldest `first` pending changes of `dir` as synced, and applies all synced changes that can be applied.
    fn sync(&mut self, files: &dyn Files, dir: &str, first: usize) -> io::Result<()> {
        self.changes.iter_mut().filter(|change| change.dir == dir).take(first).for_each(|change| change.synced = true);
        for change in std::mem::take(&mut self.changes) {
            // A change stays pending while its directory is not on the real disk.
            if change.synced && files.list(&change.dir).is_ok() {
                change.enter(files)?;
            } else {
                self.changes.push(change);
            }
        }
        Ok(())
    }
}

impl Change {
    fn enter(&self, files: &dyn Files) -> io::Result<()> {
        match (&self.staged, &self.take, &self.put) {
            (Some(from), _, Some(to)) | (None, Some(from), Some(to)) => files.rename(from, to),
            (_, Some(path), None) => files.remove(path),
            (None, None, Some(dir)) => files.make_dir(dir),
            (_, None, None) => Ok(()),
        }
    }
}

impl View<'_> {
    fn handle(&self, inode: Arc<Inode>) -> Box<dyn File> {
        Box::new(Handle { inode, machine: Arc::clone(&self.machine) })
    }

    /// Records a directory change. A random prefix of the directory's pending changes reaches the real disk at once.
    fn change(
        &self,
        names: &mut Names,
        take: Option<&str>,
        put: Option<&str>,
        staged: Option<String>,
    ) -> io::Result<()> {
        let dir = take.or(put).map(parent).unwrap_or_default().to_owned();
        let (take, put) = (take.map(str::to_owned), put.map(str::to_owned));
        names.changes.push(Change { dir: dir.clone(), take, put, staged, synced: false });
        if self.machine.faults.lies() {
            return Ok(());
        }
        let waiting = names.changes.iter().filter(|change| change.dir == dir).count();
        let first = lock(&self.machine.random).random_range(0..=waiting);
        names.sync(self.files, &dir, first)
    }
}

impl Files for View<'_> {
    fn create(&self, path: &str) -> io::Result<Box<dyn File>> {
        let mut names = lock(&self.machine.names);
        if names.has(self.files, path)? {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{path} already exists")));
        }
        names.created += 1;
        let staged = format!("{STAGING_DIR}/{}", names.created);
        self.files.make_dir(STAGING_DIR)?;
        // An earlier process may have left a file at this staging path.
        match self.files.remove(&staged) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let inode = Arc::new(Inode { file: self.files.create(&staged)?, writes: Mutex::default() });
        names.open.insert(path.to_owned(), Arc::clone(&inode));
        self.change(&mut names, None, Some(path), Some(staged))?;
        Ok(self.handle(inode))
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn File>> {
        let inode = lock(&self.machine.names).inode(self.files, path)?;
        Ok(self.handle(inode))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let paths = lock(&self.machine.names).list(self.files, dir)?;
        Ok(paths.iter().map(|path| path.rsplit('/').next().unwrap_or(path).to_owned()).collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut names = lock(&self.machine.names);
        let inode = names.inode(self.files, from)?;
        names.open.remove(from);
        names.open.insert(to.to_owned(), inode);
        self.change(&mut names, Some(from), Some(to), None)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let mut names = lock(&self.machine.names);
        if !names.has(self.files, path)? {
            return Err(missing(path));
        }
        names.open.remove(path);
        self.change(&mut names, Some(path), None, None)
    }

    fn make_dir(&self, dir: &str) -> io::Result<()> {
        let mut names = lock(&self.machine.names);
        if names.has(self.files, dir)? { Ok(()) } else { self.change(&mut names, None, Some(dir), None) }
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        if self.machine.faults.lies() {
            return Ok(());
        }
        let mut names = lock(&self.machine.names);
        names.sync(self.files, dir, usize::MAX)?;
        match self.files.sync_dir(dir) {
            // The directory's own creation is still pending, so there is nothing to sync on the real disk.
            Err(error) if error.kind() == io::ErrorKind::NotFound && names.has(self.files, dir)? => Ok(()),
            synced => synced,
        }
    }

    fn space(&self) -> io::Result<Space> {
        self.files.space()
    }
}

impl Inode {
    fn len(&self, writes: &[(u64, Vec<u8>)]) -> io::Result<u64> {
        let ends = writes.iter().map(|(at, bytes)| at + bytes.len() as u64);
        Ok(ends.fold(self.file.len()?, u64::max))
    }
}

impl File for Handle {
    fn len(&self) -> io::Result<u64> {
        self.inode.len(&lock(&self.inode.writes))
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        let writes = lock(&self.inode.writes);
        let read = self.inode.len(&writes)?.saturating_sub(at).min(into.len() as u64) as usize;
        let into = &mut into[..read];
        let on_disk = self.inode.file.read_at(at, into)?;
        into[on_disk..].fill(0);
        for (from, bytes) in writes.iter() {
            let (begin, end) = (at.max(*from), (at + read as u64).min(from + bytes.len() as u64));
            if begin < end {
                into[(begin - at) as usize..(end - at) as usize]
                    .copy_from_slice(&bytes[(begin - from) as usize..(end - from) as usize]);
            }
        }
        Ok(read)
    }

    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let mut writes = lock(&self.inode.writes);
        writes.push((at, bytes.to_vec()));
        if !self.machine.faults.writes_back() {
            return Ok(());
        }
        let random = &mut *lock(&self.machine.random);
        let file = &*self.inode.file;
        match random.random_range(0..4) {
            0 => Ok(()),
            1 => writes.iter().try_for_each(|(at, bytes)| file.write_at(*at, bytes)),
            2 => file.write_at(at, &bytes[..random.random_range(0..=bytes.len())]),
            _ => torn(at as usize, bytes, random).iter().try_for_each(|(at, piece)| file.write_at(*at as u64, piece)),
        }
    }

    fn sync(&self) -> io::Result<()> {
        if self.machine.faults.lies() {
            return Ok(());
        }
        let mut writes = lock(&self.inode.writes);
        writes.drain(..).try_for_each(|(at, bytes)| self.inode.file.write_at(at, &bytes))?;
        self.inode.file.sync()
    }

    fn settle(&self) -> io::Result<()> {
        self.sync()?;
        self.inode.file.settle()
    }

    fn pause(&self) {
        self.inode.file.pause();
    }

    /// Preallocation bypasses the buffer, since nothing reads preallocated space before it is durable.
    fn fill(&self, len: u64, at_leisure: bool) -> io::Result<()> {
        self.inode.file.fill(len, at_leisure)
    }

    /// Truncation is durable at once. Nodes never truncate files, so it needs no crash model.
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.sync()?;
        self.inode.file.set_len(len)
    }
}

#[cfg(test)]
mod tests;
