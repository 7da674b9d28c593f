//! A disk that forgets what was not synced when its process is killed, as one does whose machine loses power.
//!
//! ```text
//!  written ─► held in memory, where all who read see it ─── synced ─► in the real file
//!                  └─ at once, as the seed has it: all of it, a part, or something else in its place ─► in the real file
//! ```
//!
//! So whoever kills the process finds in the real directory what the contract of `quorate_node::disk` lets a loss of power leave, at
//! any moment. A new file stands aside until its name is durable. The control database is sled's, and does not come by here.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_node::disk::{Device, Disk, File, Files, Job, Space, torn};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::Frailty;

/// Where files are that have no durable name.
const ASIDE: &str = "unnamed";

/// The disk.
#[derive(Debug)]
pub(super) struct Powered {
    disk: Disk,
    machine: Arc<Machine>,
}

/// What is lost with the process.
#[derive(Debug)]
struct Machine {
    frailty: Frailty,
    names: Mutex<Names>,
    random: Mutex<SmallRng>,
}

#[derive(Debug, Default)]
struct Names {
    /// Every file that was opened, under the name that it has now.
    open: BTreeMap<String, Arc<Inode>>,
    /// What the disk does not have yet, the oldest first.
    changes: Vec<Change>,
    created: u64,
}

/// A name taken away, given, or both.
#[derive(Debug)]
struct Change {
    dir: String,
    take: Option<String>,
    put: Option<String>,
    /// Where the file stands that is given its first name; a directory stands nowhere.
    aside: Option<String>,
    synced: bool,
}

struct Inode {
    file: Box<dyn File>,
    /// What was written since the last sync, in order.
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

impl Powered {
    /// The same disk, on a machine whose power fails with the process.
    pub(super) fn over(disk: Disk, frailty: Frailty, seed: u64) -> Disk {
        let random = Mutex::new(SmallRng::seed_from_u64(seed));
        Disk::new(Powered { disk, machine: Arc::new(Machine { frailty, names: Mutex::default(), random }) })
    }
}

#[async_trait::async_trait]
impl Device for Powered {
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
    io::Error::new(io::ErrorKind::NotFound, format!("{path} is not there"))
}

impl Names {
    /// The paths in a directory as they are now.
    fn list(&self, files: &dyn Files, dir: &str) -> io::Result<BTreeSet<String>> {
        let path = |name: String| if dir.is_empty() { name } else { format!("{dir}/{name}") };
        let made = self.changes.iter().any(|change| change.put.as_deref() == Some(dir));
        let mut paths: BTreeSet<String> = match files.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && made => BTreeSet::new(),
            names => names?.into_iter().map(path).filter(|path| path != ASIDE).collect(),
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
        // It was there before this process, and has had no other name since.
        let inode = Arc::new(Inode { file: files.open(path)?, writes: Mutex::default() });
        self.open.insert(path.to_owned(), Arc::clone(&inode));
        Ok(inode)
    }

    /// The first few changes of a directory are synced; all that can be is put on the disk.
    fn sync(&mut self, files: &dyn Files, dir: &str, first: usize) -> io::Result<()> {
        self.changes.iter_mut().filter(|change| change.dir == dir).take(first).for_each(|change| change.synced = true);
        for change in std::mem::take(&mut self.changes) {
            // What is in a directory is lost with it.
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
        match (&self.aside, &self.take, &self.put) {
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

    /// Changes a name; the disk may have that, and what came before it in the directory, at once.
    fn change(
        &self,
        names: &mut Names,
        take: Option<&str>,
        put: Option<&str>,
        aside: Option<String>,
    ) -> io::Result<()> {
        let dir = take.or(put).map(parent).unwrap_or_default().to_owned();
        let (take, put) = (take.map(str::to_owned), put.map(str::to_owned));
        names.changes.push(Change { dir: dir.clone(), take, put, aside, synced: false });
        if self.machine.frailty.lies() {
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
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{path} is there already")));
        }
        names.created += 1;
        let aside = format!("{ASIDE}/{}", names.created);
        self.files.make_dir(ASIDE)?;
        // An earlier process may have left one.
        match self.files.remove(&aside) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let inode = Arc::new(Inode { file: self.files.create(&aside)?, writes: Mutex::default() });
        names.open.insert(path.to_owned(), Arc::clone(&inode));
        self.change(&mut names, None, Some(path), Some(aside))?;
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
        if self.machine.frailty.lies() {
            return Ok(());
        }
        let mut names = lock(&self.machine.names);
        names.sync(self.files, dir, usize::MAX)?;
        match self.files.sync_dir(dir) {
            // It is one of what the disk does not have yet.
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
        if self.machine.frailty.lies() {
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
        if self.machine.frailty.lies() {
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

    /// Nobody looks at what is laid out before it is durable.
    fn fill(&self, len: u64, at_leisure: bool) -> io::Result<()> {
        self.inode.file.fill(len, at_leisure)
    }

    /// Durable at once: no node cuts a file.
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.sync()?;
        self.inode.file.set_len(len)
    }
}

#[cfg(test)]
mod tests;
